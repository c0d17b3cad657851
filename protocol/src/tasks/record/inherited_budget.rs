//! Gives new work a fresh budget of the same size as that of the work which caused it. This applies
//! to a posted turn, a scheduled run and a conversation's next turn.

use std::collections::BTreeMap;

use super::amounts::{MeterAmounts, PAID_METER};
use super::budget::{Budget, IfSpent};
use super::{Task, TaskRequest};
use crate::base::json::{Json, parse_object};

impl Task {
    /// Returns the task's own budget as it was submitted, without later increases.
    #[must_use]
    pub fn original_budget(&self) -> Option<Budget> {
        self.budget().map(|(budget, _)| budget.clone())
    }
}

impl Budget {
    /// Combines the budgets of a task and its ancestors, nearest first, into the budget that limits
    /// the task. That is the nearest budget, with the nearest limit on payments.
    ///
    /// `may_pay` is false if another owner has caused the task. The limit on payments is then left
    /// out, because it would lift the maximum for that owner's purchases.
    #[must_use]
    pub fn combined(budgets: &[Self], may_pay: bool) -> Option<Self> {
        let nearest = budgets.first()?;
        let payer = budgets
            .iter()
            .find(|budget| may_pay && budget.amounts.get(PAID_METER).is_some());
        let paid_limit = payer.and_then(|payer| payer.amounts.get(PAID_METER));
        let paid_user_max = payer.and_then(|payer| payer.user_max.as_ref()?.get(PAID_METER));

        let amounts = with_paid_limit(&nearest.amounts, paid_limit);
        if amounts.is_empty() {
            return None;
        }
        let user_max = nearest.user_max.as_ref();
        Some(Self {
            amounts,
            if_spent: nearest.if_spent,
            user_max: user_max.map(|max| with_paid_limit(max, paid_user_max.or(paid_limit))),
        })
    }

    /// Gives this budget to a request that has none. The request's own `if_spent` and
    /// `user_budget_max` take precedence.
    pub fn pass_on_to(self, request: &mut TaskRequest) {
        if request.budget.is_some() {
            return;
        }

        let if_spent = request.if_spent.unwrap_or(self.if_spent);
        request.budget = Some(self.amounts);
        request.if_spent = Some(if_spent);
        if if_spent == IfSpent::Ask && request.user_budget_max.is_none() {
            request.user_budget_max = self.user_max;
        }
    }

    /// Like [`Self::pass_on_to`], for the JSON of a schedule's task. Returns `None` if the task is
    /// invalid.
    #[must_use]
    pub fn added_to_json(self, task: &Json) -> Option<Json> {
        let mut fields: BTreeMap<String, Json> = task.parse().ok()?;
        let mut request: TaskRequest = parse_object(task.as_str()).ok()?;
        self.pass_on_to(&mut request);
        fields.insert("budget".into(), Json::from_value(&request.budget));
        fields.insert("if_spent".into(), Json::from_value(&request.if_spent));
        if let Some(user_max) = &request.user_budget_max {
            fields.insert("user_budget_max".into(), Json::from_value(user_max));
        }
        Some(Json::from_value(&fields))
    }
}

fn with_paid_limit(amounts: &MeterAmounts, limit: Option<i64>) -> MeterAmounts {
    amounts
        .iter()
        .filter(|(meter, _)| *meter != PAID_METER)
        .chain(limit.map(|micros| (PAID_METER, micros)))
        .collect()
}
