//! The budget of a task and its descendants.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::amounts::{Amounts, PAID};
use super::questions::{Question, QuestionKind, Respondent};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::{Json, is_default};
use crate::base::time::Timestamp;

/// The error type of a task that a budget has stopped for good.
pub const BUDGET_SPENT: &str = "budget_spent";

/// The action to take when a task and its descendants have spent their budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum IfSpent {
    /// Each task fails at its next step.
    #[default]
    Fail,
    /// The tasks wait, and the root asks whether to grant the same amounts again.
    Ask,
    /// The tasks wait until their client raises the budget.
    Wait,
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

/// New totals for some meters of a task's budget.
#[derive(Clone, Debug, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BudgetChange {
    pub budget: Amounts,
}

/// The last question that a task has asked for a rule's budget.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RuleQuestion {
    /// Its id, and when it expires.
    Open(String, Timestamp),
    Granted(String),
}

/// What a task knows about the budgets that have stopped it, and a root about the tasks that its own has stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BudgetWaits {
    /// How often the budget was granted again, or changed.
    pub grants: u32,
    /// The totals that the client has set last, and `grants` at that time.
    pub changed: Option<(Amounts, u32)>,
    pub stopped: Vec<TaskId>,
    /// The id of the open question, and when it expires.
    pub question: Option<(String, Timestamp)>,
    pub rule_question: Option<RuleQuestion>,
    /// When one of its questions got a no. A timer ends the task if the no came by its root, as a signal.
    #[serde(skip_serializing_if = "is_default")]
    pub declined_at: Option<Timestamp>,
}

impl BudgetWaits {
    /// When the first of its questions expires, or has to end the task.
    #[must_use]
    pub fn due_at(&self) -> Option<Timestamp> {
        let for_rule = match self.rule_question {
            Some(RuleQuestion::Open(_, at)) => Some(at),
            _ => None,
        };
        self.question
            .iter()
            .map(|(_, at)| *at)
            .chain(for_rule)
            .chain(self.declined_at)
            .min()
    }
}

fn approval(id: String, prompt: String, to: Respondent, task: TaskId) -> Question {
    let question = Question {
        kind: QuestionKind::Approval,
        to: Some(to),
        ..Question::input(id, Some(prompt))
    };
    // The task shows it as a descendant's question, so that its own worker takes no notice.
    question.forwarded(task)
}

/// What a task asks its owner for all that share a rule's budget. End users and hirers can read it, so it names nothing.
#[must_use]
pub fn rule_question(task: TaskId, asked_at: Timestamp) -> Question {
    let prompt = "This has reached the budget of a rule. Go on?".into();
    approval(
        format!("rule-{}", asked_at.unix_ms()),
        prompt,
        Respondent::Owner,
        task,
    )
}

fn invalid(field: &'static str, message: &str) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, field, message)
}

impl Budget {
    /// Refuses a child's budget that would leave a meter of the budget above it without a limit. A limit on prices is
    /// never replaced.
    pub fn check_replaces(&self, above: &Self) -> Result<(), Refusal> {
        let lacking = above
            .amounts
            .iter()
            .find(|(meter, _)| *meter != PAID && self.amounts.get(meter).is_none());
        lacking.map_or(Ok(()), |(meter, _)| {
            Err(invalid(
                "budget",
                &format!(
                    "must also include a limit for `{meter}`, because the inherited budget limits that \
                     meter"
                ),
            ))
        })
    }

    /// The amounts with all grants and changes.
    #[must_use]
    pub fn total(&self, waits: &BudgetWaits) -> Amounts {
        let (base, since) = waits
            .changed
            .as_ref()
            .map_or((&self.amounts, 0), |(base, since)| (base, *since));
        let granted = |(meter, micros): (_, i64)| {
            (meter, micros.saturating_mul((waits.grants - since).into()))
        };
        base.iter()
            .chain(self.amounts.iter().map(granted))
            .collect()
    }

    /// The totals after a change. Other meters were not added up, so they cannot get a limit later.
    pub fn changed(&self, waits: &BudgetWaits, change: &BudgetChange) -> Result<Amounts, Refusal> {
        let new = &change.budget;
        new.check_budget("budget")?;
        if new.is_empty()
            || new
                .iter()
                .any(|(meter, _)| self.amounts.get(meter).is_none())
        {
            return Err(invalid(
                "budget",
                "must change an existing limit, and cannot add a new one. For example, you cannot add \
                 `cost` to a budget that limits only `tokens`",
            ));
        }

        Ok(self
            .total(waits)
            .iter()
            .map(|(meter, old)| (meter, new.get(meter).unwrap_or(old)))
            .collect())
    }

    /// Whether no further step may begin. A limit on prices stops only new tasks that have one.
    #[must_use]
    pub fn is_spent(&self, used: &Amounts, waits: &BudgetWaits) -> bool {
        self.total(waits)
            .iter()
            .any(|(meter, max)| meter != PAID && used.get(meter).is_some_and(|used| used >= max))
    }

    /// `None` unless it asks.
    #[must_use]
    pub fn question(&self, root: TaskId, waits: &BudgetWaits) -> Option<Question> {
        let total = self.total(waits);
        let after_yes: Amounts = total.iter().chain(self.amounts.iter()).collect();
        let fits = |most: &Amounts| {
            after_yes
                .iter()
                .all(|(meter, total)| Some(total) <= most.get(meter))
        };
        let to = if self.user_max.as_ref().is_some_and(fits) {
            Respondent::Client
        } else {
            Respondent::Owner
        };

        let prompt = format!("This has reached its budget ({total}). Go on?");
        // For a page that words the question itself.
        let extra = Some(Json::of(
            &json!({ "budget": { "total": total, "more": self.amounts } }),
        ));
        let question = approval(format!("budget-{}", waits.grants + 1), prompt, to, root);
        (self.if_spent == IfSpent::Ask).then_some(Question { extra, ..question })
    }
}

/// The error of a task whose question got no yes.
#[must_use]
pub fn declined() -> Json {
    Json::of(
        &json!({ "type": BUDGET_SPENT, "message": "the budget is spent, and no increase was approved" }),
    )
}

/// The question that one task has asked for an allowance. It counts while the limit is the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Asked {
    pub task: TaskId,
    pub at: Timestamp,
    pub limit: i64,
    pub until: Timestamp,
}

impl Asked {
    #[must_use]
    pub fn question(&self) -> Question {
        rule_question(self.task, self.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requested(fields: &str) -> Result<Option<Budget>, Refusal> {
        Budget::requested(
            &serde_json::from_str(&format!(r#"{{"capability":"a",{fields}}}"#)).unwrap(),
        )
    }

    #[test]
    fn the_end_user_is_asked_only_while_a_yes_stays_within_their_ceiling() {
        let budget =
            requested(r#""budget":{"cost":0.5},"if_spent":"ask","user_budget_max":{"cost":1.5}"#);
        let budget = budget.unwrap().unwrap();
        let asked = [0, 1, 2].map(|grants| {
            let waits = BudgetWaits {
                grants,
                ..BudgetWaits::default()
            };
            budget
                .question(TaskId::from_bytes([1; 16]), &waits)
                .unwrap()
                .to
                .unwrap()
        });

        assert_eq!(
            asked,
            [Respondent::Client, Respondent::Client, Respondent::Owner]
        );
    }

    #[test]
    fn a_change_keeps_the_other_meters_and_a_later_yes_adds_the_first_amounts() {
        let budget = requested(r#""budget":{"cost":1,"tokens":10}"#)
            .unwrap()
            .unwrap();
        let waits = BudgetWaits {
            grants: 1,
            ..BudgetWaits::default()
        };
        let changed = |text| budget.changed(&waits, &serde_json::from_str(text).unwrap());
        assert!(
            changed(r#"{"budget":{"images":5}}"#).is_err() && changed(r#"{"budget":{}}"#).is_err()
        );

        let changed = Some((changed(r#"{"budget":{"cost":5}}"#).unwrap(), 2));
        let waits = BudgetWaits {
            grants: 3,
            changed,
            ..BudgetWaits::default()
        };
        assert_eq!(budget.total(&waits).to_string(), "cost 6, tokens 30");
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
