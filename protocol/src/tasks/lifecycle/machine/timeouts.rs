//! Applies everything that happens to a job because time has passed: expired leases and questions,
//! finished sleeps and delays, and the deadline.
//!
//! To *wake* a task is to return it to its queue after a wait.

use serde_json::json;

use super::{budget, claims, ending, failures, parking, questions};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{ClaimEndReason, JobEffect};
use crate::tasks::lifecycle::state::{JobPhase, JobState};
use crate::tasks::record::policy::DEADLINE_MS_DEFAULT;
use crate::tasks::record::prerequisite::Prerequisite;
use crate::tasks::record::questions::{AnsweredBy, TaskAnswer, TaskQuestion};
use crate::tasks::record::{HANDLER_RESTARTED, TaskOutcome, TaskStatus, error_type};

/// The error type of a job that misses its deadline.
pub const DEADLINE_EXCEEDED: &str = "deadline_exceeded";
/// The error type of a task whose question expires without a default answer.
pub const INPUT_EXPIRED: &str = "input_expired";
/// The error type of a retry that cannot start, because a step of the earlier task was not undone.
const UNDO_FAILED: &str = "undo_failed";

/// Applies all timeouts that are due at `now`.
pub(super) fn apply_all(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    jitter: u8,
) {
    if state.waits.needs_release() {
        return carry_out_cancellation(state, effects, now);
    }

    // If a worker is lost while it waits for answers, the attempt does not count as a failure. So
    // check the lease before expiring the questions. Once the questions have expired, the worker
    // would no longer count as waiting.
    if state.is_attempt_awaiting_answers() {
        expire_lease(state, effects, now, jitter);
    }

    apply_wait_timeouts(state, effects, now);
    enforce_deadline(state, effects, now);
    fail_if_undo_failed(state, effects, now);
    expire_lease(state, effects, now, jitter);

    match state.phase {
        JobPhase::Delayed(until) if until <= now => {
            state.phase = JobPhase::Queued;
            effects.push(JobEffect::BecameAvailable);
        }
        // The task completed earlier, and its payment was delayed so that the client could review
        // the result. Pay the worker now.
        JobPhase::InReview(until) if until <= now => {
            ending::settle(state, effects, TaskStatus::Completed)
        }
        _ => {}
    }
}

fn expire_lease(state: &mut JobState, effects: &mut Vec<JobEffect>, now: Timestamp, jitter: u8) {
    if let Some(expires_at) = state.lease_expires_at()
        && expires_at <= now
    {
        failures::lose_claim(
            state,
            effects,
            now,
            jitter,
            ClaimEndReason::Lease,
            expires_at,
        );
    }
}

fn enforce_deadline(state: &mut JobState, effects: &mut Vec<JobEffect>, now: Timestamp) {
    let has_passed = state
        .deadline_at()
        .is_some_and(|deadline_at| deadline_at <= now);
    if state.status().is_final() || !has_passed {
        return;
    }

    claims::announce_revocation(state, effects, ClaimEndReason::Deadline);
    if let Some(claim) = state.active_claim() {
        failures::record_failed_attempt(
            state,
            claim,
            ClaimEndReason::Deadline,
            "was still working",
            now,
        );
    }
    ending::end_as_dead_letter(
        state,
        effects,
        now,
        DEADLINE_EXCEEDED,
        "the deadline has passed",
        None,
    );
}

/// Fails a retry that was waiting for an undo, if the latest check found that the undo has failed.
fn fail_if_undo_failed(state: &mut JobState, effects: &mut Vec<JobEffect>, now: Timestamp) {
    let failure = state
        .waits
        .prerequisite
        .as_deref()
        .and_then(Prerequisite::undo_failure);
    let Some(message) = failure.filter(|_| !state.status().is_final()) else {
        return;
    };

    let error = Json::from_value(&json!({ "type": UNDO_FAILED, "message": message }));
    ending::end(state, effects, now, TaskOutcome::failed(error), None);
}

fn carry_out_cancellation(state: &mut JobState, effects: &mut Vec<JobEffect>, now: Timestamp) {
    let Some((_, error)) = state.cancellation.take() else {
        return;
    };

    // The failure of a task that no worker may begin is deferred in the same way.
    let status = if error_type(&error).as_deref() == Some(HANDLER_RESTARTED) {
        TaskStatus::Failed
    } else {
        TaskStatus::Cancelled
    };
    let outcome = TaskOutcome {
        status,
        document: error,
    };
    claims::announce_revocation(state, effects, ClaimEndReason::Cancelled);
    ending::end(state, effects, now, outcome, None);
}

/// Carries out a pending cancellation, or else expires questions and ends a finished sleep.
fn apply_wait_timeouts(state: &mut JobState, effects: &mut Vec<JobEffect>, now: Timestamp) {
    if state.cancellation.is_some() {
        return carry_out_cancellation(state, effects, now);
    }

    budget::expire_questions(state, effects, now);
    postpone_expiry_until_replay(state, effects, now);

    let expired_questions: Vec<TaskQuestion> = state
        .waits
        .open_questions
        .iter()
        .filter(|open| open.expires_at.is_some_and(|expires_at| expires_at <= now))
        .map(|open| open.question.clone())
        .collect();
    if let Some(question) = expired_questions
        .iter()
        .find(|question| question.default.is_none())
    {
        fail_for_unanswered_question(state, effects, now, &question.id);
        return;
    }

    for question in expired_questions {
        let default_answer = TaskAnswer {
            question: question.id,
            value: question.default,
            ..TaskAnswer::default()
        };
        questions::apply_answer(state, effects, now, &default_answer, AnsweredBy::Default);
    }

    if state
        .waits
        .wakes_at()
        .is_some_and(|wakes_at| wakes_at <= now)
    {
        parking::wake(state, effects);
    }
}

fn fail_for_unanswered_question(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    question_id: &str,
) {
    let question = state.waits.question(question_id);
    let error = if question.is_some_and(TaskQuestion::is_for_provider) {
        json!({
            "type": INPUT_EXPIRED,
            "message": "the provider did not answer its own question in time",
            "details": { "to": "provider" },
        })
    } else {
        json!({
            "type": INPUT_EXPIRED,
            "message": "a question was not answered in time",
            "details": { "question": question_id },
        })
    };

    claims::announce_revocation(state, effects, ClaimEndReason::Deadline);
    ending::end(
        state,
        effects,
        now,
        TaskOutcome::failed(Json::from_value(&error)),
        None,
    );
    effects.push(JobEffect::DeadLetter);
}

/// Postpones the failure of a task whose question has expired, because the task might no longer
/// need the answer.
///
/// A handler that uses steps can race a question against another wait, such as a sleep. If the
/// other wait ended first, the next worker will withdraw the question when it replays the handler.
/// So the question stops accepting answers now, but the task does not fail yet. The task fails only
/// if the next worker still waits for the question.
fn postpone_expiry_until_replay(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
) {
    if !state.has_step_records() {
        return;
    }

    let wakes_at = state.waits.wakes_at();
    // `BlockedByRule` means that the task is ready to run, but an owner's limit delays it.
    let is_already_woken = matches!(state.phase, JobPhase::Queued | JobPhase::BlockedByRule(_));
    for open in &mut state.waits.open_questions {
        let Some(expires_at) = open.expires_at else {
            continue;
        };

        let would_fail_task =
            expires_at <= now && open.expired_at.is_none() && open.question.default.is_none();
        let may_have_lost_race =
            is_already_woken || wakes_at.is_some_and(|wakes_at| wakes_at < expires_at);
        if would_fail_task && may_have_lost_race {
            open.expired_at = Some(expires_at);
            open.expires_at = Some(now.plus_ms(DEADLINE_MS_DEFAULT));
            effects.push(JobEffect::QuestionExpired(open.question.id.clone()));
        }
    }
}
