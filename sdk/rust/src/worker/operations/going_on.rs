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
use crate::worker::replay::engine::Replay;
use crate::worker::replay::failures::{Blame, flag_cleanups};
use crate::worker::replay::records::{RecordKind, RecordStatus};
use crate::worker::replay::stops;

/// A parallel branch may still reach the records that a new operation seems to skip. The operation
/// waits until the replay has made no progress for this long, and the task then stops.
const QUIET: Duration = Duration::from_secs(1);
/// This time applies instead if the task is known to have parallel branches.
const QUIET_IF_PARALLEL: Duration = Duration::from_secs(10);

/// Returns when the operation `key`, which has just begun, may have an effect.
pub async fn before_operation(attempt: &Attempt, key: &str) -> Result {
    let (going_on, failure_commit) = attempt.change(|AttemptState { replay, .. }| {
        (replay.go_on_with_operation(key), replay.failure_commit)
    });
    attempt.until_stored(key, failure_commit).await?;
    attempt.go_on(key, going_on).await?;

    let is_new = {
        let state = attempt.state.lock();
        let scope = state.replay.scope(key);
        let identity = &scope.identity;
        // A race is checked instead of its branches, and a map checks its first child itself.
        let is_checked = identity.kind != RecordKind::Branch && !identity.is_pull();
        is_checked && !scope.is_restored
    };
    if is_new {
        check_new_record(attempt, key, key).await?;
    } else {
        check_rerun(attempt, key, key).await?;
    }

    let checked = check_output(&mut attempt.state.lock().replay, key);
    let needs_replay = checked.map_err(|error| attempt.fail_with(error))?;
    if needs_replay {
        return attempt.wait_for_replay(key).await;
    }

    let going_on = attempt.state.lock().replay.going_on_with_work(key);
    attempt.go_on(key, going_on).await?;
    attempt.state.lock().replay.scope_mut(key).is_held = false;
    Ok(())
}

/// Compares the output before the operation with what a person saw. Returns true if the operation
/// must wait for a replay.
fn check_output(replay: &mut Replay, key: &str) -> Result<bool> {
    if replay.scope(key).identity.is_question() {
        // A question that other code has withdrawn is asked anew.
        let status = replay.records.get(key).map(|record| record.status);
        if status == Some(RecordStatus::Withdrawn) {
            let parent = replay.scope(key).parent().to_owned();
            replay.scope_mut(&parent).has_new_operation = true;
        }
        return replay.check_question(key);
    }
    let record = replay.records.get(key);
    if record.is_some_and(|record| record.status.is_finished()) {
        replay.check_seen(key)?;
    }
    Ok(false)
}

/// Stops the task if a new record would show that the replay has left the recorded path. The
/// operation `key` is about to create that record, with the key `record_key`.
pub async fn check_new_record(attempt: &Attempt, key: &str, record_key: &str) -> Result {
    await_match(attempt, key, |replay| {
        replay.check_new_record(key, record_key)
    })
    .await?;

    let replay = &mut attempt.state.lock().replay;
    let parent = replay.scope(key).parent().to_owned();
    replay.scope_mut(&parent).has_new_operation = true;
    Ok(())
}

/// Stops the task if other code has replaced the record `record_key`, which the operation `key` is
/// about to run again.
pub async fn check_rerun(attempt: &Attempt, key: &str, record_key: &str) -> Result {
    await_match(attempt, key, |replay| replay.check_rerun(key, record_key)).await
}

/// Gives the other branches time to reach their records, and stops the task if `check` still fails.
async fn await_match(
    attempt: &Attempt,
    key: &str,
    check: impl Fn(&Replay) -> Result + Sync,
) -> Result {
    while check(&attempt.state.lock().replay).is_err() {
        let (progress, is_parallel) = {
            let replay = &mut attempt.state.lock().replay;
            let parent = replay.scope(key).parent().to_owned();
            let has_overlapped = replay.recorded_path(&parent).has_overlapped();
            (
                replay.progress,
                has_overlapped || replay.scope(&parent).open > 1,
            )
        };

        let quiet = if is_parallel {
            QUIET_IF_PARALLEL
        } else {
            QUIET
        };
        let changed = attempt.until(|AttemptState { replay, .. }| {
            (replay.progress != progress || check(replay).is_ok()).then_some(())
        });
        if attempt
            .unless_ended(timeout(quiet, changed))
            .await?
            .is_err()
        {
            let checked = check(&attempt.state.lock().replay);
            checked.map_err(|mismatch| attempt.fail_with(mismatch))?;
        }
    }
    Ok(())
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

/// Stops the task if a step ran after the failure, because it may have reversed what the next try
/// relies on.
pub fn before_next_try(attempt: &Attempt, blame: &Blame, error: &Error) -> Result {
    let stop = attempt.change(|state| {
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

        let stop = stops::step_after_failure(&later.name, &repeated.name, error);
        flag_cleanups(records, later_keys);
        Some(stop)
    });
    stop.map_or(Ok(()), |stop| Err(attempt.fail_with(stop)))
}
