//! Puts a [`Hold`] on a task, and reads the hold.

use super::Task;
use super::hold::{AwaitedCleanup, CleanupProgress, FIRST_CHECK_MS, Hold};
use crate::base::ids::TaskId;

impl Task {
    /// Puts a hold on a task that is not stored yet. The task's deadline is paused meanwhile.
    pub fn hold_back(&mut self, hold: Hold) {
        let Some(record) = &mut self.queue else {
            return;
        };

        let first_check_at = self.created_at.plus_ms(FIRST_CHECK_MS);
        record.available_at = record.available_at.max(first_check_at);
        record.waits.hold = Some(Box::new(hold));
        record.waits.is_blocked = true;
        record.waits.paused_at = Some(self.created_at);
    }

    /// Returns the task's hold. A task that ended while it was held keeps its hold.
    #[must_use]
    pub fn hold(&self) -> Option<&Hold> {
        self.queue.as_ref()?.waits.hold.as_deref()
    }

    /// Returns the ended tasks whose cleanups this task may be waiting for. An ended task waits for
    /// its own cleanups, and a blocked cleanup waits for those that run before it.
    #[must_use]
    pub fn tasks_with_awaited_cleanups(&self) -> Vec<TaskId> {
        if self.status.is_final() {
            return Vec::from_iter(self.has_cleanups().then_some(self.id));
        }

        match (self.cleanup(), self.hold()) {
            (Some(cleanup), _) if self.is_blocked() => vec![cleanup.task_id],
            (_, Some(Hold::Cleanups(wait))) => wait.tasks.clone(),
            _ => Vec::new(),
        }
    }

    /// Returns the cleanup that keeps this open retry from starting, unless it is another owner's.
    #[must_use]
    pub fn awaited_cleanup(&self) -> Option<&AwaitedCleanup> {
        match &self.hold()?.cleanup_wait()?.progress {
            CleanupProgress::Open(cleanup) if !self.status.is_final() && !cleanup.is_private => {
                Some(cleanup)
            }
            _ => None,
        }
    }
}
