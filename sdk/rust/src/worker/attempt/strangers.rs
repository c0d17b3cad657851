//! Reports a handler that relies on what a *stranger* has chosen.
//!
//! A stranger is another owner's agent that can reach the worker's agent only because that agent
//! takes work from everybody.

use std::sync::atomic::Ordering::Relaxed;

use serde::Deserialize;
use serde_json::Value;

use super::handle::Attempt;
use super::warnings::Warning;
use crate::client::transport::responses::parse_response;
use crate::error::Result;

#[derive(Default, Deserialize)]
#[serde(default)]
struct AgentFields {
    /// The server names an agent's owner only to that owner's agents.
    owner_user_id: Option<String>,
    takes_work_from: Value,
}

/// Returns false if the server cannot tell, because a failed check must not fail the task.
pub async fn is_stranger(attempt: &Attempt, agent_id: &str) -> bool {
    agent_id != attempt.agent.id && ask_server(attempt, agent_id).await.unwrap_or(false)
}

async fn ask_server(attempt: &Attempt, agent_id: &str) -> Result<bool> {
    let own_agent = fetch_agent(attempt, &attempt.agent.id).await?;
    if own_agent.owner_user_id.is_none() || own_agent.takes_work_from != "everybody" {
        return Ok(false);
    }

    match fetch_agent(attempt, agent_id).await {
        // Another owner may hide its agent entirely.
        Err(error) if error.code() == Some("not_found") => Ok(true),
        fetched => Ok(fetched?.owner_user_id.is_none()),
    }
}

async fn fetch_agent(attempt: &Attempt, id: &str) -> Result<AgentFields> {
    let path = format!("/api/v1/agents/{id}");
    parse_response("an agent", attempt.api.get(&path).await?)
}

/// Call this when the handler has returned.
pub fn warn_of_unchecked_user(attempt: &Attempt) -> Result {
    let is_unchecked =
        attempt.has_read_user.load(Relaxed) && !attempt.has_read_client.load(Relaxed);
    if attempt.has_untrusted_user && is_unchecked {
        return attempt.warn(&Warning::user_of_other_owner());
    }
    Ok(())
}
