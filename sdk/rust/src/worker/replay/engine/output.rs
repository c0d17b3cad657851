//! Sends, buffers or drops the output of each scope. A *scope* is the handler or one of its
//! operations.
//!
//! This module also *commits*: it sends records together with a `step` part. A commit makes all
//! earlier output *final*, so that a later attempt cannot discard it. See the parent module for an
//! example.
//!
//! Terms used here:
//!
//! * A *part* is one item of a task's output stream, such as text or a tool call.
//! * A scope's *mark* is the operation at which its final output ends. A replay does not resend the
//!   output before the mark.
//! * A *retry* is a new task that continues a failed task and inherits copies of its records. The
//!   copies have an `attempt` of 0.
//! * `ROOT` is the key of the handler's scope. A scope's output is `buffered` (not sent),
//!   `unfinished` (sent but not final) or in `final_parts`.

use std::mem::take;

use serde_json::json;

use super::Replay;
use crate::error::{Error, Result};
use crate::worker::replay::outbox::{Part, append_parts};
use crate::worker::replay::records::{ROOT, RecordKind, RecordStatus};

impl Replay {
    pub fn write(&mut self, key: &str, part: Part) -> Result {
        self.failures.record_write(key);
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
            self.outbox.add(part);
            append_parts(&mut self.scope_mut(key).unfinished, for_record);
        } else {
            append_parts(&mut self.scope_mut(key).buffered, [part]);
        }

        Ok(())
    }

    /// Returns whether a scope's output is sent as it is written. Otherwise it is buffered, because
    /// parallel branches are running.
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

    /// Restores the output of a finished record into its scope. Returns whether the stream lacks
    /// that output, in which case the caller must commit it.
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

        // A record has `marks` once all of its output is final in the stream.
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

    /// Records a steering message (user input for a running task) that the handler has read. This
    /// writes no `step` part, because a handler may read messages in the middle of other output.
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

    /// Sends a message's part, unless that part is already final in the stream.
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

    /// Returns whether a scope may commit now. A commit makes all output in the stream final, so it
    /// must wait while a parallel branch has sent output that is not final yet.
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
            // A step has failed, and its error may be about to end the current try. Write no `step`
            // part, so that the next try can still discard the failed step's output.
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

        // Each enclosing scope's output is now final up to the operation that is committing. Store
        // that operation as the scope's mark, so that a replay does not send the output again.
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

        self.has_failed = false;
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

    /// Queues the pending records, with a `step` part if `is_step` is true. Records that were
    /// converted from an older library's format (`imported`) go first.
    fn send(&mut self, is_step: bool) -> u64 {
        for record in take(&mut self.imported) {
            self.outbox.add_commit(false, vec![record], Vec::new());
        }
        self.outbox
            .add_commit(is_step, self.records.take_pending(), self.logs.take())
    }
}
