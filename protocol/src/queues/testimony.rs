//! What a worker has seen of its task. After a database failover, the server looks for these things
//! in the store, to find out whether the task has lost commits.
//!
//! A failover loses only the newest commits. If the last thing of each kind has survived, so have
//! all the earlier ones.

use serde::Deserialize;

use crate::base::ids::TaskId;
use crate::tasks::record::Task;
use crate::tasks::record::waits::WaitingFor;

/// The last things that the server has confirmed to an attempt. Omit a field if there was no such
/// thing.
#[derive(Clone, Debug, Default, Deserialize, utoipa::ToSchema)]
pub struct WorkerTestimony {
    /// The idempotency key of the last acknowledged chunk that was not empty.
    pub chunk_key: Option<String>,
    /// The number of the last acknowledged step record.
    pub record_number: Option<u32>,
    /// The revision of that record.
    pub record_revision: Option<u32>,
    /// The last child that the attempt created.
    pub child_id: Option<TaskId>,
    /// The question whose answer the attempt received last.
    pub question_id: Option<String>,
    /// The highest number of an event that the attempt received.
    pub event_number: Option<u32>,
}

/// A claim that a worker is still working on.
#[derive(Clone, Debug, Deserialize)]
pub struct HeldClaim {
    pub task_id: TaskId,
    pub attempt: Option<u32>,
    /// Older libraries send no testimony.
    pub seen: Option<WorkerTestimony>,
}

impl HeldClaim {
    /// Returns whether the worker has an attempt that the stored task does not know.
    #[must_use]
    pub fn is_ahead_of(&self, task: &Task) -> bool {
        let stored_attempt = task.queue.as_ref().map_or(0, |record| record.attempt);
        self.attempt.is_some_and(|attempt| attempt > stored_attempt)
    }

    /// Returns whether the stored task lacks an answer or an event that must have arrived.
    #[must_use]
    pub fn proves_lost_input(&self, task: &Task) -> bool {
        let Some(waits) = task.queue.as_ref().map(|record| &record.waits) else {
            return false;
        };

        let question_id = self
            .seen
            .as_ref()
            .and_then(|seen| seen.question_id.as_ref());
        if question_id.is_some_and(|id| !waits.is_answered(id)) {
            return true;
        }

        // The worker has a later attempt, so the task was woken. Only input could have woken it.
        let reasons = waits.waiting_for();
        let is_input =
            |reason: &WaitingFor| matches!(reason, WaitingFor::Input | WaitingFor::Event);
        let is_parked_for_input =
            waits.is_blocked && !reasons.is_empty() && reasons.iter().all(is_input);
        is_parked_for_input && self.is_ahead_of(task)
    }
}
