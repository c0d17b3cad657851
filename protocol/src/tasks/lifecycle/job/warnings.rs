//! Stores warnings in the queue record of a job's task.

use super::{Job, JobSubject};
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::JobEffect;
use crate::tasks::record::warnings::TaskWarning;

impl Job {
    /// Gives the task a warning, even if the task has ended. Does nothing if the task already has
    /// the warning, or has no queue record.
    pub fn warn(&mut self, warning: TaskWarning, now: Timestamp) {
        if self.store_warning(&warning) {
            self.update_task(&[], now);
            self.effects.push(JobEffect::Warned(Box::new(warning)));
        }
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
        let Some(record) = &mut task.queue else {
            return false;
        };
        if record.is_erased || !warning.fits_beside(&record.warnings) {
            return false;
        }

        record.warnings.push(warning.clone());
        true
    }
}
