//! Handles a job that was open when the store was restored from a backup.
//!
//! A worker may have kept running during the restore. The restored store lacks the output and the
//! step results that this worker wrote after the backup, so the worker must not continue. Every
//! claim therefore becomes invalid. The job is then held, because it may have gone on or ended
//! after the backup.

use super::{claims, ending, holds, parking};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{ClaimEndReason, JobEffect};
use crate::tasks::lifecycle::state::{JobState, RESTORE_ATTEMPT_GAP};
use crate::tasks::record::task_hold::HoldCause;
use crate::tasks::record::{TaskOutcome, TaskStatus};

const RESTORED: &str = "the store was restored from a backup";
pub(super) const CANNOT_RESTART_PROVIDER: &str =
    "Muster has no way to ask the task's provider to restart the task";

/// Invalidates the job's claim after a restore. Every node calls this when it starts after the
/// restore, so a second call with the same `restored_at` does nothing.
pub(super) fn apply(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    restored_at: Timestamp,
    is_unaccepted_handoff: bool,
) {
    if state.status().is_final() || state.restored_at == Some(restored_at) {
        return;
    }

    claims::announce_revocation(state, effects, ClaimEndReason::Released);
    if is_unaccepted_handoff {
        fail(
            state,
            effects,
            now,
            "Muster cannot tell whether this task's handoff was accepted",
        );
        return;
    }

    take_from_worker(state, effects, now, RESTORED);
    skip_attempt_numbers(state, restored_at);
    holds::hold_until_released(state, effects, now, HoldCause::StoreRestored);
}

/// Ends the job's claim, if there is one, without using up a try.
pub(super) fn take_from_worker(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    cause: &str,
) {
    // The handler in a keeper's memory may be ahead of the store.
    claims::dismiss_keeper(state, effects, ClaimEndReason::Released);
    match state.active_claim() {
        Some(claim) if state.is_attempt_awaiting_answers() => {
            parking::park_after_losing_worker(state, effects, claim);
        }
        Some(claim) => claims::release(state, effects, now, claim, Some(cause.to_owned())),
        None => state.claim = None,
    }
}

/// Makes the job's future attempts use other numbers than the attempts that the store has lost.
pub(super) fn skip_attempt_numbers(state: &mut JobState, restored_at: Timestamp) {
    // Workers may still have attempt numbers that were issued after the backup. Skip a range of
    // numbers, so that those are not issued again. The size of the range depends on the time of the
    // restore, so that two restores of one backup issue different numbers.
    let gap = RESTORE_ATTEMPT_GAP * (1 + (restored_at.unix_ms_unsigned() % 997) as u32);
    state.attempt_floor = state.attempt.max(state.attempt_floor) + gap;
    state.restored_at = Some(restored_at);

    // An attempt may have written output after the backup was made, and a client may have read that
    // output. So record that some attempt has written output. The next attempt will then tell
    // readers to discard what they have read.
    state.last_output_attempt = state.last_output_attempt.max(1);
}

/// Called when a provider sends work for a task that it has not claimed. Fails the task if nobody
/// has claimed it since the store was restored from a backup. The provider may have started between
/// the backup and the restore, in which case its output from that period is lost. The server cannot
/// tell whether this happened, so it is not safe to let the task continue.
pub(super) fn reject_work_without_claim(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
) -> Result<(), Refusal> {
    if !state.is_unclaimed_since_restore() {
        return Ok(());
    }

    fail(state, effects, now, CANNOT_RESTART_PROVIDER);
    Err(Refusal::wrong_status(
        ErrorCode::TaskNotActive,
        TaskStatus::Failed.as_str(),
    ))
}

fn fail(state: &mut JobState, effects: &mut Vec<JobEffect>, now: Timestamp, reason: &str) {
    let message = format!("{RESTORED}, and {reason}. Retry the task to run it again");
    let error = serde_json::json!({ "type": "store_restored", "message": message });
    ending::end(
        state,
        effects,
        now,
        TaskOutcome::failed(Json::from_value(&error)),
        None,
    );
}
