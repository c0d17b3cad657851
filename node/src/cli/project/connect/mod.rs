//! Implements `muster connect`, which turns a user's existing agent server or model server into a
//! Muster worker. The command claims tasks from Muster, and relays each task to that server (the
//! upstream server). The user runs the command next to the upstream server, and only the command
//! calls that server. This way, Muster nodes never have to connect to an address that a user has
//! chosen.
//!
//! # Layout
//!
//! * `attempt`: runs one attempt of a task, and writes the upstream response to the task's stream.
//! * `server`: sends HTTP requests to the upstream server.
//!
//! The worker claims tasks from the queue of each capability that it serves.

mod attempt;
mod server;

use std::num::NonZero;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use clap::{Args, ValueEnum};
use http::Uri;
use http::header::{HeaderName, HeaderValue};
use muster_agents::connector::{Connector, is_http};
use muster_agents::worker::HandlerOptions;
use muster_agents::{Worker, settings};
use muster_protocol::agents::capability::has;
use muster_protocol::agents::handlers::relay_cleanup_name;

use self::server::UpstreamServer;
use crate::cli::{RunError, trusted_roots};

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum UpstreamProtocol {
    /// An AI SDK route, which `useChat` posts to.
    AiSdk,
    /// An AG-UI endpoint.
    AgUi,
    /// An A2A 1.0 server.
    A2a,
    /// OpenAI's Chat Completions API, which llama.cpp, vLLM and Ollama also provide.
    Openai,
    /// OpenAI's Responses API, or a server that implements the Open Responses specification.
    Responses,
}

#[derive(Args)]
pub(crate) struct ConnectArguments {
    /// The URL of your server, such as http://localhost:3000/api/chat.
    #[arg(value_parser = parse_server_url)]
    server: Uri,
    /// The protocol that your server uses.
    #[arg(long, ignore_case = true)]
    protocol: UpstreamProtocol,
    /// A capability to serve. You can repeat this flag. Default: all capabilities of the agent whose key is in
    /// MUSTER_KEY.
    #[arg(long)]
    capability: Vec<String>,
    /// Add the capabilities to the agent if it does not have them yet.
    #[arg(long, requires = "capability")]
    add: bool,
    /// The maximum number of concurrent tasks for each capability.
    #[arg(long, default_value = "10")]
    slots: NonZero<u16>,
    /// An HTTP header to send to your server. You can repeat this flag. Pass secrets in the environment variable,
    /// because other users of the machine can see command arguments.
    #[arg(
        long,
        short = 'H',
        value_name = "NAME: VALUE",
        env = "MUSTER_CONNECT_HEADER",
        hide_env_values = true
    )]
    header: Vec<String>,
    /// The model to request, for the `openai` and `responses` protocols. Default: the name of the capability.
    #[arg(long)]
    model: Option<String>,
    /// For the `ai-sdk` protocol: send a follow-up request after tool results, up to this total number of requests.
    /// Default: 1.
    #[arg(long)]
    steps: Option<NonZero<u16>>,
    /// The maximum number of earlier turns to send. System messages are always sent. Default: all turns.
    #[arg(long, value_name = "TURNS")]
    history: Option<u32>,
    /// Fail an attempt if your server sends nothing for this many seconds.
    #[arg(long, value_name = "SECONDS", default_value = "900")]
    idle_timeout: NonZero<u32>,
    /// Forward only these fields of an end user's request to your server, such as tools,max_tokens.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    end_user_fields: Option<Vec<String>>,
    /// The URL of the Muster node. Default: MUSTER_URL from the environment or from ./.env.
    #[arg(long)]
    url: Option<String>,
    /// A PEM file with the CA certificates to trust for your server. Default: the system's certificates.
    #[arg(long)]
    ca: Option<PathBuf>,
}

fn parse_server_url(text: &str) -> Result<Uri, &'static str> {
    let text = text.trim();
    let url = if text.contains("://") {
        text.parse()
    } else {
        format!("http://{text}").parse()
    };

    let url: Uri = url
        .ok()
        .filter(is_http)
        .ok_or("must be an http:// or https:// URL")?;

    let has_password = url
        .authority()
        .is_some_and(|authority| authority.as_str().contains('@'));
    if has_password {
        Err("the URL must not contain a credential. Pass the credential with --header.")
    } else {
        Ok(url)
    }
}

/// Parses a `--header` value. The error does not quote the value, because it may contain a secret.
fn parse_header(text: &str) -> Result<(HeaderName, HeaderValue), &'static str> {
    let parse_parts = |(name, value): (&str, &str)| {
        let value = HeaderValue::from_bytes(value.trim().as_bytes()).ok()?;
        Some((name.trim().parse().ok()?, value))
    };
    text.split_once([':', '='])
        .and_then(parse_parts)
        .ok_or("a header is malformed: write --header as 'Name: value'")
}

/// The settings and state that all attempts share.
struct UpstreamRelay {
    server: UpstreamServer,
    protocol: UpstreamProtocol,
    model: Option<String>,
    /// The value of `--steps`, if it was given.
    requests_max: Option<u16>,
    history_turns_max: Option<u32>,
    idle_timeout: Duration,
    end_user_fields: Option<Vec<String>>,
    /// Whether the upstream Responses server has rejected a request for encrypted reasoning. Later
    /// requests then leave that option out.
    rejects_encrypted_reasoning: AtomicBool,
}

pub(crate) async fn run(arguments: ConnectArguments) -> Result<(), RunError> {
    let ConnectArguments {
        server,
        protocol,
        capability,
        add,
        slots,
        header: headers,
        model,
        steps,
        history,
        idle_timeout,
        end_user_fields,
        url,
        ca,
    } = arguments;

    let headers = headers
        .iter()
        .filter(|text| !text.is_empty())
        .map(|text| parse_header(text))
        .collect::<Result<_, _>>()?;
    let connector = Connector::new(trusted_roots(&server.to_string(), ca.as_deref())?).waiting();
    let server = UpstreamServer::new(server, headers, connector);
    let relay = Arc::new(UpstreamRelay {
        rejects_encrypted_reasoning: AtomicBool::new(false),
        server,
        protocol,
        model,
        requests_max: steps.map(NonZero::get),
        history_turns_max: history,
        idle_timeout: Duration::from_secs(idle_timeout.get().into()),
        end_user_fields: end_user_fields
            .map(|names| names.iter().map(|name| name.trim().to_owned()).collect()),
    });

    let mut worker = Worker::new(
        &url.map_or_else(settings::url, Ok)?,
        &settings::key("MUSTER_KEY")?,
    )?;
    let agent_capabilities: Vec<String> =
        serde_json::from_value(worker.agent().await?["capabilities"].take())?;
    if let Some(missing) = capability
        .iter()
        .find(|requested| !add && !has(&agent_capabilities, requested))
    {
        return Err(format!(
            "MUSTER_KEY belongs to an agent that lacks the capability \"{missing}\". Check the \
             name, or add the capability with --add."
        )
        .into());
    }

    let served_capabilities = if capability.is_empty() {
        agent_capabilities
    } else {
        capability
    };
    if served_capabilities.is_empty() {
        return Err(
            "MUSTER_KEY belongs to an agent that has no capability. Add a capability with \
             --capability NAME --add."
                .into(),
        );
    }

    for capability in served_capabilities {
        let options = HandlerOptions::slots(slots.get().into()).raw();
        if protocol == UpstreamProtocol::A2a {
            let relay = relay.clone();
            let name = relay_cleanup_name(&capability);
            worker = worker.on_with(
                name.trim_start_matches("on:"),
                options.clone(),
                move |task| Box::pin(attempt::clean_up(relay.clone(), task)),
            );
        }

        let relay = relay.clone();
        worker = worker.task_with(&capability, options, move |task| {
            Box::pin(attempt::run(relay.clone(), task.into()))
        });
    }

    Ok(worker.run().await?)
}
