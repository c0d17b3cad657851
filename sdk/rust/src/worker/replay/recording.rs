//! Writes the scopes' records.

use serde_json::{Value, json};

use super::Replay;
use crate::error::Error;
use crate::worker::outbox::{Part, extend};
use crate::worker::records::{Kind, ROOT, Record, RecordState, Status};
use crate::worker::scope::Recognition;

/// A step's output is left out of a record that would be too large for a request with it.
const RECORD_BYTES_MAX: usize = 7 * 1024 * 1024;
const OUTPUT_BYTES_ALWAYS_KEPT: usize = 256 * 1024;
/// A step that has run this long is recorded before its end, so that people see it.
const LONG_STEP_MS: u64 = 2_000;

impl Replay {
    /// A scope's record without an outcome. It is sent with the next commit.
    pub fn record(&mut self, key: &str, status: Status) -> &mut Record {
        let parent = self.scope(key).parent().to_owned();
        self.put(&parent, key);
        self.scope_mut(key).is_recorded = true;
        let scope = self.scope(key);
        let identity = &scope.identity;
        let namesakes = self.scope(&parent).namesakes.get(&identity.name);
        let unordered = matches!(
            identity.recognition,
            Recognition::Step | Recognition::Arguments | Recognition::Effect
        ) && namesakes.is_some_and(|all| all.is_unordered);

        let state = RecordState {
            unordered,
            failures: scope.failures,
            former_ids: scope.former_ids.clone(),
            idempotency_key: scope.idempotency_key.clone(),
            ..RecordState::default()
        };

        let own = (
            identity.kind,
            identity.label.clone(),
            identity.digest.clone(),
        );
        let times = (scope.tries, scope.started_ms, scope.began);
        let record = self.records.change(key);
        (record.kind, record.name, record.digest) = own;
        (record.tries, record.started_ms, record.began) = times;
        (record.ended_ms, record.order, record.output, record.result) = Default::default();
        record.status = status;
        record.state = state;
        record
    }

    /// Any record directly inside a scope. The steps around it are recorded too, so that a replay
    /// recognises them.
    pub fn put(&mut self, parent: &str, key: &str) -> &mut Record {
        if parent != ROOT && self.is_open(parent) && !self.scope(parent).is_recorded {
            self.record(parent, Status::Running);
        }

        let is_new = self.records.get(key).is_none();
        let began = self.records.last_order;
        let now = self.now();
        let record = self.records.put(key, parent);
        if is_new {
            record.tries = 1;
            record.started_ms = now;
            record.began = began;
        }

        record.attempt = self.attempt;
        record
    }

    /// Gives a record, and the scope that has written it, the next place among the operations that
    /// have ended.
    pub fn end(&mut self, scope: &str, key: &str) {
        self.records.last_order += 1;
        let order = Some(self.records.last_order);
        let now = self.now();
        let record = self.records.change(key);
        record.ended_ms = record.ended_ms.or(Some(now));
        record.order = order;
        self.set_order(scope, order);
    }

    /// Records an operation's end, and its output for a retry.
    pub fn finish(&mut self, key: &str, outcome: impl FnOnce(&mut Record)) {
        let scope = self.scope(key);
        let mut parts = Vec::new();
        extend(
            &mut parts,
            scope
                .final_parts
                .iter()
                .chain(&scope.unfinished)
                .chain(&scope.held)
                .cloned(),
        );

        let at = self.contenders.finish(key, self.now());
        let record = self.record(key, Status::Completed);
        record.state.at = at;
        outcome(record);
        let bytes: usize = parts.iter().map(Part::bytes).sum();
        if bytes > OUTPUT_BYTES_ALWAYS_KEPT
            && json!([record.result, parts]).to_string().len() > RECORD_BYTES_MAX
        {
            record.state.output_omitted = true;
        } else if record.kind != Kind::Race {
            // A race always replays its winner, which has the output.
            record.output = parts;
        }

        self.end(key, key);
    }

    /// If the handler deals with the error and goes on, a replay has to take the same way.
    pub fn record_failure(&mut self, key: &str, error: &Error, is_exhausted: bool) {
        self.scope_mut(key).held.clear();
        self.finish(key, |record| {
            record.status = Status::Caught;
            record.error = error.described(None);
            record.state.thrown = json!(error).to_string();
            record.state.exhausted = is_exhausted;
        });

        let scope = self.operations.get(key).unwrap_or(&self.root);
        let record = self.records.change(key);
        if !record.output.is_empty() {
            // Not joined, so that a replay can write what is not final.
            record.output = [&scope.final_parts[..], &scope.unfinished].concat();
        }

        record.state.final_parts = scope.final_parts.len();
        // The beginning of the wait for an event has made output final, which only its marks tell a
        // replay.
        let kept = record
            .marks
            .take()
            .filter(|_| scope.identity.kind == Kind::Event);
        if kept.is_some() {
            record.marks = kept;
        } else if scope.unfinished.is_empty() {
            self.records.set_marks(key, &[]);
        } else {
            self.unfinished_records.insert(key.to_owned());
        }

        self.note_failure(key, error);
    }

    /// For an operation whose record has the failure already.
    pub fn note_failure(&mut self, key: &str, error: &Error) {
        let scope = self.operations.get(key).unwrap_or(&self.root);
        self.failures.add(key, scope.parent(), error);
        self.has_failed |= scope.identity.kind != Kind::Call;
        self.stop_writing(key);
    }

    /// The steps whose functions are running.
    pub fn running_steps(&self) -> Vec<String> {
        let runs = |key: &&String| {
            self.scope(key).identity.kind == Kind::Step && self.scope(key).order.is_none()
        };
        self.working.iter().filter(runs).cloned().collect()
    }

    /// Sends what people would miss while a step takes long.
    pub fn save_progress(&mut self) {
        for key in self.running_steps() {
            if !self.scope(&key).is_recorded
                && self.scope(&key).started_ms + LONG_STEP_MS < self.now()
            {
                self.record(&key, Status::Running);
            }
        }
        self.save_all();
    }

    /// Withdraws all that is open inside a record. The server then ends those questions and
    /// children.
    pub fn withdraw_inside(&mut self, key: &str) {
        let open: Vec<_> = self
            .records
            .inside(key)
            .filter(|record| record.status.is_open())
            .map(|record| record.key.clone())
            .collect();

        let now = self.now();
        for key in open {
            let record = self.records.change(&key);
            record.status = Status::Withdrawn;
            record.ended_ms = Some(now);
            self.withdraw_inside(&key);
        }
    }

    /// The result of a record that has one.
    pub fn value(&self, key: &str) -> Result<Value, Error> {
        let unreadable = |error| {
            Error::fatal(format!(
                "the recorded result of the step or wait {key} cannot be read: {error}"
            ))
        };
        self.records
            .get(key)
            .map_or(Ok(Value::Null), Record::value)
            .map_err(unreadable)
    }
}
