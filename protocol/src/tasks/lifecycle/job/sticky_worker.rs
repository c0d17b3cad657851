//! Supports sticky workers. A sticky task prefers the worker process that ran it last, for example
//! because that process has the task's files. This module remembers that process, and decides how
//! long the task stays reserved for it.
//!
//! The effect `Strike` means that a worker lost or released the task.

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
        // The server took the task back, and the worker may never have received it. So we cannot
        // tell which worker really ran the task last. Clear the field, so that the next worker is
        // always told that the task ran elsewhere before.
        record.named_worker = None;
    }
}

impl Job {
    /// Sets `has_changed_worker` if the new claim's worker is not the `previous` worker. If the
    /// task has run before and its previous worker is unknown, assumes that the worker has changed.
    pub(crate) fn record_worker_change(
        &mut self,
        agent: AgentId,
        name: &str,
        previous: Option<&LastWorker>,
    ) {
        // Two kinds of task count as having run even on their first attempt, because they continue
        // another task's work. One is a retry that inherited steps (`replay`). The other is a
        // cleanup, which runs after another task has ended.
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

        let attempt = self.state.attempt;
        task.queue.named_worker = Some(Box::new(LastWorker {
            agent,
            name: name.to_owned(),
            attempt,
            sticky_ms,
        }));
    }

    /// Returns the time until which this queued job is reserved for `worker`.
    #[must_use]
    pub fn sticky_until(&self, worker: &LastWorker) -> Option<Timestamp> {
        // A new task may have waited for earlier tasks, such as the earlier turns of its
        // conversation. The reservation starts only after that wait. Before the first attempt,
        // nothing else pauses the task's deadline, so `paused_ms` is the length of the wait.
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
