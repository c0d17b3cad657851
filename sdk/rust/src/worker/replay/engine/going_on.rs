//! Tracks what a *scope* (the handler or a step) does after a failure, and whether the scope follows
//! its recorded path.
//!
//! A scope *goes on* when it begins an operation, writes output or returns. If the scope has caught
//! a failure, the failed record then notes what came next.
//!
//! A failed operation may leave *partial output* in the stream. Only a new claim can discard that
//! output, so the task must be parked before the scope goes on.

use std::mem::take;

use super::Replay;
use crate::error::{Error, Result};
use crate::worker::replay::matching::RecordMatcher;
use crate::worker::replay::recorded_path::{
    NEXT_RETURN, NEXT_WRITE, RecordedPath, belongs_to_one_try,
};
use crate::worker::replay::records::{ROOT, Record, RecordKind, RecordStatus, STARTED_KEY_PREFIX};
use crate::worker::replay::scope::{OperationIdentity, Wait};
use crate::worker::replay::stops;

/// What must happen before a scope goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GoingOn {
    AtOnce,
    /// The stream has output that readers must discard first.
    AfterParking,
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

    /// Returns whether an earlier attempt at this task got further in the scope. A restart of the
    /// stream removes the marks, so the records count too.
    pub fn is_behind_earlier_attempt(&mut self, key: &str) -> bool {
        self.recorded_path(key);
        let scope = self.scope(key);
        let key = scope.path.last().map_or(ROOT, String::as_str);
        let is_own_progress =
            |record: &&Record| record.attempt > 0 && record.status == RecordStatus::Completed;
        let mut progress = self.records.inside(key).filter(is_own_progress);
        let path = scope.recorded_path.as_ref();
        scope.is_replaying
            || path.is_some_and(|path| progress.any(|record| path.has_skipped(record)))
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
            let path = scope.path.clone();
            self.partial_outputs.push(path);
            self.has_failed = true;
        }
    }

    /// Leaves the final text of a failed operation out of its record, and so out of a restarted
    /// stream.
    pub fn take_back_text(&mut self, key: &str) {
        let scope = self.scope_mut(key);
        let part_count = scope.final_parts.len();
        scope.final_parts.retain(|part| !part.is_text());
        scope.has_permanent_text |= scope.final_parts.len() < part_count;
    }

    /// Returns whether the stream has partial output of an operation inside the scope.
    pub fn has_partial_output(&self, key: &str) -> bool {
        let mut keys = self.partial_outputs.iter().flatten();
        keys.any(|outer| outer == key)
    }

    /// Goes on under the claim with this number, without replaying the handler.
    pub fn begin_claim(&mut self, attempt: u64) {
        self.attempt = attempt;

        // Readers can discard only all of the unfinished output, and only what they already have.
        let has_valid_output = self.has_root_written
            || !self.unfinished_records.is_empty()
            || self.scopes().any(|scope| !scope.unfinished.is_empty());
        let may_discard = !has_valid_output && self.outbox.is_flushed();
        self.outbox.begin_claim(!may_discard);
        if may_discard {
            self.partial_outputs.clear();
            self.has_failed = false;
        } else {
            self.leave_partial_output();
        }
    }

    /// Goes on although failed operations have left output in the stream. A later attempt restarts
    /// the stream.
    pub fn leave_partial_output(&mut self) {
        let has_partial_output = !take(&mut self.partial_outputs).is_empty();
        if has_partial_output {
            self.mark_stream_outdated();
        }
    }

    /// Returns whether an operation that has just begun may act without any of the checks below.
    pub fn may_act_at_once(&self, key: &str) -> bool {
        let scope = self.scope(key);
        let parent = self.scope(scope.parent());
        let has_no_path = parent
            .recorded_path
            .as_ref()
            .is_none_or(|path| path.is_empty());

        (has_no_path || (scope.is_restored && self.check_rerun(key, key).is_ok()))
            && !scope.identity.is_question()
            && scope.written_before_question.is_none()
            && parent.caught_failures.is_empty()
            && self.partial_outputs.is_empty()
            && !self.is_stream_outdated()
            && self.outbox.stored_commits >= self.failure_commit
    }

    /// Notes that the enclosing scope goes on with the operation `key`. The operation must then
    /// wait until `failure_commit` is stored. Otherwise, a crash could forget the failure although
    /// the operation has had its effect.
    pub fn go_on_with_operation(&mut self, key: &str) -> GoingOn {
        let parent = self.scope(key).parent().to_owned();
        let next = self.scope(key).label_with_count.clone();
        let has_caught = !self.scope(&parent).caught_failures.is_empty();

        self.note_caught_failures(&parent, Some(&next));
        if has_caught {
            self.failure_commit = self.save();
        }
        self.going_on(&parent, false)
    }

    /// Returns whether the task must be parked before the operation `key` acts, so that a new
    /// attempt restarts the stream.
    pub fn going_on_with_work(&self, key: &str) -> GoingOn {
        let record = self.records.get(key);
        let is_finished = record.is_some_and(|record| record.status.is_finished());
        self.going_on(key, !is_finished)
    }

    /// Notes that the scope is about to write output.
    pub fn go_on_with_write(&mut self, key: &str) -> GoingOn {
        if let Some(path) = &mut self.scope_mut(key).recorded_path {
            path.go_on(NEXT_WRITE);
        }
        if self.scope(key).open > 0 || !self.has_invalid_output(key) {
            return GoingOn::AtOnce;
        }

        self.note_caught_failures(key, Some(NEXT_WRITE));
        self.going_on(key, true)
    }

    /// Notes that the scope has returned a result.
    ///
    /// # Errors
    ///
    /// Fails if an earlier attempt did something else after a failure, or if the scope has skipped
    /// recorded work.
    pub fn go_on_with_return(&mut self, key: &str) -> Result<GoingOn> {
        let path = self.recorded_path(key);
        path.go_on(NEXT_RETURN);
        if let Some(copy) = path.owing_copies().last() {
            return Err(copy.divergence.clone());
        }

        let next = self.has_invalid_output(key).then_some(NEXT_RETURN);
        self.note_caught_failures(key, next);

        let mut matchers = self.scope(key).matchers.values();
        matchers.try_for_each(RecordMatcher::check_effects)?;
        let skipped = self.recorded_path(key).skipped_effects();
        if !skipped.is_empty() {
            return Err(stops::step_not_replayed(&skipped));
        }

        self.leave_behind(key);
        self.settle_mark(key);
        Ok(self.going_on(key, key == ROOT))
    }

    /// Returns whether the stream has output of a failure that the scope has caught.
    fn has_invalid_output(&self, key: &str) -> bool {
        let mut failures = self.scope(key).caught_failures.iter();
        self.has_partial_output(key) || failures.any(|failure| failure.has_permanent_text)
    }

    /// With `may_restart`, an outdated stream also parks the task, unless a step would run again.
    fn going_on(&self, key: &str, may_restart: bool) -> GoingOn {
        let restarts = may_restart && self.is_stream_outdated() && !self.has_unrepeatable_step();
        if restarts || self.has_partial_output(key) {
            GoingOn::AfterParking
        } else {
            GoingOn::AtOnce
        }
    }

    /// Records what the scope does `next`, after the failures that it has just caught.
    fn note_caught_failures(&mut self, key: &str, next: Option<&str>) {
        for failure in take(&mut self.scope_mut(key).caught_failures) {
            let kind = self.records.get(&failure.key).map(|record| record.kind);
            // Code that has yet to reach recorded work may not match, and a rollback must not have to
            // follow its path.
            let is_binding = next.is_some() && self.recorded_path(key).skipped_effects().is_empty();
            if is_binding && matches!(kind, Some(RecordKind::Step | RecordKind::Race)) {
                self.records.change(&failure.key).state.next = next.map(str::to_owned);
            }
            if failure.has_permanent_text {
                self.mark_stream_outdated();
            }
        }
    }

    /// Fails if a new record would show that the replay has left the recorded path. The operation
    /// `key` is about to create that record, with the key `record_key`.
    pub fn check_new_record(&self, key: &str, record_key: &str) -> Result {
        let scope = self.scope(key);
        let identity = &scope.identity;
        let Some(path) = &self.scope(scope.parent()).recorded_path else {
            return Ok(());
        };

        if let Some(target) = &identity.child_target
            && path.has_unmatched_child_like(record_key)
        {
            return Err(stops::child_input_changed(target));
        }
        if let Some(copy) = path.owing_copies().last() {
            return Err(copy.divergence.clone());
        }

        let may_come_first = belongs_to_one_try(record_key, scope.parent())
            || (identity.kind == RecordKind::Approval && path.has_denial());
        let skipped = if may_come_first {
            Vec::new()
        } else {
            path.skipped_effects()
        };
        if !skipped.is_empty() {
            return Err(stops::step_not_replayed(&skipped));
        }

        // A charge or a message that stays unmatched stops the task later anyway, so stop before the
        // duplicate.
        let matcher = self.scope(scope.parent()).matchers.get(&identity.name);
        matcher.map_or(Ok(()), RecordMatcher::check_effects)
    }

    /// Fails if other code may have replaced the record `record_key`, which the operation `key` is
    /// about to run again.
    pub fn check_rerun(&self, key: &str, record_key: &str) -> Result {
        let parent = self.scope(key).parent();
        let path = &self.scope(parent).recorded_path;
        let (Some(path), Some(record)) = (path, self.records.get(record_key)) else {
            return Ok(());
        };

        let skipped = path.effects_in_place_of(record, &self.records, parent);
        if skipped.is_empty() {
            return Ok(());
        }
        Err(stops::step_not_replayed(&skipped))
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

    /// Flags the records that a scope has ended without reaching, and withdraws the waits among
    /// them. Returns their names.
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
            if record.status == RecordStatus::Waiting {
                self.withdraw(&key);
            }
        }
        names
    }

    /// Withdraws the open questions that a scope has passed over for a new operation. Call this
    /// before the task is parked or fails. An answered question stays, because other code may return
    /// to it.
    pub fn withdraw_missed_questions(&mut self, is_answered: impl Fn(&str) -> bool) {
        let is_open = |record: &&Record| {
            record.status == RecordStatus::Waiting
                && record.question.as_ref().is_some_and(|id| !is_answered(id))
        };
        let missed_keys: Vec<_> = self
            .scopes()
            .filter(|scope| scope.has_new_operation)
            .filter_map(|scope| scope.path.last())
            .flat_map(|key| self.skipped_records(key).filter(is_open))
            .map(|record| record.key.clone())
            .collect();
        for key in missed_keys {
            self.withdraw(&key);
        }
    }

    /// Call this before the task is parked.
    ///
    /// A scope that waits at a new operation gets no further in any replay, until that wait is over.
    /// So the scope's mark is settled now.
    ///
    /// # Errors
    ///
    /// Fails if a charge or a message may have been repeated.
    pub fn check_waits(&mut self) -> Result {
        let mut unsettled_scopes = Vec::new();
        for scope in self.scopes() {
            let mut matchers = scope.matchers.values();
            matchers.try_for_each(RecordMatcher::check_effects)?;

            let is_waiting =
                !matches!(scope.wait, None | Some(Wait::Backoff { .. } | Wait::Replay));
            if is_waiting && !scope.is_restored {
                unsettled_scopes.extend_from_slice(&scope.path);
            }
        }

        for key in unsettled_scopes {
            self.settle_mark(&key);
        }
        Ok(())
    }
}
