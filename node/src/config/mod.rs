//! Node configuration. Flags override `MUSTER_*` variables, which override the file. Unknown names in the
//! file or a flag are errors. `muster config` prints the result.

mod agents;
mod checks;
mod exposure;
mod file;
mod files;
mod layers;
pub mod log_filter;
mod retention;
mod store_url;
mod value;

use std::collections::BTreeMap;
use std::path::PathBuf;

use muster_actors::settings::{
    ConversationSettings, FigureSettings, LedgerSettings, QueueSettings, StreamSettings, TaskSettings,
};
use muster_cluster::config::ClusterConfig;
use muster_platform::error::ConfigError;
use muster_protocol::agents::audience::DefaultAudience;
use muster_protocol::agents::protocol_version::{Table, Version};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limits;
use muster_protocol::money::negotiation;
use muster_protocol::reports::alerts::AlertSettings;
use muster_protocol::webhooks::WebhookSettings;
use serde::{Deserialize, Serialize};

pub use self::agents::{AgentsConfig, WhoHosts};
pub use self::exposure::OPEN_REGISTRATION;
pub use self::files::FilesConfig;
#[cfg(test)]
pub(crate) use self::layers::setting_names;
pub use self::layers::{Sources, combine, load, unknown_variables};
pub use self::retention::{RETENTION_ADVICE, short_period};
pub use self::store_url::StoreUrl;

/// The configuration of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The store.
    pub store: StoreConfig,
    /// HTTP and TLS.
    pub http: HttpConfig,
    /// Users and agents.
    pub accounts: AccountsConfig,
    /// Agents with state.
    pub agents: AgentsConfig,
    /// MCP.
    pub mcp: McpConfig,
    /// Logs.
    pub log: LogConfig,
    /// Shutdown.
    pub drain: DrainConfig,
    /// Versions of the agents' protocol.
    pub protocol: ProtocolConfig,
    /// Negotiations.
    pub negotiation: negotiation::Settings,
    /// Tasks.
    pub tasks: TaskSettings,
    /// Conversations.
    pub conversations: ConversationSettings,
    /// Files.
    pub files: FilesConfig,
    /// Work queues.
    pub queue: QueueSettings,
    /// Task streams.
    pub stream: StreamSettings,
    /// Webhooks.
    pub webhooks: WebhookSettings,
    /// Thresholds of alerts.
    pub alerts: AlertSettings,
    /// Figures of all agents together.
    pub analytics: FigureSettings,
    /// Money.
    pub ledger: LedgerSettings,
    /// Other nodes.
    pub cluster: ClusterConfig,
    /// Crash drills.
    pub drills: DrillsConfig,
    /// Limits.
    pub limits: Limits,
}

/// `[store]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreConfig {
    /// Folder of the embedded store.
    pub data_dir: PathBuf,
    /// Run even if store files are readable by other users and cannot be restricted. They hold secrets: use this only
    /// on a private file system without permission modes.
    pub allow_readable_files: bool,
    /// PostgreSQL instead of the embedded store: `postgres://USER:PASSWORD@HOST:PORT/DATABASE?sslmode=…`, with
    /// the parameters that `psql` takes. The nodes of a cluster share one database. It
    /// holds a password: better in the environment or a file than among the arguments.
    pub url: Option<StoreUrl>,
    /// PEM file with CA certificates for the database server. Setting it turns on verification.
    pub tls_ca: Option<PathBuf>,
    /// The PostgreSQL schema for the node's tables, created if it is missing. Without it, the first schema of the
    /// role's `search_path`, usually `public`.
    pub schema: Option<String>,
    /// PostgreSQL roles that keep their privileges on the node's tables, such as a backup's. The tables hold secrets,
    /// so a node revokes those of all other roles when it starts.
    pub trusted_roles: Vec<String>,
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            data_dir: "muster-data".into(),
            allow_readable_files: false,
            url: None,
            tls_ca: None,
            schema: None,
            trusted_roles: Vec::new(),
        }
    }
}

impl StoreConfig {
    /// Whether the store is this node's alone.
    #[must_use]
    pub const fn is_embedded(&self) -> bool {
        self.url.is_none()
    }

    /// `None` for the embedded store.
    #[must_use]
    pub fn postgres(&self) -> Option<muster_store::postgres::Settings<'_>> {
        Some(muster_store::postgres::Settings {
            url: self.url.as_ref()?.reveal(),
            tls_ca: self.tls_ca.as_deref(),
            schema: self.schema.as_deref(),
            trusted_roles: &self.trusted_roles,
        })
    }
}

/// `[http]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpConfig {
    /// Address and port to listen on; port 0 takes a free one.
    pub listen: String,
    /// PEM file with the certificate chain; TLS is served when this and `tls_key` are given.
    pub tls_certificate: Option<PathBuf>,
    /// PEM file with the certificate's key.
    pub tls_key: Option<PathBuf>,
    /// Allow plain HTTP on a non-loopback address. Use only behind a proxy that terminates TLS.
    pub allow_plaintext: bool,
    /// Browser origins that may connect; empty means all.
    pub origins: Vec<String>,
    /// Networks (CIDR) of proxies whose `X-Forwarded-For` is trusted.
    pub trusted_proxies: Vec<String>,
    /// The address at which other services reach Muster, such as `https://muster.example`. Callback URLs and the signed
    /// addresses of files begin with it. Without it they begin with the address that the caller has used.
    pub public_url: Option<String>,
    /// Where metrics are served instead of on `listen`.
    pub metrics_listen: Option<String>,
    /// Send to many WebSockets with one system call, where io_uring is allowed (Linux 6.1 or newer).
    pub io_uring: bool,
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            listen: "127.0.0.1:4000".into(),
            tls_certificate: None,
            tls_key: None,
            allow_plaintext: false,
            origins: Vec::new(),
            trusted_proxies: Vec::new(),
            public_url: None,
            metrics_listen: None,
            io_uring: true,
        }
    }
}

/// `[accounts]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AccountsConfig {
    /// Whether agents may register themselves without a credential.
    pub open_registration: bool,
    /// How long a session lasts, in milliseconds.
    pub session_ttl_ms: i64,
    /// Who can discover new agents and give them work by default: `everybody`, or `owner` (agents of the same owner).
    pub new_agents: DefaultAudience,
}

impl Default for AccountsConfig {
    fn default() -> Self {
        Self { open_registration: true, session_ttl_ms: 86_400_000, new_agents: DefaultAudience::default() }
    }
}

/// `[mcp]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct McpConfig {
    /// Accepted `Host` names, to stop DNS rebinding. If empty, a node on loopback accepts only local names and any
    /// other node accepts all. Behind a local proxy, list its public name: `muster.example`, `*.muster.example`, or an
    /// origin such as `https://muster.example`; `*` accepts all.
    pub allowed_hosts: Vec<String>,
}

/// `[log]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogConfig {
    /// `json`, `text`, or `auto`: text in a terminal and JSON elsewhere.
    pub format: LogFormat,
    /// `off`, `error`, `warn`, `info`, `debug` or `trace`, or a filter such as `info,muster_actors=debug`.
    pub level: String,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { format: LogFormat::Auto, level: "info".into() }
    }
}

/// Form of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Text if standard error is a terminal, otherwise JSON.
    Auto,
    /// One JSON object a line.
    Json,
    Text,
}

/// `[drain]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DrainConfig {
    /// Time after SIGTERM to close sockets gradually and finish requests, in milliseconds.
    pub timeout_ms: u64,
    /// How long the node goes on serving after it has become unready, so that load balancers notice, in milliseconds.
    pub unready_ms: u64,
}

impl Default for DrainConfig {
    fn default() -> Self {
        Self { timeout_ms: 10_000, unready_ms: 0 }
    }
}

/// `[drills]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DrillsConfig {
    /// Lets the event `muster.drill.crash` crash its channel, and operators crash a stream, to test how clients
    /// recover. Never enable it in production.
    pub enabled: bool,
    /// Makes the node act as a release with one more migration, to rehearse an upgrade and a rollback. It requires
    /// `drills.enabled`. Use a disposable store, because later releases refuse to run on it.
    pub next_release: bool,
}

/// `[protocol]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProtocolConfig {
    /// Deprecated versions with their dates, such as `{"1.0.0" = "2026-01-01T00:00:00Z"}`. Agents are warned for 180
    /// days; then the version is rejected, unless it is in the newest two majors. A version older than the supported
    /// ones may be listed too: it gets core messaging until then.
    pub deprecated: BTreeMap<Version, Timestamp>,
}

impl ProtocolConfig {
    /// The versions there are.
    ///
    /// # Errors
    /// One that is above the latest.
    pub fn table(&self) -> Result<Table, ConfigError> {
        Table::new(self.deprecated.clone())
            .map_err(|problem| ConfigError(format!("protocol.deprecated: {problem}")))
    }
}

/// The secret that nodes share, from the environment; like the operator's token it is no setting.
#[must_use]
#[allow(clippy::disallowed_methods, reason = "this is the module the lint leaves the environment to")]
pub fn cluster_secret() -> Option<String> {
    std::env::var("MUSTER_CLUSTER_SECRET").ok().and_then(|text| given(&text))
}

/// The operator's token, from the environment; it is a secret, so it is no setting.
#[must_use]
#[allow(clippy::disallowed_methods, reason = "this is the module the lint leaves the environment to")]
pub fn operator_token() -> Option<String> {
    std::env::var("MUSTER_ADMIN_TOKEN").ok().and_then(|text| given(&text))
}

/// The address of a node on this machine that has this process's environment.
#[must_use]
pub fn local_url() -> String {
    let is_relevant =
        |(name, _): &(String, String)| name == "MUSTER_CONFIG" || name.starts_with("MUSTER_HTTP_");
    let environment: Vec<_> = environment().unwrap_or_default().into_iter().filter(is_relevant).collect();
    let file = environment.iter().find(|(name, _)| name == "MUSTER_CONFIG").and_then(|(_, path)| given(path));
    let sources = Sources { file: file.map(PathBuf::from), environment, flags: Vec::new() };
    let http = layers::read(&sources).unwrap_or_default().http;
    let place = http.listen.replace("0.0.0.0:", "127.0.0.1:").replace("[::]:", "[::1]:");
    match http.tls_certificate {
        Some(_) => format!("https://{}", place.replace("127.0.0.1:", "localhost:")),
        None => format!("http://{place}"),
    }
}

/// A value from the environment or the command line, without the blanks, line ends and quotes that files of variables
/// leave around it. `None` if the value is empty.
#[must_use]
pub fn given(text: &str) -> Option<String> {
    Some(value::bare(text)).filter(|text| !text.is_empty()).map(str::to_owned)
}

/// What a node warns of at its start: variables that it ignores, and settings that keep very little.
pub fn warnings(config: &Config) -> Result<Vec<String>, ConfigError> {
    let mut warnings = unknown_variables(&environment()?)?;
    warnings
        .extend(config.retention_warnings().iter().map(|warning| format!("{warning} {RETENTION_ADVICE}")));
    Ok(warnings)
}

/// The environment. Fails if a `MUSTER_*` variable is not UTF-8; other variables need not be.
pub fn environment() -> Result<Vec<(String, String)>, ConfigError> {
    let mut variables = Vec::new();
    for (name, value) in std::env::vars_os() {
        let Ok(name) = name.into_string() else { continue };
        match value.into_string() {
            Ok(value) => variables.push((name, value)),
            Err(_) if name.starts_with(layers::PREFIX) => {
                return Err(ConfigError(format!("{name}: is not UTF-8")));
            }
            Err(_) => {}
        }
    }
    Ok(variables)
}
