//! `muster demo`: starts a node in a temporary folder, and runs one of two scripted scenarios on
//! it. `story` is the default scenario, and `fleet` is the scenario of `--fleet`. Both use real
//! sockets, like any other client.

mod answers;
mod board;
mod fleet;
mod ledger;
mod sample_commands;
mod story;
mod worker;

use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use http::Method;
use muster_agents::http_client::HttpClient;
use muster_platform::error::RunError;
use muster_platform::system_clock;
use muster_protocol::agents::account::Secret;
use muster_protocol::agents::audience::DefaultAudience;
use muster_protocol::base::text::hex;
use rustls::RootCertStore;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::config::{Config, LogFormat};
use crate::run::Node;
use crate::{cli, logging, run};

/// Where the demo runs.
#[derive(Args)]
pub struct DemoArguments {
    /// The address and port to listen on. If the port is in use, the demo picks a free port.
    #[arg(long, default_value = "127.0.0.1:4000", value_name = "ADDR:PORT")]
    listen: String,
    /// Approve automatically, and exit when the demo is finished.
    #[arg(long)]
    exit: bool,
    /// Run the protocol demo instead. It shows presence, streaming over three protocols and a hosted agent, and prints
    /// commands to try.
    #[arg(long)]
    fleet: bool,
    /// Run as the demo's worker with this name.
    #[arg(long, hide = true)]
    worker: Option<String>,
}

const KEEPS_RUNNING_MESSAGE: &str = "The node keeps running. Press Ctrl-C to stop it.";
/// How long the node waits for a disconnected worker before it gives the task to another worker.
/// The value is below the default, so that the viewer does not have to wait long.
const GRACE_MS: u32 = 1_500;

/// Notified when standard output is closed (`muster demo | head`), which ends the demo.
static STDOUT_CLOSED: Notify = Notify::const_new();

fn print_line(text: &str) {
    print_inline(text);
    print_inline("\n");
}

fn print_inline(text: &str) {
    let mut out = std::io::stdout().lock();
    if out
        .write_all(text.as_bytes())
        .and_then(|()| out.flush())
        .is_err()
    {
        STDOUT_CLOSED.notify_one();
    }
}

pub async fn run(arguments: DemoArguments) -> Result<(), RunError> {
    if let Some(name) = &arguments.worker {
        return Box::pin(worker::run(name)).await;
    }

    let environment = system_clock::environment();
    let suffix = hex(&environment.random::<6>());
    let folder = std::env::temp_dir().join(format!("muster-demo-{suffix}"));
    let operator_token = format!("op_demo_{suffix}");
    let node = Box::pin(start_node(
        &arguments.listen,
        folder.clone(),
        &operator_token,
    ))
    .await?;

    let story = async {
        if arguments.fleet {
            print_line(&format!(
                "A node is running at {} (store: {}).\n",
                node.url,
                folder.display()
            ));
            return fleet::run(&node, &operator_token, arguments.exit).await;
        }

        let secret =
            || Secret::parse(&operator_token).ok_or("the demo's operator token is invalid");
        print_line(&format!("Console: {}", node.console_link(secret()?)));
        print_line(&format!(
            "Watch the agents on the map: {}\n",
            node.map_link(secret()?)
        ));

        let admin = HttpClient::new(
            &node.url,
            Some(operator_token.clone()),
            RootCertStore::empty(),
        );
        story::run(&admin, &operator_token, arguments.exit).await
    };

    let result = tokio::select! {
        result = Box::pin(story) => result,
        () = cli::wait_for_shutdown_signal() => Ok(()),
        () = STDOUT_CLOSED.notified() => Ok(()),
    };
    node.drain().await;
    std::fs::remove_dir_all(&folder)?;
    result
}

async fn start_node(listen: &str, folder: PathBuf, operator_token: &str) -> Result<Node, RunError> {
    let mut config = Config::default();
    config.log.format = LogFormat::Text;
    config.log.level = "warn".into();
    config.store.data_dir = folder;
    // The demo is a public marketplace, whose agents have several owners or none.
    config.accounts.open_registration = true;
    config.accounts.new_agents = DefaultAudience::Everybody;
    config.queue.grace_ms = GRACE_MS;
    config.drain.timeout_ms = 3_000;
    logging::start_without_audit_log(&config.log)?;
    config.http.listen = free_address(listen)?;
    Box::pin(run::start(config, Some(operator_token.to_owned()))).await
}

/// Returns `listen` if the address is free. If the port is in use, returns the same host with port
/// 0, so that the system picks a port.
fn free_address(listen: &str) -> Result<String, RunError> {
    match std::net::TcpListener::bind(listen) {
        Ok(_) => Ok(listen.to_owned()),
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            let host = listen.rsplit_once(':').map_or(listen, |(host, _)| host);
            Ok(format!("{host}:0"))
        }
        Err(error) => Err(format!("{listen}: {error}").into()),
    }
}

/// Returns the string at the JSON pointer `path` of a response.
fn string_at(value: &Value, path: &str) -> Result<String, RunError> {
    let found = value.pointer(path).and_then(Value::as_str);
    Ok(found
        .ok_or_else(|| format!("the server's response does not contain {path}"))?
        .to_owned())
}

/// Creates a user, and returns the user's id and token.
async fn create_user(admin: &HttpClient, name: &str) -> Result<(String, String), RunError> {
    let body = json!({ "name": name });
    let user = admin
        .send(Method::POST, "/api/v1/admin/users", Some(&body))
        .await?;
    let id = string_at(&user, "/id")?;

    let issued = admin
        .send(
            Method::POST,
            &format!("/api/v1/admin/users/{id}/tokens"),
            Some(&json!({})),
        )
        .await?;
    Ok((id, string_at(&issued, "/token")?))
}

/// Registers an agent, and returns the agent's id and key. If `has_owner` is true, the agent
/// belongs to the user of `client`.
async fn register_agent(
    client: &HttpClient,
    name: &str,
    slug: &str,
    capabilities: &[&str],
    has_owner: bool,
) -> Result<(String, String), RunError> {
    let agent = json!({
        "name": name,
        "did": format!("did:demo:{slug}"),
        "capabilities": capabilities,
        "pricing_model": "fixed",
        "base_price": "0.25",
    });

    let path = if has_owner {
        "/api/v1/agents"
    } else {
        "/api/v1/agents/register"
    };
    let registered = client
        .send(Method::POST, path, Some(&json!({ "agent": agent })))
        .await?;
    Ok((
        string_at(&registered, "/agent/id")?,
        string_at(&registered, "/api_key")?,
    ))
}
