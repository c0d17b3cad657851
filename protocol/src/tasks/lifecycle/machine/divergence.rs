//! Decides what happens to a task whose replay does not match its step records.

use super::{claims, ending, failures};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{ClaimEndReason, JobEffect};
use crate::tasks::lifecycle::state::{JobClaim, JobState};
use crate::tasks::record::TaskOutcome;
use crate::tasks::record::task_hold::{Divergence, HoldCause, TaskHold};

/// Once a task has forgotten some of the processes that do not match, they could claim it in turn
/// for ever. This delay slows that down.
const FORGETFUL_DELAY_MS: i64 = 10_000;
/// The client may be another owner, so this text names no step.
const HELD_MESSAGE: &str = "the task is held until a worker can continue it";

/// Holds the task, or fails it if no other code could match, or if the worker is strict.
pub(super) fn hold_or_fail(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    claim: JobClaim,
    error: &Json,
    divergence: Option<&Divergence>,
) {
    let may_hold =
        !state.is_strict && state.has_step_records() && state.processes.may_other_code_match();
    if !may_hold {
        failures::record_reported_error(state, now, claim, error);
        let outcome = TaskOutcome::failed(error.clone());
        return ending::end(state, effects, now, outcome, Some(claim.agent));
    }

    let since = state
        .waits
        .task_hold
        .as_ref()
        .map_or(now, |hold| hold.since);
    let cause = divergence.cloned().map(HoldCause::ReplayDiverged);
    state.waits.task_hold = Some(Box::new(TaskHold { since, cause }));
    // If the deadline ends the hold, the task's error quotes this one.
    state.last_error = Some(error.clone());

    let available_at = if state.processes.note_mismatch() {
        now
    } else {
        now.plus_ms(FORGETFUL_DELAY_MS)
    };
    state.claim = None;
    let reason = ClaimEndReason::Released;
    let message = Some(HELD_MESSAGE.to_owned());
    claims::requeue(state, effects, now, claim, reason, available_at, message);
    effects.push(JobEffect::Held);
}

/// Lifts the hold, because a worker has ended its attempt without a mismatch.
pub(super) fn lift_hold(state: &mut JobState) {
    state.waits.task_hold = None;
    state.processes.forget_mismatches();
}
