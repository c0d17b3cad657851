//! Validates the queue options and the budget in a request for a task.
//!
//! The *audience* says whose agents may claim a task that names no provider.

use std::ops::RangeInclusive;

use super::TaskRequest;
use super::amounts::PAID_METER;
use super::budget::{Budget, IfSpent};
use super::charges::Charges;
use super::policy::{DEADLINE_MS_DEFAULT, DEADLINE_MS_MAX, ExplicitOptions, JobPolicy};
use super::queue_record::{Priority, QueueAudience, QueueOptions, QueueRecord};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, UserId};
use crate::base::json::Json;
use crate::base::time::{DAY_MS, Timestamp};

pub(crate) const DELAY_MS_RANGE: RangeInclusive<i64> = 0..=30 * DAY_MS;

pub(crate) const LEASE_MS_RANGE: RangeInclusive<i64> = 5_000..=3_600_000;

const AGENTS_MAX: usize = 100;

impl QueueRecord {
    /// Builds the queue record (the stored queue options and state) for a new task.
    pub fn from_request(
        request: &TaskRequest,
        owner: Option<UserId>,
        now: Timestamp,
    ) -> Result<Box<Self>, Refusal> {
        let TaskRequest {
            delay_ms,
            deadline_ms,
            tries_max,
            lease_ms,
            quiet_ms,
            review_ms,
            ..
        } = *request;

        if request.has_hard_deadline() && deadline_ms.is_none() {
            return Err(invalid_field("hard_deadline", "requires `deadline_ms`"));
        }

        let has_named_provider = request.provider_agent_id.is_some();
        let priority = match request.priority.as_ref().map(normalized_keyword).as_deref() {
            Some("urgent") => Priority::Urgent,
            Some("idle") => Priority::Idle,
            None | Some("normal") => Priority::Normal,
            // If the request names a provider, treat an unknown value as normal priority. Clients
            // that send tasks to a specific provider may use `priority` for their own purposes.
            Some(_) if has_named_provider => Priority::Normal,
            Some(_) => {
                return Err(invalid_field(
                    "priority",
                    "must be \"urgent\", \"normal\" or \"idle\"",
                ));
            }
        };

        let budget = Budget::from_request(request)?;
        // With `up_to`, the task is paid by usage, up to that amount.
        let charges = request.up_to.map(|_| Charges::default());
        // If a child is created with `stream`, its parent relays the child's output. So a waiting
        // parent must be woken as soon as a worker claims the child.
        let wakes_parent = request.stream == Some(true) && request.parent_task_id.is_some();

        let delay_ms = check_range("delay_ms", delay_ms, DELAY_MS_RANGE)?.unwrap_or(0);
        let deadline_ms = check_range("deadline_ms", deadline_ms, 1..=DEADLINE_MS_MAX)?;

        let defaults = JobPolicy::default();
        let policy = JobPolicy {
            has_named_provider,
            may_run_unclaimed: false,
            deadline_at: deadline_ms
                .or((!has_named_provider).then_some(delay_ms + DEADLINE_MS_DEFAULT))
                .map(|ms| now.plus_ms(ms)),
            tries_max: check_range("tries_max", tries_max, 1..=20)?
                .map_or(defaults.tries_max, |tries| tries as u32),
            lease_ms: check_range("lease_ms", lease_ms, LEASE_MS_RANGE)?,
            quiet_ms: check_range("quiet_ms", quiet_ms, 10_000..=DAY_MS)?
                .unwrap_or(defaults.quiet_ms),
            review_ms: check_range("review_ms", review_ms, DELAY_MS_RANGE)?.unwrap_or(0),
            explicit_options: ExplicitOptions {
                tries: tries_max.is_some(),
                deadline: deadline_ms.is_some(),
                hard_deadline: request.has_hard_deadline(),
            },
        };

        let (audience, agents, min_reputation) = match request.provider_agent_id {
            Some(provider) => (QueueAudience::Provider(provider), None, None),
            None => (
                QueueAudience::parse(request.audience.as_ref(), owner)?,
                request.agents.as_ref().map(parse_agent_ids).transpose()?,
                request.min_reputation,
            ),
        };
        if min_reputation.is_some_and(|minimum| !(0.0..=5.0).contains(&minimum)) {
            return Err(invalid_field(
                "min_reputation",
                "must be a number from 0 to 5",
            ));
        }

        let mut record = Self::new(
            QueueOptions {
                audience,
                agents,
                min_reputation,
                priority,
                policy,
                budget,
            },
            now.plus_ms(delay_ms),
        );

        record.agreement = request.agreement_id;
        record.charges = charges;
        record.wakes_parent = wakes_parent;
        Ok(record)
    }
}

impl TaskRequest {
    #[must_use]
    pub fn has_hard_deadline(&self) -> bool {
        self.hard_deadline == Some(true)
    }

    /// Returns whether only the agents of the client's owner may claim the task from a queue.
    #[must_use]
    pub fn is_for_own_agents(&self) -> bool {
        self.audience
            .as_ref()
            .is_none_or(|audience| normalized_keyword(audience) == "owner")
    }
}

impl QueueAudience {
    fn parse(value: Option<&Json>, owner: Option<UserId>) -> Result<Self, Refusal> {
        let keyword = value.map_or_else(|| "owner".into(), normalized_keyword);
        match keyword.as_str() {
            "anybody" | "everybody" => Ok(Self::Anybody),
            "owner" => owner.map(Self::Owner).ok_or_else(|| {
                let message = "your agent has no owner, so you must specify who may run the task. To \
                 choose one agent, set `provider_agent_id`. Otherwise, set `audience` to \
                 \"anybody\" or a team's id";
                invalid_field(if value.is_some() { "audience" } else { "provider_agent_id" }, message)
            }),
            id => id
                .parse()
                .map(Self::Team)
                .map_err(|_| invalid_field("audience", "must be \"owner\", \"anybody\" or a team's id")),
        }
    }
}

impl Budget {
    pub fn from_request(request: &TaskRequest) -> Result<Option<Self>, Refusal> {
        let if_spent = request.if_spent.unwrap_or_default();
        let user_max = request.user_budget_max.clone();
        let Some(amounts) = request.budget.clone() else {
            if request.if_spent.is_some() || user_max.is_some() {
                return Err(invalid_field("budget", "is missing"));
            }
            return Ok(None);
        };

        amounts.check_budget("budget")?;
        if amounts.is_empty() || amounts.iter().any(|(_, micros)| micros == 0) {
            return Err(invalid_field(
                "budget",
                "must contain amounts above 0, such as {\"cost\": \"0.50\"}",
            ));
        }

        let price = request.price.or(request.up_to).unwrap_or_default();
        if amounts
            .get(PAID_METER)
            .is_some_and(|max| price.micros() > max)
        {
            return Err(invalid_field(
                "budget",
                format!(
                    "is too low to pay for this task. Raise the budget's `{PAID_METER}` limit to at least the \
                     task's price"
                ),
            ));
        }

        if let Some(user_max) = &user_max {
            user_max.check_budget("user_budget_max")?;
            if if_spent != IfSpent::Ask {
                return Err(invalid_field(
                    "user_budget_max",
                    "is allowed only when `if_spent` is \"ask\"",
                ));
            }

            if amounts
                .iter()
                .any(|(meter, _)| user_max.get(meter).is_none())
            {
                return Err(invalid_field(
                    "user_budget_max",
                    "must have an amount for every meter in `budget`",
                ));
            }
        }

        Ok(Some(Self {
            amounts,
            if_spent,
            user_max,
        }))
    }
}

fn parse_agent_ids(value: &Json) -> Result<Vec<AgentId>, Refusal> {
    let agents = value
        .parse::<Vec<AgentId>>()
        .ok()
        .filter(|agents| (1..=AGENTS_MAX).contains(&agents.len()));
    agents.ok_or_else(|| invalid_field("agents", format!("must have 1 to {AGENTS_MAX} agent ids")))
}

/// If `value` is a string, trims it and converts it to lower case. Returns an empty string for any
/// other JSON value.
fn normalized_keyword(value: &Json) -> String {
    value
        .parse::<String>()
        .unwrap_or_default()
        .trim()
        .to_lowercase()
}

pub(crate) fn invalid_field(field: &'static str, message: impl Into<String>) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, field, message)
}

/// Returns the value unchanged if it is absent or within the range.
pub(crate) fn check_range(
    field: &'static str,
    value: Option<i64>,
    range: RangeInclusive<i64>,
) -> Result<Option<i64>, Refusal> {
    if value.is_none_or(|number| range.contains(&number)) {
        return Ok(value);
    }

    Err(invalid_field(
        field,
        format!(
            "must be a whole number from {} to {}",
            range.start(),
            range.end()
        ),
    ))
}
