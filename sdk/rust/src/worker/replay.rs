//! Decides what an operation gets in a replay, and which output is sent, held or dropped. It does
//! no I/O.
//!
//! Take this handler, whose worker is lost after "Done":
//!
//! ```text
//! write("Hi. ");  step("a", || write("A"));  write("Done");  step("b", …)
//!
//! attempt 1   sends "Hi. ", "A", then a `step` part with the record of /step:a#1, then "Done".
//! attempt 2   drops "Hi. ", gets the result of /step:a#1 without running it, sends "Done", and runs /step:b#1.
//! ```
//!
//! The handler and its operations are a tree of *scopes*, and each operation's *key* names its
//! record. A `step` part makes all output before it final, and a new attempt's first chunk takes
//! back the rest: here the first "Done". A scope's *mark* is the operation at which its final
//! output ends: here `/step:a#1`. Until a replay has entered that, it drops what the scope writes.
//! Parallel steps hold their output until they end, and end in the same *order* in every attempt.
//!
//! This file has the operations' beginnings and ends, [`output`] what they write, and [`recording`]
//! their records.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use serde::Deserialize;
use serde_json::Value;

use super::checkpoint::import_entries;
use super::contenders::Contenders;
use super::failures::Failures;
use super::logs::Logs;
use super::namesakes::Namesakes;
use super::outbox::{Outbox, extend};
use super::records::{Kind, ROOT, Record, Records, STARTED, Status};
use super::scope::{Identity, Recognition, Scope, Wait};
use crate::error::{Error, Result};

mod output;
mod recording;

pub struct Replay {
    pub outbox: Outbox,
    pub logs: Logs,
    pub records: Records,
    pub contenders: Contenders,
    /// How far the worker's clock is behind the server's.
    pub behind_ms: u64,
    /// The open operations that neither wait nor contain others.
    pub working: HashSet<String>,
    clock: fn() -> u64,
    attempt: u64,
    failures: Failures,
    root: Scope,
    operations: HashMap<String, Scope>,
    /// The open operations that have their order.
    ending: BTreeSet<(u32, String)>,
    reached: HashSet<String>,
    /// From a checkpoint. They are sent before the first new record.
    imported: Vec<Value>,
    /// The scope whose output follows the stream's last `step` part.
    writer: String,
    /// Since that part: whether a step has failed, and the records whose output was sent.
    has_failed: bool,
    unfinished_records: BTreeSet<String>,
}

impl Replay {
    pub fn new(stored: Vec<Record>, checkpoint: &Value, attempt: u64, now: fn() -> u64) -> Self {
        let mut records = Records::new(
            stored,
            HashMap::deserialize(&checkpoint["marks"]).unwrap_or_default(),
        );
        let imported = import_entries(
            &mut records,
            &checkpoint["entries"],
            attempt.saturating_sub(1).max(1),
            now(),
        );

        Self {
            root: Scope {
                path: vec![ROOT.into()],
                is_replaying: records.marks.contains_key(ROOT),
                tries: 1,
                ..Scope::default()
            },
            outbox: Outbox::default(),
            logs: Logs::default(),
            records,
            contenders: Contenders::default(),
            behind_ms: 0,
            clock: now,
            working: HashSet::new(),
            attempt,
            failures: Failures::default(),
            operations: HashMap::new(),
            ending: BTreeSet::new(),
            reached: HashSet::new(),
            imported,
            writer: ROOT.into(),
            has_failed: false,
            unfinished_records: BTreeSet::new(),
        }
    }

    pub fn now(&self) -> u64 {
        (self.clock)() + self.behind_ms
    }

    /// The handler's own for an operation that has ended, since work that a step has begun may
    /// outlive the step.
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
    pub fn enter(&mut self, parent: &str, identity: Identity, is_anchored: bool) -> Result<String> {
        let namesakes = self.namesakes(parent, &identity);
        namesakes.begin(is_anchored);
        let key = match identity.recognition {
            Recognition::Step => namesakes.key_of_step(&identity.label)?,
            Recognition::Sleep => {
                namesakes.key_by_digest_or_place(identity.digest.as_deref().unwrap_or_default())
            }
            Recognition::Arguments => namesakes.key_by_arguments(
                identity.digest.as_deref().unwrap_or_default(),
                &identity.label,
            )?,
            Recognition::Effect => namesakes.key_of_effect(
                identity.digest.as_deref().unwrap_or_default(),
                &identity.label,
            )?,
            Recognition::Place => namesakes.key_by_place(),
        };

        let now = self.now();
        self.contenders
            .join(parent, identity.kind, &key, &self.records, now);
        let is_mark = self.records.marks.get(parent) == Some(&key);
        self.working.remove(parent);
        let parent = self.scope_mut(parent);
        parent.is_replaying &= !is_mark;
        parent.open += 1;

        let scope = Scope {
            identity,
            path: parent.path.iter().chain([&key]).cloned().collect(),
            is_replaying: self.records.marks.contains_key(&key),
            tries: 1,
            started_ms: now,
            began: self.records.last_order,
            ..Scope::default()
        };
        self.operations.insert(key.clone(), scope);
        self.working.insert(key.clone());
        self.failures.note_beginning(&key);
        self.restore(&key);
        Ok(key)
    }

    /// A key for what is no single operation, such as a loop over messages.
    pub fn next_key(&mut self, parent: &str, name: String) -> String {
        let namesakes = self.namesakes(
            parent,
            &Identity {
                name,
                ..Identity::default()
            },
        );
        namesakes.begin(true);
        namesakes.key_by_place()
    }

    /// Notes that the replay has not passed a record over.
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

    /// Whether the handler has operations, and all of them wait.
    pub fn is_waiting(&self) -> bool {
        self.working.is_empty() && !self.operations.is_empty()
    }

    pub fn waits(&self) -> Vec<Wait> {
        self.operations
            .values()
            .filter_map(|scope| scope.wait.clone())
            .collect()
    }

    pub fn set_order(&mut self, key: &str, order: Option<u32>) {
        if let Some(earlier) = std::mem::replace(&mut self.scope_mut(key).order, order) {
            self.ending.remove(&(earlier, key.to_owned()));
        }
        self.ending
            .extend(order.map(|order| (order, key.to_owned())));
    }

    /// Operations end in the same order in every attempt, so that those after them begin in the
    /// same order.
    pub fn next_to_leave(&self) -> Option<&str> {
        self.ending.first().map(|(_, key)| key.as_str())
    }

    pub fn may_leave(&self, key: &str) -> bool {
        self.scope(key).order.is_none() || self.next_to_leave() == Some(key)
    }

    pub fn leave(&mut self, key: &str) {
        self.stop_writing(key);
        let Some(scope) = self.operations.remove(key) else {
            return;
        };

        self.working.remove(key);
        self.failures.note_end(key);
        if self.contenders.get(key).is_some() {
            self.contenders.leave(key, self.now());
        } else if let Some(stored) = scope.stored_end {
            self.contenders.note_outside_end(stored, self.now());
        }

        let parent_key = scope.parent().to_owned();
        if let Some(order) = scope.order {
            self.ending.remove(&(order, key.to_owned()));
        }

        if parent_key != ROOT && !self.is_open(&parent_key) {
            return;
        }

        let parent = self.scope_mut(&parent_key);
        parent.open = parent.open.saturating_sub(1);
        parent.last_order = scope.order.unwrap_or(parent.last_order);
        if let Some(namesakes) = parent.namesakes.get_mut(&scope.identity.name) {
            namesakes.end();
        }

        if parent_key != ROOT {
            extend(&mut parent.final_parts, scope.final_parts);
            extend(&mut parent.unfinished, scope.unfinished);
            if parent.open == 0 && parent.wait.is_none() {
                self.working.insert(parent_key);
            }
        }
    }

    /// Prepares a failed step for its next try. Returns whether the stream has output of the failed
    /// one.
    pub fn restart(&mut self, key: &str, error: &Error) -> bool {
        let has_unfinished = !self.scope(key).unfinished.is_empty();
        self.prepare_retry(error, key);
        self.has_failed |= has_unfinished;
        self.stop_writing(key);
        let is_replaying = self.records.marks.contains_key(key);
        let scope = self.scope_mut(key);
        scope.namesakes.clear();
        (scope.final_parts, scope.unfinished, scope.held) = Default::default();
        scope.is_replaying = is_replaying;
        scope.has_dropped = false;
        scope.last_order = 0;
        has_unfinished
    }

    /// Returns the keys of the operations inside `outer` that its next try runs again.
    pub fn prepare_retry(&mut self, cause: &Error, outer: &str) -> Vec<String> {
        let is_replaying = self.scope(outer).is_replaying;
        self.failures
            .prepare_retry(&mut self.records, cause, outer, is_replaying)
    }

    /// Flags the records directly inside a scope that the replay has not reached, and returns their
    /// names.
    pub fn leave_behind(&mut self, key: &str) -> Vec<String> {
        let counts = |record: &&Record| {
            record.kind != Kind::Message
                && (record.status.is_finished() || record.status == Status::Waiting)
        };
        let left = self
            .records
            .inside(key)
            .filter(counts)
            .filter(|record| !record.key.starts_with(STARTED))
            .filter(|record| !record.left_behind && !self.reached.contains(&record.key));

        let left: BTreeMap<_, _> = left
            .map(|record| (record.key.clone(), record.name.clone()))
            .collect();
        for key in left.keys() {
            self.records.change(key).left_behind = true;
        }

        left.into_iter()
            .map(|(key, name)| if name.is_empty() { key } else { name })
            .collect()
    }

    /// A scope that ends before its mark has dropped output which the stream does not have.
    pub fn check_output(&self, key: &str) -> Result {
        self.scope(key)
            .namesakes
            .values()
            .try_for_each(Namesakes::check_effects)?;
        if self.scope(key).has_dropped {
            self.check_mark(key)
        } else {
            Ok(())
        }
    }

    /// A handler that waits for something new before its mark would do so in every replay.
    pub fn check_waits(&self) -> Result {
        self.scopes()
            .flat_map(|scope| scope.namesakes.values())
            .try_for_each(Namesakes::check_effects)?;
        let is_new = |scope: &&Scope| {
            !scope.is_restored && !matches!(scope.wait, None | Some(Wait::Backoff { .. }))
        };
        self.operations
            .values()
            .filter(is_new)
            .flat_map(|scope| &scope.path)
            .try_for_each(|key| self.check_mark(key))
    }

    fn check_mark(&self, key: &str) -> Result {
        let Some(mark) = self
            .records
            .marks
            .get(key)
            .filter(|_| self.scope(key).is_replaying)
        else {
            return Ok(());
        };

        let advice = "move code whose result can change between runs into a step";
        Err(Error::diverged(format!(
            "the replay did not reach {mark}, which an earlier attempt reached. The handler must follow \
             the same path in every attempt, so {advice}"
        )))
    }

    fn namesakes(
        &mut self,
        parent: &str,
        Identity {
            name, former_name, ..
        }: &Identity,
    ) -> &mut Namesakes {
        let records = &self.records;
        let scope = self.operations.get_mut(parent).unwrap_or(&mut self.root);
        scope.namesakes.entry(name.clone()).or_insert_with(|| {
            let mut stems = [name]
                .into_iter()
                .chain(former_name)
                .map(|name| format!("{parent}/{name}"));
            let stem = stems
                .find(|stem| records.with_stem(stem).next().is_some())
                .unwrap_or_else(|| format!("{parent}/{name}"));
            let recorded = records.with_stem(&stem);
            Namesakes::new(stem, recorded)
        })
    }

    fn restore(&mut self, key: &str) {
        self.reach(key);
        let (Some(record), Some(scope)) = (self.records.get(key), self.operations.get_mut(key))
        else {
            return;
        };

        let Record { status, kind, .. } = *record;
        let goes_on = status.is_finished()
            || status == Status::Waiting
            || (status, kind) == (Status::Failed, Kind::Call);
        scope.is_restored = true;
        scope.is_recorded = goes_on;
        scope.tries = record.tries + u32::from(!goes_on);
        if status != Status::Pending {
            scope.began = record.began;
        }

        scope
            .idempotency_key
            .clone_from(&record.state.idempotency_key);
        scope.former_ids.extend(
            record
                .state
                .former_ids
                .iter()
                .chain(record.question.iter().filter(|_| !goes_on))
                .cloned(),
        );

        scope.failures = if status.is_open() {
            record.state.failures
        } else {
            0
        };
        if goes_on {
            scope.started_ms = record.started_ms;
            self.set_order(key, record.order);
        }
    }
}

#[cfg(test)]
mod tests;
