//! Updates an operation's step record when the operation waits, ends or fails.
//!
//! The changes are made in memory. They reach the server with the next request that stores records,
//! which is called a *commit*.

use serde_json::{Value, json};

use super::Replay;
use crate::error::{Error, Result};
use crate::worker::replay::failures::store_marks;
use crate::worker::replay::outbox::{Part, append_parts};
use crate::worker::replay::records::{
    ROOT, Record, RecordKind, RecordState, RecordStatus, STARTED_KEY_PREFIX,
};
use crate::worker::replay::scope::{MatchBy, Scope, Wait};

/// If a step's output would make its record larger than this, the record omits the output.
const RECORD_BYTES_MAX: usize = 7 * 1024 * 1024;
const OUTPUT_BYTES_ALWAYS_STORED: usize = 256 * 1024;
/// A step that has run this long gets a record before it ends, so that it appears in the console.
const LONG_STEP_MS: u64 = 2_000;

impl Replay {
    /// Writes a scope's record with this status and without an outcome. The record is sent with the
    /// next commit.
    pub fn record(&mut self, key: &str, status: RecordStatus) -> &mut Record {
        let parent = self.scope(key).parent().to_owned();
        self.put(&parent, key);
        self.scope_mut(key).is_recorded = true;
        let scope = self.scope(key);
        let identity = &scope.identity;
        let state = RecordState {
            unordered: self.is_unordered(key),
            failures: scope.failures,
            waited_ms: scope.waited_ms,
            has_invalid_text: scope.has_permanent_text,
            former_ids: scope.former_ids.clone(),
            idempotency_key: scope.idempotency_key.clone(),
            reverses_nothing: identity.reverses_nothing,
            written: scope.written_before_question.clone(),
            ..RecordState::default()
        };

        let kind = identity.kind;
        let name = identity.label.clone();
        let digest = identity.digest.clone();
        let Scope {
            tries,
            started_ms,
            began,
            ..
        } = *scope;

        let record = self.records.change(key);
        record.kind = kind;
        record.name = name;
        record.digest = digest;
        record.tries = tries;
        record.started_ms = started_ms;
        record.began = began;
        record.status = status;
        record.state = state;

        record.ended_ms = None;
        record.order = None;
        record.output = Vec::new();
        record.result = Value::Null;
        record
    }

    /// Returns whether the step `key` and the others of its name may begin in any order.
    pub fn is_unordered(&self, key: &str) -> bool {
        let scope = self.scope(key);
        let matcher = self
            .scope(scope.parent())
            .matchers
            .get(&scope.identity.name);
        matches!(
            scope.identity.match_by,
            MatchBy::Step | MatchBy::Arguments | MatchBy::Effect
        ) && matcher.is_some_and(|matcher| matcher.is_unordered)
    }

    /// Creates or changes the record `key`. The record is a direct child of the scope `parent`. The
    /// enclosing steps are recorded too, so that a replay recognises them.
    pub fn put(&mut self, parent: &str, key: &str) -> &mut Record {
        if parent != ROOT && self.is_open(parent) && !self.scope(parent).is_recorded {
            self.record(parent, RecordStatus::Running);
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

    /// Gives the record `key` the next `order` number, which records that its operation is the
    /// latest to end. The running operation `scope` gets the same number.
    pub fn end(&mut self, scope: &str, key: &str) {
        self.records.last_order += 1;
        let order = Some(self.records.last_order);
        let now = self.now();
        let record = self.records.change(key);
        record.ended_ms = record.ended_ms.or(Some(now));
        record.order = order;
        self.set_order(scope, order);
    }

    /// Records that an operation has ended. The record includes the operation's output, so that a
    /// retry of the task can write that output to its own stream.
    pub fn finish(&mut self, key: &str, outcome: impl FnOnce(&mut Record)) {
        let scope = self.scope(key);
        let mut parts = Vec::new();
        append_parts(
            &mut parts,
            scope
                .final_parts
                .iter()
                .chain(&scope.unfinished)
                .chain(&scope.buffered)
                .cloned(),
        );

        let at = self.races.finish(key, self.now());
        let record = self.record(key, RecordStatus::Completed);
        record.state.at = at;
        outcome(record);
        let bytes: usize = parts.iter().map(Part::bytes).sum();
        if bytes > OUTPUT_BYTES_ALWAYS_STORED
            && json!([record.result, parts]).to_string().len() > RECORD_BYTES_MAX
        {
            record.state.output_omitted = true;
        } else if record.kind != RecordKind::Race {
            // A race's own record needs no output, because a replay gets it from the winning
            // branch's record.
            record.output = parts;
        }

        self.end(key, key);
    }

    /// Records that an operation has failed. If the handler catches the error and continues, a
    /// replay must get the same error.
    pub fn record_failure(&mut self, key: &str, error: &Error, is_exhausted: bool) {
        self.take_back_text(key);
        self.drop_unfinished_output(key);
        self.finish(key, |record| {
            record.status = RecordStatus::Caught;
            record.error = error.to_report(None);
            record.state.thrown = json!(error).to_string();
            record.state.exhausted = is_exhausted;
        });

        let scope = self.scope_mut(key);
        // A replay times out in the same way even if the record of an event wait is lost.
        let kind = scope.identity.kind;
        scope.is_new_failure = kind != RecordKind::Event;
        let final_parts = scope.final_parts.len();

        let record = self.records.change(key);
        record.state.final_parts = final_parts;
        // A record's `marks` tell a replay which output is already permanent. A wait sets its marks
        // when the wait begins, so they are still correct after the wait has failed. Keep them.
        let is_wait = !matches!(
            kind,
            RecordKind::Step | RecordKind::Branch | RecordKind::Race
        );
        if !is_wait || record.marks.is_none() {
            self.records.set_marks(key, &[]);
        }

        self.track_failure(key, error);
    }

    /// Records a call whose child has failed after streaming output that is not final yet. A commit
    /// would make that output final. `task_part` says that the child has failed, and a replay
    /// writes only that part again.
    pub fn record_failed_stream(
        &mut self,
        key: &str,
        task_part: Part,
        outcome: impl FnOnce(&mut Record),
    ) {
        self.drop_unfinished_output(key);
        self.outbox.add(task_part.clone());
        self.finish(key, outcome);

        let scope = self.scope(key);
        let final_parts = scope.final_parts.len();
        let enclosing = scope.path.iter().filter(|outer| *outer != key).cloned();
        let enclosing = enclosing.collect();

        let record = self.records.change(key);
        record.output.push(task_part);
        record.state.final_parts = final_parts;
        record.marks = None;
        self.unfinished_records.insert(key.to_owned());
        store_marks(&mut self.records, enclosing);
    }

    /// Tracks the failure of an operation whose record already contains the error.
    pub fn track_failure(&mut self, key: &str, error: &Error) {
        let scope = self.operations.get(key).unwrap_or(&self.root);
        self.failures.add(key, scope.parent(), error);
        self.has_failed |= scope.identity.kind != RecordKind::Call;
        self.stop_writing(key);
    }

    /// The steps whose functions are running.
    pub fn running_steps(&self) -> Vec<String> {
        let runs = |key: &&String| {
            let scope = self.scope(key);
            scope.identity.kind == RecordKind::Step && scope.order.is_none() && !scope.is_held
        };
        self.working.iter().filter(runs).cloned().collect()
    }

    /// Sends the pending records and log lines, and records long-running steps, so that people can
    /// see the task's progress.
    pub fn save_progress(&mut self) {
        for key in self.running_steps() {
            if !self.scope(&key).is_recorded
                && self.scope(&key).started_ms + LONG_STEP_MS < self.now()
            {
                self.record(&key, RecordStatus::Running);
            }
        }
        self.save_all();
    }

    /// Withdraws all open operations inside a record. The server then closes their questions and
    /// cancels their child tasks.
    pub fn withdraw_inside(&mut self, key: &str) {
        let open: Vec<_> = self
            .records
            .inside(key)
            .filter(|record| record.status.is_open())
            .map(|record| record.key.clone())
            .collect();

        for key in open {
            self.withdraw(&key);
            self.withdraw_inside(&key);
        }
    }

    pub(super) fn withdraw(&mut self, key: &str) {
        let now = self.now();
        let record = self.records.change(key);
        record.status = RecordStatus::Withdrawn;
        record.ended_ms = Some(now);
    }

    /// Makes the server cancel the children that the handler has stopped waiting for.
    pub fn withdraw_open_calls(&mut self) {
        let is_abandoned = |record: &&Record| {
            // A map may be left early on purpose, and a child of `Task::start` is meant to keep running.
            let is_detached =
                record.key.contains("/map:") || record.key.starts_with(STARTED_KEY_PREFIX);
            record.child.is_some() && record.status == RecordStatus::Waiting && !is_detached
        };

        let abandoned = self.records.all().iter().filter(is_abandoned);
        for key in abandoned
            .map(|record| record.key.clone())
            .collect::<Vec<_>>()
        {
            self.withdraw(&key);
        }
    }

    /// Records when each unfinished step of a race began, so that the time until the next worker
    /// does not count. Call this before a shutdown stops the handler.
    pub fn stop_race_clocks(&mut self) {
        let mut starts = Vec::new();
        for (key, scope) in &self.operations {
            let is_between_tries = matches!(scope.wait, Some(Wait::Backoff { .. } | Wait::Replay));
            let is_unfinished = scope.order.is_none() && !scope.is_held && !is_between_tries;
            if let Some(operation) = self.races.get(key)
                && operation.kind == RecordKind::Step
                && is_unfinished
                && !self
                    .records
                    .get(key)
                    .is_some_and(|record| record.status.is_finished())
            {
                starts.push((key.clone(), operation.start_time()));
            }
        }

        for (key, start) in starts {
            self.record(&key, RecordStatus::Running).state.at = Some(start);
        }
    }

    /// Returns the result in a record, or null if there is no record.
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
