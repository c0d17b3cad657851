//! Keeps a task from a queue that several owners share with the owner that has begun it.
//!
//! A worker's *progress* is its step records, its checkpoint and its callback URLs. They may contain
//! secrets, and a claim hands them to the next worker. So once a task has progress, only the workers
//! of the *progress owner* may claim it.

use super::{Job, JobSubject};
use crate::base::time::Timestamp;
use crate::tasks::record::Side;

impl Job {
    /// Returns whether a worker is running the task, and any owner's worker could claim it next.
    #[must_use]
    pub fn may_pass_to_other_owner(&self) -> bool {
        let is_open_to_others = self.record().is_some_and(|record| {
            record.options.audience.is_shared() && record.progress_owner.is_none()
        });
        is_open_to_others && self.state.active_claim().is_some()
    }

    /// Records that this side's worker has saved progress.
    pub fn set_progress_owner(&mut self, owner: Side, now: Timestamp) {
        if let JobSubject::Task(task) = &mut self.subject {
            task.queue.progress_owner = Some(owner);
            self.update_task(&[], now);
        }
    }
}
