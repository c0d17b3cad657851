//! What the end of a task means for its descendants and cleanups.

use super::{Job, JobSubject};
use crate::base::ids::TaskId;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::Signal;
use crate::tasks::record::{Task, TaskOutcome, TaskStatus};

impl Job {
    /// Returns whether this transaction has failed or cancelled a task that may have descendants.
    /// Most tasks have none, and their end must not cost a query.
    #[must_use]
    pub fn may_have_abandoned_descendants(&self) -> bool {
        // A retry inherits the children of the earlier task.
        let may_have_children = self
            .record()
            .is_some_and(|record| record.links.has_children || record.retry_of.is_some());
        may_have_children && self.state.status() != TaskStatus::Completed && self.has_just_ended()
    }

    /// Returns whether this transaction has ended a task that may have cleanups to submit.
    #[must_use]
    pub fn may_leave_cleanups(&self) -> bool {
        self.task().is_some_and(Task::has_cleanups) && self.has_just_ended()
            || self.may_have_abandoned_descendants()
    }

    #[must_use]
    pub fn has_just_completed(&self) -> bool {
        self.has_just_ended() && self.state.status() == TaskStatus::Completed
    }

    /// Returns the signal that cancels a descendant of this failed or cancelled task.
    #[must_use]
    pub fn signal_for_descendant(&self, reason: &str) -> Signal {
        let error = TaskOutcome::cancelled(Some(reason)).document;
        // `Orphan` also records that a retry is expected to continue the descendant.
        if self.task().is_some_and(Task::was_stopped_by_failure) {
            Signal::Orphan(error)
        } else {
            Signal::Cancel(error)
        }
    }

    /// Returns whether the task is open, and is not marked as cancelled.
    #[must_use]
    pub fn will_continue(&self) -> bool {
        !self.state.status().is_final() && self.state.cancellation.is_none()
    }

    /// Records the turn that shows this background child's questions.
    pub(crate) fn set_question_turn(&mut self, turn: TaskId, now: Timestamp) {
        self.state.waits.question_turn = Some(turn);
        self.update_task(&[], now);
        self.update_record(&[]);
    }

    /// Records that the task has cleanups, because it has adopted the undos of its descendants.
    pub fn note_adopted_undos(&mut self) {
        if let JobSubject::Task(task) = &mut self.subject {
            task.queue.has_cleanups = true;
        }
    }
}
