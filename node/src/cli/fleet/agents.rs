//! `muster agent`: registers and lists agents, and manages their keys and status.

use clap::Subcommand;
use http::Method;
use muster_agents::http_client::RequestError;
use serde_json::json;

use crate::cli::admin::users::NewCredential;
use crate::cli::{
    RunError, ServerArguments, encode_path_segment, non_empty_items, print_all_pages,
    request_and_print,
};
use crate::config;

#[derive(Subcommand)]
pub(crate) enum AgentCommand {
    /// Register an agent. If --token is a user token, that user owns the agent. Otherwise the agent has no owner.
    Register {
        /// The display name.
        #[arg(long)]
        name: String,
        /// The agent's decentralized identifier (DID), in the form `did:<method>:<id>`.
        #[arg(long)]
        did: String,
        /// A capability of the agent. Repeat the flag or separate several capabilities with commas.
        #[arg(long, value_delimiter = ',')]
        capability: Vec<String>,
        /// The pricing model: fixed, auction or hybrid.
        #[arg(long, default_value = "fixed")]
        pricing_model: String,
        /// The price that the agent advertises, such as 2.50.
        #[arg(long, default_value = "0")]
        base_price: String,
        /// The Ed25519 public key that verifies the agent's signatures, in base64 or hex.
        #[arg(long)]
        public_key: Option<String>,
        /// Fail unless --token is a user token. This guarantees that the agent has an owner.
        #[arg(long)]
        owned: bool,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// List agents. A user token lists that user's agents, and the operator token lists all agents.
    List {
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Create an agent key. The key is shown only once.
    Key {
        /// The id of the agent.
        agent: String,
        #[command(flatten)]
        new: NewCredential,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// List an agent's keys and sessions, without their secrets.
    Keys {
        /// The id of the agent.
        agent: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Revoke an agent key and every credential that was created with it, and close their connections.
    Revoke {
        /// The id of the agent.
        agent: String,
        /// The id of the key.
        key: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Set an agent's status. Requires the operator token.
    Status {
        /// The id of the agent.
        agent: String,
        /// The new status: active, inactive, draft, suspended or banned.
        status: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Delete an agent and all of its data.
    #[command(alias = "remove")]
    Delete {
        /// The id or DID of the agent.
        agent: String,
        #[command(flatten)]
        server: ServerArguments,
    },
}

/// Fails if the user passed a token that the node does not recognize.
///
/// The registration endpoint ignores an unknown token, and creates an agent without an owner. A
/// user who passes a token expects to own the new agent, so the token is checked before the agent
/// is registered.
async fn check_token(server: &ServerArguments) -> Result<(), RunError> {
    if server
        .token
        .as_deref()
        .and_then(config::clean_value)
        .is_none()
    {
        return Ok(());
    }

    let client = server.client()?;
    match client
        .send(Method::GET, "/api/v1/agents?limit=1", None)
        .await
    {
        Err(unauthorized @ RequestError::Refused { status: 401, .. }) => Err(unauthorized.into()),
        // Any other rejection means that the node knows the token. For example, the token may be an
        // agent key, which is valid but cannot own agents.
        Ok(_) | Err(RequestError::Refused { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn keys_path(agent: &str) -> String {
    format!("/api/v1/agents/{}/credentials", encode_path_segment(agent))
}

pub(crate) async fn run(command: AgentCommand) -> Result<(), RunError> {
    match command {
        AgentCommand::Register {
            name,
            did,
            capability,
            pricing_model,
            base_price,
            public_key,
            owned,
            server,
        } => {
            let body = json!({ "agent": {
                "name": name,
                "did": did,
                "capabilities": non_empty_items(&capability),
                "pricing_model": pricing_model,
                "base_price": base_price,
                "public_key": public_key,
            }});

            if owned {
                return request_and_print(&server, Method::POST, "/api/v1/agents", Some(body))
                    .await;
            }

            check_token(&server).await?;
            request_and_print(&server, Method::POST, "/api/v1/agents/register", Some(body)).await
        }
        AgentCommand::List { server } => print_all_pages(&server, "/api/v1/agents").await,
        AgentCommand::Key { agent, new, server } => {
            request_and_print(
                &server,
                Method::POST,
                &keys_path(&agent),
                Some(new.request_body()?),
            )
            .await
        }
        AgentCommand::Keys { agent, server } => {
            request_and_print(&server, Method::GET, &keys_path(&agent), None).await
        }
        AgentCommand::Revoke { agent, key, server } => {
            request_and_print(
                &server,
                Method::DELETE,
                &format!("{}/{}", keys_path(&agent), encode_path_segment(&key)),
                None,
            )
            .await
        }
        AgentCommand::Delete { agent, server } => {
            crate::cli::admin::actions::delete_with_data(&server, "agents", agent.trim(), &[]).await
        }
        AgentCommand::Status {
            agent,
            status,
            server,
        } => {
            let path = format!(
                "/api/v1/admin/agents/{}/status",
                encode_path_segment(&agent)
            );
            request_and_print(
                &server,
                Method::PUT,
                &path,
                Some(json!({ "status": status })),
            )
            .await
        }
    }
}
