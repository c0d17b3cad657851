//! Handles tasks that must wait, or ask their client for more, because a budget is spent. There are
//! two kinds of budget.
//!
//! * A task's budget covers that task and its descendants. When the budget is spent, those tasks
//!   are parked. They are woken when the budget is raised.
//! * A rule's budget covers all tasks that match the rule. One of the waiting tasks asks for
//!   approval to raise the budget. The transaction that stores the approval also raises the rule's
//!   limit.

use std::slice;

use super::{budget_grants, ending, questions};
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::{DAY_MS, Timestamp};
use crate::tasks::lifecycle::event::JobEffect;
use crate::tasks::lifecycle::state::JobState;
use crate::tasks::record::amounts::MeterAmounts;
use crate::tasks::record::budget::{BudgetIncreaseRequest, RuleQuestion};
use crate::tasks::record::questions::{AnsweredBy, TaskAnswer, TaskQuestion};

const QUESTION_EXPIRY_MS: i64 = 7 * DAY_MS;
/// A budget remembers, and later wakes, at most this many stopped tasks.
const STOPPED_TASKS_MAX: usize = 2_000;

/// Called when this task's budget is used up and has stopped the task `task_id`, which is either
/// this task or a descendant. Remembers the stopped task so that it can be woken later. If
/// `request` is given, also asks the client for more budget. `grants_seen` is how many times the
/// budget had been raised when the task stopped.
pub(super) fn on_task_stopped(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    task_id: TaskId,
    grants_seen: u32,
    request: Option<&BudgetIncreaseRequest>,
) {
    let budget = &mut state.waits.budget;
    let was_raised_since = grants_seen < budget.grants;
    if was_raised_since {
        effects.push(JobEffect::Resumed(vec![task_id]));
        return;
    }

    if budget.stopped_tasks.is_empty() {
        effects.push(JobEffect::BudgetWaitBegan);
    }
    if budget.stopped_tasks.len() < STOPPED_TASKS_MAX && !budget.stopped_tasks.contains(&task_id) {
        budget.stopped_tasks.push(task_id);
    }

    if let Some(BudgetIncreaseRequest { question, totals }) = request
        && budget.question.is_none()
    {
        let expires_at = now.plus_ms(QUESTION_EXPIRY_MS);
        budget.question = Some((question.id.clone(), expires_at));
        budget.requested_totals = Some(totals.clone());
        questions::ask(state, effects, slice::from_ref(question), expires_at);
    }
}

/// Sets new totals for the task's budget, and resumes the tasks that the budget has stopped.
pub(super) fn change_totals(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    totals: &MeterAmounts,
) {
    let budget = &mut state.waits.budget;
    budget.grants += 1;
    budget.changed_totals = Some((totals.clone(), budget.grants));

    if let Some((question_id, _)) = budget.question.take() {
        questions::withdraw(state, effects, now, question_id, "the budget was changed");
    }
    budget_grants::resume_stopped_tasks(&mut state.waits.budget, effects);
}

/// Asks whether to raise a rule's budget, replacing any earlier question about a rule's budget.
pub(super) fn ask_to_raise_rule(
    state: &mut JobState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    question: &TaskQuestion,
    expires_at: Timestamp,
) {
    if state.waits.has_asked(&question.id) {
        return;
    }

    withdraw_rule_question(state, effects, now);
    state.waits.budget.rule_question = Some(RuleQuestion::Open(question.id.clone(), expires_at));
    questions::ask(state, effects, slice::from_ref(question), expires_at);
}

fn withdraw_rule_question(state: &mut JobState, effects: &mut Vec<JobEffect>, now: Timestamp) {
    if let Some(RuleQuestion::Open(question_id, _)) = state.waits.budget.rule_question.take() {
        questions::withdraw(
            state,
            effects,
            now,
            question_id,
            "the rule's budget has changed",
        );
    }
}

/// Expires the questions about budgets. An expired question about a rule's budget is withdrawn. An
/// expired question about the task's own budget counts as declined, which fails the task.
pub(super) fn expire_questions(state: &mut JobState, effects: &mut Vec<JobEffect>, now: Timestamp) {
    if let Some(RuleQuestion::Open(_, expires_at)) = state.waits.budget.rule_question
        && expires_at <= now
    {
        withdraw_rule_question(state, effects, now);
    }

    if let Some((question_id, expires_at)) = &state.waits.budget.question
        && *expires_at <= now
    {
        let declined = TaskAnswer {
            question: question_id.clone(),
            value: Some(Json::from_value(&false)),
            ..TaskAnswer::default()
        };
        questions::apply_answer(state, effects, now, &declined, AnsweredBy::Default);
    }

    ending::fail_if_budget_declined(state, effects, now);
}
