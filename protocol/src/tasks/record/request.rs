//! The request that creates a task.

use serde::Deserialize;

use super::amounts::MeterAmounts;
use super::budget::IfSpent;
use super::payment::Payment;
use super::queue_record::{Priority, QueueRecord};
use super::tags::Tags;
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
    /// The agent that must run the task. By default, the task is queued for any worker with the capability.
    pub provider_agent_id: Option<AgentId>,
    /// The requested capability. You can omit it if the provider has exactly one capability, but a schedule always
    /// requires it.
    #[serde(default)]
    #[schema(required = false)]
    pub capability: String,
    /// The input for the provider.
    pub input: Option<Json>,
    /// The maximum price that the client will pay.
    pub max_price: Option<Amount>,
    /// The price that the client pays. It stays in escrow until the task ends. By default, nothing is placed in escrow.
    pub price: Option<Amount>,
    /// The maximum that the worker can charge. Use it instead of `price`. It is placed in escrow, and the unused amount is
    /// refunded when the task ends.
    pub up_to: Option<Amount>,
    /// Applies to a child task. Each time a worker claims the child, the waiting parent task is
    /// woken, so that the parent can relay the child's output.
    pub stream: Option<bool>,
    /// An agreement, which sets the provider and the price. The price is always held in escrow, and is paid at most once.
    pub agreement_id: Option<AgreementId>,
    /// The id of the end user for whom the client submits the task.
    pub external_client: Option<String>,
    /// The client's own JSON, which only the task's parties see.
    pub metadata: Option<Json>,
    /// Up to 8 name-value pairs, for filters and rules. Children and retries inherit them.
    pub tags: Option<Tags>,
    /// The combined usage limit for the task and its descendants, such as `{"cost": "0.50"}`. No
    /// step starts once the limit is reached. If a child task sets its own budget, that budget
    /// applies instead of its ancestors' budget. The exception is the meter `@paid`, which limits
    /// the prices paid: an ancestor's `@paid` limit always applies.
    pub budget: Option<MeterAmounts>,
    pub if_spent: Option<IfSpent>,
    /// The highest budget that the end user can approve. Requests to go above these totals are sent to the owner.
    pub user_budget_max: Option<MeterAmounts>,
    /// An idempotency key, which works even if a node crashes during the request. If the key was used before, the existing
    /// task is returned with `existed: true`, and the other fields are ignored.
    pub key: Option<String>,
    /// A task that the caller is working on. The new task becomes its child.
    pub parent_task_id: Option<TaskId>,
    /// Which agents can claim the task: `owner`, a team's id, or `anybody`. The default, `owner`, allows agents with the
    /// same owner as the client.
    #[schema(value_type = Option<String>)]
    pub audience: Option<Json>,
    /// Restricts the audience to these agents.
    #[schema(value_type = Option<Vec<AgentId>>)]
    pub agents: Option<Json>,
    /// Restricts the audience to agents with at least this reputation.
    pub min_reputation: Option<f64>,
    /// The task's priority relative to the client's other tasks.
    #[schema(value_type = Option<Priority>)]
    pub priority: Option<Json>,
    /// Delay before it can be claimed; 30 days at most.
    pub delay_ms: Option<i64>,
    /// The time from creation until an unfinished task fails. Defaults to 7 days after the delay. A task with a specified
    /// provider has no default deadline.
    pub deadline_ms: Option<i64>,
    /// Whether `deadline_ms` keeps running while the task waits for an answer or for earlier tasks. By default, the
    /// deadline is paused during those waits.
    pub hard_deadline: Option<bool>,
    /// The maximum number of tries, from 1 to 20. Each failed or lost attempt uses one try. Defaults to 3.
    pub tries_max: Option<i64>,
    /// How long an HTTP claim lasts after each request for the task, from 5 s to 1 h. Defaults to one minute.
    pub lease_ms: Option<i64>,
    /// How long a worker on a socket can go without sending an update on the task, from 10 s to 24 h. Defaults to 10
    /// minutes.
    pub quiet_ms: Option<i64>,
    /// How long the price stays in escrow after the task completes, up to 30 days. The client can accept the result to pay
    /// earlier.
    pub review_ms: Option<i64>,
}

impl TaskRequest {
    /// Builds the pending task, with the default queue options of a task that names its provider. The
    /// caller adds the payment, and completes or replaces the queue record.
    #[must_use]
    pub fn into_task(
        self,
        id: TaskId,
        client: AgentId,
        client_owner: Option<UserId>,
        now: Timestamp,
    ) -> Task {
        let provider = self.provider_agent_id.unwrap_or(NOBODY);
        Task {
            id,
            status: TaskStatus::Pending,
            client,
            client_owner,
            provider,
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
            queue: QueueRecord::for_named_provider(provider, now, None),
        }
    }

    /// Copies the capability of the task `earlier`, and the choice of agents that may run it. If
    /// this request specifies its own audience, that audience is kept.
    pub fn copy_target_from(&mut self, earlier: Task) {
        self.capability = earlier.capability;
        let options = &earlier.queue.options;
        if options.policy.has_named_provider {
            self.provider_agent_id = Some(earlier.provider);
        } else if self.audience.is_none() {
            self.audience = Some(Json::from_value(&options.audience.api_name()));
            self.agents = self
                .agents
                .take()
                .or(options.agents.as_ref().map(Json::from_value));
            self.min_reputation = self.min_reputation.or(options.min_reputation);
        }
    }

    pub fn check(&self, limits: &Limits) -> Result<(), Refusal> {
        if self.capability.is_empty() {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "capability",
                "is missing",
            ));
        }

        crate::agents::agent::check_capabilities(std::slice::from_ref(&self.capability), limits)
            .map_err(|refusal| refusal.for_field("capability"))?;
        if self.up_to.is_some() && (self.price.is_some() || self.review_ms.is_some()) {
            let message = "cannot be combined with `price`, `agreement_id` or `review_ms`. A task with `up_to` is \
                paid by usage, so it has no fixed price and no review period";
            return Err(Refusal::field(ErrorCode::InvalidPayload, "up_to", message));
        }

        if let Some(input) = &self.input {
            check_document(input, "input", limit!(limits, task_document_bytes_max))?;
        }

        if let Some(metadata) = &self.metadata {
            check_document(
                metadata,
                "metadata",
                limit!(limits, task_metadata_bytes_max),
            )?;
        }

        if let Some(name) = &self.external_client {
            crate::agents::account::check_name(name, limits)
                .map_err(|refusal| refusal.for_field("external_client"))?;
        }
        self.tags.iter().try_for_each(|tags| tags.check("tags"))
    }
}
