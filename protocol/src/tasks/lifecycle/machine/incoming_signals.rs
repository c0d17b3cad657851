//! Applies a signal from a related task, the task's conversation or a rule.
//!
//! A signal never ends a task. A signal that cancels a task only marks the task, and the task ends
//! when its timeouts are next applied.

use super::{budget, deadline, parking, questions};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::{JobEffect, Signal};
use crate::tasks::lifecycle::state::{JobPhase, JobState};
use crate::tasks::record::budget::RuleQuestion;
use crate::tasks::record::prerequisite::FIRST_CHECK_MS;
use crate::tasks::record::questions::Respondent;

pub(super) fn apply(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    signal: &Signal,
) {
    match signal {
        Signal::Cancel(error) | Signal::Interrupt(error) => mark_cancelled(state, now, error),
        // An ancestor has failed, so cancel this task. `is_orphaned` records that a retry of the
        // ancestor is expected to continue this task. Do not set the flag if the task was already
        // cancelled for another reason.
        Signal::Orphan(error) => {
            state.waits.is_orphaned |= state.cancellation.is_none();
            mark_cancelled(state, now, error);
        }
        Signal::CancelIfAskingOrHeld(error) => {
            let waits_only_for_end_user = !state.waits.open_questions.is_empty()
                && state
                    .waits
                    .questions()
                    .all(|question| question.is_answerable_by(Respondent::Client));
            if waits_only_for_end_user || state.current_hold().is_some() {
                mark_cancelled(state, now, error);
            }
        }

        Signal::Warn(warning) | Signal::WarnEvenIfEnded(warning) => {
            effects.push(JobEffect::Warned(warning.clone()));
        }
        Signal::PredecessorsEnded => on_predecessors_ended(state, effects, now),
        Signal::AwaitPrerequisite(prerequisite) => {
            if matches!(state.phase, JobPhase::BehindEarlierTask(_)) {
                state
                    .waits
                    .prerequisite
                    .get_or_insert_with(|| prerequisite.clone());
                state.phase = JobPhase::Delayed(now.plus_ms(FIRST_CHECK_MS));
            }
        }
        Signal::BlockedByRule { lane, rule } => {
            parking::enter_wait_lane(state, effects, *lane, rule)
        }
        Signal::AllowedByRules => parking::leave_wait_lane(state, effects),
        // The client has sent an extra instruction to the task.
        Signal::Steered => parking::on_steering_message(state, effects),
        Signal::ChildEnded(child, has_completed) => {
            parking::on_child_ended(state, effects, now, *child, *has_completed);
        }
        Signal::ExternalEventStored(name) => {
            state.has_external_events = true;
            if state.waits.awaited_events.contains(name) {
                parking::wake(state, effects);
            }
        }

        Signal::StoppedByBudget {
            task,
            grants,
            request,
        } => {
            budget::on_task_stopped(state, effects, now, *task, *grants, request.as_deref());
        }
        Signal::BudgetRaised | Signal::RelayedChildActive => parking::wake_or_defer(state, effects),
        Signal::ChangeBudget(totals) => budget::change_totals(state, effects, now, totals),
        // `Job::apply` converts this signal to `ChangeBudget` if the refund affects the budget.
        Signal::Refunded(_) => {}
        Signal::AskToRaiseRule(request) => {
            budget::ask_to_raise_rule(state, effects, now, &request.question(), request.expires_at);
        }
        Signal::ExpireRuleQuestion => {
            if let Some(RuleQuestion::Open(_, expires_at)) = &mut state.waits.budget.rule_question {
                *expires_at = now;
            }
        }

        Signal::NeedsTime(needs_ms) => deadline::extend(state, now, *needs_ms),
        Signal::DescendantSleeps(sleep_ms) => {
            deadline::extend_for_sleeping_descendant(state, now, *sleep_ms);
        }

        Signal::DescendantAsks(descendant, true) => {
            state.waits.asking_descendants.insert(*descendant);
        }
        Signal::DescendantAsks(descendant, false) => {
            state.waits.asking_descendants.remove(descendant);
        }
        // The root task keeps a copy of each question that a descendant asks the client.
        Signal::Ask(copies, expires_at) => questions::ask(state, effects, copies, *expires_at),
        // The root task keeps a copy of each question, and sends an `Answer` when it closes an
        // expired copy. Ignore any answer to an expired question, because the original must stay
        // open until this task's worker has learned of the expiry.
        Signal::Answer(answer, _) if state.waits.has_expired(&answer.question) => {}
        Signal::Answer(answer, by) => questions::apply_answer(state, effects, now, answer, *by),
        Signal::WithdrawQuestions(descendant) => {
            questions::withdraw_for_descendant(state, effects, now, *descendant);
        }
    }
}

/// Marks the task for cancellation. If it is already marked, the first error is kept.
fn mark_cancelled(state: &mut JobState, now: Timestamp, error: &Json) {
    state.cancellation.get_or_insert((now, error.clone()));
}

/// Queues a conversation turn or a cleanup task that was waiting for the tasks before it.
fn on_predecessors_ended(state: &mut JobState, effects: &mut Vec<JobEffect>, now: Timestamp) {
    if state.cancellation.is_some() {
        return;
    }
    let JobPhase::BehindEarlierTask(available_at) = state.phase else {
        return;
    };

    // A task with a prerequisite is delayed, so that the prerequisite is checked first.
    if available_at > now || state.waits.prerequisite.is_some() {
        state.phase = JobPhase::Delayed(available_at);
    } else {
        state.phase = JobPhase::Queued;
        effects.push(JobEffect::BecameAvailable);
    }
}
