//! Remembers on which named worker a job ran, and decides how long the job waits for that worker.

use super::{Job, Subject};
use crate::base::ids::AgentId;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{Effect, Reason};
use crate::tasks::record::last_worker::LastWorker;
use crate::tasks::record::terms::QueueRecord;

/// Updates the task's last worker after the effects of one event.
pub(super) fn note_effects(record: &mut QueueRecord, effects: &[Effect]) {
    let Some(worker) = &mut record.named_worker else {
        return;
    };

    if effects
        .iter()
        .any(|effect| matches!(effect, Effect::Strike(_) | Effect::Reassigned { .. }))
    {
        // The worker has released or lost the task, so waiting for it would be pointless.
        worker.sticky_ms = None;
    } else if effects
        .iter()
        .any(|effect| matches!(effect, Effect::Requeued(_, Reason::Released, ..)))
    {
        // The server took the claim back, so the worker may never have learned that the task had
        // moved to it.
        record.named_worker = None;
    }
}

impl Job {
    /// Compares the worker of a claim that has just begun with `previous`. An unknown earlier
    /// worker counts as another one.
    pub(crate) fn note_move(&mut self, agent: AgentId, name: &str, previous: Option<&LastWorker>) {
        let has_run = !self.work.is_first_attempt()
            || self
                .record()
                .is_some_and(|record| record.recorded.is_some() || record.cleanup_of.is_some());
        self.has_changed_worker =
            previous.map_or(has_run, |previous| !previous.is(agent, Some(name)));
    }

    /// Stores the worker of a claim that has just begun.
    pub(crate) fn note_worker(&mut self, agent: AgentId, name: &str, sticky_ms: Option<i64>) {
        let Subject::Task(task) = &mut self.subject else {
            return;
        };
        let Some(record) = &mut task.queue else {
            return;
        };

        let attempt = self.work.attempt;
        record.named_worker = Some(Box::new(LastWorker {
            agent,
            name: name.to_owned(),
            attempt,
            sticky_ms,
        }));
    }

    /// Until when this queued job may wait for `worker`.
    #[must_use]
    pub fn sticky_until(&self, worker: &LastWorker) -> Option<Timestamp> {
        // Before its first attempt, a task's deadline has stood still only for as long as the task
        // was held.
        let held_ms = if self.work.attempt == 0 {
            self.work.waits.paused_ms
        } else {
            0
        };
        let queued_at = self
            .record()?
            .available_at
            .max(self.task()?.created_at.plus_ms(held_ms));
        Some(queued_at.plus_ms(worker.sticky_ms?))
    }
}
