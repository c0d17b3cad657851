//! What the scopes write, and the commits that make it final.

use std::mem::take;

use serde_json::json;

use super::Replay;
use crate::error::{Error, Result};
use crate::worker::outbox::{Part, extend};
use crate::worker::records::{Kind, ROOT, Status};

impl Replay {
    pub fn write(&mut self, key: &str, part: Part) -> Result {
        self.failures.note_write(key);
        let scope = self.scope(key);

        // Only a step's record keeps output.
        let kept = (key != ROOT).then(|| part.clone());
        if scope.is_replaying {
            self.scope_mut(key).has_dropped = true;
            extend(&mut self.scope_mut(key).final_parts, kept);
        } else if scope.open > 0 {
            let message = "the handler wrote output outside a step while parallel branches were running. A replay \
                 could produce that output in a different order, so move the write into a step";
            return Err(Error::fatal(message));
        } else if self.sends_at_once(key) {
            key.clone_into(&mut self.writer);
            self.outbox.add(part);
            extend(&mut self.scope_mut(key).unfinished, kept);
        } else {
            extend(&mut self.scope_mut(key).held, [part]);
        }

        Ok(())
    }

    /// Whether a scope's output is sent as it is written, instead of being held because of parallel
    /// branches.
    pub fn sends_at_once(&self, key: &str) -> bool {
        let mut path = self.scope(key).path.iter().map(|outer| self.scope(outer));
        self.writer == key || path.all(|outer| outer.open <= 1 && outer.held.is_empty())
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

    /// Gives a scope the output of its finished record. Returns whether the stream lacks it, so
    /// that it is to be committed.
    pub fn restore_output(&mut self, key: &str) -> Result<bool> {
        let Some(record) = self.records.get(key) else {
            return Ok(false);
        };

        let mut output = record.output.clone();
        let is_completed = record.status == Status::Completed;
        let final_parts = if record.attempt == 0 {
            0
        } else {
            record.state.final_parts
        };

        let lacking = output.split_off(if record.marks.is_some() {
            output.len()
        } else {
            final_parts.min(output.len())
        });
        let scope = self.scope_mut(key);
        scope.final_parts = output;
        if lacking.is_empty() {
            return Ok(false);
        }
        if is_completed {
            scope.held = lacking;
            return Ok(true);
        }

        scope.is_replaying = false;
        lacking
            .into_iter()
            .try_for_each(|part| self.write(key, part))?;
        self.unfinished_records.insert(key.to_owned());
        Ok(false)
    }

    /// Taking a message ends no step, since a listener takes messages in the middle of other
    /// output.
    pub fn take_message(&mut self, scope: &str, key: &str, id: &str, text: &str) {
        let now = self.now();
        let at = self.contenders.finish(key, now);
        let record = self.put(scope, key);
        record.state.at = at;
        record.complete(text.into());
        record.kind = Kind::Message;
        record.ended_ms = Some(now);
        record.state.message = Some(id.to_owned());
        record.output = vec![json!({ "type": "message", "id": id, "text": text }).into()];
        self.show_message(key);
    }

    /// Sends a message's part, unless the stream has it for good.
    pub fn show_message(&mut self, key: &str) {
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

    /// A `step` part would also make the unfinished output of another branch final.
    pub fn may_commit(&self, key: &str) -> bool {
        self.scope(key).path.contains(&self.writer)
    }

    /// Sends the held output, then the pending records with a `step` part. `written` are the
    /// scope's records.
    pub fn commit(&mut self, key: &str, written: &[String]) -> u64 {
        let scope = self.scope(key);
        let is_silent =
            scope.final_parts.is_empty() && scope.unfinished.is_empty() && scope.held.is_empty();
        let is_step = matches!(scope.identity.kind, Kind::Step | Kind::Branch | Kind::Race);
        if self.has_failed && is_silent && is_step {
            // The try may be about to fail, and the next must be able to take the failed step's
            // output back.
            return self.save();
        }

        let path = scope.path.clone();
        for outer in &path {
            let scope = self.operations.get_mut(outer).unwrap_or(&mut self.root);
            scope
                .held
                .iter()
                .for_each(|part| self.outbox.add(part.clone()));
            extend(
                &mut scope.final_parts,
                take(&mut scope.unfinished)
                    .into_iter()
                    .chain(take(&mut scope.held)),
            );
        }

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

    /// Sends the pending records, and makes no output final.
    pub fn save(&mut self) -> u64 {
        self.send(false)
    }

    /// Sends all records and log lines that are still here.
    pub fn save_all(&mut self) {
        while self.records.has_pending() || !self.logs.is_empty() {
            self.save();
        }
    }

    pub(super) fn stop_writing(&mut self, key: &str) {
        if self.writer == key {
            let mut around = self.scope(key).path.iter().rev().skip(1);
            self.writer = around
                .find(|outer| self.is_open(outer))
                .cloned()
                .unwrap_or_default();
        }
    }

    fn send(&mut self, is_step: bool) -> u64 {
        for record in take(&mut self.imported) {
            self.outbox.add_commit(false, vec![record], Vec::new());
        }
        self.outbox
            .add_commit(is_step, self.records.take_pending(), self.logs.take())
    }
}
