//! Pauses and extends a task's deadline, so that a task does not fail merely because it waited.
//!
//! The configured deadline never changes. Instead, `TaskWaits::paused_ms` is added to it. A
//! *hard* deadline ignores the pauses, which are still recorded because other timers depend on them.

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::time::{DAY_MS, Timestamp};
use crate::tasks::lifecycle::event::{JobEffect, WaitRequest};
use crate::tasks::lifecycle::state::{ClaimLiveness, JobPhase, JobState};
use crate::tasks::record::policy::DEADLINE_MS_DEFAULT;
use crate::tasks::record::task_hold::TaskHold;

/// The ancestors are notified only of sleeps that last at least this long. Notifying them is
/// expensive, because each ancestor must be read and locked.
const LONG_SLEEP_MS: i64 = 60_000;

/// Rejects a wait that would outlast a deadline which the client has set explicitly.
pub(super) fn check_wait_fits(
    state: &JobState,
    now: Timestamp,
    request: &WaitRequest,
) -> Result<(), Refusal> {
    if let Some(needs_ms) = request.needs_ms
        && let Some(remaining_ms) = remaining_ms(state, now)
        && needs_ms > remaining_ms
        && state.policy.explicit_options.deadline
    {
        let message = "the wait would end after the task's deadline. Shorten the wait, or submit the task with a later deadline";
        return Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "needs_ms",
            message,
        ));
    }

    Ok(())
}

/// Extends the deadline for a sleep or a delayed child. The ancestors' deadlines are extended too,
/// because the failure of an ancestor would cancel this task.
pub(super) fn extend_with_ancestors(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    needs_ms: i64,
) {
    extend(state, now, needs_ms);
    effects.push(JobEffect::NeedsTime(needs_ms));
}

/// Extends the deadline for a task that must wait for `needs_ms`. When that wait is over, the task
/// still has the whole default time (`DEADLINE_MS_DEFAULT`) left. A deadline that the client has
/// set explicitly is never extended.
pub(super) fn extend(state: &mut JobState, now: Timestamp, needs_ms: i64) {
    if let Some(remaining_ms) = remaining_ms(state, now)
        && !state.policy.explicit_options.deadline
    {
        state.waits.paused_ms += (needs_ms + DEADLINE_MS_DEFAULT - remaining_ms).max(0);
    }
}

/// Notifies the task's ancestors of a long sleep, so that they can extend their deadlines. We
/// cannot rely on the worker to request this extension, because the worker only checks its own
/// task's deadline. An ancestor's deadline may be much sooner.
pub(super) fn announce_long_sleep(effects: &mut Vec<JobEffect>, request: &WaitRequest) {
    if let Some(sleep_ms) = request.sleep_ms
        && sleep_ms >= LONG_SLEEP_MS
    {
        effects.push(JobEffect::Sleeps(sleep_ms));
    }
}

/// Extends the deadline if a descendant's sleep would end after the deadline, or less than a day
/// before it.
pub(super) fn extend_for_sleeping_descendant(state: &mut JobState, now: Timestamp, sleep_ms: i64) {
    if remaining_ms(state, now).is_some_and(|remaining_ms| remaining_ms < sleep_ms + DAY_MS) {
        extend(state, now, sleep_ms);
    }
}

/// Returns the time until the deadline, or `None` if the task has no deadline.
fn remaining_ms(state: &JobState, now: Timestamp) -> Option<i64> {
    let deadline_at = state.policy.deadline_after_pauses(state.waits.paused_ms)?;
    Some(deadline_at.ms_since(state.deadline_paused_at().unwrap_or(now)))
}

/// Pauses the deadline while the task waits for its client's answer, an earlier task or a release, and
/// resumes the deadline afterwards. Also updates `is_blocked` and `rule` to match the job's phase. Runs after
/// every event.
pub(super) fn update_pause(state: &mut JobState, now: Timestamp) {
    let awaits_prerequisite =
        state.waits.prerequisite.is_some() && matches!(state.phase, JobPhase::Delayed(_));
    let is_behind_earlier_task =
        awaits_prerequisite || matches!(state.phase, JobPhase::BehindEarlierTask(_));
    let is_unreleased = state.current_hold().is_some_and(TaskHold::needs_release);
    let waits = &mut state.waits;
    // No worker may run a blocked task. A task is blocked while it is behind an earlier task, or
    // while it waits for an answer, a child or a time (`Parked`). It is also blocked while starting
    // it would exceed a limit that its owner has set (a rule).
    waits.is_blocked = is_behind_earlier_task
        || matches!(
            state.phase,
            JobPhase::Parked | JobPhase::BlockedByRule(_) | JobPhase::Unreleased
        );
    // `rule` names the owner's limit that has delayed the task. It is kept only while the task
    // waits to be claimed.
    if !matches!(state.phase, JobPhase::Queued | JobPhase::BlockedByRule(_)) {
        waits.rule = None;
    }

    if is_behind_earlier_task
        || is_unreleased
        || waits.asks_client_side()
        || !waits.asking_descendants.is_empty()
    {
        waits.paused_at.get_or_insert(now);
    } else if let Some(paused_at) = waits.paused_at.take() {
        waits.paused_ms += now.ms_since(paused_at).max(0);

        // The worker was allowed to be silent during the pause, so its inactivity timeout restarts.
        if let Some(claim) = &mut state.claim
            && matches!(claim.liveness, ClaimLiveness::Socket(_))
        {
            claim.last_seen_at = now;
        }
    }
}
