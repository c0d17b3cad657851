//! Tracks the operations that have failed, and decides which of them the next try runs again. This
//! module does no I/O.
//!
//! When the handler or a step fails, the cause may be an operation that failed inside it. An
//! operation that may be the cause is said to be *blamed*, and blamed steps run again in the next
//! try. If the code caught a failure and recovered from it, the next try replays that failure
//! instead.
//!
//! This module also adjusts *marks*. A replay discards output that was already sent, until it
//! reaches a certain operation, which is called the mark. The next try may take a different path
//! after a failed step, so the mark may have to move back to before that step.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::records::{ROOT, Record, RecordKind, RecordStatus, Records, key_stem};
use crate::error::Error;

struct Failure {
    key: String,
    parent: String,
    error: Error,
    /// How many operations had begun when the handler got the error.
    ended_at: Option<usize>,
}

/// Says why a try has failed.
#[derive(Default)]
pub struct Blame {
    /// Whether the scope's own code has failed before it reached its recorded steps and calls. Earlier
    /// attempts got further, so the error may be due to a deploy.
    pub has_diverged: bool,
    /// The keys of the failed operations, starting with those that led to the try's error.
    pub failed: Vec<String>,
    /// The keys of the steps, calls and races that completed after those failures. They may be
    /// cleanup code that has undone earlier work.
    pub later: Vec<String>,
    /// The keys of the steps that began after those failures, and failed too. Such a step may still
    /// have had its effect.
    pub failed_later: Vec<String>,
}

/// Flags operations that may have undone earlier work. The server then rejects a plain retry.
pub fn flag_cleanups(records: &mut Records, keys: &[String]) {
    for key in keys {
        if records.get(key).is_some_and(|record| !record.cleanup) {
            records.change(key).cleanup = true;
        }
    }
}

#[derive(Default)]
pub struct Failures {
    failures: Vec<Failure>,
    /// The failed operations that have not ended yet, with their indexes in `failures`.
    unfinished: HashMap<String, usize>,
    /// The keys of all operations, in the order in which they began.
    begun: Vec<String>,
    /// The index of each key in `begun`.
    begin_indexes: HashMap<String, usize>,
    /// For each scope, the number of operations that had begun when it last wrote output.
    last_writes: HashMap<String, usize>,
    /// The keys of the failures that are never blamed. See [`Self::excuse`].
    excused: HashSet<String>,
}

fn is_inside(key: &str, outer: &str) -> bool {
    key.strip_prefix(outer)
        .is_some_and(|rest| rest.starts_with('/'))
}

/// Returns a name that is the same for every iteration of an operation in a loop.
/// `completed_after` uses this name to tell loops from cleanup code: if an operation has the same name as one that
/// failed before it, it is probably just the next iteration.
fn repetition_name(record: &Record) -> String {
    if record.kind == RecordKind::Call {
        format!("call {}", record.name)
    } else {
        key_stem(&record.key).to_owned()
    }
}

/// A race stands for the work inside it.
fn may_reverse_work(records: &Records, record: &Record) -> bool {
    if records.is_work(record) {
        return !record.state.reverses_nothing;
    }
    records
        .inside(&record.key)
        .any(|inner| may_reverse_work(records, inner))
}

/// Keeps a failed step from running again after a cleanup, if that attempt died before it could end
/// the task. The replay then gets the same errors, and ends as that attempt would have.
pub(super) fn restore_unreported(records: &mut Records) {
    let cleanups = records.all().iter().filter(|record| record.cleanup);
    let attempts: BTreeSet<_> = cleanups.map(|record| record.attempt).collect();
    let is_unreported = |record: &&Record| {
        record.status == RecordStatus::Failed
            && record.kind != RecordKind::Call
            && record.attempt > 0
            && attempts.contains(&record.attempt)
            && records.old_format(&record.key).is_none()
    };

    let unreported = records.all().iter().filter(is_unreported);
    let keys: Vec<String> = unreported.map(|record| record.key.clone()).collect();
    for key in keys {
        records.change(&key).status = RecordStatus::Caught;
    }
}

/// Lets the next try skip a scope's last steps if they reverse nothing, because they may belong to
/// code that handles the error.
fn flag_optional_steps(records: &mut Records, scope: &str) {
    let mut last_steps = Vec::new();
    for record in records.inside(scope) {
        let has_steps = record.kind == RecordKind::Step || records.has_effect(record);
        if may_reverse_work(records, record) {
            last_steps.clear();
        } else if has_steps && !record.state.is_optional {
            last_steps.push(record.key.clone());
        }
    }

    for key in last_steps {
        records.change(&key).state.is_optional = true;
    }
}

/// Stores the marks of these scopes in the handler's own record. A mark is normally stored in the
/// record of the operation that set it. That is not possible if the mark was moved back, or if that
/// operation has failed.
pub fn store_marks(records: &mut Records, mut scopes: BTreeSet<String>) {
    if records.all().is_empty() {
        return;
    }

    let own = records.change(ROOT);
    own.kind = RecordKind::Handler;
    if let Some(marks) = own.marks.take() {
        scopes.extend(marks.scopes.into_keys());
    }

    // Omit the marks of completed steps, which never run again. Otherwise the handler's record
    // would grow with every retry.
    scopes.retain(|key| {
        records
            .get(key)
            .is_none_or(|record| record.status != RecordStatus::Completed)
    });
    records.set_marks(ROOT, &Vec::from_iter(scopes));
}

impl Failures {
    pub fn record_begin(&mut self, key: &str) {
        self.begin_indexes.insert(key.to_owned(), self.begun.len());
        self.begun.push(key.to_owned());
    }

    pub fn record_write(&mut self, key: &str) {
        self.last_writes.insert(key.to_owned(), self.begun.len());
    }

    pub fn record_end(&mut self, key: &str) {
        if let Some(index) = self.unfinished.remove(key) {
            self.failures[index].ended_at = Some(self.begun.len());
        }
    }

    /// Notes that an earlier attempt went on after this failure, further than the replay has come.
    /// The failure has been handled, so its operation must not run again.
    pub fn excuse(&mut self, key: &str) {
        self.excused.insert(key.to_owned());
    }

    pub fn add(&mut self, key: &str, parent: &str, error: &Error) {
        self.excused.remove(key);
        self.unfinished.insert(key.to_owned(), self.failures.len());
        self.failures.push(Failure {
            key: key.to_owned(),
            parent: parent.to_owned(),
            error: error.clone(),
            ended_at: None,
        });
    }

    /// Prepares the next try of the scope `outer` (the handler or a step), which failed with
    /// `cause`. Steps that failed inside the scope will run again, unless the scope handled their
    /// errors. The code after those steps may then take another path.
    pub fn prepare_retry(
        &mut self,
        records: &mut Records,
        cause: &Error,
        outer: &str,
        is_replaying: bool,
        skips_effects: bool,
    ) -> Blame {
        let blamed = self.take_blamed(cause, outer);
        if !skips_effects {
            flag_optional_steps(records, outer);
            for failure in &blamed {
                flag_optional_steps(records, &failure.key);
            }
        }

        let mut moved = BTreeSet::from([outer.to_owned()]);
        for Failure { key, parent, .. } in &blamed {
            let record = records.change(key);
            record.status = RecordStatus::Failed;
            record.state.next = None;

            // A failed step runs again, so the output from that step on must be written again. A
            // failed child is different. The next try finds the same child, so the call's output
            // stays valid.
            if record.is_repeatable() {
                self.move_mark_back(
                    records,
                    parent,
                    self.begin_indexes.get(key).copied().unwrap_or(usize::MAX),
                );
                moved.insert(parent.clone());
            }
        }

        let blame = Blame {
            has_diverged: skips_effects && blamed.is_empty(),
            later: self.completed_after(records, &blamed),
            failed_later: self.failed_after(records, &blamed),
            failed: blamed.into_iter().map(|failure| failure.key).collect(),
        };
        if outer == ROOT {
            flag_cleanups(records, &blame.later);
        }

        // A replay discards the scope's output until it reaches the scope's mark. The mark may be
        // an operation in error-handling code. A successful next try would never reach that
        // operation, and would lose all of its output. So move the mark back to where the scope
        // last wrote output.
        if let Some(index) = self.last_writes.remove(outer) {
            self.move_mark_back(records, outer, index);
        } else if !is_replaying {
            records.marks.remove(outer);
        }

        store_marks(records, moved);
        blame
    }

    /// Removes all failures inside `outer`, and returns those that caused `outer` to fail.
    fn take_blamed(&mut self, cause: &Error, outer: &str) -> Vec<Failure> {
        let inside: Vec<_> = self
            .failures
            .extract_if(.., |failure| is_inside(&failure.key, outer))
            .filter(|failure| !self.excused.contains(&failure.key))
            .collect();
        let unfinished = self
            .failures
            .iter()
            .enumerate()
            .filter(|(_, failure)| failure.ended_at.is_none());
        self.unfinished = unfinished
            .map(|(index, failure)| (failure.key.clone(), index))
            .collect();

        // An earlier step may have failed with an equal error, which the handler then handled. At
        // each level of nesting, only the last step with this error therefore counts as the cause.
        let mut causes: Vec<String> = Vec::new();
        for failure in inside.iter().rev() {
            let is_nested = causes
                .last()
                .is_none_or(|enclosing| is_inside(&failure.key, enclosing));
            if is_nested && cause.stems_from(&failure.error) {
                causes.push(failure.key.clone());
            }
        }
        let is_cause =
            |Failure { key, error, .. }: &Failure| causes.contains(key) && cause.stems_from(error);

        let (mut blamed, others): (Vec<_>, Vec<_>) = inside.into_iter().partition(is_cause);
        // The first failure is reported as the task's failed step, so wrapped errors come later.
        blamed.sort_by_key(|failure| failure.error != *cause);
        // Also treat a failure as a possible cause if no operation began after it. Nothing shows
        // that the handler recovered from such a failure.
        blamed.extend(
            others
                .into_iter()
                .filter(|failure| failure.ended_at.is_none_or(|at| at == self.begun.len())),
        );
        blamed
    }

    /// Returns the keys of the steps, calls and races that completed after a `blamed` failure.
    fn completed_after(&self, records: &Records, blamed: &[Failure]) -> Vec<String> {
        let peers: HashSet<_> = blamed
            .iter()
            .filter_map(|failure| records.get(&failure.key))
            .map(repetition_name)
            .collect();

        // Only an operation in the same scope counts as cleanup for a failure, because other scopes
        // belong to parallel branches. So find the first failure of each scope.
        let mut first_failures = HashMap::new();
        for (record, at) in blamed
            .iter()
            .filter_map(|failure| records.get(&failure.key).zip(failure.ended_at))
        {
            first_failures
                .entry(record.parent)
                .and_modify(|first: &mut usize| *first = at.min(*first))
                .or_insert(at);
        }

        let mut later = Vec::new();
        for (index, key) in self.begun.iter().enumerate() {
            // A map has no record of its own, so its first child stands for it.
            let first_child = key
                .strip_suffix("/pull#1")
                .map(|map| format!("{map}/call:0#1"));
            let Some(record) = records.get(first_child.as_ref().unwrap_or(key)) else {
                continue;
            };

            let has_effect =
                record.status == RecordStatus::Completed && may_reverse_work(records, record);
            let is_later = first_failures
                .get(&record.parent)
                .is_some_and(|first| index >= *first);
            if has_effect && is_later && !peers.contains(&repetition_name(record)) {
                later.push(record.key.clone());
            }
        }

        later
    }

    /// Returns the keys of the failed steps and races that began after the first `blamed` failure of their
    /// scope, and that have another name than that failure.
    fn failed_after(&self, records: &Records, blamed: &[Failure]) -> Vec<String> {
        let mut first_failures = HashMap::new();
        for failure in blamed {
            if let Some((record, at)) = records.get(&failure.key).zip(failure.ended_at) {
                let first = first_failures.entry(record.parent).or_insert((at, record));
                if at < first.0 {
                    *first = (at, record);
                }
            }
        }

        let mut later = Vec::new();
        for (index, key) in self.begun.iter().enumerate() {
            if let Some(record) = records.get(key)
                && matches!(record.kind, RecordKind::Step | RecordKind::Race)
                && may_reverse_work(records, record)
                && matches!(record.status, RecordStatus::Caught | RecordStatus::Failed)
                && let Some((at, first)) = first_failures.get(&record.parent)
                && index >= *at
                && repetition_name(record) != repetition_name(first)
            {
                later.push(key.clone());
            }
        }
        later
    }

    fn move_mark_back(&self, records: &mut Records, scope: &str, index: usize) {
        if let Some(mark) = records.marks.get_mut(scope)
            && self.begin_indexes.get(mark).is_some_and(|at| *at >= index)
            && let Some(earlier) = self.begun[index..]
                .iter()
                .find(|begun| is_inside(begun, scope))
        {
            mark.clone_from(earlier);
        }
    }
}
