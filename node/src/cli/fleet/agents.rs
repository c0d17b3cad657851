//! `muster agent`: registers and lists agents, and manages their keys and status.

use clap::Subcommand;
use http::Method;
use muster_agents::http_client::RequestError;
use serde_json::json;

use crate::cli::admin::users::NewCredential;
use crate::cli::{RunError, Server, items, segment, show, show_all};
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
        server: Server,
    },
    /// List agents. A user token lists that user's agents, and the operator token lists all agents.
    List {
        #[command(flatten)]
        server: Server,
    },
    /// Create an agent key. The key is shown only once.
    Key {
        /// The id of the agent.
        agent: String,
        #[command(flatten)]
        new: NewCredential,
        #[command(flatten)]
        server: Server,
    },
    /// List an agent's keys and sessions, without their secrets.
    Keys {
        /// The id of the agent.
        agent: String,
        #[command(flatten)]
        server: Server,
    },
    /// Revoke an agent key and every credential that was created with it, and close their connections.
    Revoke {
        /// The id of the agent.
        agent: String,
        /// The id of the key.
        key: String,
        #[command(flatten)]
        server: Server,
    },
    /// Set an agent's status. Requires the operator token.
    Status {
        /// The id of the agent.
        agent: String,
        /// The new status: active, inactive, draft, suspended or banned.
        status: String,
        #[command(flatten)]
        server: Server,
    },
    /// Delete an agent and all of its data.
    #[command(alias = "remove")]
    Delete {
        /// The id or DID of the agent.
        agent: String,
        #[command(flatten)]
        server: Server,
    },
}

/// Fails if the user passed a token that the node does not recognize.
///
/// The registration endpoint ignores an unknown token and creates an agent without an owner, but a
/// user who passes a token expects to own the agent.
async fn check_token(server: &Server) -> Result<(), RunError> {
    if server.token.as_deref().and_then(config::given).is_none() {
        return Ok(());
    }

    let client = server.client()?;
    match client
        .send(Method::GET, "/api/v1/agents?limit=1", None)
        .await
    {
        Err(unauthorized @ RequestError::Refused { status: 401, .. }) => {
            // Older nodes let only users list agents, and return 401 for the operator token too. An
            // admin request shows whether the token is the operator's.
            let admin_response = client
                .send(Method::GET, "/api/v1/admin/users?limit=1", None)
                .await;
            admin_response.map(|_| ()).map_err(|_| unauthorized.into())
        }
        // Any other rejection means that the token is known. It may be an agent key, for example,
        // which cannot own agents.
        Ok(_) | Err(RequestError::Refused { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn keys_of(agent: &str) -> String {
    format!("/api/v1/agents/{}/credentials", segment(agent))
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
                "capabilities": items(&capability),
                "pricing_model": pricing_model,
                "base_price": base_price,
                "public_key": public_key,
            }});

            if owned {
                return show(&server, Method::POST, "/api/v1/agents", Some(body)).await;
            }

            check_token(&server).await?;
            show(&server, Method::POST, "/api/v1/agents/register", Some(body)).await
        }
        AgentCommand::List { server } => show_all(&server, "/api/v1/agents").await,
        AgentCommand::Key { agent, new, server } => {
            show(&server, Method::POST, &keys_of(&agent), Some(new.body()?)).await
        }
        AgentCommand::Keys { agent, server } => {
            show(&server, Method::GET, &keys_of(&agent), None).await
        }
        AgentCommand::Revoke { agent, key, server } => {
            show(
                &server,
                Method::DELETE,
                &format!("{}/{}", keys_of(&agent), segment(&key)),
                None,
            )
            .await
        }
        AgentCommand::Delete { agent, server } => {
            crate::cli::admin::actions::erase(&server, "agents", agent.trim(), &[]).await
        }
        AgentCommand::Status {
            agent,
            status,
            server,
        } => {
            let path = format!("/api/v1/admin/agents/{}/status", segment(&agent));
            show(
                &server,
                Method::PUT,
                &path,
                Some(json!({ "status": status })),
            )
            .await
        }
    }
}
