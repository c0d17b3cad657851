//! Reports a task that may never end. A task that is addressed to an agent usually has no deadline,
//! so nothing ends it if its handler hangs or its event never arrives.
//!
//! Such a task may also be meant to wait for weeks, so it is not failed. The warning is derived
//! instead of stored, and disappears when the task moves on.

use super::policy::DEADLINE_MS_DEFAULT;
use super::warnings::{TaskWarning, WarningView};
use super::{Task, TaskStatus};
use crate::base::time::Timestamp;

impl Task {
    /// Returns a warning if nothing limits the task's current run or wait, and the task has not
    /// changed for as long as the default deadline of other tasks.
    #[must_use]
    pub fn no_deadline_warning(&self, now: Timestamp) -> Option<WarningView> {
        let overdue_at = self.updated_at.plus_ms(DEADLINE_MS_DEFAULT);
        let record = self.queue.as_deref();
        let has_deadline = record.is_some_and(|record| record.options.policy.deadline_at.is_some());
        if now < overdue_at || has_deadline || self.status.is_final() {
            return None;
        }

        // A question expires, a sleep or a timeout ends, and a child gets its own warning.
        let waits = record.map(|record| &record.waits);
        if waits.is_some_and(|waits| waits.has_own_open_questions() || waits.wakes_at().is_some()) {
            return None;
        }

        let message = if waits.is_some_and(|waits| !waits.awaited_events.is_empty()) {
            "The task has waited for an event for over 7 days, and has neither a timeout nor a deadline."
        } else if self.status == TaskStatus::InProgress {
            "The task has run for over 7 days without reporting progress, and has no deadline."
        } else {
            return None;
        };
        let remedy = "If the task will not go on, cancel it. To limit such tasks, submit them with \
            `deadline_ms`, or give the wait or the handler a `timeout`.";
        let warning = TaskWarning::from_server("no_deadline", message, remedy, overdue_at);
        Some(warning.view(|_| true))
    }
}
