//! Checks that an agent is the current worker of a task.

use super::lifecycle::machine::claim_lost;
use super::record::{Task, TaskAction};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;

/// Checks that this agent is currently working on the task. If `attempt` is given, it must be the
/// task's newest attempt.
pub fn check_worker(task: &Task, agent: AgentId, attempt: Option<u32>) -> Result<(), Refusal> {
    let record = task.queue.as_ref();
    if agent != task.provider
        && !record.is_some_and(|record| record.recent_workers.contains(&agent))
    {
        return Err(ErrorCode::NotFound.into());
    }

    // Fails if the task has ended. (`Emit` is the action of writing output.)
    task.status.after(TaskAction::Emit)?;
    // A task that bypassed the queues has no `record`, so its attempt number is 0. `is_blocked`
    // means that the task is waiting for something, and no worker may run it now.
    let newest_attempt = record.map_or(0, |record| record.attempt);
    if agent != task.provider
        || task.is_blocked()
        || attempt.is_some_and(|attempt| attempt != newest_attempt)
    {
        return Err(claim_lost(newest_attempt));
    }

    Ok(())
}

/// Checks that the agent is the provider of an open task. `make_error` builds the error for an
/// agent that has never worked on the task.
pub fn check_provider(
    task: &Task,
    agent: AgentId,
    make_error: impl Fn(ErrorCode) -> Refusal,
) -> Result<(), Refusal> {
    if task.provider == agent {
        return task.status.after(TaskAction::Emit).map(drop);
    }

    Err(match &task.queue {
        Some(record) if record.recent_workers.contains(&agent) => claim_lost(record.attempt),
        _ if task.client == agent => make_error(ErrorCode::Forbidden),
        _ => make_error(ErrorCode::NotFound),
    })
}
