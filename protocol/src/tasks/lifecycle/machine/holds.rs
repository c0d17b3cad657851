//! Holds and releases tasks. See [`crate::tasks::record::task_hold`].

use super::claims;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{ClaimEndReason, JobEffect};
use crate::tasks::lifecycle::state::{JobClaim, JobPhase, JobState};
use crate::tasks::record::task_hold::{Divergence, HoldCause, TaskHold, not_held_error};

/// Once a task has forgotten some of the processes that do not match, they could claim it in turn
/// for ever. Each claim is therefore delayed by the age of the hold, within these bounds.
const FORGETFUL_DELAY_MS_MIN: i64 = 10_000;
const FORGETFUL_DELAY_MS_MAX: i64 = 600_000;
/// The client may be another owner, so this text names no step.
const HELD_MESSAGE: &str = "the task is held until a worker can continue it";

/// A worker's report that its replay does not match.
pub(super) struct Mismatch<'a> {
    pub error: &'a Json,
    pub divergence: Option<&'a Divergence>,
    pub is_from_seller: bool,
}

/// Returns whether a mismatch holds the task. It does not if no other code could match, or if the
/// worker is strict.
pub(super) fn may_hold(state: &JobState) -> bool {
    !state.is_strict && state.has_step_records() && state.processes.may_other_code_match()
}

/// Holds the task for another process, and gives it back the tries that mismatches have used.
pub(super) fn hold_for_mismatch(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    claim: JobClaim,
    mismatch: &Mismatch<'_>,
) {
    state.failed_attempts.retain(|failed| !failed.has_diverged);
    let cause = mismatch.divergence.cloned().map(HoldCause::ReplayDiverged);
    let since = set_cause(state, now, cause);
    // If the deadline ends the hold, the task's error quotes this one. A buyer must not learn the cause.
    state.last_error = (!mismatch.is_from_seller).then(|| mismatch.error.clone());

    let delay_ms = if state.processes.note_mismatch() {
        0
    } else {
        now.ms_since(since)
            .clamp(FORGETFUL_DELAY_MS_MIN, FORGETFUL_DELAY_MS_MAX)
    };
    state.claim = None;
    let reason = ClaimEndReason::Released;
    let available_at = now.plus_ms(delay_ms);
    let message = Some(HELD_MESSAGE.to_owned());
    claims::requeue(state, effects, now, claim, reason, available_at, message);
    effects.push(JobEffect::Held);
}

/// Sets the cause of the task's hold, and returns when the hold began.
fn set_cause(state: &mut JobState, now: Timestamp, cause: Option<HoldCause>) -> Timestamp {
    let earlier_hold = state.waits.task_hold.as_ref();
    let since = earlier_hold.map_or(now, |hold| hold.since);
    state.waits.task_hold = Some(Box::new(TaskHold { since, cause }));
    since
}

/// Lifts a hold that a replay has caused, because an attempt has ended without a mismatch.
pub(super) fn lift_divergence(state: &mut JobState) {
    if state.waits.task_hold.is_some() && !state.waits.needs_release() {
        state.waits.task_hold = None;
        state.last_error = None;
        state.processes.forget_mismatches();
    }
}

pub(super) fn hold_until_released(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    cause: HoldCause,
) {
    // A turn that only shows questions runs no code.
    if state.waits.is_question_turn {
        return;
    }

    if !state.waits.needs_release() {
        effects.push(JobEffect::Held);
    }
    lift_divergence(state);
    set_cause(state, now, Some(cause));
}

/// Keeps a task that needs a release from being queued. Runs after every event.
pub(super) fn keep_out_of_lanes(state: &mut JobState, effects: &mut Vec<JobEffect>) {
    if state.waits.needs_release() && state.is_claimable() {
        state.phase = JobPhase::Unreleased;
        effects.retain(|effect| !matches!(effect, JobEffect::BecameAvailable | JobEffect::Woken));
    }
}

/// Rejects a call from a provider that would work on a held task without having claimed it.
pub(super) fn check_worker_call(state: &JobState) -> Result<(), Refusal> {
    let Some(hold) = state.current_hold() else {
        return Ok(());
    };

    // The provider can carry on after the release, unless its attempt has been disowned.
    if hold.needs_release() && !state.is_unclaimed_since_restore() {
        let message =
            "the task is held after a database failover. Retry once somebody has released it";
        return Err(Refusal::with_message(ErrorCode::StoreUnavailable, message));
    }
    Err(claims::claim_lost(state.attempt))
}

/// Ends any hold. If a replay was the cause, every worker process may try again.
pub(super) fn release(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
) -> Result<(), Refusal> {
    let since = state.current_hold().ok_or_else(not_held_error)?.since;
    lift_divergence(state);
    effects.push(JobEffect::HoldReleased);
    if state.waits.task_hold.take().is_none() {
        return Ok(());
    }

    // The time of the hold counts against no timeout. The deadline was paused meanwhile.
    for open in &mut state.waits.open_questions {
        open.expires_at = open.expires_at.map(|at| at.plus_ms(now.ms_since(since)));
    }
    if let Some(claim) = &mut state.claim {
        claim.last_seen_at = now;
    }
    if state.phase == JobPhase::Unreleased {
        state.phase = JobPhase::Queued;
        effects.push(JobEffect::BecameAvailable);
    }
    Ok(())
}
