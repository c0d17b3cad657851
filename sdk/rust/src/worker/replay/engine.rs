//! Decides which recorded result an operation gets in a replay, and whether output is sent,
//! buffered or dropped. This module does no I/O.
//!
//! In this example, the worker is lost after the handler has written "Done":
//!
//! ```text
//! write("Hi. ");  step("a", || write("A"));  write("Done");  step("b", …)
//!
//! attempt 1   sends "Hi. ", "A", then a `step` part with the record of /step:a#1, then "Done".
//! attempt 2   drops "Hi. ", gets the result of /step:a#1 without running it, sends "Done", and runs /step:b#1.
//! ```
//!
//! The handler and its operations form a tree of *scopes*. Each operation has a *key* that
//! identifies its record.
//!
//! A `step` part is a marker that is written to the task's stream. It makes all earlier output
//! *final*, which means that readers keep that output after a crash. The first chunk of a new
//! attempt discards any output that is not final. In the example, it discards the first "Done".
//!
//! A scope's *mark* is the operation at which its final output ends, here `/step:a#1`. A replay
//! drops the scope's output until the scope reaches that operation. [`written_output`] checks that
//! readers have the dropped output.
//!
//! Parallel steps buffer their output until they end. Their records store the *order* in which they
//! ended, and every replay ends them in the same order.
//!
//! This file begins and ends operations. [`output`] handles their output, [`recording`] writes
//! their records, and [`going_on`] tracks what a scope does after a failure.
//!
//! In the code, `ROOT` is the key of the handler's own scope.

mod going_on;
mod output;
mod recording;
mod written_output;

use std::collections::{BTreeSet, HashMap, HashSet};

use serde_json::Value;

pub use self::going_on::GoingOn;
use super::failures::{Blame, Failures, restore_unreported};
use super::logs::Logs;
use super::matching::RecordMatcher;
use super::old_records::checkpoint::{Checkpoint, import_entries};
use super::outbox::{Outbox, append_parts};
use super::race_clocks::RaceOperations;
use super::records::{ROOT, Record, RecordKind, RecordStatus, Records};
use super::scope::{CaughtFailure, MatchBy, OperationIdentity, Scope, Wait};
use crate::error::{Error, Result};
use crate::json::view;

pub struct Replay {
    pub outbox: Outbox,
    pub logs: Logs,
    pub records: Records,
    pub races: RaceOperations,
    /// What must be added to the worker's clock to get the server's time.
    pub clock_offset_ms: i64,
    /// The keys of the operations that are doing work themselves. An operation is not in this set
    /// while it waits, or while other operations run inside it.
    pub working: HashSet<String>,
    /// The ids of the tasks that this task retries, oldest first, followed by the task's own id.
    pub task_ids: Vec<String>,
    /// A counter that increases whenever the replay reaches or leaves a recorded operation.
    pub progress: u64,
    /// The number of the last commit that stores a caught failure. No operation may act before that
    /// commit is stored.
    pub failure_commit: u64,
    clock: fn() -> u64,
    attempt: u64,
    failures: Failures,
    root: Scope,
    operations: HashMap<String, Scope>,
    /// The operations that have a result but have not returned it to the handler yet, as pairs of
    /// `order` and key. The operation with the lowest `order` must return first.
    end_queue: BTreeSet<(u32, String)>,
    reached: HashSet<String>,
    /// The records that were changed before the handler began, such as those converted from a
    /// checkpoint. They may be many, so they are not sent as one commit.
    earlier_changes: Vec<Value>,
    /// The key of the handler or operation that is currently writing to the stream. Any output that
    /// is not final yet belongs to this writer.
    writer: String,
    /// Whether a step has failed since the stream's output was last made final.
    has_failed: bool,
    /// The keys of the records whose output has been sent, but is not final yet.
    unfinished_records: BTreeSet<String>,
    /// Whether the handler itself has sent output that is not final yet.
    has_root_written: bool,
    /// The paths of the failed operations whose unfinished output is in the stream.
    partial_outputs: Vec<Vec<String>>,
    /// Whether this replay has dropped output that differs from what readers have.
    has_unseen_output: bool,
}

impl Replay {
    pub fn new(stored: Vec<Record>, checkpoint: &Value, attempt: u64, now: fn() -> u64) -> Self {
        let checkpoint: Checkpoint = view(checkpoint);
        let mut records = Records::new(stored, checkpoint.marks);
        let previous_attempt = attempt.saturating_sub(1).max(1);
        let imported = import_entries(&mut records, &checkpoint.entries, previous_attempt, now());
        restore_unreported(&mut records);

        let mut replay = Self {
            root: Scope {
                path: vec![ROOT.into()],
                is_replaying: records.marks.contains_key(ROOT),
                tries: 1,
                ..Scope::default()
            },
            outbox: Outbox::default(),
            logs: Logs::default(),
            records,
            races: RaceOperations::default(),
            clock_offset_ms: 0,
            task_ids: Vec::new(),
            progress: 0,
            failure_commit: 0,
            clock: now,
            working: HashSet::new(),
            attempt,
            failures: Failures::default(),
            operations: HashMap::new(),
            end_queue: BTreeSet::new(),
            reached: HashSet::new(),
            earlier_changes: imported,
            writer: ROOT.into(),
            has_failed: false,
            unfinished_records: BTreeSet::new(),
            has_root_written: false,
            partial_outputs: Vec::new(),
            has_unseen_output: false,
        };

        // An attempt may have died between storing a failure and going on. A retry (attempt 0) has a
        // new stream.
        let has_invalid_text = replay.records.all().iter().any(|record| {
            record.status == RecordStatus::Caught
                && record.attempt > 0
                && record.state.has_invalid_text
        });
        if has_invalid_text {
            replay.mark_stream_outdated();
        }
        if replay.is_stream_outdated() {
            replay.restart_stream();
        }
        replay
    }

    pub fn now(&self) -> u64 {
        (self.clock)().saturating_add_signed(self.clock_offset_ms)
    }

    /// Returns the scope with this key. If the operation has already ended, this returns the
    /// handler's scope instead. That can happen because a step may spawn work that continues after
    /// the step.
    pub fn scope(&self, key: &str) -> &Scope {
        self.operations.get(key).unwrap_or(&self.root)
    }

    pub fn scope_mut(&mut self, key: &str) -> &mut Scope {
        self.operations.get_mut(key).unwrap_or(&mut self.root)
    }

    /// The handler's scope, and those of all open operations.
    pub fn scopes(&self) -> impl Iterator<Item = &Scope> {
        self.operations.values().chain([&self.root])
    }

    pub fn is_open(&self, key: &str) -> bool {
        self.operations.contains_key(key)
    }

    /// Begins an operation, and returns its key.
    pub fn enter(
        &mut self,
        parent: &str,
        identity: OperationIdentity,
        is_anchored: bool,
    ) -> Result<String> {
        let matcher = self.matcher(parent, &identity);
        matcher.begin(is_anchored);
        let key = match identity.match_by {
            MatchBy::Step => matcher.key_of_step(&identity.label)?,
            MatchBy::Sleep => matcher.key_of_sleep(identity.digest.as_deref().unwrap_or_default()),
            MatchBy::Arguments => matcher.key_by_arguments(
                identity.digest.as_deref().unwrap_or_default(),
                &identity.label,
            )?,
            MatchBy::Effect => matcher.key_of_effect(
                identity.digest.as_deref().unwrap_or_default(),
                &identity.label,
            )?,
            MatchBy::Position => matcher.key_by_position(),
        };

        let now = self.now();
        self.races
            .join(parent, identity.kind, &key, &self.records, now);
        self.note_operation(parent, &key, &identity);
        self.working.remove(parent);
        let label_with_count = self.count_on_path(parent, &identity);
        self.reach_in(parent, &key);
        let parent = self.scope_mut(parent);
        parent.open += 1;

        let scope = Scope {
            identity,
            label_with_count,
            path: parent.path.iter().chain([&key]).cloned().collect(),
            is_replaying: self.records.marks.contains_key(&key),
            tries: 1,
            started_ms: now,
            began: self.records.last_order,
            ..Scope::default()
        };
        self.operations.insert(key.clone(), scope);
        self.working.insert(key.clone());
        self.failures.record_begin(&key);
        self.restore(&key);
        Ok(key)
    }

    /// Returns a key for a group of operations, such as a map or a loop over messages.
    pub fn next_key(&mut self, parent: &str, name: String) -> String {
        let matcher = self.matcher(
            parent,
            &OperationIdentity {
                name,
                ..OperationIdentity::default()
            },
        );
        matcher.begin(true);
        matcher.key_by_position()
    }

    /// Marks a record as reached by this replay, and returns the record.
    pub fn reach(&mut self, key: &str) -> Option<&Record> {
        self.reached.insert(key.to_owned());
        self.records.get(key)
    }

    pub fn has_reached(&self, key: &str) -> bool {
        self.reached.contains(key)
    }

    pub fn set_wait(&mut self, key: &str, wait: Option<Wait>) {
        if wait.is_some() {
            self.working.remove(key);
        } else {
            self.working.insert(key.to_owned());
        }
        self.scope_mut(key).wait = wait;
    }

    /// Whether the handler has at least one open operation, and all open operations are waiting.
    pub fn is_waiting(&self) -> bool {
        self.working.is_empty() && !self.operations.is_empty()
    }

    pub fn waits(&self) -> Vec<Wait> {
        self.operations
            .values()
            .filter_map(|scope| scope.wait.clone())
            .collect()
    }

    /// Returns whether a replay would repeat a step's function that must not run again.
    pub fn has_unrepeatable_step(&self) -> bool {
        self.operations.values().any(|scope| scope.is_unrepeatable)
    }

    /// Returns the name of such a step that encloses the operation `key`.
    pub fn unrepeatable_step_around(&self, key: &str) -> Option<&str> {
        let enclosing = self.scope(key).path.iter().rev().skip(1);
        let mut scopes = enclosing.map(|outer| self.scope(outer));
        Some(&scopes.find(|scope| scope.is_unrepeatable)?.identity.label)
    }

    /// Sets an operation's position in the sequence in which operations must end. With `None`, the
    /// operation may end at any time, and no other operation waits for it.
    pub fn set_order(&mut self, key: &str, order: Option<u32>) {
        if let Some(earlier) = std::mem::replace(&mut self.scope_mut(key).order, order) {
            self.end_queue.remove(&(earlier, key.to_owned()));
        }
        self.end_queue
            .extend(order.map(|order| (order, key.to_owned())));
    }

    /// Returns the key of the operation that must end next. Operations end in the same order in
    /// every attempt, so that later operations also begin in the same order.
    pub fn next_to_leave(&self) -> Option<&str> {
        self.end_queue.first().map(|(_, key)| key.as_str())
    }

    pub fn may_leave(&self, key: &str) -> bool {
        self.scope(key).order.is_none() || self.next_to_leave() == Some(key)
    }

    pub fn leave(&mut self, key: &str) {
        self.stop_writing(key);
        self.excuse_owing_failures(key);
        let Some(scope) = self.operations.remove(key) else {
            return;
        };

        self.progress += u64::from(scope.is_restored);
        self.working.remove(key);
        self.failures.record_end(key);
        if self.races.get(key).is_some() {
            self.races.leave(key, self.now());
        } else if let Some(stored) = scope.stored_end {
            self.races.record_outside_end(stored, self.now());
        }

        let parent_key = scope.parent().to_owned();
        if let Some(order) = scope.order {
            self.end_queue.remove(&(order, key.to_owned()));
        }

        if parent_key != ROOT && !self.is_open(&parent_key) {
            return;
        }

        let parent = self.scope_mut(&parent_key);
        parent.open = parent.open.saturating_sub(1);
        parent.last_order = scope.order.unwrap_or(parent.last_order);
        if let Some(matcher) = parent.matchers.get_mut(&scope.identity.name) {
            matcher.end();
        }
        if scope.is_new_failure {
            parent.has_permanent_text |= scope.has_permanent_text;
            parent.caught_failures.push(CaughtFailure {
                key: key.to_owned(),
                has_permanent_text: scope.has_permanent_text,
            });
        }

        if parent_key != ROOT {
            append_parts(&mut parent.final_parts, scope.final_parts);
            append_parts(&mut parent.unfinished, scope.unfinished);
            if parent.open == 0 && parent.wait.is_none() {
                self.working.insert(parent_key);
            }
        }
    }

    /// Resets a failed step for its next try, after [`Self::prepare_retry`]. Returns whether the
    /// stream contains output of the failed try.
    pub fn restart(&mut self, key: &str) -> bool {
        let has_unfinished = !self.scope(key).unfinished.is_empty() || self.has_partial_output(key);
        self.has_failed |= has_unfinished;
        if has_unfinished {
            self.partial_outputs.push(self.scope(key).path.clone());
        }
        self.stop_writing(key);
        let is_replaying = self.records.marks.contains_key(key);
        let scope = self.scope_mut(key);
        scope.matchers.clear();
        scope.recorded_path = None;
        scope.caught_failures.clear();
        scope.final_parts = Vec::new();
        scope.unfinished = Vec::new();
        scope.buffered = Vec::new();
        scope.is_replaying = is_replaying;
        scope.has_dropped = false;
        scope.written = None;
        scope.has_permanent_text = false;
        scope.has_new_operation = false;
        scope.last_order = 0;
        has_unfinished
    }

    /// Prepares the scope `outer` for another try after it failed with `cause`.
    pub fn prepare_retry(&mut self, cause: &Error, outer: &str) -> Blame {
        self.excuse_owing_failures(outer);
        let is_replaying = self.scope(outer).is_replaying;
        let skips_effects = !self.recorded_path(outer).skipped_effects().is_empty();
        self.failures
            .prepare_retry(&mut self.records, cause, outer, is_replaying, skips_effects)
    }

    fn matcher(&mut self, parent: &str, identity: &OperationIdentity) -> &mut RecordMatcher {
        let name = &identity.name;
        let records = &self.records;
        let task_ids = &self.task_ids;
        let scope = self.operations.get_mut(parent).unwrap_or(&mut self.root);
        scope.matchers.entry(name.clone()).or_insert_with(|| {
            let mut stems = std::iter::once(name.clone())
                .chain(earlier_names(identity, task_ids))
                .map(|name| format!("{parent}/{name}"));
            let stem = stems
                .find(|stem| records.with_stem(stem).next().is_some())
                .unwrap_or_else(|| format!("{parent}/{name}"));
            let recorded = records.with_stem(&stem);
            RecordMatcher::new(stem, recorded)
        })
    }

    fn restore(&mut self, key: &str) {
        let (Some(record), Some(scope)) = (self.records.get(key), self.operations.get_mut(key))
        else {
            return;
        };

        let status = record.status;
        // True if the replay reuses the record's outcome or resumes its wait. Otherwise the
        // operation runs again as a new try.
        let continues = status.is_finished()
            || status == RecordStatus::Waiting
            || (status == RecordStatus::Running && record.kind == RecordKind::Call)
            || (status == RecordStatus::Failed && !record.is_repeatable());
        scope.is_restored = true;
        scope.is_recorded = continues;
        scope.tries = record.tries + u32::from(!continues);
        if status != RecordStatus::Pending {
            scope.began = record.began;
        }

        scope
            .idempotency_key
            .clone_from(&record.state.idempotency_key);
        scope.waited_ms = record.state.waited_ms;
        scope.former_ids.extend_from_slice(&record.state.former_ids);
        if continues {
            scope
                .written_before_question
                .clone_from(&record.state.written);
        } else {
            scope.former_ids.extend(record.question.clone());
        }

        scope.failures = if status.is_open() {
            record.state.failures
        } else {
            0
        };
        if continues {
            scope.started_ms = record.started_ms;
            self.set_order(key, record.order);
        }
    }
}

/// Returns the other names under which an operation may have been recorded. A retry has a new task
/// id, so a step that is named after the id has a new name too.
fn earlier_names(identity: &OperationIdentity, task_ids: &[String]) -> Vec<String> {
    let mut names = Vec::from_iter(identity.former_name.clone());
    if let Some((own_id, earlier_ids)) = task_ids.split_last()
        && identity.kind == RecordKind::Step
        && identity.name.contains(own_id.as_str())
    {
        let renamed = |earlier_id: &String| identity.name.replace(own_id.as_str(), earlier_id);
        names.extend(earlier_ids.iter().rev().map(renamed));
    }
    names
}

#[cfg(test)]
mod tests;
