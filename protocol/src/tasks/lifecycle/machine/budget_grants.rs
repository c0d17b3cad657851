//! Applies the answer to a request for more budget, and resumes the tasks that waited for it.
//!
//! When the budget of a task or of a rule is spent, a task can ask a yes-or-no question about
//! raising it.

use crate::base::time::Timestamp;
use crate::tasks::lifecycle::event::JobEffect;
use crate::tasks::record::budget::{BudgetState, RuleQuestion};
use crate::tasks::record::questions::TaskAnswer;

/// Grants or declines more budget. Does nothing if the answered question is not about a budget.
pub(super) fn apply_answer(
    budget: &mut BudgetState,
    effects: &mut Vec<JobEffect>,
    now: Timestamp,
    answer: &TaskAnswer,
) {
    let is_approved = answer
        .value
        .as_ref()
        .is_some_and(|value| value.parse::<bool>().unwrap_or(false));
    let is_about_rule_budget =
        matches!(&budget.rule_question, Some(RuleQuestion::Open(id, _)) if *id == answer.question);
    let is_about_own_budget = matches!(&budget.question, Some((id, _)) if *id == answer.question);

    if is_about_rule_budget {
        budget.rule_question = is_approved.then(|| RuleQuestion::Granted(answer.question.clone()));
    } else if is_about_own_budget {
        budget.question = None;
        let requested_totals = budget.requested_totals.take();
        if is_approved {
            budget.grants += 1;
            if let Some(totals) = requested_totals {
                budget.changed_totals = Some((totals, budget.grants));
            }
            resume_stopped_tasks(budget, effects);
        }
    } else {
        return;
    }

    if !is_approved {
        // Only record the refusal here. The task is failed later, for example by the next check of
        // its timeouts, which looks at `declined_at`.
        budget.declined_at = Some(now);
    }
}

/// Resumes all tasks that stopped because this task's budget was spent.
pub(super) fn resume_stopped_tasks(budget: &mut BudgetState, effects: &mut Vec<JobEffect>) {
    budget.question = None;
    budget.requested_totals = None;
    if !budget.stopped_tasks.is_empty() {
        effects.push(JobEffect::Resumed(std::mem::take(
            &mut budget.stopped_tasks,
        )));
    }
}
