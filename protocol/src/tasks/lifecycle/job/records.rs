//! Updates a job (a task with its queue state) from data that is stored in other tables: the task's
//! step records, and the hashes of its older answers.
//!
//! Step records are stored together with output chunks, which do not touch the job. The job
//! therefore learns about new step records only when an attempt ends.

use std::collections::BTreeMap;

use super::{Job, Subject};
use crate::base::ids::MessageId;
use crate::base::time::Timestamp;
use crate::tasks::record::terms::Recorded;

/// A task's record is rewritten on every change, so it contains the hashes of at most this many
/// answers.
const ANSWERS_KEPT_MAX: usize = 64;

impl Job {
    /// Records that the task has step records, of which `completed_count` have completed. If more
    /// steps have completed than before, the task has made progress, so its default tries are
    /// reset.
    ///
    /// `last_writing_attempt` is the newest attempt that has written a step record. If that is the
    /// current attempt, the task now requires its worker's handler version, because older code
    /// might not recognise those records and would run their steps again.
    pub fn note_records(
        &mut self,
        completed_count: u32,
        last_writing_attempt: u32,
        now: Timestamp,
    ) {
        let needs_newer_version = self.work.claim.is_some()
            && last_writing_attempt == self.work.attempt
            && self
                .record()
                .is_some_and(|record| self.work.version > record.version());
        let previous_count = self.work.completed_steps.replace(completed_count);
        if previous_count == Some(completed_count) && !needs_newer_version || self.is_direct() {
            return;
        }

        if completed_count > previous_count.unwrap_or(0) && !self.work.policy.given().tries {
            self.work.tries.clear();
        }

        self.update_task(&[], now);
        self.update_record(&[]);
        let Subject::Task(task) = &mut self.subject else {
            return;
        };
        let Some(record) = &mut task.queue else {
            return;
        };

        if needs_newer_version || record.recorded.is_none() {
            record.recorded = Some(Recorded {
                version: self.work.version,
            });
        }
        self.lane = record.lane(&task.capability);
    }

    /// Restores answer hashes that were moved out of the task's record to a separate table.
    pub fn recall_answers(&mut self, fingerprints: Vec<(String, u64)>) {
        self.work.waits.answered.extend(fingerprints);
        self.copy_waits();
    }

    /// Removes and returns the answer hashes if the task's record contains too many. The caller
    /// stores them in a separate table.
    pub fn take_older_answers(&mut self) -> BTreeMap<String, u64> {
        if !self.is_changed || self.work.waits.answered.len() <= ANSWERS_KEPT_MAX {
            return BTreeMap::new();
        }

        self.work.waits.has_stored_answers = true;
        let fingerprints = std::mem::take(&mut self.work.waits.answered);
        self.copy_waits();
        fingerprints
    }

    /// Records that these steering messages have become a new turn of the conversation, so that a
    /// retry of this task does not receive them too.
    pub(crate) fn settle_messages(&mut self, messages: Vec<MessageId>) {
        self.work.waits.answering_messages.extend(messages);
        self.copy_waits();
    }

    fn copy_waits(&mut self) {
        if let Subject::Task(task) = &mut self.subject
            && let Some(record) = &mut task.queue
        {
            record.waits.clone_from(&self.work.waits);
        }
    }
}
