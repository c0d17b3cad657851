//! Reports a handler that relies on what a *stranger* has chosen.
//!
//! A stranger is another owner's agent that can reach the worker's agent only because that agent
//! takes work from everybody.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;

use super::handle::Attempt;
use super::warnings::Warning;
use crate::client::transport::responses::parse_response;
use crate::error::Result;

const TRUSTED_MAX: usize = 1_000;

/// Each pair has the id of a worker's agent, and of an agent that is no stranger to it. This saves
/// ordinary tasks the requests.
static TRUSTED_PAIRS: Mutex<BTreeSet<(String, String)>> = Mutex::new(BTreeSet::new());

#[derive(Default, Deserialize)]
#[serde(default)]
struct AgentFields {
    /// The server names an agent's owner only to that owner's agents.
    owner_user_id: Option<String>,
    takes_work_from: Value,
}

/// Returns false if the server cannot tell, because a failed check must not fail the task.
pub async fn is_stranger(attempt: &Attempt, agent_id: &str) -> bool {
    let pair = (attempt.agent.id.clone(), agent_id.to_owned());
    if agent_id == attempt.agent.id || TRUSTED_PAIRS.lock().contains(&pair) {
        return false;
    }

    let verdict = ask_server(attempt, agent_id).await;
    if matches!(verdict, Ok(false)) {
        let mut trusted = TRUSTED_PAIRS.lock();
        if trusted.len() >= TRUSTED_MAX {
            trusted.clear();
        }
        trusted.insert(pair);
    }
    verdict.unwrap_or(false)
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
pub async fn warn_of_unchecked_user(attempt: &Attempt) -> Result {
    let is_unchecked =
        attempt.has_read_user.load(Relaxed) && !attempt.has_read_client.load(Relaxed);
    if is_unchecked && is_stranger(attempt, &attempt.task.client_agent_id).await {
        return attempt.warn(&Warning::user_of_other_owner());
    }
    Ok(())
}
