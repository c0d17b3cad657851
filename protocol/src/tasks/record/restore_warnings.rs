//! Warns new tasks whose work may already have been done. After a restore, the store has forgotten
//! the tasks that were created after the backup, but it still has what caused them.

use super::Task;
use super::warnings::TaskWarning;

pub const STORE_RESTORED: &str = "store_restored";

impl Task {
    /// Warns the task of a scheduled run that was due before the store was restored.
    pub fn warn_of_restored_run(&mut self) {
        self.warn_of_restore(
            "This run was due before the store was restored from a backup. The schedule may already \
             have started a task for this run after the backup was made.",
        );
    }

    /// Warns the task of a message that was sent before the store was restored.
    pub fn warn_of_restored_message(&mut self) {
        self.warn_of_restore(
            "This message was sent before the store was restored from a backup. The recipient may \
             already have handled the message after the backup was made.",
        );
    }

    fn warn_of_restore(&mut self, message: &str) {
        let remedy =
            "Check the task's effects for duplicates. Cancel the task if its work is already done.";
        let warning = TaskWarning::from_server(STORE_RESTORED, message, remedy, self.created_at);
        if let Some(record) = &mut self.queue {
            record.warnings.push(warning);
        }
    }
}
