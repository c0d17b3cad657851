//! Tracks what a *scope* (the handler or a step) does after a failure, and whether the scope follows
//! its recorded path.
//!
//! A scope *goes on* when it begins an operation, writes output or returns. If the scope has caught
//! a failure, the failed record then notes what came next.
//!
//! A failed operation may leave *partial output* in the stream. Only a new attempt can discard that
//! output, so the scope must not go on in this attempt.

use std::mem::take;

use super::Replay;
use crate::error::{Error, Result};
use crate::worker::replay::recorded_path::{NEXT_RETURN, NEXT_WRITE, RecordedPath};
use crate::worker::replay::records::{ROOT, Record, RecordKind, RecordStatus, STARTED_KEY_PREFIX};
use crate::worker::replay::scope::OperationIdentity;

/// Describes a failed operation whose unfinished output is in the stream.
pub struct PartialOutput {
    /// The keys of the scopes from the handler down to the operation.
    path: Vec<String>,
    name: String,
}

/// What must happen before a scope goes on.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct GoingOn {
    /// True if the stream has partial output of an operation inside the scope.
    pub needs_new_attempt: bool,
    /// The names of the caught operations whose text can no longer be discarded.
    pub permanent_failures: Vec<String>,
}

/// The recorded operations that a scope has ended without reaching.
pub struct SkippedOperations {
    /// The names of those that a replay of unchanged code would have reached.
    pub expected_names: Vec<String>,
    /// Whether a completed step or call is among them.
    pub has_effects: bool,
}

impl Replay {
    /// Returns the recorded path of the scope's current try.
    pub fn recorded_path(&mut self, key: &str) -> &mut RecordedPath {
        let records = &self.records;
        let scope = self.operations.get_mut(key).unwrap_or(&mut self.root);
        let key = scope.path.last().map_or(ROOT, String::as_str);
        scope
            .recorded_path
            .get_or_insert_with(|| Box::new(RecordedPath::new(records, key)))
    }

    /// Like [`Self::reach`], for an operation's record directly inside the scope `parent`.
    pub fn reach_in(&mut self, parent: &str, key: &str) -> Option<&Record> {
        self.recorded_path(parent);
        self.reach(key)?;
        self.progress += 1;

        let record = self.records.get(key)?;
        let scope = self.operations.get_mut(parent).unwrap_or(&mut self.root);
        scope.recorded_path.as_mut()?.reach(record);
        Some(record)
    }

    /// Counts an operation on its parent's path. Returns the operation's value for `state.next`.
    pub(super) fn count_on_path(&mut self, parent: &str, identity: &OperationIdentity) -> String {
        // A step's id may vary between attempts, so the id does not count.
        let without_id = |name: &str| name.split('@').next().unwrap_or(name).to_owned();
        let mut label = if identity.kind == RecordKind::Step {
            without_id(&identity.name)
        } else if identity.is_pull() {
            "map".to_owned()
        } else {
            let kind = format!("{:?}", identity.kind).to_lowercase();
            format!("{kind}:{}", identity.label)
        };
        if let Some((first_id, later_ids)) = self.task_ids.split_first() {
            for id in later_ids {
                label = label.replace(id.as_str(), first_id);
            }
        }

        let path = self.recorded_path(parent);
        if let Some(former_name) = &identity.former_name {
            path.begin(&without_id(former_name));
        }
        path.begin(&label)
    }

    /// Tracks the failure of an operation that returns the copy of its recorded error.
    pub fn replay_failure(&mut self, key: &str, error: &Error) {
        self.track_failure(key, error);
        let parent = self.scope(key).parent().to_owned();
        let scope = self.operations.get_mut(&parent).unwrap_or(&mut self.root);
        if let Some(path) = &mut scope.recorded_path
            && let Some(record) = self.records.get(key)
        {
            path.return_copy(record, error);
        }
    }

    /// Keeps the failures after which the scope still owes something from running again.
    pub(super) fn excuse_owing_failures(&mut self, key: &str) {
        let scope = self.operations.get(key).unwrap_or(&self.root);
        for copy in scope
            .recorded_path
            .iter()
            .flat_map(|path| path.owing_copies())
        {
            self.failures.excuse(&copy.key);
        }
    }

    /// Leaves a failed operation's unfinished output out of every record, so that no later attempt
    /// sends that output again.
    pub(super) fn drop_unfinished_output(&mut self, key: &str) {
        let scope = self.scope_mut(key);
        scope.buffered.clear();
        if !take(&mut scope.unfinished).is_empty() {
            let partial_output = PartialOutput {
                path: scope.path.clone(),
                name: scope.identity.label.clone(),
            };
            self.partial_outputs.push(partial_output);
            self.has_failed = true;
        }
    }

    /// Returns whether the stream has partial output of an operation inside the scope.
    pub fn has_partial_output(&self, key: &str) -> bool {
        let is_inside = |output: &PartialOutput| output.path.iter().any(|outer| outer == key);
        self.partial_outputs.iter().any(is_inside)
    }

    /// Returns the name of a failed operation that has partial output in the stream.
    pub fn partial_output_name(&self) -> Option<String> {
        Some(self.partial_outputs.first()?.name.clone())
    }

    /// Returns whether an operation that has just begun may act without any of the checks below.
    pub fn may_act_at_once(&self, key: &str) -> bool {
        let scope = self.scope(key);
        let parent = self.scope(scope.parent());
        let has_no_path = parent
            .recorded_path
            .as_ref()
            .is_none_or(|path| path.is_empty());

        (scope.is_restored || has_no_path)
            && parent.caught_failures.is_empty()
            && self.partial_outputs.is_empty()
            && self.outbox.stored_commits >= self.failure_commit
    }

    /// Notes that the enclosing scope goes on with the operation `key`. The operation must then
    /// wait until `failure_commit` is stored. Otherwise, a crash could forget the failure although
    /// the operation has had its effect.
    pub fn go_on_with_operation(&mut self, key: &str) -> GoingOn {
        let parent = self.scope(key).parent().to_owned();
        let next = self.scope(key).label_with_count.clone();
        let has_caught = !self.scope(&parent).caught_failures.is_empty();

        let going_on = self.go_on(&parent, Some(&next));
        if has_caught {
            self.failure_commit = self.save();
        }
        going_on
    }

    /// Notes that the scope is about to write output.
    pub fn go_on_with_write(&mut self, key: &str) -> GoingOn {
        if let Some(path) = &mut self.scope_mut(key).recorded_path {
            path.go_on(NEXT_WRITE);
        }

        if self.has_partial_output(key) && self.scope(key).open == 0 {
            self.go_on(key, Some(NEXT_WRITE))
        } else {
            GoingOn::default()
        }
    }

    /// Notes that the scope has returned a result.
    ///
    /// # Errors
    ///
    /// Fails if an earlier attempt did something else after a failure.
    pub fn go_on_with_return(&mut self, key: &str) -> Result<GoingOn> {
        if let Some(path) = &mut self.scope_mut(key).recorded_path {
            path.go_on(NEXT_RETURN);
            if let Some(copy) = path.owing_copies().last() {
                return Err(copy.divergence.clone());
            }
        }

        let next = self.has_partial_output(key).then_some(NEXT_RETURN);
        Ok(self.go_on(key, next))
    }

    fn go_on(&mut self, key: &str, next: Option<&str>) -> GoingOn {
        let mut permanent_failures = Vec::new();
        for failure in take(&mut self.scope_mut(key).caught_failures) {
            let Some(record) = self.records.get(&failure.key) else {
                continue;
            };
            if failure.has_permanent_text {
                permanent_failures.push(record.name.clone());
            }
            if next.is_some() && matches!(record.kind, RecordKind::Step | RecordKind::Race) {
                self.records.change(&failure.key).state.next = next.map(str::to_owned);
            }
        }

        GoingOn {
            needs_new_attempt: self.has_partial_output(key),
            permanent_failures,
        }
    }

    /// Fails if the scope has passed on the copy of an error that an earlier attempt had handled.
    pub fn check_failure(&self, key: &str, error: &Error) -> Result {
        let path = self.scope(key).recorded_path.as_ref();
        match path.and_then(|path| path.copy_that_caused(error)) {
            Some(copy) => Err(copy.divergence.clone()),
            None => Ok(()),
        }
    }

    /// Returns the records directly inside a scope that an earlier attempt wrote, but that this
    /// replay has skipped.
    fn skipped_records(&self, key: &str) -> impl Iterator<Item = &Record> + use<'_> {
        self.records.inside(key).filter(|record| {
            record.kind != RecordKind::Message
                && (record.status.is_finished() || record.status == RecordStatus::Waiting)
                && !record.key.starts_with(STARTED_KEY_PREFIX)
                && !record.left_behind
                && !self.reached.contains(&record.key)
        })
    }

    /// Call this when a scope ends. Returns `None` if the scope has reached all of its records.
    pub fn skipped_operations(&mut self, key: &str) -> Option<SkippedOperations> {
        self.skipped_records(key).next()?;
        self.recorded_path(key);

        let path = self.scope(key).recorded_path.as_ref()?;
        let expected_names = self
            .skipped_records(key)
            .filter(|record| path.is_expected(record))
            .map(|record| record.display_name().to_owned())
            .collect();
        Some(SkippedOperations {
            expected_names,
            has_effects: path.has_skipped_effects(),
        })
    }

    /// Sets `left_behind` on the records that the scope has skipped, and returns their names.
    pub fn leave_behind(&mut self, key: &str) -> Vec<String> {
        let skipped_keys: Vec<_> = self
            .skipped_records(key)
            .map(|record| record.key.clone())
            .collect();

        let mut names = Vec::new();
        for key in skipped_keys {
            let record = self.records.change(&key);
            record.left_behind = true;
            names.push(record.display_name().to_owned());
        }
        names
    }
}
