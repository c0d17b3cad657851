//! A stream's copy of its task.
//!
//! Each claim of a task starts a new numbered attempt. A [`ChunkClaim`] says which attempt sent a
//! chunk. The queue can end a claim at any time, so the stream rejects the chunks of earlier
//! attempts.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::streams::chunk::ChunkClaim;
use muster_protocol::tasks::lifecycle::machine::claim_lost;
use muster_protocol::tasks::record::{Task, TaskAction, TaskOutcome, TaskStatus};

use crate::streams::command::StreamCommand;

pub(super) struct CachedTask {
    pub record: Task,
    /// The task's outcome, once the task has ended.
    pub outcome: Option<TaskOutcome>,
    /// Whether the task has changed and could not be reloaded.
    pub is_outdated: bool,
}

impl CachedTask {
    pub fn new(record: Task) -> Self {
        Self {
            outcome: TaskOutcome::from_task(&record),
            record,
            is_outdated: false,
        }
    }

    pub fn replace(&mut self, record: Task) {
        self.outcome = TaskOutcome::from_task(&record);
        self.record = record;
    }

    pub fn has_ended(&self) -> bool {
        self.outcome.is_some()
    }

    /// Checks that `claim` is the task's current claim.
    pub fn check_claim(&self, by: AgentId, claim: ChunkClaim) -> Result<(), Refusal> {
        let task = &self.record;
        task.status.after(TaskAction::Emit)?;
        let current_attempt = task.queue.attempt;
        let is_current = by == task.provider
            && claim.attempt == current_attempt
            && task.status == TaskStatus::InProgress;
        if is_current {
            return Ok(());
        }

        Err(if self.is_outdated {
            ErrorCode::StoreUnavailable.into()
        } else {
            claim_lost(current_attempt)
        })
    }

    /// Returns whether the task must be reloaded before this command runs. A worker's first chunk
    /// can arrive before the stream has heard of the worker's claim, and would be rejected if it
    /// were checked against the stale task.
    pub fn needs_reload_for(&self, command: &StreamCommand) -> bool {
        let StreamCommand::Emit { by, chunk, .. } = command else {
            return false;
        };
        let Some(claim) = chunk.claim else {
            return false;
        };

        // `CATCH_UP` is the server's own request to update the stream.
        if claim == ChunkClaim::CATCH_UP {
            return true;
        }
        // A flush request that keeps the earlier output discards nothing, so its claim is irrelevant.
        let is_harmless_flush = claim.is_last && claim.resume;
        !is_harmless_flush && self.check_claim(*by, claim).is_err()
    }
}
