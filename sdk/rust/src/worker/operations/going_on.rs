//! The checks that run when a *scope* (the handler or a step) begins an operation, returns or fails.
//!
//! If the scope has caught a failure, the failure must be stored, and its partial output must be
//! discarded. If an operation has no record, the replay must not have left the path that earlier
//! attempts recorded. `replay::recorded_path` makes those decisions, and this module acts on them.

use std::time::Duration;

use tokio::time::timeout;

use crate::error::{Error, Result};
use crate::worker::attempt::handle::Attempt;
use crate::worker::attempt::state::AttemptState;
use crate::worker::attempt::warnings::Warning;
use crate::worker::replay::failures::{Blame, flag_cleanups};
use crate::worker::replay::matching::RecordMatcher;
use crate::worker::replay::recorded_path::RecordedPath;
use crate::worker::replay::records::RecordKind;

/// A parallel branch may still reach the records that a new operation seems to skip. The operation
/// is therefore held until the replay has made no progress for this long.
const QUIET: Duration = Duration::from_secs(1);
/// This time applies instead if the task would fail, and is known to have parallel branches.
const QUIET_BEFORE_STOPPING: Duration = Duration::from_secs(10);

/// Returns when the operation `key`, which has just begun, may have an effect.
pub async fn before_operation(attempt: &Attempt, key: &str) -> Result {
    let (going_on, failure_commit) = attempt.change(|AttemptState { replay, .. }| {
        (replay.go_on_with_operation(key), replay.failure_commit)
    });
    attempt.until_stored(key, failure_commit).await?;
    attempt.go_on(key, going_on).await?;

    let new_name = {
        let state = attempt.state.lock();
        let scope = state.replay.scope(key);
        let identity = &scope.identity;
        // A race is checked instead of its branches, and a map checks its first child itself.
        let is_checked = identity.kind != RecordKind::Branch && !identity.is_pull();
        (is_checked && !scope.is_restored).then(|| identity.label.clone())
    };
    if let Some(name) = new_name {
        check_new_record(attempt, key, key, &name).await?;
    }

    attempt.state.lock().replay.scope_mut(key).is_held = false;
    Ok(())
}

/// Warns or fails the task if a new record would show that the replay has left the recorded path.
/// The operation `key` is about to create that record, with the key `record_key` and this name.
pub async fn check_new_record(
    attempt: &Attempt,
    key: &str,
    record_key: &str,
    name: &str,
) -> Result {
    let (parent, kind, target, is_strict) = {
        let state = attempt.state.lock();
        let scope = state.replay.scope(key);
        (
            scope.parent().to_owned(),
            scope.identity.kind,
            scope.identity.child_target.clone(),
            state.is_strict,
        )
    };

    let has_changed_input = |path: &RecordedPath| path.has_unmatched_child_like(record_key);
    if let Some(target) = target
        && persists(attempt, &parent, is_strict, &has_changed_input).await?
    {
        attempt.warn(&Warning::child_input_changed(&target))?;
        // The warning must be stored before the child exists.
        let commit = attempt.change(|AttemptState { replay, .. }| {
            replay
                .recorded_path(&parent)
                .excuse_children_like(record_key);
            replay.save()
        });
        return attempt.until_stored(key, commit).await;
    }

    let owes = |path: &RecordedPath| !path.owing_copies().is_empty();
    if persists(attempt, &parent, true, &owes).await? {
        let divergence = read_path(attempt, &parent, |path| {
            Some(path.owing_copies().last()?.divergence.clone())
        });
        if let Some(divergence) = divergence {
            return Err(attempt.fail_with(divergence));
        }
    }

    if is_strict {
        Box::pin(check_duplicate_effect(attempt, key, &parent)).await?;
    }

    // An operation with the name of a recorded one may be the next item of a reordered loop.
    let skips_effects =
        |path: &RecordedPath| path.has_skipped_effects() && !path.has_name(kind, name);
    if is_strict && persists(attempt, &parent, true, &skips_effects).await? {
        let names = read_path(attempt, &parent, RecordedPath::skipped_effects);
        attempt.warn(&Warning::step_not_replayed(&names, true))?;
    }
    Ok(())
}

/// A charge or a message that stays unmatched fails the task later anyway, so a strict attempt stops
/// before the duplicate.
async fn check_duplicate_effect(attempt: &Attempt, key: &str, parent: &str) -> Result {
    let may_duplicate = || {
        let replay = &attempt.state.lock().replay;
        let name = &replay.scope(key).identity.name;
        let matcher = replay.scope(parent).matchers.get(name);
        matcher.is_some_and(RecordMatcher::may_duplicate_effect)
    };

    if may_duplicate()
        && persists(attempt, parent, true, &RecordedPath::has_skipped_effects).await?
        && may_duplicate()
    {
        let names = read_path(attempt, parent, RecordedPath::skipped_effects);
        attempt.warn(&Warning::step_not_replayed(&names, true))?;
    }
    Ok(())
}

fn read_path<T>(attempt: &Attempt, scope: &str, read: impl FnOnce(&RecordedPath) -> T) -> T {
    read(attempt.state.lock().replay.recorded_path(scope))
}

/// Returns whether a problem remains after the scope's other branches have had time to reach their
/// records. `stops` is true if the problem would fail the task.
async fn persists(
    attempt: &Attempt,
    scope: &str,
    stops: bool,
    has_problem: &(dyn Fn(&RecordedPath) -> bool + Sync),
) -> Result<bool> {
    loop {
        let (progress, is_parallel) = {
            let replay = &mut attempt.state.lock().replay;
            let path = replay.recorded_path(scope);
            if !has_problem(path) {
                return Ok(false);
            }
            let is_parallel = path.has_overlapped || replay.scope(scope).open > 1;
            (replay.progress, is_parallel)
        };

        let quiet = if stops && is_parallel {
            QUIET_BEFORE_STOPPING
        } else {
            QUIET
        };
        let changed = attempt.until(|AttemptState { replay, .. }| {
            (replay.progress != progress || !has_problem(replay.recorded_path(scope))).then_some(())
        });
        let waited = attempt.unless_ended(timeout(quiet, changed)).await?;
        if waited.is_err() {
            return Ok(read_path(attempt, scope, has_problem));
        }
    }
}

/// Call this when the function of a step or a branch has returned a result.
pub async fn before_return(attempt: &Attempt, key: &str) -> Result {
    let going_on = attempt.state.lock().replay.go_on_with_return(key);
    let going_on = going_on.map_err(|divergence| attempt.fail_with(divergence))?;
    attempt.go_on(key, going_on).await
}

/// Call this when a scope has failed. Fails the task if an earlier attempt had handled the error.
pub fn before_failing(attempt: &Attempt, key: &str, error: &Error) -> Result {
    let checked = attempt.state.lock().replay.check_failure(key, error);
    checked.map_err(|divergence| attempt.fail_with(divergence))
}

/// Warns if a step ran after the failure, because the step may have undone what the next try relies
/// on. The step may also be harmless, such as a notification, so only a strict attempt stops.
pub fn before_next_try(attempt: &Attempt, blame: &Blame, error: &Error) -> Result {
    let warning = attempt.change(|state| {
        let records = &mut state.replay.records;
        // A failed child does not run again, so the next try would take the same path.
        let repeated = blame
            .failed
            .iter()
            .filter_map(|key| records.get(key))
            .find(|record| record.is_repeatable())?;
        let later_keys = if blame.later.is_empty() {
            &blame.failed_later
        } else {
            &blame.later
        };
        let later = records.get(later_keys.last()?)?;

        let warning = Warning::step_after_failure(&later.name, &repeated.name, error);
        if state.is_strict {
            flag_cleanups(records, later_keys);
        }
        Some(warning)
    });
    warning.map_or(Ok(()), |warning| attempt.warn(&warning))
}
