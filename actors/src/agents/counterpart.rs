//! Checks whether one agent may start an interaction with another agent, its counterpart. The check
//! covers the counterpart's status and visibility, and the blocks between the two agents.
//!
//! *Discovery* is the search for agents, which respects each agent's `visible_to` setting.

use muster_protocol::agents::agent::{Agent, AgentStatus, check_not_self};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_store::types::{MessageFilter, MessageParty, PageRequest, TaskFilter};
use muster_store::{Store, StoreError};

/// How two agents know each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acquaintance {
    /// The caller has found the other agent through discovery, or knows its id.
    Discovery,
    /// The agents share an open task. The other agent's `visible_to` and `takes_work_from` settings
    /// then do not apply.
    SharedTask,
}

/// Returns the error for an agent that does not exist or is hidden from the caller.
#[must_use]
pub fn unknown_agent_error(field: &'static str) -> Refusal {
    Refusal::field(ErrorCode::NotFound, field, "there is no such agent")
}

/// Returns the error for an agent that is visible, but accepts no work from the caller.
#[must_use]
pub fn work_not_accepted_error(field: &'static str) -> Refusal {
    let message = "this agent does not accept work from you. Ask its owner to allow your agent in \
        `takes_work_from`";
    Refusal::field(ErrorCode::Forbidden, field, message)
}

/// Returns whether `agent` has received a message from `other`, or shares a task with it.
pub async fn are_acquainted(
    store: &Store,
    agent: AgentId,
    other: AgentId,
) -> Result<bool, Refusal> {
    let first_item = || PageRequest {
        limit: 1,
        after: None,
    };
    let from_other = MessageFilter {
        party: MessageParty::Agent(agent),
        from: Some(other),
        to: Some(agent),
        kind: None,
        status: None,
    };

    if !store
        .messages(from_other, first_item())
        .await?
        .items
        .is_empty()
    {
        return Ok(true);
    }

    for (client, provider) in [(agent, other), (other, agent)] {
        let shared_tasks = TaskFilter {
            client: Some(client),
            provider: Some(provider),
            ..TaskFilter::default()
        };
        if !store
            .tasks(shared_tasks, first_item())
            .await?
            .items
            .is_empty()
        {
            return Ok(true);
        }
    }

    Ok(false)
}

/// Loads `other` if `from` may interact with it. Errors name the request's `field`.
///
/// # Errors
/// Fails if `other` is the caller, is not active, or accepts no work from the caller. Also fails if
/// `other` is unknown, hidden or blocked in either direction. Those three cases return the same
/// error, so that the caller cannot tell them apart.
pub async fn counterpart(
    store: &Store,
    now: Timestamp,
    from: &Agent,
    other: AgentId,
    field: &'static str,
    acquaintance: Acquaintance,
) -> Result<Agent, Refusal> {
    check_not_self(from.id, other, field)?;
    let agent = store.agent(other).await.map_err(|error| match error {
        StoreError::NotFound => unknown_agent_error(field),
        other => other.into(),
    })?;
    let viewer = from.viewer();
    if acquaintance == Acquaintance::Discovery && !agent.is_visible_to(&viewer) {
        return Err(unknown_agent_error(field));
    }

    let blocked = store.blocked_pairs(from.id, now).await?;
    if blocked.contains_key(&other) {
        return Err(unknown_agent_error(field));
    }
    if agent.status != AgentStatus::Active {
        return Err(ErrorCode::AgentUnavailable.into());
    }
    if acquaintance == Acquaintance::Discovery
        && !agent
            .takes_work_from
            .includes(agent.id, agent.owner, &viewer)
    {
        return Err(work_not_accepted_error(field));
    }
    Ok(agent)
}
