//! Builds the HTTP client for commands that act as an agent. These commands authenticate with the
//! agent key in `MUSTER_CLIENT_KEY`, and have no `--token` flag.

use std::path::{Path, PathBuf};

use clap::Args;
use muster_agents::http_client::{HttpClient, RequestError};
use muster_agents::settings;

use crate::cli::{RunError, clean_pasted_token, trusted_roots};

#[derive(Args)]
pub(crate) struct AgentServerArguments {
    /// The URL of the node. Default: MUSTER_URL from the environment or from ./.env.
    #[arg(long)]
    url: Option<String>,
    /// A PEM file with the CA certificates to trust. Default: the system's certificates.
    #[arg(long)]
    ca: Option<PathBuf>,
}

impl AgentServerArguments {
    pub(crate) fn client(&self) -> Result<HttpClient, RunError> {
        agent_client(self.url.clone(), self.ca.as_deref())
    }
}

pub(crate) fn agent_client(url: Option<String>, ca: Option<&Path>) -> Result<HttpClient, RunError> {
    let url = url.map_or_else(settings::url, Ok)?;
    let key = settings::key("MUSTER_CLIENT_KEY")?;
    // `waiting` makes the client retry refused connections, since the node may still be starting.
    Ok(HttpClient::new(&url, clean_pasted_token(key), trusted_roots(&url, ca)?).waiting())
}

/// Adds advice about `MUSTER_CLIENT_KEY` to an error. This replaces the default advice, which
/// refers to `--token`.
pub(crate) fn with_agent_key_advice(error: RequestError) -> RunError {
    let advice = match &error {
        RequestError::Refused {
            status: 401 | 403, ..
        } => {
            "Set MUSTER_CLIENT_KEY to an agent key that is allowed to perform this operation. Check \
             that the key has the required scope."
        }
        RequestError::Refused {
            status: 404,
            message,
        } if message.starts_with("NOT_FOUND") => {
            "Check the id or DID. To list the agents that your MUSTER_CLIENT_KEY can see, run `muster \
             discover`."
        }
        _ => return error.into(),
    };
    format!("{error}\n{advice}").into()
}
