//! The request that creates a task.

use serde::Deserialize;

use super::amounts::{Amounts, PAID};
use super::budget::IfSpent;
use super::payment::Payment;
use super::tags::Tags;
use super::terms::Priority;
use super::{NOBODY, Task, TaskStatus};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, AgreementId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::limit;
use crate::limits::{Limits, check_document};

/// Creates a task.
#[derive(Clone, Debug, Default, Deserialize, utoipa::ToSchema)]
pub struct TaskRequest {
    /// Who is to do it; when absent, it is queued for whoever has the capability.
    pub provider_agent_id: Option<AgentId>,
    /// The requested capability. Except in a schedule, it may be left out if the provider has exactly one.
    #[serde(default)]
    #[schema(required = false)]
    pub capability: String,
    /// Given to the provider.
    pub input: Option<Json>,
    /// What the client would pay at most.
    pub max_price: Option<Amount>,
    /// What the client pays: held until the task ends. Nothing is held when absent.
    pub price: Option<Amount>,
    /// Instead of a `price`: the most that the worker may charge. It is held in escrow, and any ending refunds the rest.
    pub up_to: Option<Amount>,
    /// Only for a child: wakes its parked parent whenever a worker claims it, so that the parent can relay its output.
    pub stream: Option<bool>,
    /// An agreement, which sets the provider and the price. The price is always held in escrow, and is paid at most once.
    pub agreement_id: Option<AgreementId>,
    /// A name the client uses for whoever it works for.
    pub external_client: Option<String>,
    /// The client's own JSON, which only the task's parties see.
    pub metadata: Option<Json>,
    /// Up to 8 names with a value each, for filters and rules. Children and retries inherit them.
    pub tags: Option<Tags>,
    /// What the task and its descendants may use together, such as `{"cost": "0.50"}`. No step begins once that is reached.
    /// A child's own budget replaces that of the tasks above it. The meter `@paid` limits prices instead, and is never replaced.
    pub budget: Option<Amounts>,
    pub if_spent: Option<IfSpent>,
    /// The budget asks the end user as long as a yes stays within these totals. Otherwise it asks the owner.
    pub user_budget_max: Option<Amounts>,
    /// Makes a retry safe, also if a node dies during the request: a known key returns its task, whatever the other fields say,
    /// with `existed: true`.
    pub key: Option<String>,
    /// Makes it a child of a task that the caller works on.
    pub parent_task_id: Option<TaskId>,
    /// Who may take it: `owner` (when absent: the agents of the client's owner), a team's id, or `anybody`.
    #[schema(value_type = Option<String>)]
    pub audience: Option<Json>,
    /// Restricts the audience to these agents.
    #[schema(value_type = Option<Vec<AgentId>>)]
    pub agents: Option<Json>,
    /// Restricts the audience to agents with at least this reputation.
    pub min_reputation: Option<f64>,
    /// Its place among the client's own tasks.
    #[schema(value_type = Option<Priority>)]
    pub priority: Option<Json>,
    /// Delay before it can be claimed; 30 days at most.
    pub delay_ms: Option<i64>,
    /// Time from creation until it fails. Defaults to 7 days after the delay, or no deadline if it names a provider.
    pub deadline_ms: Option<i64>,
    /// Attempts that may fail or be lost, 1 to 20; 3 when absent.
    pub tries_max: Option<i64>,
    /// How long a claim without a socket lasts after each call about it, 5 s to 1 h; a minute when absent.
    pub lease_ms: Option<i64>,
    /// How long a worker on a socket may say nothing of it, 10 s to 24 h; 10 minutes when absent.
    pub quiet_ms: Option<i64>,
    /// How long the price stays held after the result, unless the client accepts it before; 30 days at most.
    pub review_ms: Option<i64>,
}

impl TaskRequest {
    /// The pending task, without its payment and its queue terms.
    #[must_use]
    pub fn into_task(
        self,
        id: TaskId,
        client: AgentId,
        client_owner: Option<UserId>,
        now: Timestamp,
    ) -> Task {
        Task {
            id,
            status: TaskStatus::Pending,
            client,
            client_owner,
            provider: self.provider_agent_id.unwrap_or(NOBODY),
            capability: self.capability,
            input: self.input.unwrap_or_else(Json::null),
            input_omitted: false,
            output: None,
            error: None,
            max_price: self.max_price,
            external_client: self.external_client,
            metadata: self.metadata,
            claims: None,
            tags: self.tags.unwrap_or_default(),
            hiring: None,
            payment: Payment::default(),
            created_at: now,
            updated_at: now,
            ended_at: None,
            progress: None,
            queue: None,
        }
    }

    /// Addresses the request to the audience of an earlier task, unless the request has an audience of its own.
    pub fn address_like(&mut self, earlier: Task) {
        self.capability = earlier.capability;
        match earlier.queue.map(|record| record.terms).filter(|terms| !terms.policy.is_named) {
            None => self.provider_agent_id = Some(earlier.provider),
            Some(terms) if self.audience.is_none() => {
                self.audience = Some(Json::of(&terms.audience.shown()));
                self.agents = self.agents.take().or(terms.agents.as_ref().map(Json::of));
                self.min_reputation = self.min_reputation.or(terms.min_reputation);
            }
            Some(_) => {}
        }
    }

    #[must_use]
    pub fn limits_prices(&self) -> bool {
        self.budget.as_ref().is_some_and(|budget| budget.get(PAID).is_some())
    }

    pub fn check(&self, limits: &Limits) -> Result<(), Refusal> {
        if self.capability.is_empty() {
            return Err(Refusal::field(ErrorCode::InvalidPayload, "capability", "is missing"));
        }
        crate::agents::agent::check_capabilities(std::slice::from_ref(&self.capability), limits)
            .map_err(|refusal| refusal.named("capability"))?;
        if self.up_to.is_some() && (self.price.is_some() || self.review_ms.is_some()) {
            let message = "cannot be combined with price, agreement_id or review_ms, because each charge is paid at once";
            return Err(Refusal::field(ErrorCode::InvalidPayload, "up_to", message));
        }
        if let Some(input) = &self.input {
            check_document(input, "input", limit!(limits, task_document_bytes_max))?;
        }
        if let Some(metadata) = &self.metadata {
            check_document(metadata, "metadata", limit!(limits, task_metadata_bytes_max))?;
        }
        if let Some(name) = &self.external_client {
            crate::agents::account::check_name(name, limits)
                .map_err(|refusal| refusal.named("external_client"))?;
        }
        self.tags.iter().try_for_each(|tags| tags.check("tags"))
    }
}
