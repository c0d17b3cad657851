//! Creates, retries and lists hirings. A hiring is a request to `POST /agents/<did>/hire`, which
//! gives one agent a task at that agent's listed price.
//!
//! The task's provider is the hired agent. `up_to` (a maximum price) and `agreement_id` (a
//! negotiated price) are alternatives to a fixed price.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{HiringId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::tasks::hiring::{FailureReason, HireRequest, Hiring, HiringStatus};
use muster_protocol::tasks::record::payment::{Payment, RequestHash};
use muster_protocol::tasks::record::{Task, TaskMessage, TaskRequest, TaskStatus};
use muster_store::types::{ChildOrigin, HiringFilter, PageRequest, ResultPage};
use muster_store::{StoreError, StoreResult};
use serde_json::json;

use super::admission::TaskAdmission;
use super::announcer::TaskAnnouncer;
use super::children::ChildTasks;
use super::factory::TaskFactory;
use super::submitter::Submitter;
use crate::context::Context;
use crate::presence::online::OnlineTracker;
use crate::queues::Submission;

/// How often to check whether an agent has reconnected.
const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(25);

pub struct Hirings {
    pub(crate) context: Arc<Context>,
    pub(crate) online: Arc<OnlineTracker>,
    pub(crate) announcer: Arc<TaskAnnouncer>,
    pub(crate) admission: Arc<TaskAdmission>,
    pub(crate) factory: Arc<TaskFactory>,
    pub(crate) submitter: Arc<Submitter>,
    pub(crate) children: Arc<ChildTasks>,
}

impl Hirings {
    /// Creates a hiring and its task. If the request names no price, the agent's listed price
    /// applies. Hiring an offline agent requires the request to set `queue`. Without `queue`, the
    /// hiring is stored as failed.
    ///
    /// # Errors
    /// Fails for the same reasons as `Submitter::create`.
    pub async fn hire(
        &self,
        user: Option<UserId>,
        client: &Agent,
        agent: &Agent,
        request: HireRequest,
        key: Option<RequestHash>,
    ) -> Result<(Hiring, Task), Refusal> {
        let refusal = match Box::pin(self.create(user, client, agent, request, key)).await {
            Ok(created) => return Ok(created),
            Err(refusal) => refusal,
        };

        let task = self.admission.earlier_task_or(key, refusal.clone()).await?;
        let hiring = task.hiring.ok_or(refusal)?;
        Ok((self.context.store.hiring(hiring).await?, task))
    }

    async fn create(
        &self,
        user: Option<UserId>,
        client: &Agent,
        agent: &Agent,
        request: HireRequest,
        key: Option<RequestHash>,
    ) -> Result<(Hiring, Task), Refusal> {
        let unsupported_field = if request.agreement_id.is_some() {
            Some("agreement_id")
        } else if request.up_to.is_some() {
            Some("up_to")
        } else {
            None
        };
        if let Some(field) = unsupported_field {
            let message = "cannot be used when you hire an agent. To use this field, create a task with POST /api/v1/tasks";
            return Err(Refusal::field(ErrorCode::InvalidPayload, field, message));
        }

        let parent = request.parent_task_id;
        let may_queue = request.queue || parent.is_some();
        let capability = agent.capabilities.first().map_or("task", String::as_str);
        let offered_price = request.price;
        let request = request.into_task_request(agent.id, capability);
        let price = offered_price
            .or(agent.handlers.options_for(&request.capability).price)
            .or(Some(agent.default_price()));
        let request = TaskRequest { price, ..request };
        request.check(&self.context.limits)?;

        let agent = self.admission.load_provider(client, agent.id).await?;
        if !agent.capabilities.is_empty() || !agent.handlers.is_empty() {
            self.admission
                .require_capabilities(&agent, &request.capability)?;
        }

        self.wait_for_reconnect(&agent, may_queue).await;
        let now = self.context.environment.now();
        let id = HiringId::new(now, self.context.environment.id_entropy());
        let payment = self
            .admission
            .payment_for_request(Some(&agent), client, &request)
            .await?;
        let payment = Payment {
            request_hash: key,
            ..payment
        };

        let mut task = Task {
            hiring: Some(id),
            payment,
            ..self.factory.new_task(client, request, now)
        };
        // If a running task makes the request, the new task becomes its child.
        if let Some(parent) = parent {
            Box::pin(self.children.adopt(client, parent, &mut task)).await?;
        }

        self.admit(&agent, &mut task, may_queue).await?;
        let hiring = Hiring {
            id,
            user: user.or(client.owner),
            client: client.id,
            agent: agent.id,
            agent_did: agent.did,
            task: task.id,
            status: HiringStatus::from(task.status),
            created_at: task.created_at,
            updated_at: task.created_at,
        };

        let mut submission = Submission::from(task);
        let (earlier, position) = submission
            .store_with(|submission| Box::pin(self.store_hiring(&hiring, submission.task)))
            .await?;
        let task = Arc::unwrap_or_clone(submission.task);

        if let Some(existing_task) = earlier {
            let hiring = existing_task.hiring.ok_or(ErrorCode::Internal)?;
            return Ok((self.context.store.hiring(hiring).await?, existing_task));
        }

        self.announce(&hiring, &task, position);
        Ok((hiring, task))
    }

    /// Stores a new hiring with its task. Returns the earlier task, if a request with the same
    /// idempotency key has created one, and the new task's position in its lane, if that is known.
    async fn store_hiring(
        &self,
        hiring: &Hiring,
        task: Arc<Task>,
    ) -> Result<(Option<Task>, Option<i64>), Refusal> {
        if task.parent().is_some() {
            let origin = ChildOrigin::Hiring(hiring.clone());
            let earlier =
                Box::pin(self.children.submit_adopted(Task::clone(&task), origin)).await?;
            return Ok((earlier, None));
        }

        let store = &self.context.store;
        let stored = store
            .create_task(Task::clone(&task), Some(hiring.clone()))
            .await;
        let position = stored.as_ref().ok().copied().flatten();
        let earlier = self
            .submitter
            .existing_task_on_conflict(&task, stored.map(|_| ()))
            .await?;
        Ok((earlier, position))
    }

    /// Retries a failed or cancelled hiring with a new task that has the same content.
    ///
    /// # Errors
    /// Fails if the hiring is neither failed nor cancelled, or if the agent can no longer be hired.
    pub async fn retry(
        &self,
        client: &Agent,
        hiring: &Hiring,
        may_queue: bool,
    ) -> Result<(Hiring, Task), Refusal> {
        hiring.status.check_retry()?;
        let previous_task = self.context.store.task(hiring.task).await?;
        if previous_task.parent().is_some() {
            let message = "this endpoint cannot retry a child task. Use POST /api/v1/tasks/<id>/retry instead";
            return Err(Refusal::with_message(ErrorCode::HiringNotActive, message));
        }

        let agent = self.admission.load_provider(client, hiring.agent).await?;
        self.wait_for_reconnect(&agent, may_queue).await;
        let payment = self
            .admission
            .payment_for_request(Some(&agent), client, &previous_task.payment_request())
            .await?;

        let now = self.context.environment.now();
        let mut task = Task {
            payment,
            ..previous_task.retry(self.factory.new_id(now), now)
        };
        self.admit(&agent, &mut task, may_queue).await?;

        let mut submission = Submission::from(task);
        let hiring = submission
            .store_with(|submission| self.store_retry(hiring.id, submission.task))
            .await?;
        let task = Arc::unwrap_or_clone(submission.task);
        self.announce(&hiring, &task, None);
        Ok((hiring, task))
    }

    async fn store_retry(&self, hiring: HiringId, task: Arc<Task>) -> Result<Hiring, Refusal> {
        match self
            .context
            .store
            .retry_hiring(hiring, Task::clone(&task))
            .await
        {
            Err(StoreError::Conflict) => Err(ErrorCode::HiringNotActive.into()),
            stored => Ok(stored?),
        }
    }

    /// If the agent has just lost its connection, waits briefly for it to reconnect. The agent's
    /// node may only have restarted, or its network may have changed.
    async fn wait_for_reconnect(&self, agent: &Agent, may_queue: bool) {
        let is_missing = || !may_queue && !self.online.contains(agent.id);
        while is_missing()
            && self
                .online
                .is_in_grace_period(agent, self.context.limits.agent_return_ms)
        {
            tokio::time::sleep(RECONNECT_POLL_INTERVAL).await;
        }
    }

    /// Checks the price and the quotas of a new task. If the agent is offline and the task may not
    /// wait for it, marks the task as failed. Such a task never enters a queue.
    async fn admit(&self, agent: &Agent, task: &mut Task, may_queue: bool) -> Result<(), Refusal> {
        self.admission.require_price(agent, task)?;
        let stays_open = may_queue || self.online.contains(agent.id);
        if stays_open {
            self.factory.admit_to_queue(task, Some(agent)).await?;
        }
        self.admission.admit(task).await?;

        if !stays_open {
            task.status = TaskStatus::Failed;
            task.error = Some(Json::from_value(
                &json!({ "type": FailureReason::AgentUnresponsive.as_str() }),
            ));
            task.ended_at = Some(task.created_at);
            task.payment = task.payment.refunded();
        }
        Ok(())
    }

    fn announce(&self, hiring: &Hiring, task: &Task, position: Option<i64>) {
        self.announcer.notify_submitted(task, Some(hiring));
        // A child is stored by a batch, which has already notified the queues.
        if task.parent().is_none() && !task.status.is_final() {
            self.announcer.notify_queues(task, position);
        }
    }

    pub async fn get(&self, id: HiringId) -> StoreResult<Hiring> {
        self.context.store.hiring(id).await
    }

    pub async fn list(
        &self,
        filter: HiringFilter,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Hiring>> {
        self.context.store.hirings(filter, page).await
    }

    pub async fn notes(&self, hiring: HiringId) -> StoreResult<Vec<TaskMessage>> {
        self.context
            .store
            .notes_of_hiring(hiring, self.context.limits.notes_per_task_max)
            .await
    }
}
