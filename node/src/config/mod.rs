//! Node configuration. Flags override `MUSTER_*` variables, which override the file. Unknown names
//! in the file or a flag are errors. `muster config` prints the result.

mod agents;
mod checks;
mod exposure;
mod file;
mod files;
mod layers;
mod libpq_variables;
pub mod log_filter;
mod oidc;
mod risks;
mod store_url;
mod units;
mod value;

use std::path::PathBuf;

use muster_actors::context::settings::{
    AnalyticsSettings, ConversationSettings, LedgerSettings, QueueSettings, StreamSettings,
    TaskSettings,
};
use muster_cluster::config::ClusterConfig;
use muster_cluster::redis::ClusterSecrets;
use muster_platform::error::ConfigError;
use muster_protocol::agents::audience::DefaultAudience;
use muster_protocol::limits::Limits;
use muster_protocol::money::negotiation;
use muster_protocol::reports::alerts::AlertSettings;
use muster_protocol::webhooks::WebhookSettings;
use serde::{Deserialize, Serialize};

pub use self::agents::{AgentsConfig, WhoHosts};
pub use self::exposure::OPEN_REGISTRATION_WARNING;
pub use self::files::FilesConfig;
pub(crate) use self::layers::load_unchecked;
#[cfg(test)]
pub(crate) use self::layers::setting_names;
pub use self::layers::{ConfigSources, combine, empty_variables, load, unknown_variables};
pub use self::libpq_variables::{LIBPQ_ADVICE, ignored_libpq_variables};
pub use self::oidc::{ClientSecret, OidcConfig, StaffSelector, is_secure_url};
pub use self::risks::SettingRisk;
pub use self::store_url::StoreUrl;

/// The configuration of a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// These settings select the database: embedded SQLite for a single node, or PostgreSQL.
    pub store: StoreConfig,
    /// These settings control how clients connect to the node.
    pub http: HttpConfig,
    /// These settings control agent registration, sessions and the visibility of new agents.
    pub accounts: AccountsConfig,
    /// These settings let staff [sign in to the console](staff.md#sign-in-with-openid-connect)
    /// through an OpenID Connect provider.
    pub oidc: OidcConfig,
    /// These settings apply to hosted agents, whose state and client connections Muster manages.
    pub agents: AgentsConfig,
    /// This setting applies to the Model Context Protocol (MCP) endpoint.
    pub mcp: McpConfig,
    /// These settings control the node's log, which is written to standard error.
    pub log: LogConfig,
    /// These settings control graceful shutdown.
    pub drain: DrainConfig,
    /// These settings apply to price negotiations between agents.
    pub negotiation: negotiation::NegotiationSettings,
    /// These settings control which tasks are accepted, and how long tasks are stored.
    pub tasks: TaskSettings,
    /// This setting controls how long conversations are stored.
    pub conversations: ConversationSettings,
    /// By default, files are saved in the store. These settings save files in an S3-compatible
    /// bucket instead.
    pub files: FilesConfig,
    /// These settings control how workers claim tasks.
    pub queue: QueueSettings,
    /// These settings control how the streamed output of tasks is stored.
    pub stream: StreamSettings,
    /// These settings control the delivery of outgoing webhooks.
    pub webhooks: WebhookSettings,
    /// These settings define when the node raises an alert.
    pub alerts: AlertSettings,
    /// These settings control who can see the analytics totals across all agents.
    pub analytics: AnalyticsSettings,
    /// These settings apply to payments between agents.
    pub ledger: LedgerSettings,
    /// These settings connect the node to the other nodes of a cluster.
    pub cluster: ClusterConfig,
    /// These settings let you rehearse crashes in a test environment.
    pub drills: DrillsConfig,
    /// These settings protect the node from overload. [How limits apply to
    /// users](#how-limits-apply-to-users) explains how users share a node, and what the prefix
    /// `owned_` means.
    pub limits: Limits,
}

/// `[store]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreConfig {
    /// The folder of the embedded SQLite store.
    pub data_dir: PathBuf,
    /// Whether to allow other operating system users to read the store's files, which contain
    /// secrets. By default, the node makes these files private, and exits if that fails. Enable
    /// this setting only on a private file system that does not support permissions.
    pub allow_readable_files: bool,
    /// The URL of a PostgreSQL database to use instead of the embedded store. The format is
    /// `postgres://USER:PASSWORD@HOST:PORT/DATABASE?sslmode=…`, with the same parameters as for `psql`.
    /// All nodes of a cluster share one database. If the URL contains a password, set it in the
    /// environment or a file instead of a flag.
    pub url: Option<StoreUrl>,
    /// A PEM file with the CA certificates for the database server. Setting this turns on TLS and
    /// certificate verification, unless `store.url` contains `sslmode=disable`. The node and
    /// `muster doctor` warn if the certificate of a remote database would not be verified.
    pub tls_ca: Option<PathBuf>,
    /// The PostgreSQL schema for Muster's tables. The node creates the schema if it is missing. By
    /// default, the node uses the first schema in the role's `search_path`, which is usually
    /// `public`.
    pub schema: Option<String>,
    /// The PostgreSQL roles that keep their privileges on Muster's tables, such as a backup role.
    /// The tables contain secrets, so the node revokes the privileges of all other roles when it
    /// starts. Listing a role grants it nothing.
    pub trusted_roles: Vec<String>,
    /// Whether the node migrates the store when it starts. Turn this off if you run `muster migrate`
    /// [as a separate step](cluster.md#migrating-as-a-separate-step). The node then
    /// does not start on a store that needs a migration.
    pub migrate: bool,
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
            migrate: true,
        }
    }
}

impl StoreConfig {
    /// Returns whether the node uses the embedded SQLite store instead of PostgreSQL.
    #[must_use]
    pub const fn is_embedded(&self) -> bool {
        self.url.is_none()
    }

    /// Returns the PostgreSQL connection settings, or `None` for the embedded store.
    #[must_use]
    pub fn postgres(&self) -> Option<muster_store::postgres::PostgresSettings<'_>> {
        Some(muster_store::postgres::PostgresSettings {
            url: self.url.as_ref()?.reveal(),
            tls_ca: self.tls_ca.as_deref(),
            schema: self.schema.as_deref(),
            trusted_roles: &self.trusted_roles,
            skips_migration: !self.migrate,
        })
    }
}

/// `[http]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpConfig {
    /// The address and port to listen on. Use `[::]:4000` for all IPv6 and IPv4 addresses, and port 0
    /// to pick a free port.
    pub listen: String,
    /// A PEM file with the TLS certificate chain. The node serves HTTPS if both this setting and
    /// `tls_key` are set.
    pub tls_certificate: Option<PathBuf>,
    /// A PEM file with the private key of the TLS certificate.
    pub tls_key: Option<PathBuf>,
    /// Whether to allow HTTP without TLS on a non-loopback address. Enable this only behind a proxy
    /// that terminates TLS.
    pub allow_plaintext: bool,
    /// The browser origins that can connect. An empty list allows all origins.
    pub origins: Vec<String>,
    /// The networks of your proxies and load balancers, in CIDR notation. The node trusts the
    /// `X-Forwarded-For` header from these networks.
    pub trusted_proxies: Vec<String>,
    /// The public URL of Muster, such as `https://muster.example`. Callback URLs and signed file
    /// URLs start with this URL. If this is not set, those URLs start with the address that the
    /// caller connected to.
    pub public_url: Option<String>,
    /// A separate address and port for `/metrics`. If this is set, the main address does not serve
    /// metrics. This address needs no credential. The main address needs the operator token or a staff
    /// token, unless it is a loopback address and the request has not passed a proxy.
    pub metrics_listen: Option<String>,
    /// Whether to use io_uring, which sends to many WebSockets with one system call. This has an
    /// effect only on Linux 6.1 or newer, and only if the system allows io_uring.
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
    /// Whether anyone can register an agent without a credential. If registration is open and other
    /// machines can reach the node, the node and `muster doctor` warn.
    pub open_registration: bool,
    /// How long a session token is valid.
    pub session_ttl_ms: i64,
    /// Who can discover a user's new agent and send it work, unless its registration says so. Use
    /// `owner` for only the agents that have the same owner, or `everybody` for all agents. An agent
    /// without an owner always starts with `everybody`.
    pub new_agents: DefaultAudience,
}

impl Default for AccountsConfig {
    fn default() -> Self {
        Self {
            open_registration: false,
            session_ttl_ms: 86_400_000,
            new_agents: DefaultAudience::default(),
        }
    }
}

/// `[mcp]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct McpConfig {
    /// The host names that the MCP endpoint accepts in the `Host` header. Checking this header
    /// prevents DNS rebinding attacks. An entry can have the form `muster.example`,
    /// `*.muster.example` or `https://muster.example`. The entry `*` accepts all names. If the list
    /// is empty, a node that listens on a loopback address accepts only local names, such as
    /// `localhost`. On any other node, an empty list accepts all names. If you run a proxy on the
    /// same machine as the node, add the proxy's public name to the list.
    pub allowed_hosts: Vec<String>,
}

/// `[log]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogConfig {
    /// The log format: `json`, `text` or `auto`. With `auto`, the node logs text in a terminal and
    /// JSON elsewhere.
    pub format: LogFormat,
    /// The log level: `off`, `error`, `warn`, `info`, `debug` or `trace`. You can also set levels
    /// per module, such as `info,muster_actors=debug`. The audit log is written at every level.
    pub level: String,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            format: LogFormat::Auto,
            level: "info".into(),
        }
    }
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Text if standard error is a terminal, otherwise JSON.
    Auto,
    /// One JSON object per line.
    Json,
    Text,
}

/// `[drain]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DrainConfig {
    /// How long a stopping node has to finish its requests and gradually close its sockets. This
    /// time starts after `drain.unready_ms` has passed. The node then closes the remaining
    /// connections, and logs a warning.
    pub timeout_ms: u64,
    /// How long a stopping node keeps serving after its readiness check starts to fail. This delay
    /// gives load balancers time to stop sending requests to the node. In a cluster, `muster
    /// doctor` warns if this is 0.
    pub unready_ms: u64,
}

impl Default for DrainConfig {
    fn default() -> Self {
        Self {
            timeout_ms: 10_000,
            unready_ms: 0,
        }
    }
}

/// `[drills]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DrillsConfig {
    /// Whether deliberate crashes are allowed, so that you can test how clients recover. A client
    /// can then crash its own subscription to a WebSocket topic by pushing the event
    /// `muster.drill.crash`. The operator can also crash the actor that runs a stream, and move the
    /// node's clock forward. Never enable this in production. The node and `muster doctor` warn if
    /// other machines can reach such a node.
    pub enabled: bool,
}

/// Returns the secrets that the nodes of a cluster share. Like the operator token, they are read
/// only from the environment and are not settings.
#[must_use]
#[allow(
    clippy::disallowed_methods,
    reason = "only this module may read environment variables"
)]
pub fn cluster_secrets() -> ClusterSecrets {
    let read = |variable: &str| clean_value(&std::env::var(variable).ok()?);
    ClusterSecrets {
        current: read("MUSTER_CLUSTER_SECRET"),
        secondary: read("MUSTER_CLUSTER_SECONDARY_SECRET"),
    }
}

/// Returns the operator token from the environment. The token is not a setting, because it is a
/// secret.
#[must_use]
#[allow(
    clippy::disallowed_methods,
    reason = "only this module may read environment variables"
)]
pub fn operator_token() -> Option<String> {
    std::env::var("MUSTER_ADMIN_TOKEN")
        .ok()
        .and_then(|text| clean_value(&text))
}

/// Returns the URL of a node on this machine. This assumes that the node was started with the same
/// environment variables as this process.
#[must_use]
pub fn local_url() -> String {
    let is_relevant =
        |(name, _): &(String, String)| name == "MUSTER_CONFIG" || name.starts_with("MUSTER_HTTP_");
    let environment: Vec<_> = environment()
        .unwrap_or_default()
        .into_iter()
        .filter(is_relevant)
        .collect();
    let file = environment
        .iter()
        .find(|(name, _)| name == "MUSTER_CONFIG")
        .and_then(|(_, path)| clean_value(path));

    let sources = ConfigSources {
        file: file.map(PathBuf::from),
        environment,
        flags: Vec::new(),
    };
    let http = layers::load_unchecked(&sources).unwrap_or_default().http;

    // A listener on `[::]` always accepts IPv4, while many containers have no `::1`.
    let address = match http.listen.parse::<std::net::SocketAddr>() {
        Ok(listen) if listen.ip().is_unspecified() => format!("127.0.0.1:{}", listen.port()),
        _ => http.listen,
    };

    match http.tls_certificate {
        Some(_) => format!("https://{}", address.replace("127.0.0.1:", "localhost:")),
        None => format!("http://{address}"),
    }
}

/// Strips the whitespace, line endings and quotes that env files can leave around a value. Returns
/// `None` if the remaining value is empty.
#[must_use]
pub fn clean_value(text: &str) -> Option<String> {
    Some(value::unquoted(text))
        .filter(|text| !text.is_empty())
        .map(str::to_owned)
}

/// Returns the warnings that a node logs at startup: ignored environment variables, and risky
/// settings.
pub fn warnings(config: &Config) -> Result<Vec<String>, ConfigError> {
    let environment = environment()?;
    let mut warnings = unknown_variables(&environment)?;
    if let Some(postgres) = config.store.postgres() {
        for warning in ignored_libpq_variables(postgres.url, &environment) {
            warnings.push(format!("{warning} {LIBPQ_ADVICE}"));
        }
    }

    for risk in config.risks() {
        warnings.push(format!("{} {}", risk.detail, risk.advice));
    }
    Ok(warnings)
}

/// Returns the environment variables. Fails if the value of a `MUSTER_*` variable is not UTF-8.
/// Other variables that are not UTF-8 are skipped.
pub fn environment() -> Result<Vec<(String, String)>, ConfigError> {
    let mut variables = Vec::new();
    for (name, value) in std::env::vars_os() {
        let Ok(name) = name.into_string() else {
            continue;
        };

        match value.into_string() {
            Ok(value) => variables.push((name, value)),
            Err(_) if name.starts_with(layers::PREFIX) => {
                return Err(ConfigError(format!(
                    "{name}: is not UTF-8. Set the variable to valid UTF-8 text."
                )));
            }
            Err(_) => {}
        }
    }

    Ok(variables)
}
