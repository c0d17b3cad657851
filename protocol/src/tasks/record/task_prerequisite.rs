//! Sets and reads a task's [`Prerequisite`].

use super::Task;
use super::prerequisite::{AwaitedCleanup, CleanupProgress, FIRST_CHECK_MS, Prerequisite};
use crate::base::ids::TaskId;

impl Task {
    /// Gives a prerequisite to a task that is not stored yet. The task's deadline is paused meanwhile.
    pub fn set_prerequisite(&mut self, prerequisite: Prerequisite) {
        let record = &mut self.queue;
        let first_check_at = self.created_at.plus_ms(FIRST_CHECK_MS);
        record.available_at = record.available_at.max(first_check_at);
        record.waits.prerequisite = Some(Box::new(prerequisite));
        record.waits.is_blocked = true;
        record.waits.paused_at = Some(self.created_at);
    }

    /// Returns the task's prerequisite. A task that ended before it could start keeps it.
    #[must_use]
    pub fn prerequisite(&self) -> Option<&Prerequisite> {
        self.queue.waits.prerequisite.as_deref()
    }

    /// Returns the ended tasks whose cleanups this task may be waiting for. An ended task waits for
    /// its own cleanups, and a blocked cleanup waits for those that run before it.
    #[must_use]
    pub fn tasks_with_awaited_cleanups(&self) -> Vec<TaskId> {
        if self.status.is_final() {
            return Vec::from_iter(self.has_cleanups().then_some(self.id));
        }

        match (self.cleanup(), self.prerequisite()) {
            (Some(cleanup), _) if self.is_blocked() => vec![cleanup.task_id],
            (_, Some(Prerequisite::Cleanups(wait))) => wait.tasks.clone(),
            _ => Vec::new(),
        }
    }

    /// Returns the cleanup that keeps this open retry from starting, unless it is another owner's.
    #[must_use]
    pub fn awaited_cleanup(&self) -> Option<&AwaitedCleanup> {
        match &self.prerequisite()?.cleanup_wait()?.progress {
            CleanupProgress::Open(cleanup) if !self.status.is_final() && !cleanup.is_private => {
                Some(cleanup)
            }
            _ => None,
        }
    }
}
