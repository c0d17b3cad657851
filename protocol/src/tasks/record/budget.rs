//! A budget limits the combined usage of a task and its descendants. It sets a limit for each
//! meter.
//!
//! When a budget is spent, the tasks either fail, wait, or ask the client for more. Each approval,
//! called a *grant*, raises the limits that were reached.
//!
//! A rule can have a budget too.
//!
//! A question is *forwarded* when it is copied from a descendant to the root task.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::amounts::{MeterAmounts, PAID_METER};
use super::questions::{QuestionKind, Respondent, TaskQuestion};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::{Json, is_default};
use crate::base::time::Timestamp;

/// The error type of a task that has failed because its budget is spent.
pub const BUDGET_SPENT: &str = "budget_spent";

/// The action to take when a task and its descendants have spent their budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum IfSpent {
    /// Each task fails at its next step.
    #[default]
    Fail,
    /// The tasks wait. The root asks to raise the limits that were reached.
    Ask,
    /// The tasks wait until their client raises the budget.
    Wait,
}

/// The usage limit of a task and its descendants together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Budget {
    pub amounts: MeterAmounts,
    pub if_spent: IfSpent,
    /// The highest budget that the end user may approve. If an increase would go above these
    /// amounts, the task's owner is asked instead.
    #[serde(default, skip_serializing_if = "is_default")]
    pub user_max: Option<MeterAmounts>,
}

/// New totals for some meters of a task's budget.
#[derive(Clone, Debug, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BudgetChange {
    pub budget: MeterAmounts,
}

/// A child task whose price does not fit a budget.
#[derive(Clone, Debug)]
pub struct BlockedPurchase {
    /// Describes the seller to the person who is asked.
    pub seller: String,
    pub price: Amount,
}

/// A question that asks to raise a task's budget.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BudgetIncreaseRequest {
    pub question: TaskQuestion,
    /// The limits that apply if the question is approved.
    pub totals: MeterAmounts,
}

/// The latest question in which a task asked whether to raise a rule's budget.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RuleQuestion {
    /// The question is unanswered. Contains its id and its expiry time.
    Open(String, Timestamp),
    /// The question with this id was approved.
    Granted(String),
}

/// The changing state of a task's budget: its increases, its open questions and the tasks that wait
/// for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BudgetState {
    /// How many times the budget has been raised by an approval or changed by the client.
    pub grants: u32,
    /// The totals that were set or approved most recently, and the value of `grants` at that time.
    /// Each later grant has raised every limit by its original amount. Such grants answer the
    /// questions that release 0.2.0 or earlier has asked.
    #[serde(rename = "changed")]
    pub changed_totals: Option<(MeterAmounts, u32)>,
    /// The tasks that are waiting because this budget is spent.
    #[serde(rename = "stopped")]
    pub stopped_tasks: Vec<TaskId>,
    /// The id and expiry time of the open question about this task's own budget.
    pub question: Option<(String, Timestamp)>,
    /// The totals that apply if `question` is approved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requested_totals: Option<MeterAmounts>,
    pub rule_question: Option<RuleQuestion>,
    /// The time at which a request for more budget was declined. The task must then fail. If the
    /// answer was forwarded from the root task, the failure is delayed until this task's timeouts
    /// are next checked.
    #[serde(skip_serializing_if = "is_default")]
    pub declined_at: Option<Timestamp>,
}

impl BudgetState {
    /// Returns the time of the earliest budget timeout. An open question about a budget is due when
    /// it expires. A declined request is due at the time of the refusal, because the task must then
    /// fail.
    #[must_use]
    pub fn due_at(&self) -> Option<Timestamp> {
        let rule_question_expiry = match self.rule_question {
            Some(RuleQuestion::Open(_, at)) => Some(at),
            _ => None,
        };
        self.question
            .iter()
            .map(|(_, at)| *at)
            .chain(rule_question_expiry)
            .chain(self.declined_at)
            .min()
    }
}

fn approval_question(id: String, prompt: String, to: Respondent, task: TaskId) -> TaskQuestion {
    let question = TaskQuestion {
        kind: QuestionKind::Approval,
        to: Some(to),
        ..TaskQuestion::input(id, Some(prompt))
    };
    // Make the question look like a copy of a descendant's question. The task's worker ignores such
    // copies, so it will not mistake the server's question for one that the handler asked.
    question.forwarded(task)
}

/// Builds the question that asks a task's owner whether to raise a rule's budget. End users and
/// other clients can read the prompt, so it does not name the rule.
#[must_use]
pub fn rule_question(task: TaskId, asked_at: Timestamp) -> TaskQuestion {
    let prompt = "This has reached the budget of a rule. Go on?".into();
    approval_question(
        format!("rule-{}", asked_at.unix_ms()),
        prompt,
        Respondent::Owner,
        task,
    )
}

fn invalid_field(field: &'static str, message: &str) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, field, message)
}

impl Budget {
    /// Checks a budget that a child task sets for itself. That budget replaces the inherited
    /// budget, so it must limit every meter (such as `tokens`) that the inherited budget limits.
    /// The meter for prices may be left out, because an inherited limit on prices always stays in
    /// force.
    pub fn check_replaces(&self, inherited: &Self) -> Result<(), Refusal> {
        let unlimited_meter = inherited
            .amounts
            .iter()
            .find(|(meter, _)| *meter != PAID_METER && self.amounts.get(meter).is_none());
        let Some((meter, _)) = unlimited_meter else {
            return Ok(());
        };

        let message = format!(
            "must also include a limit for `{meter}`, because the inherited budget limits that \
             meter"
        );
        Err(invalid_field("budget", &message))
    }

    /// Returns the current limits, including all approved increases and changes.
    #[must_use]
    pub fn total(&self, waits: &BudgetState) -> MeterAmounts {
        let (base, grants_in_base) = match &waits.changed_totals {
            Some((totals, grants_at_change)) => (totals, *grants_at_change),
            None => (&self.amounts, 0),
        };
        let increases = self.amounts.iter().map(|(meter, micros)| {
            (
                meter,
                micros.saturating_mul((waits.grants - grants_in_base).into()),
            )
        });

        base.iter().chain(increases).collect()
    }

    /// Returns the limits after a change by the client. A change cannot add a meter, because usage
    /// has been counted only for the original meters.
    pub fn totals_after_change(
        &self,
        waits: &BudgetState,
        change: &BudgetChange,
    ) -> Result<MeterAmounts, Refusal> {
        let new_limits = &change.budget;
        new_limits.check_budget("budget")?;
        if new_limits.is_empty()
            || new_limits
                .iter()
                .any(|(meter, _)| self.amounts.get(meter).is_none())
        {
            return Err(invalid_field(
                "budget",
                "must change an existing limit, and cannot add a new one. For example, you cannot add \
                 `cost` to a budget that limits only `tokens`",
            ));
        }

        Ok(self
            .total(waits)
            .iter()
            .map(|(meter, old)| (meter, new_limits.get(meter).unwrap_or(old)))
            .collect())
    }

    /// Returns whether the budget is spent, so that no further step may begin. The limit on prices
    /// (`@paid`) is ignored here, because that limit only prevents the creation of tasks that have
    /// a price.
    #[must_use]
    pub fn is_spent(&self, used: &MeterAmounts, waits: &BudgetState) -> bool {
        self.total(waits).iter().any(|(meter, max)| {
            meter != PAID_METER && used.get(meter).is_some_and(|used| used >= max)
        })
    }

    /// Returns how much an approval adds to each limit that is reached. A limit grows by its
    /// original amount. For a purchase, only `@paid` grows, and by enough to pay the price.
    fn increase(
        &self,
        total: &MeterAmounts,
        used: &MeterAmounts,
        is_for_purchase: bool,
    ) -> MeterAmounts {
        let mut increase = MeterAmounts::default();
        for (meter, original) in self.amounts.iter() {
            let excess = used.get(meter).unwrap_or(0) - total.get(meter).unwrap_or(0);
            let is_paid_meter = meter == PAID_METER;
            if is_for_purchase && is_paid_meter {
                increase.add(meter.to_owned(), original.max(excess));
            } else if !is_for_purchase && !is_paid_meter && excess >= 0 {
                increase.add(meter.to_owned(), original);
            }
        }
        increase
    }

    /// Builds the request for more budget. If a purchase has reached the budget, `used` includes its
    /// price. Returns `None` unless `if_spent` is `Ask`.
    #[must_use]
    pub fn increase_request(
        &self,
        root: TaskId,
        waits: &BudgetState,
        used: &MeterAmounts,
        purchase: Option<&BlockedPurchase>,
    ) -> Option<BudgetIncreaseRequest> {
        if self.if_spent != IfSpent::Ask {
            return None;
        }

        let total = self.total(waits);
        let increase = self.increase(&total, used, purchase.is_some());
        let totals: MeterAmounts = total.iter().chain(increase.iter()).collect();
        let reached_limits: MeterAmounts = total
            .iter()
            .filter(|(meter, _)| increase.get(meter).is_some())
            .collect();
        let raised_limits: MeterAmounts = reached_limits.iter().chain(increase.iter()).collect();

        let is_within = |user_max: &MeterAmounts| {
            raised_limits
                .iter()
                .all(|(meter, limit)| Some(limit) <= user_max.get(meter))
        };
        let respondent = if self.user_max.as_ref().is_some_and(is_within) {
            Respondent::Client
        } else {
            Respondent::Owner
        };

        let prompt = match purchase {
            Some(BlockedPurchase { seller, price }) => format!(
                "Paying {price} to {seller} would exceed the budget ({reached_limits}). Raise the \
                 budget ({raised_limits}) and pay?"
            ),
            None => format!("This has reached its budget ({reached_limits}). Go on?"),
        };
        // The numbers are included so that a web page can write its own prompt.
        let extra = Some(Json::from_value(
            &json!({ "budget": { "total": total, "more": increase } }),
        ));
        let question = approval_question(
            format!("budget-{}", waits.grants + 1),
            prompt,
            respondent,
            root,
        );
        Some(BudgetIncreaseRequest {
            question: TaskQuestion { extra, ..question },
            totals,
        })
    }
}

/// Returns the error of a task whose request for more budget was not approved.
#[must_use]
pub fn budget_declined_error() -> Json {
    Json::from_value(
        &json!({ "type": BUDGET_SPENT, "message": "the budget is spent, and no increase was approved" }),
    )
}

/// A request to raise a rule's budget. One task asks on behalf of all tasks that share the budget.
/// The request is valid only while the rule's limit is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleIncreaseRequest {
    pub task: TaskId,
    #[serde(rename = "at")]
    pub asked_at: Timestamp,
    /// The rule's limit when the question was asked, in millionths.
    pub limit: i64,
    #[serde(rename = "until")]
    pub expires_at: Timestamp,
}

impl RuleIncreaseRequest {
    #[must_use]
    pub fn question(&self) -> TaskQuestion {
        rule_question(self.task, self.asked_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requested(fields: &str) -> Result<Option<Budget>, Refusal> {
        Budget::from_request(
            &serde_json::from_str(&format!(r#"{{"capability":"a",{fields}}}"#)).unwrap(),
        )
    }

    #[test]
    fn the_end_user_is_asked_only_while_a_yes_stays_within_their_ceiling() {
        let budget =
            requested(r#""budget":{"cost":0.5},"if_spent":"ask","user_budget_max":{"cost":1.5}"#);
        let budget = budget.unwrap().unwrap();
        let asked = [0, 1, 2].map(|grants| {
            let waits = BudgetState {
                grants,
                ..BudgetState::default()
            };
            let used = budget.total(&waits);
            budget
                .increase_request(TaskId::from_bytes([1; 16]), &waits, &used, None)
                .unwrap()
                .question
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
        let waits = BudgetState {
            grants: 1,
            ..BudgetState::default()
        };
        let changed =
            |text| budget.totals_after_change(&waits, &serde_json::from_str(text).unwrap());
        assert!(
            changed(r#"{"budget":{"images":5}}"#).is_err() && changed(r#"{"budget":{}}"#).is_err()
        );

        let changed = Some((changed(r#"{"budget":{"cost":5}}"#).unwrap(), 2));
        let waits = BudgetState {
            grants: 3,
            changed_totals: changed,
            ..BudgetState::default()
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
