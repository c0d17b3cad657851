//! Validates a task request and builds the task, without storing it.
//!
//! A task's `links` connect it to its parent or its conversation. A request's `audience` says which
//! agents may claim the task.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::position;
use muster_protocol::tasks::record::links::TaskLinks;
use muster_protocol::tasks::record::payment::{Payment, RequestHash};
use muster_protocol::tasks::record::policy::DEADLINE_MS_MAX;
use muster_protocol::tasks::record::prerequisite::Prerequisite;
use muster_protocol::tasks::record::queue_record::{HandoffStage, QueueAudience, QueueRecord};
use muster_protocol::tasks::record::{Task, TaskRequest, TaskView};

use super::admission::TaskAdmission;
use super::traces::TaskTraces;
use crate::context::Context;
use crate::context::settings::TaskSettings;
use crate::queues::{Queues, pool_topic};

/// The task that a request has created. If an earlier request had the same idempotency key, this is
/// the earlier task and `existed` is true.
pub struct CreatedTask {
    pub task: Task,
    pub existed: bool,
}

impl CreatedTask {
    #[must_use]
    pub fn view(&self) -> TaskView<'_> {
        TaskView {
            existed: self.existed,
            ..self.task.client_view()
        }
    }
}

pub struct TaskFactory {
    pub(crate) context: Arc<Context>,
    pub(crate) settings: TaskSettings,
    pub(crate) queues: Arc<Queues>,
    pub(crate) traces: Arc<TaskTraces>,
    pub(crate) admission: Arc<TaskAdmission>,
}

impl TaskFactory {
    /// Checks a request, and builds its task.
    pub(crate) async fn build(
        &self,
        client: &Agent,
        mut request: TaskRequest,
        key: Option<RequestHash>,
        links: Option<TaskLinks>,
    ) -> Result<Task, Refusal> {
        let agreement = request.agreement_id;
        let negotiation_field = if agreement.is_some() {
            Some("agreement_id")
        } else if request.up_to.is_some() {
            Some("up_to")
        } else {
            None
        };
        // Only children and turns have links, so a task with links but no parent is a turn.
        let is_turn = links.as_ref().is_some_and(|links| links.parent().is_none());
        if is_turn && let Some(field) = negotiation_field {
            let message = "cannot be used for a conversation turn. To use a negotiated price, submit a task \
                 outside the conversation";
            return Err(Refusal::field(ErrorCode::InvalidPayload, field, message));
        }

        let needs_defaults = agreement.is_some() || request.capability.is_empty();
        let loaded_provider = if needs_defaults {
            Box::pin(self.fill_in_defaults(client, &mut request)).await?
        } else {
            None
        };

        request.check(&self.context.limits)?;

        let is_own_child =
            request.parent_task_id.is_some() && request.provider_agent_id == Some(client.id);
        let provider = if is_own_child {
            Some(client.clone())
        } else if let Some(loaded_provider) = loaded_provider {
            Some(*loaded_provider)
        } else {
            Box::pin(
                self.admission
                    .load_optional_provider(client, request.provider_agent_id),
            )
            .await?
        };

        if let Some(provider) = &provider {
            self.admission
                .require_capabilities(provider, &request.capability)?;
        }

        let payment = self
            .admission
            .payment_for_request(provider.as_ref(), client, &request)
            .await?;
        let payment = Payment {
            request_hash: key,
            ..payment
        };

        let now = self.context.environment.now();
        let mut queue = QueueRecord::from_request(&request, client.owner, now)?;
        if let Some(links) = links {
            queue.links = links;
        }

        let mut task = Task {
            payment,
            queue,
            ..self.new_task(client, request, now)
        };
        self.admit_to_queue(&mut task, provider.as_ref()).await?;

        if let Some(provider) = &provider {
            self.admission.require_price(provider, &task)?;
        }
        Ok(task)
    }

    /// Copies the terms of the request's agreement into the request. If the request names no
    /// capability and the provider has only one, the request also gets that capability. Returns the
    /// provider if this function had to load it.
    async fn fill_in_defaults(
        &self,
        client: &Agent,
        request: &mut TaskRequest,
    ) -> Result<Option<Box<Agent>>, Refusal> {
        let agreement = match request.agreement_id {
            Some(id) => Some(self.admission.load_agreement(client, id).await?),
            None => None,
        };
        if let Some(agreement) = &agreement {
            request.apply_agreement(agreement)?;
        }

        let Some(provider) = request.provider_agent_id.filter(|id| *id != client.id) else {
            return Ok(None);
        };

        let provider = self.admission.load_provider(client, provider).await?;
        if request.capability.is_empty()
            && let [only] = provider.capabilities.as_slice()
        {
            request.capability.clone_from(only);
        }

        if let Some(agreement) = &agreement {
            request.check_discount(agreement, &provider.handlers)?;
        }
        Ok(Some(Box::new(provider)))
    }

    /// Builds the task for a handoff, without storing it. Its price is always held in escrow. The
    /// caller must still pass the task to [`Self::admit_to_queue`].
    ///
    /// # Errors
    /// Fails if the price exceeds the client's maximum.
    pub(crate) async fn build_for_handoff(
        &self,
        client: &Agent,
        request: TaskRequest,
    ) -> Result<Task, Refusal> {
        let payment = self
            .admission
            .escrow_payment(request.price, request.max_price)
            .await?;
        request.provider_agent_id.ok_or(ErrorCode::Internal)?;

        let mut task = Task {
            payment,
            ..self.new_task(client, request, self.context.environment.now())
        };
        // The recipient's workers may claim the task only after the recipient has accepted it.
        task.queue.handoff = Some(HandoffStage::Offered);
        Ok(task)
    }

    pub(crate) fn new_id(&self, now: Timestamp) -> TaskId {
        TaskId::new(now, self.context.environment.id_entropy())
    }

    pub(crate) fn new_task(&self, client: &Agent, request: TaskRequest, now: Timestamp) -> Task {
        let mut task = request.into_task(self.new_id(now), client.id, client.owner, now);
        self.traces.begin(&mut task);
        task
    }

    /// Returns the deadline of a task that names a provider and can start at `start`, or `None` if
    /// the settings have no default deadline.
    pub(crate) fn default_deadline(&self, start: Timestamp) -> Option<Timestamp> {
        let deadline_ms = i64::try_from(self.settings.deadline_default_ms)
            .unwrap_or(i64::MAX)
            .min(DEADLINE_MS_MAX);
        (deadline_ms > 0).then(|| start.plus_ms(deadline_ms))
    }

    /// Returns whether an agent is not known to ask for claims, as the libraries' workers do.
    pub(crate) fn may_run_unclaimed(&self, provider: &Agent) -> bool {
        provider.handlers.is_empty()
            && !self
                .context
                .pubsub
                .has_subscribers(&pool_topic(provider.id))
    }

    /// Checks a new task's audience, counts the task against its owner's quota, and completes its
    /// record. `provider` is the agent that the task names, if any.
    ///
    /// Call this once for each task, after its tags and links are set, because the rules depend on
    /// them.
    pub(crate) async fn admit_to_queue(
        &self,
        task: &mut Task,
        provider: Option<&Agent>,
    ) -> Result<(), Refusal> {
        if let QueueAudience::Team(team) = task.queue.options.audience {
            match self.context.store.team(team).await.map_err(Refusal::from) {
                Ok(team) if team.has_member(task.client) => {}
                Err(refusal) if refusal.code.retryable() => return Err(refusal),
                _ => {
                    return Err(Refusal::field(
                        ErrorCode::NotFound,
                        "audience",
                        "the team does not exist, or you are not a member",
                    ));
                }
            }
        }

        self.queues.quota.admit(position::quota_key(task)).await?;

        let default_deadline = self.default_deadline(task.queue.available_at);
        let may_run_unclaimed = provider.is_some_and(|provider| self.may_run_unclaimed(provider));
        let policy = &mut task.queue.options.policy;
        policy.deadline_at = policy.deadline_at.or(default_deadline);
        policy.may_run_unclaimed = may_run_unclaimed;

        if may_run_unclaimed {
            let rules = self.context.store.rulebook().await?;
            if rules.limits_running(task, task.created_at) {
                task.set_prerequisite(Prerequisite::Rules);
            }
        }
        Ok(())
    }
}
