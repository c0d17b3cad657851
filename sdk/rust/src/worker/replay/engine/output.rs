//! Sends, buffers or drops the output of each scope. A *scope* is the handler or one of its
//! operations.
//!
//! This module also *commits*: it sends records together with a `step` part. A commit makes all
//! earlier output *final*, so that a later attempt cannot discard it. See the parent module for an
//! example.
//!
//! Output passes through three stages. It is `buffered` until it is sent, `unfinished` until it is
//! committed, and then in `final_parts`.

use std::mem::take;

use serde_json::json;

use super::Replay;
use crate::error::{Error, Result};
use crate::worker::replay::outbox::{Part, append_parts};
use crate::worker::replay::records::{ROOT, RecordKind, RecordStatus};

impl Replay {
    pub fn write(&mut self, key: &str, part: Part) -> Result {
        self.failures.record_write(key);
        self.note_write(key, &part);
        let scope = self.scope(key);

        // A step keeps a copy of its output for its record. The handler itself (`ROOT`) keeps no
        // copy.
        let for_record = (key != ROOT).then(|| part.clone());
        if scope.is_replaying {
            self.scope_mut(key).has_dropped = true;
            append_parts(&mut self.scope_mut(key).final_parts, for_record);
        } else if scope.open > 0 {
            let message = "the handler wrote output outside a step while parallel branches were running. A replay \
                 could produce that output in a different order, so move the write into a step";
            return Err(Error::fatal(message));
        } else if self.sends_at_once(key) {
            key.clone_into(&mut self.writer);
            self.has_root_written |= key == ROOT;
            self.outbox.add(part);
            append_parts(&mut self.scope_mut(key).unfinished, for_record);
        } else {
            append_parts(&mut self.scope_mut(key).buffered, [part]);
        }

        Ok(())
    }

    /// Returns whether a scope's output is sent as it is written. Returns false if the output must
    /// be buffered because parallel branches are running.
    pub fn sends_at_once(&self, key: &str) -> bool {
        let mut path = self.scope(key).path.iter().map(|outer| self.scope(outer));
        self.writer == key || path.all(|outer| outer.open <= 1 && outer.buffered.is_empty())
    }

    pub fn log(&mut self, key: &str, level: &str, line: &str) {
        self.logs.add(
            key,
            self.operations.get(key).unwrap_or(&self.root),
            level,
            line,
            self.now(),
        );
    }

    /// Loads the saved output of the finished operation `key`. Returns true if the stream does not
    /// have all of that output yet. The caller must then commit, which sends the missing output.
    pub fn restore_output(&mut self, key: &str) -> Result<bool> {
        let Some(record) = self.records.get(key) else {
            return Ok(false);
        };

        let mut output = record.output.clone();
        let is_completed = record.status == RecordStatus::Completed;
        // An `attempt` of 0 means that a retry copied this record from the original task. The retry
        // has a new stream, which contains none of the record's output.
        let final_parts = if record.attempt == 0 {
            0
        } else {
            record.state.final_parts
        };

        // A record gets `marks` once its output is final. So if this record has marks, the stream
        // already has all of its output.
        let missing = output.split_off(if record.marks.is_some() {
            output.len()
        } else {
            final_parts.min(output.len())
        });
        let scope = self.scope_mut(key);
        scope.final_parts = output;
        if missing.is_empty() {
            return Ok(false);
        }
        if is_completed {
            scope.buffered = missing;
            return Ok(true);
        }

        scope.is_replaying = false;
        missing
            .into_iter()
            .try_for_each(|part| self.write(key, part))?;
        self.unfinished_records.insert(key.to_owned());
        Ok(false)
    }

    /// Records a message that a user sent to the running task, once the handler has read it. This
    /// does not make earlier output final, because the handler may be in the middle of writing
    /// other output.
    pub fn take_message(&mut self, scope: &str, key: &str, id: &str, text: &str) {
        let now = self.now();
        let at = self.races.finish(key, now);
        let record = self.put(scope, key);
        record.state.at = at;
        record.complete(text.into());
        record.kind = RecordKind::Message;
        record.ended_ms = Some(now);
        record.state.message = Some(id.to_owned());
        record.output = vec![json!({ "type": "message", "id": id, "text": text }).into()];
        self.send_message_part(key);
    }

    /// Writes a user's message to the output stream, unless the stream already has it permanently.
    pub fn send_message_part(&mut self, key: &str) {
        if let Some(record) = self
            .records
            .get(key)
            .filter(|record| record.marks.is_none())
            && let Some(part) = record.output.first()
            && self.unfinished_records.insert(key.to_owned())
        {
            self.outbox.add(part.clone());
        }
    }

    /// Returns whether a scope may commit now. A commit makes all output in the stream permanent,
    /// including the output of other branches. It must therefore wait while a parallel branch is in
    /// the middle of writing.
    pub fn may_commit(&self, key: &str) -> bool {
        self.scope(key).path.contains(&self.writer)
    }

    /// Sends the buffered output, followed by the pending records with a `step` part. `written` has
    /// the keys of the records that this scope changed. Returns the commit's number.
    pub fn commit(&mut self, key: &str, written: &[String]) -> u64 {
        let scope = self.scope(key);
        let is_silent = scope.final_parts.is_empty()
            && scope.unfinished.is_empty()
            && scope.buffered.is_empty();
        let is_step = matches!(
            scope.identity.kind,
            RecordKind::Step | RecordKind::Branch | RecordKind::Race
        );
        if self.has_failed && is_silent && is_step {
            // Another step has failed, and the handler may be about to fail with that error. A
            // `step` part would make the failed step's partial output permanent. Save the records
            // without one, so that the next try can still discard that output.
            return self.save();
        }

        let path = scope.path.clone();
        for outer in &path {
            let scope = self.operations.get_mut(outer).unwrap_or(&mut self.root);
            for part in &scope.buffered {
                self.outbox.add(part.clone());
            }
            append_parts(
                &mut scope.final_parts,
                take(&mut scope.unfinished)
                    .into_iter()
                    .chain(take(&mut scope.buffered)),
            );
        }

        // For each enclosing scope, note that its output is now final up to this operation. A
        // replay uses these marks to avoid sending the same output again.
        for (outer, inner) in path.iter().zip(&path[1..]) {
            if !self.scope(outer).is_replaying {
                self.records.marks.insert(outer.clone(), inner.clone());
            }
        }

        for key in take(&mut self.unfinished_records) {
            self.records.set_marks(&key, &[]);
        }

        for key in written {
            self.records.set_marks(key, &path[..path.len() - 1]);
        }

        // This commit makes the partial output of another branch's failed operation final.
        if !take(&mut self.partial_outputs).is_empty() {
            self.mark_stream_outdated();
        }
        self.has_failed = false;
        self.has_root_written = false;
        self.writer = ROOT.into();
        self.send(true)
    }

    /// Sends the pending records, without making any output final.
    pub fn save(&mut self) -> u64 {
        self.send(false)
    }

    /// Sends all pending records and log lines.
    pub fn save_all(&mut self) {
        while self.records.has_pending() || !self.logs.is_empty() {
            self.save();
        }
    }

    pub(crate) fn stop_writing(&mut self, key: &str) {
        if self.writer == key {
            let mut enclosing = self.scope(key).path.iter().rev().skip(1);
            self.writer = enclosing
                .find(|outer| self.is_open(outer))
                .cloned()
                .unwrap_or_default();
        }
    }

    /// Queues the pending records, with a `step` part if `is_step` is true.
    fn send(&mut self, is_step: bool) -> u64 {
        for record in take(&mut self.earlier_changes) {
            self.outbox.add_commit(false, vec![record], Vec::new());
        }
        self.outbox
            .add_commit(is_step, self.records.take_pending(), self.logs.take())
    }
}
