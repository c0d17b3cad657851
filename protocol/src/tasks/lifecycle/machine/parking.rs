//! Parks and wakes tasks. A parked task has no worker while it waits for an answer, a child task,
//! an event or a time. When the wait is over, the task returns to its queue.
//!
//! A task that one of its owner's rules does not allow to start is not parked. It waits in a wait
//! lane.

use std::collections::HashSet;

use crate::base::ids::TaskId;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{JobEffect, WaitRequest};
use crate::tasks::lifecycle::state::{JobClaim, JobPhase, JobState};
use crate::tasks::record::queue_record::Lane;
use crate::tasks::record::waits::WaitForAny;

/// A parent task can wait for whichever of its many children ends first. Waking the parent for
/// every completed child would be expensive, because each wake-up runs the parent's handler again.
/// So the wake-up is briefly delayed, unless at least 1/8 of the children have completed (such as
/// 10 of 80).
const WAKE_FRACTION_DIVISOR: usize = 8;
/// How long a parent's wake-up is delayed, for each child that the parent waits for. The delay lets
/// one run of the parent's handler process several children's results. More children make that run
/// slower, so the delay grows with their number.
const WAKE_DELAY_MS_PER_CHILD: i64 = 10;

/// Parks the task after its worker has stopped working on it.
pub(super) fn park(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    claim: JobClaim,
) {
    // A question with `expired_at` has already expired. The task was not failed then, because the
    // worker might not have needed the answer. But the worker is now parking the task with the
    // question still open, so it does need the answer. Let the expiry take effect.
    for open in &mut state.waits.open_questions {
        if open.expired_at.is_some() {
            open.expires_at = Some(now);
        }
    }

    enter_parked_phase(state, effects, claim);
}

/// Parks a task whose worker was lost while waiting for answers.
pub(super) fn park_after_losing_worker(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    claim: JobClaim,
) {
    enter_parked_phase(state, effects, claim);

    // A handler that uses steps may have been running other steps while it waited for the answer.
    // Wake the task immediately, so that another worker resumes those steps.
    if state.has_step_records() {
        wake(state, effects);
    }
}

fn enter_parked_phase(state: &mut JobState, effects: &mut Vec<JobEffect>, claim: JobClaim) {
    state.phase = JobPhase::Parked;
    state.claim = None;
    state.input_needed = false;
    effects.push(JobEffect::Parked(claim.agent));
}

/// Parks the task. It wakes when all of its questions are answered, when all of the awaited
/// children have ended, when its sleep is over, or when an awaited event arrives.
pub(super) fn park_for_request(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    claim: JobClaim,
    request: &WaitRequest,
) {
    let is_already_answered =
        !request.questions.is_empty() && !state.waits.has_own_open_questions();
    park(state, effects, now, claim);

    let awaited_children = request.children.as_deref().unwrap_or_default();
    let waits = &mut state.waits;
    waits.awaited_children = state
        .open_children
        .iter()
        .copied()
        .filter(|child| awaited_children.contains(child))
        .collect();
    waits.sleeps_until = request.sleep_ms.map(|ms| now.plus_ms(ms));
    waits.awaited_events = request.events.keys().cloned().collect();

    let have_children_ended = request.children.is_some() && waits.awaited_children.is_empty();
    if is_already_answered || request.sleep_ms == Some(0) || have_children_ended {
        wake(state, effects);
    }
}

/// Parks the task until any single one of its waits has ended. `open_question_ids` are the
/// questions that the worker believes to be unanswered.
pub(super) fn park_until_any(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    claim: JobClaim,
    request: &WaitRequest,
    open_question_ids: &[String],
) {
    park(state, effects, now, claim);

    let awaited_children: HashSet<TaskId> = request.children.iter().flatten().copied().collect();
    let waits = &mut state.waits;
    waits.awaited_children = state
        .open_children
        .iter()
        .copied()
        .filter(|child| awaited_children.contains(child))
        .collect();
    waits.sleeps_until = request.sleep_ms.map(|ms| now.plus_ms(ms));
    waits.awaited_events = request.events.keys().cloned().collect();
    waits.wait_for_any = Some(WaitForAny {
        child_count: awaited_children.len(),
        wakes_at: None,
        wakes_on_steering: request.wakes_on_steering,
    });

    // A wait may have ended while the worker's request was on its way.
    let has_wait_ended = waits.awaited_children.len() < awaited_children.len()
        || open_question_ids
            .iter()
            .any(|id| waits.question(id).is_none());
    let waits_for_nothing = awaited_children.is_empty()
        && request.sleep_ms.is_none()
        && request.events.is_empty()
        && !waits.has_own_open_questions()
        && !request.wakes_on_steering;
    // A wake-up or a steering message may have arrived during this attempt. It could not
    // wake the task, because the task was not parked yet. In that case, wake the task now.
    let has_missed_wakeup =
        waits.has_deferred_wakeup || request.wakes_on_steering && waits.has_new_steering;
    if has_wait_ended || waits_for_nothing || has_missed_wakeup || request.sleep_ms == Some(0) {
        wake(state, effects);
    }
}

/// Returns the task to its queue if it is parked.
pub(super) fn wake(state: &mut JobState, effects: &mut Vec<JobEffect>) {
    if state.phase != JobPhase::Parked {
        return;
    }

    state.phase = JobPhase::Queued;
    state.waits.awaited_children.clear();
    state.waits.awaited_events.clear();
    state.waits.sleeps_until = None;
    state.waits.wait_for_any = None;
    effects.push(JobEffect::Woken);
}

/// Wakes the task now if it is parked, or as soon as its running attempt parks it. That attempt's
/// worker may not know yet that the thing it is about to wait for has already happened.
pub(super) fn wake_or_defer(state: &mut JobState, effects: &mut Vec<JobEffect>) {
    state.waits.has_deferred_wakeup = state.phase == JobPhase::Claimed;
    wake(state, effects);
}

/// Handles a steering message, which is an extra instruction from the client to an open task.
pub(super) fn on_steering_message(state: &mut JobState, effects: &mut Vec<JobEffect>) {
    state.waits.has_new_steering = state.active_claim().is_some();
    if state
        .waits
        .wait_for_any
        .is_some_and(|wait_for_any| wait_for_any.wakes_on_steering)
    {
        wake(state, effects);
    }
}

/// Handles the end of a child task, which may wake its parent now or after a short delay.
pub(super) fn on_child_ended(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    child: TaskId,
    has_completed: bool,
) {
    state
        .open_children
        .retain(|open_child| *open_child != child);

    let waits = &mut state.waits;
    let Some(index) = waits
        .awaited_children
        .iter()
        .position(|awaited| *awaited == child)
    else {
        return;
    };
    waits.awaited_children.remove(index);
    let remaining_count = waits.awaited_children.len();

    let Some(wait_for_any) = &mut waits.wait_for_any else {
        if remaining_count == 0 {
            wake(state, effects);
        }
        return;
    };

    let total_count = wait_for_any.child_count;
    if has_completed && (total_count - remaining_count) * WAKE_FRACTION_DIVISOR < total_count {
        let delay_ms = total_count as i64 * WAKE_DELAY_MS_PER_CHILD;
        wait_for_any.wakes_at.get_or_insert(now.plus_ms(delay_ms));
    } else {
        wake(state, effects);
    }
}

/// Moves the task to a wait lane, because it would exceed the limit of `rule`.
pub(super) fn enter_wait_lane(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    wait_lane: Lane,
    rule: &str,
) {
    state.phase = JobPhase::BlockedByRule(wait_lane);
    if state.waits.blocking_rule() != Some(rule) {
        state.waits.rule = Some(rule.to_owned());
        effects.push(JobEffect::BlockedByRule(rule.to_owned()));
    }
}

/// Returns the task to its normal queue if it is in a wait lane.
pub(super) fn leave_wait_lane(state: &mut JobState, effects: &mut Vec<JobEffect>) {
    if matches!(state.phase, JobPhase::BlockedByRule(_)) {
        state.phase = JobPhase::Queued;
        effects.push(JobEffect::AllowedByRules);
    }
}
