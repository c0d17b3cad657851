//! What a job learns from the store before its events apply: its step records, and its older
//! answers.
//!
//! Records commit with chunks, which change no job. So a job learns of them only when an attempt
//! ends.

use std::collections::BTreeMap;

use super::{Job, Subject};
use crate::base::ids::MessageId;
use crate::base::time::Timestamp;
use crate::tasks::record::terms::Recorded;

/// A task's record is rewritten at every change, so it holds only this many answers.
const ANSWERS_KEPT_MAX: usize = 64;

impl Job {
    /// Notes that the task has records, of which so many have completed. If those are more than
    /// before, its tries count anew.
    ///
    /// `last_writer` is the newest attempt that has recorded an operation. If that is the current
    /// one, the task takes its worker's newer version, because older code might not recognise those
    /// records and would run their steps again.
    pub fn note_records(&mut self, completed: u32, last_writer: u32, now: Timestamp) {
        let is_upgraded = self.work.claim.is_some()
            && last_writer == self.work.attempt
            && self
                .record()
                .is_some_and(|record| self.work.version > record.version());
        let before = self.work.completed_steps.replace(completed);
        if before == Some(completed) && !is_upgraded || self.is_direct() {
            return;
        }

        if completed > before.unwrap_or(0) && !self.work.policy.given().tries {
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

        if is_upgraded || record.recorded.is_none() {
            record.recorded = Some(Recorded {
                version: self.work.version,
            });
        }
        self.lane = record.lane(&task.capability);
    }

    /// Adds the fingerprints of answers that were moved to the store.
    pub fn recall_answers(&mut self, fingerprints: Vec<(String, u64)>) {
        self.work.waits.answered.extend(fingerprints);
        self.copy_waits();
    }

    /// Takes the fingerprints that are to move to the store, if the task's record holds too many.
    pub fn take_older_answers(&mut self) -> BTreeMap<String, u64> {
        if !self.is_changed || self.work.waits.answered.len() <= ANSWERS_KEPT_MAX {
            return BTreeMap::new();
        }
        self.work.waits.has_stored_answers = true;
        let fingerprints = std::mem::take(&mut self.work.waits.answered);
        self.copy_waits();
        fingerprints
    }

    /// Notes that these steering messages have become a turn, so that a retry does not get them as
    /// well.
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
