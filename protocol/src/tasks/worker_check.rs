//! Checks that an agent is the current worker of a task.

use super::lifecycle::machine::claim_lost;
use super::record::{Task, TaskAction};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;

/// Whether this agent works on the task, in this attempt if it names one.
pub fn check_worker(task: &Task, agent: AgentId, attempt: Option<u32>) -> Result<(), Refusal> {
    let record = task.queue.as_ref();
    if agent != task.provider && !record.is_some_and(|record| record.workers.contains(&agent)) {
        return Err(ErrorCode::NotFound.into());
    }

    task.status.after(TaskAction::Emit)?;
    let newest = record.map_or(0, |record| record.attempt);
    if agent != task.provider
        || task.is_withheld()
        || attempt.is_some_and(|attempt| attempt != newest)
    {
        return Err(claim_lost(newest));
    }

    Ok(())
}

/// Checks that the agent is the provider of an open task. `refusal` builds the error for an agent
/// that has never worked on it.
pub fn check_provider(
    task: &Task,
    agent: AgentId,
    refusal: impl Fn(ErrorCode) -> Refusal,
) -> Result<(), Refusal> {
    if task.provider == agent {
        return task.status.after(TaskAction::Emit).map(drop);
    }

    Err(
        match task
            .queue
            .as_ref()
            .filter(|record| record.workers.contains(&agent))
        {
            Some(record) => claim_lost(record.attempt),
            None if task.client == agent => refusal(ErrorCode::Forbidden),
            None => refusal(ErrorCode::NotFound),
        },
    )
}
