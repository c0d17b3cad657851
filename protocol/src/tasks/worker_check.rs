//! Checks that an agent is the current worker of a task.

use super::lifecycle::machine::claim_lost;
use super::record::{Task, TaskAction};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;

/// Checks that this agent is currently working on the task. If `attempt` is given, it must be the
/// task's newest attempt.
pub fn check_worker(task: &Task, agent: AgentId, attempt: Option<u32>) -> Result<(), Refusal> {
    let record = &task.queue;
    if agent != task.provider && !record.recent_workers.contains(&agent) {
        return Err(ErrorCode::NotFound.into());
    }

    // Fails if the task has ended. (`Emit` is the action of writing output.)
    task.status.after(TaskAction::Emit)?;
    // `is_blocked` means that the task is waiting for something, and no worker may run it now.
    let newest_attempt = record.attempt;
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

    if task.queue.recent_workers.contains(&agent) {
        Err(claim_lost(task.queue.attempt))
    } else if task.client == agent {
        Err(make_error(ErrorCode::Forbidden))
    } else {
        Err(make_error(ErrorCode::NotFound))
    }
}
