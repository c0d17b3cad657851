//! Stores warnings in the queue record of a job's task.

use super::{Job, JobSubject};
use crate::base::ids::TaskId;
use crate::base::time::Timestamp;
use crate::tasks::cleanups::progress::failure_warning;
use crate::tasks::cleanups::stopping::STARTED_EARLY;
use crate::tasks::lifecycle::event::JobEffect;
use crate::tasks::record::warnings::TaskWarning;
use crate::tasks::record::{Task, TaskStatus};

impl Job {
    /// Gives the task a warning, even if the task has ended. Does nothing if the task already has
    /// the warning.
    pub fn warn(&mut self, warning: TaskWarning, now: Timestamp) {
        if self.store_warning(&warning) {
            self.update_task(&[], now);
            self.effects.push(JobEffect::Warned(Box::new(warning)));
        }
    }

    /// Returns whether this transaction has completed a task that may have external events. Most
    /// tasks have none, and their completion must not cost a query.
    #[must_use]
    pub fn may_have_completed_with_events(&self) -> bool {
        // A retry inherits the events of the earlier task.
        let is_retry = self
            .record()
            .is_some_and(|record| record.retry_of.is_some());
        (self.state.has_external_events || is_retry)
            && self.state.status() == TaskStatus::Completed
            && self.has_just_ended()
    }

    /// Warns a completed task of an event that arrived after its handler had stopped waiting for it.
    pub fn warn_of_unread_event(&mut self, name: &str, now: Timestamp) {
        let warning = TaskWarning::from_server(
            "event_unread",
            format!(
                "The task has completed without receiving an event '{name}', because its last wait for \
                 that event had timed out or lost a race."
            ),
            "Read the event in the task's list of events, and act on it if it still matters.",
            now,
        );
        self.warn(warning, now);
    }

    /// Warns a completed task of an event whose name is another spelling of the name `awaited`, for
    /// which the handler has waited in vain.
    pub fn warn_of_misspelt_event(&mut self, name: &str, awaited: &str, now: Timestamp) {
        let warning = TaskWarning::from_server(
            "event_unread",
            format!(
                "The task has completed without receiving an event '{name}'. Its handler waited for \
                 '{awaited}' instead, and that wait timed out or lost a race."
            ),
            "Spell the event's name the same way in the sender and in the handler. Act on the event if \
             it still matters.",
            now,
        );
        self.warn(warning, now);
    }

    /// Returns whether this transaction has parked a child that waits for an event, and has never
    /// been sent one. Another owner's worker must not learn of the events of the child's ancestors.
    #[must_use]
    pub fn may_have_missed_ancestors_event(&self) -> bool {
        let is_own_new_child = |task: &Task| {
            let is_own = task.is_for_own_workers() || task.provider == task.client;
            // A retry inherits the events of the earlier task.
            is_own && task.parent().is_some() && !task.is_retry()
        };
        let is_parking = |effect: &JobEffect| matches!(effect, JobEffect::Parked(_));

        !self.state.waits.awaited_events.is_empty()
            && !self.state.has_external_events
            && self.task().is_some_and(is_own_new_child)
            && self.effects.iter().any(is_parking)
    }

    /// Returns the names of the events that the parked task is waiting for.
    #[must_use]
    pub fn awaited_events(&self) -> Vec<String> {
        self.state.waits.awaited_events.iter().cloned().collect()
    }

    /// Warns a waiting child of an event that reached its ancestor before the child was created.
    pub fn warn_of_ancestors_event(&mut self, name: &str, ancestor: TaskId, now: Timestamp) {
        let warning = TaskWarning::from_server(
            "event_unread",
            format!(
                "The task waits for an event '{name}'. Such an event reached its ancestor {ancestor} \
                 before this task existed, so this task will not receive that event."
            ),
            "If the event was meant for this task, send it again. To avoid this, receive the event in \
             the ancestor.",
            now,
        );
        self.warn(warning, now);
    }

    /// If this job is a cleanup that has just failed or started early, returns the resulting
    /// warnings, each with the id of the task that registered the cleanup.
    #[must_use]
    pub fn warnings_for_original(&self, now: Timestamp) -> Vec<(TaskId, TaskWarning)> {
        let Some((task, cleanup)) = self.task().and_then(|task| Some((task, task.cleanup()?)))
        else {
            return Vec::new();
        };

        let mut warnings = Vec::new();
        for effect in &self.effects {
            let warning = match effect {
                JobEffect::Ended(..) => failure_warning(task, now),
                JobEffect::Warned(warning) if warning.is_from_server(STARTED_EARLY) => {
                    Some(TaskWarning::clone(warning))
                }
                _ => None,
            };
            let Some(mut warning) = warning else { continue };
            if cleanup.is_private {
                warning = warning.private_to(task.client_side());
            }
            warnings.push((cleanup.task_id, warning));
        }
        warnings
    }

    /// Returns whether this transaction has given the task a warning, and has done nothing else.
    #[must_use]
    pub fn has_only_been_warned(&self) -> bool {
        let is_warning = |effect: &JobEffect| matches!(effect, JobEffect::Warned(_));
        !self.effects.is_empty() && self.effects.iter().all(is_warning)
    }

    /// Stores the warnings among `effects`, and removes the effects of the warnings that the task
    /// does not take. A repeated warning therefore causes no write, and is counted only once.
    pub(super) fn store_warnings(&mut self, effects: &mut Vec<JobEffect>) {
        effects.retain(|effect| match effect {
            JobEffect::Warned(warning) => self.store_warning(warning),
            _ => true,
        });
    }

    /// Returns whether the warning was stored.
    fn store_warning(&mut self, warning: &TaskWarning) -> bool {
        let JobSubject::Task(task) = &mut self.subject else {
            return false;
        };
        let record = &mut task.queue;
        if record.is_erased || !warning.fits_beside(&record.warnings) {
            return false;
        }

        record.warnings.push(warning.clone());
        true
    }
}
