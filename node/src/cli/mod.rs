//! The `muster` command line. This file declares the top-level commands and dispatches them. It
//! also has the arguments and helpers that many commands share.
//!
//! # Layout
//!
//! * `server`: commands that run and maintain a node, such as `serve`, `doctor` and `backup`.
//! * `project`: commands for a developer's project: `dev`, `init`, `watch` and `connect`.
//! * `tasks`: commands that submit and manage tasks, rules and schedules, and report their usage.
//! * `fleet`: commands for agents, discovery, messages, money and price agreements.
//! * `admin`: `top`, the list commands, and commands that manage users, apps and single resources.
//! * `demo`: `muster demo`, which runs a scripted scenario on a temporary node.
//! * `bench`: `muster bench`, which measures streaming throughput and latency.
//! * `common`: input parsing, output formatting, error advice and the client for an agent key.
//! * `help`: groups the commands in the output of `muster --help`.

pub(crate) mod admin;
mod bench;
pub(crate) mod common;
pub mod demo;
pub mod fleet;
mod help;
pub(crate) mod project;
pub mod server;
pub(crate) mod tasks;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use http::Method;
use muster_agents::http_client::{HttpClient, RequestError};
use muster_cluster::certificates;
use muster_cluster::certificates::CertificateArguments;
use muster_platform::error::{ConfigError, RunError};
use muster_platform::{system_clock, tls};
use muster_protocol::agents::account::Secret;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::RootCertStore;
use serde_json::{Value, json};

use crate::config::{self, Config, ConfigSources};

/// A realtime server for fleets of AI agents.
#[derive(Parser)]
#[command(name = "muster", version)]
pub struct Cli {
    #[command(subcommand)]
    command: CliCommand,
}

#[derive(Subcommand)]
enum CliCommand {
    /// Run a development node, and write its keys to ./.env.
    #[command(
        after_help = "The node stores its data in ./.muster. The command creates a user, two agents and an app."
    )]
    Dev(ConfigArguments),
    /// Set up a project or one agent, and write its keys to a .env file.
    #[command(
        after_help = "Without NAME, the command creates a client agent, a worker agent and an app, and writes ./.env.\n\
            It is safe to run the command again.\n\n\
            Example: muster init writer --owner studio --open-to everybody --balance 20"
    )]
    Init {
        #[command(flatten)]
        agent: project::init_agent::AgentSetupArguments,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Submit a task, stream its output and answer its questions.
    Run(tasks::run::RunArguments),
    /// Run a worker, and restart it when its source files change.
    Watch(project::reload::ReloadArguments),
    /// Use an existing agent server or model server as a worker.
    Connect(project::connect::ConnectArguments),
    /// Run a node (one Muster server process).
    Serve(ConfigArguments),
    /// Watch two agents negotiate, survive a crash and settle a payment.
    Demo(demo::DemoArguments),
    /// Show a live overview of agents, queues and stuck tasks.
    Top(admin::top::TopArguments),
    #[command(flatten)]
    List(admin::lists::ListCommand),
    /// Show, watch, answer, cancel, retry, reassign or delete a task.
    #[command(subcommand)]
    Task(tasks::task::TaskCommand),
    /// Retry, cancel or answer all tasks that match a filter.
    #[command(subcommand)]
    Bulk(tasks::bulk::BulkCommand),
    /// Send an event to one task, or to all tasks with the given tags.
    Notify(tasks::notify::NotifyArguments),
    /// Set, show or delete a concurrency limit, rate limit or budget.
    #[command(subcommand)]
    Rule(tasks::rules::RuleCommand),
    /// Set, show, pause, resume, run or delete a schedule.
    #[command(subcommand)]
    Schedule(tasks::schedules::ScheduleCommand),
    /// Show the total usage of tasks, such as tokens and cost.
    Usage(tasks::usage::UsageArguments),
    /// Find agents by capability, price and reputation.
    #[command(
        after_help = "The search returns the agents that are visible to the agent key in MUSTER_CLIENT_KEY."
    )]
    Discover(fleet::discover::DiscoverArguments),
    /// Credit accounts, inspect the ledger and resolve disputes.
    #[command(subcommand)]
    Money(fleet::money::MoneyCommand),
    #[command(flatten)]
    Action(admin::actions::ActionCommand),
    /// Check this machine and the configuration for problems.
    Doctor(server::doctor::DoctorArguments),
    /// Measure streaming throughput and latency.
    Bench(bench::BenchArguments),
    /// Print the effective configuration.
    Config(ConfigArguments),
    /// Regenerate the reference documents in a Muster source checkout.
    Docs {
        /// The root folder of the checkout.
        #[arg(default_value = ".")]
        root: PathBuf,
    },
    /// Back up the SQLite store to a file, even while the node runs.
    Backup {
        /// The file to write. Use `-` for standard output.
        file: PathBuf,
        /// Replace the file if it already exists.
        #[arg(long)]
        overwrite: bool,
        #[command(flatten)]
        from: ConfigArguments,
    },
    /// Restore a backup into the data folder of a stopped node.
    Restore {
        /// A file that `muster backup` created.
        file: PathBuf,
        /// Replace the existing store in the data folder.
        #[arg(long)]
        overwrite: bool,
        #[command(flatten)]
        to: ConfigArguments,
    },
    /// Migrate the store and build its indexes, without starting a node.
    Migrate(server::migrate::MigrateArguments),
    /// Copy a store between SQLite and PostgreSQL, or maintain a store.
    #[command(subcommand)]
    Store(server::store::StoreCommand),
    /// Check whether a node is ready, and exit with 1 if it is not.
    Ready {
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Manage users (requires the operator token).
    #[command(subcommand)]
    User(admin::users::UserCommand),
    /// Manage user tokens (requires the operator token).
    #[command(subcommand)]
    Token(admin::users::TokenCommand),
    /// Manage the named tokens of the people who run the server.
    #[command(subcommand)]
    Staff(admin::staff::StaffCommand),
    /// Register and manage agents.
    #[command(subcommand)]
    Agent(fleet::agents::AgentCommand),
    /// Manage apps, their keys and their realtime channels.
    #[command(subcommand)]
    App(admin::apps::AppCommand),
    /// Verify, inspect or withdraw a signed price agreement.
    #[command(subcommand)]
    Agreement(AgreementCommand),
    /// Create cluster certificates and show cluster status.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Print the version of Muster.
    Version {
        /// Print the result as a JSON array.
        #[arg(long)]
        json: bool,
    },
    /// Print a shell completion script.
    Completions {
        /// The shell to generate the script for.
        #[arg(ignore_case = true)]
        shell: clap_complete::Shell,
    },
}

/// The flags that select a configuration file and override its settings.
#[derive(Args, Default)]
pub(crate) struct ConfigArguments {
    /// The configuration file, in TOML format.
    #[arg(long, env = "MUSTER_CONFIG")]
    config: Option<PathBuf>,
    /// The address and port to listen on. Overrides `http.listen`.
    #[arg(long, value_name = "ADDR:PORT")]
    listen: Option<String>,
    /// The folder of the embedded SQLite store. Overrides `store.data_dir`.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Use the PostgreSQL database at this URL, such as `postgres://USER@HOST/DATABASE`. Overrides `store.url`. If the
    /// URL contains a password, set MUSTER_STORE_URL instead, because other users of the machine can see command
    /// arguments.
    #[arg(long, value_name = "URL")]
    store: Option<String>,
    /// How the nodes of a cluster communicate. Overrides `cluster.transport`.
    #[arg(long, value_name = "auto|redis")]
    cluster_transport: Option<String>,
    /// Override any setting, such as `stream.ack=memory`. You can repeat this flag.
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_name_and_value)]
    set: Vec<(String, String)>,
}

fn parse_name_and_value(text: &str) -> Result<(String, String), String> {
    let (name, value) = text
        .split_once('=')
        .ok_or("must have the form NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl ConfigArguments {
    fn load(self) -> Result<Config, ConfigError> {
        config::load(&self.sources()?)
    }

    fn sources(self) -> Result<ConfigSources, ConfigError> {
        let mut flags = self.set;
        if let Some(listen) = self.listen {
            flags.push(("http.listen".into(), json!(listen).to_string()));
        }
        if let Some(data_dir) = self.data_dir {
            flags.push(("store.data_dir".into(), json!(data_dir).to_string()));
        }
        if let Some(store) = self.store {
            flags.push(("store.url".into(), json!(store).to_string()));
        }
        if let Some(transport) = self.cluster_transport {
            flags.push(("cluster.transport".into(), json!(transport).to_string()));
        }

        // The path is cleaned because it may come from `MUSTER_CONFIG`. Some env file loaders leave
        // quotes and line endings in a variable's value.
        let file = self.config.map(|path| {
            path.to_str()
                .and_then(config::clean_value)
                .map_or(path.clone(), PathBuf::from)
        });

        Ok(ConfigSources {
            file,
            environment: config::environment()?,
            flags,
        })
    }
}

/// The flags that say which node to call and how to authenticate.
#[derive(Args)]
pub(crate) struct ServerArguments {
    /// The URL of the node. Default: the listen address in MUSTER_HTTP_LISTEN or in the MUSTER_CONFIG file, or else
    /// http://127.0.0.1:4000.
    #[arg(long, env = "MUSTER_URL")]
    url: Option<String>,
    /// The operator token, a staff token or a user token. A user token can access only that user's resources.
    #[arg(long, env = "MUSTER_ADMIN_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// A PEM file with the CA certificates to trust. Default: the system's certificates.
    #[arg(long)]
    ca: Option<PathBuf>,
}

#[derive(Subcommand)]
enum AgreementCommand {
    /// Verify an agreement offline. This checks every signature, the signed statements, the amount and the amount's
    /// upper limit.
    Verify {
        /// A JSON file that contains the agreement, or the whole API response with the agreement. Use `-` for standard
        /// input.
        file: PathBuf,
        /// The server's public key, in base64 or hex. `GET /api/v1/server-key` returns this key.
        #[arg(long)]
        server_key: Option<String>,
    },
    /// Show whether an agreement is unused, used, expired or withdrawn. MUSTER_CLIENT_KEY must be the key of the buyer or
    /// the seller.
    Status(fleet::agreement::AgreementArguments),
    /// Withdraw an unused agreement, so that no task can use it. MUSTER_CLIENT_KEY must be the seller's key.
    Withdraw(fleet::agreement::AgreementArguments),
}

#[derive(Subcommand)]
enum ClusterCommand {
    /// Create a cluster CA and node certificates, and print where to install them.
    Cert(CertificateArguments),
    /// Show the cluster's nodes and links, as seen from the node at --url. Requires the operator token.
    Status {
        #[command(flatten)]
        server: ServerArguments,
    },
}

impl ServerArguments {
    /// Returns a client that waits for the node to start. Users often paste the command that starts
    /// the node together with a command that calls the node. The second command can then run before
    /// the node is listening.
    fn client(&self) -> Result<HttpClient, RunError> {
        Ok(self.client_without_waiting()?.waiting())
    }

    /// Returns a client that fails immediately if the node is not reachable.
    fn client_without_waiting(&self) -> Result<HttpClient, RunError> {
        let token = self.token.as_deref().and_then(config::clean_value);
        // Without a token, fall back to the token that `muster dev` saved in this folder or above
        // it. That token is used only for the development node's own URL, so that it is never sent
        // to another node.
        if let Some((url, dev_token)) = project::dev::saved_url_and_token()
            && token.is_none()
            && self
                .url
                .as_ref()
                .is_none_or(|requested_url| *requested_url == url)
        {
            return Ok(HttpClient::new(
                &url,
                clean_pasted_token(dev_token),
                trusted_roots(&url, self.ca.as_deref())?,
            ));
        }

        let url = config::clean_value(&self.url.clone().unwrap_or_else(config::local_url)).ok_or(
            "--url or MUSTER_URL is empty. Set it to the URL of a node, such as http://127.0.0.1:4000.",
        )?;
        let client = HttpClient::new(
            &url,
            token.and_then(clean_pasted_token),
            trusted_roots(&url, self.ca.as_deref())?,
        );

        Ok(if self.url.is_none() {
            client.without_proxy()
        } else {
            client
        })
    }
}

/// Strips any quotes, whitespace or `Bearer` prefix that the user pasted along with a token.
fn clean_pasted_token(pasted: String) -> Option<String> {
    Secret::parse(&pasted).map(|token| token.reveal().to_owned())
}

/// Returns the root certificates to trust for `url`: the certificates in `ca_file`, or else the
/// system's. The system's certificates are slow to load, so they are skipped for plain HTTP.
fn trusted_roots(url: &str, ca_file: Option<&Path>) -> Result<RootCertStore, RunError> {
    let Some(ca_file) = ca_file else {
        return Ok(if url.starts_with("http://") {
            RootCertStore::empty()
        } else {
            tls::system_roots()
        });
    };

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(tls::certificates(ca_file)?);
    Ok(roots)
}

pub fn main() -> ExitCode {
    let matches = help::with_grouped_commands(Cli::command()).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());

    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => return report_failure(&error.into()),
    };

    let result = runtime.block_on(execute(cli.command));
    match result.and_then(|()| Ok(common::output::check_stdout()?)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report_failure(&error),
    }
}

fn report_failure(error: &RunError) -> ExitCode {
    common::output::print_to_stderr(&format!("muster: {error}"));
    if let Some(advice) = error
        .downcast_ref::<RequestError>()
        .and_then(common::advice::advice_for_error)
    {
        common::output::print_to_stderr(advice);
    }
    ExitCode::FAILURE
}

async fn execute(command: CliCommand) -> Result<(), RunError> {
    match command {
        CliCommand::Serve(arguments) => Box::pin(server::serve::run(arguments.sources()?)).await,
        CliCommand::Dev(arguments) => Box::pin(project::dev::run(arguments)).await,
        CliCommand::Init { agent, server } => {
            let client = server.client()?;
            if let Some(name) = &agent.name {
                return Box::pin(project::init_agent::run(&client, name, &agent)).await;
            }

            let report = Box::pin(project::init::set_up(
                &client,
                project::init::SetupCommand::Init,
            ))
            .await?;
            print(&report);
            Ok(())
        }
        CliCommand::Run(arguments) => Box::pin(tasks::run::run(arguments)).await,
        CliCommand::Watch(arguments) => Box::pin(project::reload::run(arguments)).await,
        CliCommand::Connect(arguments) => Box::pin(project::connect::run(arguments)).await,
        CliCommand::Demo(arguments) => Box::pin(demo::run(arguments)).await,
        CliCommand::Top(arguments) => Box::pin(admin::top::run(arguments)).await,
        CliCommand::List(command) => Box::pin(admin::lists::run(command)).await,
        CliCommand::Task(command) => Box::pin(tasks::task::run(command)).await,
        CliCommand::Bulk(command) => Box::pin(tasks::bulk::run(command)).await,
        CliCommand::Notify(arguments) => Box::pin(tasks::notify::run(arguments)).await,
        CliCommand::Rule(command) => Box::pin(tasks::rules::run(command)).await,
        CliCommand::Schedule(command) => Box::pin(tasks::schedules::run(command)).await,
        CliCommand::Usage(arguments) => Box::pin(tasks::usage::run(arguments)).await,
        CliCommand::Discover(arguments) => Box::pin(fleet::discover::run(arguments)).await,
        CliCommand::Money(command) => Box::pin(fleet::money::run(command)).await,
        CliCommand::Action(command) => Box::pin(admin::actions::run(command)).await,
        CliCommand::Doctor(arguments) => Box::pin(server::doctor::run(arguments)).await,
        CliCommand::Bench(arguments) => Box::pin(bench::run(arguments)).await,
        CliCommand::Version { json } => {
            print(&format_version(json));
            Ok(())
        }
        CliCommand::Completions { shell } => {
            // The script is buffered, because the generator panics if it writes to a closed pipe.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "muster", &mut script);
            print(&String::from_utf8_lossy(&script));
            Ok(())
        }
        CliCommand::Config(arguments) => {
            print(&arguments.load()?.to_toml()?);
            Ok(())
        }
        CliCommand::Docs { root } => write_documents(&root),
        CliCommand::Backup {
            file,
            overwrite,
            from,
        } => {
            print(&server::backup::back_up(&from.load()?, &file, overwrite)?);
            Ok(())
        }
        CliCommand::Restore {
            file,
            overwrite,
            to,
        } => {
            print(&server::backup::restore(&to.load()?, &file, overwrite)?);
            Ok(())
        }
        // A readiness check reports the present state, so it does not wait for the node.
        CliCommand::Ready { server } => {
            request_and_print_with_client(
                &server.client_without_waiting()?.without_version_check(),
                Method::GET,
                "/ready",
                None,
            )
            .await
        }
        CliCommand::Migrate(arguments) => Box::pin(server::migrate::run(arguments)).await,
        CliCommand::Store(command) => Box::pin(server::store::run(command)).await,
        CliCommand::User(command) => Box::pin(admin::users::run_user_command(command)).await,
        CliCommand::Token(command) => Box::pin(admin::users::run_token_command(command)).await,
        CliCommand::Staff(command) => Box::pin(admin::staff::run(command)).await,
        CliCommand::Agent(command) => Box::pin(fleet::agents::run(command)).await,
        CliCommand::App(command) => Box::pin(admin::apps::run(command)).await,
        CliCommand::Agreement(AgreementCommand::Verify { file, server_key }) => {
            print(&fleet::agreement::verify(&file, server_key.as_deref())?);
            Ok(())
        }
        CliCommand::Agreement(AgreementCommand::Status(arguments)) => {
            Box::pin(fleet::agreement::show_status(arguments)).await
        }
        CliCommand::Agreement(AgreementCommand::Withdraw(arguments)) => {
            Box::pin(fleet::agreement::withdraw(arguments)).await
        }
        CliCommand::Cluster(ClusterCommand::Cert(arguments)) => {
            let now = system_clock::environment().now();
            print(&certificates::create_certificates(&arguments, now)?);
            Ok(())
        }
        CliCommand::Cluster(ClusterCommand::Status { server }) => {
            request_and_print(&server, Method::GET, "/api/v1/admin/cluster", None).await
        }
    }
}

/// Prints a command's result unless it is empty. Control characters are escaped, because the result
/// may contain text from users.
fn print(text: &str) {
    if text.is_empty() {
        return;
    }

    let escaped = common::output::escape_for_terminal(text.trim_end());
    common::output::write_to_stdout(&format!("{escaped}\n"));
}

fn format_version(as_json: bool) -> String {
    use std::env::consts::{ARCH, OS};
    let version = env!("CARGO_PKG_VERSION");
    if as_json {
        return common::output::json_array(vec![
            json!({ "version": version, "os": OS, "arch": ARCH }),
        ]);
    }
    format!("muster {version}")
}

/// Waits for SIGTERM or SIGINT.
pub(crate) async fn wait_for_shutdown_signal() {
    let interrupted = tokio::signal::ctrl_c();
    match tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()) {
        Ok(mut terminated) => {
            tokio::select! {
                _ = interrupted => {}
                _ = terminated.recv() => {}
            }
        }
        Err(error) => {
            tracing::warn!(%error, "cannot install a handler for SIGTERM. To shut this process down gracefully, use Ctrl-C \
                 (SIGINT)");
            let _ = interrupted.await;
        }
    }
}

fn write_documents(root: &Path) -> Result<(), RunError> {
    for (path, text) in server::documents::all() {
        let path = root.join(path);
        std::fs::write(&path, text).map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Ok(())
}

/// Sends one request to the node, and prints the response as JSON.
async fn request_and_print(
    server: &ServerArguments,
    method: Method,
    path: &str,
    body: Option<Value>,
) -> Result<(), RunError> {
    request_and_print_with_client(&server.client()?, method, path, body).await
}

async fn request_and_print_with_client(
    client: &HttpClient,
    method: Method,
    path: &str,
    body: Option<Value>,
) -> Result<(), RunError> {
    let data = client.send(method, path, body.as_ref()).await?;
    print(&serde_json::to_string_pretty(&data)?);
    Ok(())
}

/// Fetches every page of a list, and prints the rows as JSON.
async fn print_all_pages(server: &ServerArguments, path: &str) -> Result<(), RunError> {
    let listing = admin::lists::fetch_list(&server.client()?, path, "", usize::MAX).await?;
    print(&serde_json::to_string_pretty(&listing.rows)?);
    Ok(())
}

/// Percent-encodes an id for use as one segment of a URL path. An unescaped `#` or `?` would cut
/// the path short, and the request could then affect another record.
fn encode_path_segment(id: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
    utf8_percent_encode(id.trim(), ESCAPED).to_string()
}

/// Trims each item of a list, and drops the empty items.
fn non_empty_items(list: &[String]) -> Vec<&str> {
    list.iter()
        .map(|item| item.trim())
        .filter(|item| !item.is_empty())
        .collect()
}

/// Parses a flag that restricts a new key, such as `--scope`, and returns the allowed values.
/// Returns `None` if the flag was omitted, which leaves the key unrestricted.
///
/// Passing the flag with an empty value is an error. Otherwise `--scope "$SCOPES"` would silently
/// create an unrestricted key when the shell variable is not set.
fn parse_restriction<'a>(flag: &str, list: &'a [String]) -> Result<Option<Vec<&'a str>>, RunError> {
    if list.is_empty() {
        return Ok(None);
    }

    let allowed_values = non_empty_items(list);
    if allowed_values.is_empty() {
        return Err(format!(
            "{flag} is empty. Pass at least one value, or omit the flag to allow all values."
        )
        .into());
    }
    Ok(Some(allowed_values))
}
