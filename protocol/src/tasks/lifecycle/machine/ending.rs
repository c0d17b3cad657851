//! Ends a job, and builds the error of a job that has run out of tries or time (a dead letter).
//!
//! A *review period* delays the worker's payment after the task has completed.

use serde::Serialize;

use super::{budget_grants, claims};
use crate::base::ids::AgentId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::step_records::record::failed_step;
use crate::tasks::lifecycle::event::{ClaimEndReason, JobEffect};
use crate::tasks::lifecycle::state::{FailedAttempt, JobPhase, JobState};
use crate::tasks::record::budget::{RuleQuestion, budget_declined_error};
use crate::tasks::record::waits::TaskWaits;
use crate::tasks::record::{TaskOutcome, TaskStatus};

/// The error of a job that ran out of tries or time.
#[derive(Serialize)]
struct DeadLetterError<'a> {
    #[serde(rename = "type")]
    error_type: &'a str,
    message: String,
    details: DeadLetterDetails<'a>,
}

#[derive(Serialize)]
struct DeadLetterDetails<'a> {
    tries: &'a [FailedAttempt],
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<&'a Json>,
    /// The step in which the last attempt failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    step: Option<String>,
    /// The rule that was keeping the task from starting when its deadline passed.
    #[serde(skip_serializing_if = "Option::is_none")]
    rule: Option<&'a str>,
}

/// Ends the job. The payment is settled immediately, unless the client has a review period.
pub(super) fn end(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    outcome: TaskOutcome,
    ended_by: Option<AgentId>,
) {
    let status = outcome.status;
    state.input_needed = false;
    clear_waits(&mut state.waits, effects);
    let reason = match status {
        TaskStatus::Cancelled => ClaimEndReason::Cancelled,
        _ => ClaimEndReason::Deadline,
    };
    claims::dismiss_keeper(state, effects, reason);
    effects.push(JobEffect::Ended(outcome, ended_by));

    let review_ms = state.policy.review_ms;
    if status == TaskStatus::Completed && review_ms > 0 {
        state.phase = JobPhase::InReview(now.plus_ms(review_ms));
    } else {
        settle(state, effects, status);
    }
}

/// Enters the final phase, in which the worker is paid or the client is refunded.
pub(super) fn settle(state: &mut JobState, effects: &mut Vec<JobEffect>, status: TaskStatus) {
    state.phase = JobPhase::Ended(status);
    effects.push(JobEffect::Settle);
}

/// Fails the task if its request for more budget was declined.
pub(super) fn fail_if_budget_declined(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
) {
    if state.waits.budget.declined_at.is_some() {
        claims::announce_revocation(state, effects, ClaimEndReason::Cancelled);
        end(
            state,
            effects,
            now,
            TaskOutcome::failed(budget_declined_error()),
            None,
        );
    }
}

/// Fails a job that has run out of tries or time, with an error that lists its failed attempts.
pub(super) fn end_as_dead_letter(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    error_type: &str,
    cause: &str,
    ended_by: Option<AgentId>,
) {
    let last_error = state.last_error.as_ref();
    let step = match state.failed_attempts.last() {
        Some(last_attempt) if last_attempt.reason == ClaimEndReason::Failed => {
            last_error.and_then(failed_step)
        }
        _ => None,
    };
    let error = Json::from_value(&DeadLetterError {
        error_type,
        message: dead_letter_message(state, cause),
        details: DeadLetterDetails {
            tries: &state.failed_attempts,
            last_error,
            step,
            rule: state.waits.blocking_rule(),
        },
    });

    end(state, effects, now, TaskOutcome::failed(error), ended_by);
    effects.push(JobEffect::DeadLetter);
}

/// Builds the error message from `cause` and a description of what the job was doing when it
/// failed.
fn dead_letter_message(state: &JobState, cause: &str) -> String {
    let rule = state.waits.blocking_rule();
    let cause = match rule {
        Some(rule) => {
            format!("{cause} while the task was waiting for capacity under the rule '{rule}'")
        }
        None => cause.to_owned(),
    };

    if state.current_hold().is_some() {
        format!("{cause} while the task was held")
    } else if let Some(last_attempt) = state.failed_attempts.last() {
        let FailedAttempt {
            attempt,
            agent_id,
            last_heard_at,
            message,
            ..
        } = last_attempt;
        format!(
            "{cause}. In attempt {attempt}, agent {agent_id} (last seen at {last_heard_at}) {message}"
        )
    } else if let Some(rejection) = &state.output_rejection {
        format!("{cause}. Before that, the provider's output was rejected: {rejection}")
    } else if state.phase == JobPhase::Parked {
        format!("{cause} while the task was parked")
    } else if rule.is_some() {
        cause
    } else {
        format!("{cause} while no worker was running the task")
    }
}

/// Called when a task ends. Drops everything that the task was waiting for, and resumes the tasks
/// that its budget had stopped.
fn clear_waits(waits: &mut TaskWaits, effects: &mut Vec<JobEffect>) {
    let has_budget_question = waits.budget.question.is_some()
        || matches!(waits.budget.rule_question, Some(RuleQuestion::Open(..)));
    budget_grants::resume_stopped_tasks(&mut waits.budget, effects);
    if waits.has_own_open_questions() || has_budget_question {
        effects.push(JobEffect::QuestionsWithdrawn);
    }

    waits.budget.declined_at = None;
    waits.task_hold.take_if(|hold| !hold.needs_release());
    waits.open_questions.clear();
    waits.asking_descendants.clear();
    waits.awaited_children.clear();
    waits.awaited_events.clear();
    waits.sleeps_until = None;
    waits.wait_for_any = None;
}
