//! Supports sticky workers. Remembers which named worker process last ran a job (a queued task),
//! and decides how long the job waits for that process before any other may claim it.

use super::{Job, JobSubject};
use crate::base::ids::AgentId;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{ClaimEndReason, JobEffect};
use crate::tasks::record::last_worker::LastWorker;
use crate::tasks::record::queue_record::QueueRecord;

/// Updates the task's last worker after the effects of one event.
pub(super) fn update_last_worker(record: &mut QueueRecord, effects: &[JobEffect]) {
    let Some(worker) = &mut record.named_worker else {
        return;
    };

    if effects
        .iter()
        .any(|effect| matches!(effect, JobEffect::Strike(_) | JobEffect::Reassigned { .. }))
    {
        // The worker has released or lost the task, so waiting for it would be pointless.
        worker.sticky_ms = None;
    } else if effects
        .iter()
        .any(|effect| matches!(effect, JobEffect::Requeued(_, ClaimEndReason::Released, ..)))
    {
        // The server withdrew the claim, so the worker may never have received the task. The next
        // worker must be told that the task has moved.
        record.named_worker = None;
    }
}

impl Job {
    /// Records whether a new claim's worker differs from the `previous` worker. If the task has run
    /// before on an unknown worker, that counts as a different worker.
    pub(crate) fn record_worker_change(
        &mut self,
        agent: AgentId,
        name: &str,
        previous: Option<&LastWorker>,
    ) {
        let has_run = !self.state.is_first_attempt()
            || self
                .record()
                .is_some_and(|record| record.replay.is_some() || record.cleanup_of.is_some());
        self.has_changed_worker = previous.map_or(has_run, |previous| {
            !previous.is_same_worker(agent, Some(name))
        });
    }

    /// Stores the worker of a new claim.
    pub(crate) fn set_last_worker(&mut self, agent: AgentId, name: &str, sticky_ms: Option<i64>) {
        let JobSubject::Task(task) = &mut self.subject else {
            return;
        };
        let Some(record) = &mut task.queue else {
            return;
        };

        let attempt = self.state.attempt;
        record.named_worker = Some(Box::new(LastWorker {
            agent,
            name: name.to_owned(),
            attempt,
            sticky_ms,
        }));
    }

    /// Returns the time until which this queued job is reserved for `worker`.
    #[must_use]
    pub fn sticky_until(&self, worker: &LastWorker) -> Option<Timestamp> {
        // Before the first attempt, the deadline was paused only while the task waited for earlier
        // tasks. So `paused_ms` is the length of that wait.
        let blocked_ms = if self.state.attempt == 0 {
            self.state.waits.paused_ms
        } else {
            0
        };
        let queued_at = self
            .record()?
            .available_at
            .max(self.task()?.created_at.plus_ms(blocked_ms));
        Some(queued_at.plus_ms(worker.sticky_ms?))
    }
}
