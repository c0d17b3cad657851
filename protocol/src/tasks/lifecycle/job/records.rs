//! Updates a job from data that is stored in other tables. That data consists of the task's step
//! records and the hashes of older answers to its questions.
//!
//! Step records are stored together with output chunks, and storing a chunk does not load the job.
//! The job is therefore updated from new step records only when an attempt ends.

use std::collections::BTreeMap;

use super::{Job, JobSubject};
use crate::base::ids::MessageId;
use crate::base::time::Timestamp;
use crate::tasks::record::queue_record::ReplayRequirements;

/// The maximum number of answer hashes in the task's own row. The limit keeps the row small,
/// because the row is rewritten on every change.
const ANSWERS_IN_RECORD_MAX: usize = 64;

impl Job {
    /// Records that `completed_count` of the task's steps have completed. If that is more than
    /// before, the task has made progress, so its failed attempts no longer count against its
    /// limit. They do still count if the client set that limit explicitly.
    ///
    /// `last_writing_attempt` is the newest attempt that has written a step record. If that is the
    /// current attempt, later workers must support this attempt's handler version. Otherwise, an
    /// older handler might not recognise the record, and would run the step again.
    pub fn record_step_progress(
        &mut self,
        completed_count: u32,
        last_writing_attempt: u32,
        now: Timestamp,
    ) {
        let has_attempt_written =
            self.state.claim.is_some() && last_writing_attempt == self.state.attempt;
        if has_attempt_written {
            let had_records = self.record().is_some_and(|record| record.replay.is_some());
            self.state.processes.note_writer(had_records);
        }

        let needs_newer_version = has_attempt_written
            && self
                .record()
                .is_some_and(|record| self.state.version > record.version());
        let previous_count = self.state.completed_steps.replace(completed_count);
        if previous_count == Some(completed_count) && !needs_newer_version {
            return;
        }

        if completed_count > previous_count.unwrap_or(0)
            && !self.state.policy.explicit_options.tries
        {
            self.state.failed_attempts.clear();
        }

        self.update_task(&[], now);
        self.update_record(&[]);
        let JobSubject::Task(task) = &mut self.subject else {
            return;
        };
        let record = &mut task.queue;

        if needs_newer_version || record.replay.is_none() {
            record.replay = Some(ReplayRequirements {
                version: self.state.version,
            });
        }
        // Each handler version has its own queue (lane), so the task may have to move.
        self.lane = record.lane(&task.capability);
    }

    /// Restores answer hashes that were moved out of the task's record to a separate table.
    pub fn restore_answer_fingerprints(&mut self, fingerprints: Vec<(String, u64)>) {
        self.state.waits.answer_fingerprints.extend(fingerprints);
        self.copy_waits_to_record();
    }

    /// Removes and returns the answer hashes if the task's record contains too many. The caller
    /// stores them in a separate table.
    pub fn take_excess_answer_fingerprints(&mut self) -> BTreeMap<String, u64> {
        if !self.is_changed || self.state.waits.answer_fingerprints.len() <= ANSWERS_IN_RECORD_MAX {
            return BTreeMap::new();
        }

        self.state.waits.has_stored_answers = true;
        let fingerprints = std::mem::take(&mut self.state.waits.answer_fingerprints);
        self.copy_waits_to_record();
        fingerprints
    }

    /// A client can send extra instructions to a task as messages. Records that these `messages`
    /// have since become a new turn of the conversation, so that a retry of this task does not
    /// receive them again.
    pub(crate) fn mark_messages_consumed(&mut self, messages: Vec<MessageId>) {
        self.state.waits.answering_messages.extend(messages);
        self.copy_waits_to_record();
    }

    fn copy_waits_to_record(&mut self) {
        if let JobSubject::Task(task) = &mut self.subject {
            task.queue.waits.clone_from(&self.state.waits);
        }
    }
}
