//! Checks that the output which a replay drops is the output that readers have.
//!
//! Each mark is stored with a digest of what its scope wrote before the mark. If a replay has written
//! something else by then, the stream is *outdated*. The next attempt makes readers discard all
//! output, and sends it again.
//!
//! A person may have answered a question because of the output before it. So a question's record
//! has a digest too, and a replay that differs from it stops. A replay does not enter a finished
//! step, so the steps around the question have such digests as well.

use std::mem::take;

use serde_json::json;

use super::Replay;
use crate::error::{Error, Result};
use crate::worker::replay::digests::digest;
use crate::worker::replay::failures::store_marks;
use crate::worker::replay::outbox::Part;
use crate::worker::replay::records::{ROOT, Record, RecordKind, RecordStatus};
use crate::worker::replay::scope::OperationIdentity;

impl Replay {
    pub fn is_stream_outdated(&self) -> bool {
        let handler = self.records.get(ROOT);
        handler.is_some_and(|record| record.state.is_stream_outdated)
    }

    pub fn mark_stream_outdated(&mut self) {
        if !self.is_stream_outdated() {
            self.set_stream_outdated(true);
        }
    }

    fn set_stream_outdated(&mut self, is_outdated: bool) {
        let handler = self.records.change(ROOT);
        handler.kind = RecordKind::Handler;
        handler.state.is_stream_outdated = is_outdated;
    }

    /// Notes that the replay has dropped output which readers do not have.
    fn note_unseen_output(&mut self) {
        self.has_unseen_output = true;
        self.mark_stream_outdated();
    }

    pub(super) fn note_write(&mut self, key: &str, part: &Part) {
        let Some(mut text) = part.comparable_text() else {
            return;
        };

        // A retry has another id.
        if let [work_id, .., own_id] = &self.task_ids[..] {
            text = text.replace(own_id, work_id).into();
        }
        self.scope_mut(key)
            .written
            .get_or_insert_default()
            .add(&text);
    }

    /// Call this when an operation has got its key. The parent stops replaying at its mark.
    pub(super) fn note_operation(&mut self, parent: &str, key: &str, identity: &OperationIdentity) {
        let written = self.scope_mut(parent).written_digest();
        if self.scope(parent).is_replaying {
            let is_mark = self
                .records
                .marks
                .get(parent)
                .is_some_and(|mark| mark == key);
            let is_same = self.digest_at_mark(parent).map(|digest| digest == written);
            // Changed code may have put a new operation in the mark's place.
            let replaces_mark =
                is_same == Some(true) && !identity.is_pull() && self.records.get(key).is_none();

            if is_mark && is_same == Some(false) {
                self.note_unseen_output();
            }
            self.scope_mut(parent).is_replaying = !is_mark && !replaces_mark;
        }
        self.records.written_before.insert(key.to_owned(), written);
    }

    /// Call this if a scope will not reach its mark.
    pub fn settle_mark(&mut self, key: &str) {
        if !self.scope(key).is_replaying {
            return;
        }

        let written = self.scope_mut(key).written_digest();
        let has_changed = match self.digest_at_mark(key) {
            Some(expected) => expected != written,
            None => self.scope(key).has_dropped,
        };
        if has_changed {
            self.note_unseen_output();
        }
    }

    fn digest_at_mark(&self, key: &str) -> Option<&str> {
        let mark = self.records.marks.get(key)?;
        Some(self.records.written_before.get(mark)?)
    }

    /// Notes what was written before the question `key`. Returns true if the question must wait for
    /// a replay, because the person could not see all of that output.
    ///
    /// # Errors
    ///
    /// Fails if the question was asked after other output, or if a replay would repeat a step.
    pub fn check_question(&mut self, key: &str) -> Result<bool> {
        let was_asked =
            |record: &Record| record.status.is_finished() || record.status == RecordStatus::Waiting;
        if self.records.get(key).is_some_and(was_asked) {
            return self.check_seen(key).map(|()| false);
        }

        let mut enclosing = self.scope(key).path.clone();
        enclosing.pop();
        for outer in &enclosing {
            self.settle_mark(outer);
        }
        if self.has_unseen_output && self.unrepeatable_step_around(key).is_some() {
            return Err(other_output(&self.scope(key).identity.label));
        }
        self.cover_path(key);
        Ok(self.has_unseen_output)
    }

    /// Fails if the recorded question `key`, or one inside the recorded step `key`, was asked after
    /// other output.
    pub fn check_seen(&mut self, key: &str) -> Result {
        let Some(seen) = self.scope(key).written_before_question.clone() else {
            return Ok(());
        };
        if seen != self.written_before(key) {
            return Err(other_output(&self.scope(key).identity.label));
        }
        self.cover_path(key);
        Ok(())
    }

    /// Stores the digests for a question and the steps around it. A replay enters a race, so a race
    /// needs none.
    fn cover_path(&mut self, key: &str) {
        for outer in self.scope(key).path.clone().iter().skip(1) {
            if self.scope(outer).identity.kind != RecordKind::Race {
                self.scope_mut(outer).written_before_question = Some(self.written_before(outer));
            }
        }
    }

    fn written_before(&mut self, key: &str) -> String {
        let mut enclosing = self.scope(key).path.clone();
        enclosing.pop();
        let digests = enclosing
            .iter()
            .map(|outer| self.scope_mut(outer).written_digest());
        digest(json!(digests.collect::<Vec<_>>()))
    }

    /// Outdates the stream if a failed try of the step has left final output, and returns whether it
    /// has done so. The next try may write something else. Once that try has begun, a restart would
    /// repeat its work, so the try could ask no question.
    pub fn restart_before_next_try(&mut self, step: &str) -> bool {
        let prefix = format!("{step}/");
        let leaves_output = |key: &String| {
            let record = self.records.get(key);
            (key == step || key.starts_with(&prefix))
                && !record.is_some_and(|record| record.status.is_finished())
                && self
                    .digest_at_mark(key)
                    .is_some_and(|digest| !digest.is_empty())
        };
        let restarts = self.records.marks.keys().any(leaves_output)
            && self.unrepeatable_step_around(step).is_none();
        if restarts {
            self.mark_stream_outdated();
        }
        restarts
    }

    /// Makes readers discard all output. The replay then sends the output again, as a retry does.
    pub(super) fn restart_stream(&mut self) {
        let marked_scopes = take(&mut self.records.marks).into_keys().collect();
        let records = self.records.all().iter();
        let streamed = records.filter(|record| record.has_output_in_stream());
        for key in streamed
            .map(|record| record.key.clone())
            .collect::<Vec<_>>()
        {
            self.records.change(&key).forget_stream();
        }
        // A checkpoint's marks would otherwise apply again in the next attempt.
        store_marks(&mut self.records, marked_scopes);

        self.root.is_replaying = false;
        self.earlier_changes.extend(self.records.take_pending());
        self.save();
        self.set_stream_outdated(false);
        self.outbox.add_restart(self.records.take_pending());
    }
}

fn other_output(name: &str) -> Error {
    let message = format!(
        "the output before '{name}' differs from what the person who was asked saw. If the output \
         can vary, as a model's response does, produce it in a step of its own"
    );
    Error::diverged(Some(name), message)
}
