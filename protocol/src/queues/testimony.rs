//! A worker's *testimony* is its report of what the server has confirmed to it about a task, such
//! as chunks, step records and answers. After a database failover, the server looks for the
//! reported items in the store. If one is missing, the task has lost commits.
//!
//! The testimony lists only the last item of each kind. That is enough, because a failover loses
//! only the newest commits. If the last item has survived, so have all earlier ones.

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
pub struct ReportedClaim {
    pub task_id: TaskId,
    pub attempt: Option<u32>,
    /// A worker does not have to send a testimony.
    pub seen: Option<WorkerTestimony>,
}

impl ReportedClaim {
    /// Returns whether the worker's attempt number is higher than the stored task's.
    #[must_use]
    pub fn is_ahead_of(&self, task: &Task) -> bool {
        let stored_attempt = task.queue.attempt;
        self.attempt.is_some_and(|attempt| attempt > stored_attempt)
    }

    /// Returns whether the worker's report proves that the store has lost an answer or an event.
    #[must_use]
    pub fn proves_lost_input(&self, task: &Task) -> bool {
        let waits = &task.queue.waits;
        let question_id = self
            .seen
            .as_ref()
            .and_then(|seen| seen.question_id.as_ref());
        if question_id.is_some_and(|id| !waits.is_answered(id)) {
            return true;
        }

        // Suppose that the stored task waits only for answers or events, but the worker is already
        // running a later attempt. An answer or event must then have woken the task, and the store
        // has lost it.
        let reasons = waits.waiting_for();
        let is_input = |reason: &WaitingFor| {
            matches!(
                reason,
                WaitingFor::Input | WaitingFor::Provider | WaitingFor::Event
            )
        };
        let is_parked_for_input =
            waits.is_blocked && !reasons.is_empty() && reasons.iter().all(is_input);
        is_parked_for_input && self.is_ahead_of(task)
    }
}
