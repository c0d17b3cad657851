//! The budget of a task and its descendants.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::amounts::Amounts;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::{Json, is_default};
use crate::base::time::Timestamp;
use crate::tasks::questions::{Question, QuestionKind, Respondent};
use crate::tasks::task::{Task, TaskRequest};

/// The error type of a task that a budget has stopped for good.
pub const BUDGET_SPENT: &str = "budget_spent";

/// What happens when a tree has spent its budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum IfSpent {
    /// Each task fails at its next step.
    #[default]
    Fail,
    /// The tasks wait, and the root asks whether to grant the same amounts again.
    Ask,
}

/// What a task and its descendants may use together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Budget {
    pub amounts: Amounts,
    pub if_spent: IfSpent,
    /// The totals up to which the end user may grant more.
    #[serde(default, skip_serializing_if = "is_default")]
    pub user_max: Option<Amounts>,
}

/// What a root knows about the tasks that its budget has stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BudgetWaits {
    /// How often the budget was granted again.
    pub grants: u32,
    pub stopped: Vec<TaskId>,
    /// The id of the open question, and when it expires.
    pub question: Option<(String, Timestamp)>,
}

fn invalid(field: &'static str, message: &str) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, field, message)
}

impl Budget {
    pub fn requested(request: &TaskRequest) -> Result<Option<Self>, Refusal> {
        let (if_spent, user_max) = (request.if_spent.unwrap_or_default(), request.user_budget_max.clone());
        let Some(amounts) = request.budget.clone() else {
            let is_plain = request.if_spent.is_none() && user_max.is_none();
            return is_plain.then_some(None).ok_or_else(|| invalid("budget", "is missing"));
        };
        amounts.check("budget")?;
        if amounts.is_empty() || amounts.iter().any(|(_, micros)| micros == 0) {
            return Err(invalid("budget", "needs amounts above 0, such as {\"cost\": \"0.50\"}"));
        }
        if request.parent_task_id.is_some() {
            return Err(invalid("budget", "is for the root of a tree, and covers its children"));
        }
        if let Some(most) = &user_max {
            most.check("user_budget_max")?;
            if if_spent != IfSpent::Ask || amounts.iter().any(|(meter, _)| most.get(meter).is_none()) {
                return Err(invalid("user_budget_max", "needs if_spent: ask, and each meter of the budget"));
            }
        }
        Ok(Some(Self { amounts, if_spent, user_max }))
    }

    /// The amounts after so many grants.
    #[must_use]
    pub fn total(&self, grants: u32) -> Amounts {
        self.amounts
            .iter()
            .map(|(meter, micros)| (meter, micros.saturating_mul(i64::from(grants) + 1)))
            .collect()
    }

    #[must_use]
    pub fn is_spent(&self, used: &Amounts, grants: u32) -> bool {
        self.total(grants).iter().any(|(meter, max)| used.get(meter).is_some_and(|used| used >= max))
    }

    /// The root shows it as a descendant's question, so that its own worker takes no notice.
    #[must_use]
    pub fn question(&self, root: TaskId, grants: u32) -> Question {
        let fits = |most: &Amounts| {
            self.total(grants + 1).iter().all(|(meter, total)| Some(total) <= most.get(meter))
        };
        let to =
            if self.user_max.as_ref().is_some_and(fits) { Respondent::Client } else { Respondent::Owner };
        let prompt = format!("This has reached its budget ({}). Go on?", self.total(grants));
        let question = Question::input(format!("budget-{}", grants + 1), Some(prompt));
        Question { kind: QuestionKind::Approval, to: Some(to), ..question }.forwarded(root)
    }
}

/// The error of a root whose question got no yes.
#[must_use]
pub fn declined() -> Json {
    Json::of(&json!({ "type": BUDGET_SPENT, "message": "the budget is spent, and no more was granted" }))
}

impl Task {
    /// The budget of a root, and how often it was granted again.
    #[must_use]
    pub fn budget(&self) -> Option<(&Budget, u32)> {
        let record = self.queue.as_ref()?;
        Some((record.terms.budget.as_ref()?, record.waits.budget.grants))
    }

    /// The task whose budget covers this one.
    #[must_use]
    pub fn budget_root(&self) -> Option<TaskId> {
        let links = &self.queue.as_ref()?.links;
        links.root().filter(|_| links.has_budget).or(self.budget().map(|_| self.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requested(fields: &str) -> Result<Option<Budget>, Refusal> {
        Budget::requested(&serde_json::from_str(&format!(r#"{{"capability":"a",{fields}}}"#)).unwrap())
    }

    #[test]
    fn the_end_user_is_asked_only_while_a_yes_stays_within_their_ceiling() {
        let budget = requested(r#""budget":{"cost":0.5},"if_spent":"ask","user_budget_max":{"cost":1.5}"#);
        let budget = budget.unwrap().unwrap();
        let asked = [0, 1, 2].map(|grants| budget.question(TaskId::from_bytes([1; 16]), grants).to.unwrap());
        assert_eq!(asked, [Respondent::Client, Respondent::Client, Respondent::Owner]);
    }

    #[test]
    fn a_budget_that_would_not_do_what_it_says_is_refused() {
        for fields in [
            r#""if_spent":"ask""#,
            r#""budget":{}"#,
            r#""budget":{"cost":0}"#,
            r#""budget":{"tasks":3}"#,
            r#""budget":{"cost":1},"user_budget_max":{"cost":2}"#,
            r#""budget":{"cost":1},"if_spent":"ask","user_budget_max":{"tokens":2}"#,
        ] {
            assert!(requested(fields).is_err(), "{fields}");
        }
    }
}
