//! Gives a pending task to another provider.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::reports::analytics::AnalyticsEvent;
use muster_protocol::tasks::channel::TaskSide;
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::lifecycle::event::JobEvent as WorkEvent;
use muster_protocol::tasks::record::{NOBODY, Task};
use muster_protocol::wire::topic::{agent_topic, event};

use super::admission::TaskAdmission;
use super::announcer::TaskAnnouncer;
use super::channel;
use super::queries::TaskQueries;
use crate::context::Context;
use crate::queues::{Queues, into_task};
use crate::reports::analytics::Analytics;
use crate::streams::StreamService;

pub struct TaskReassignment {
    pub(crate) context: Arc<Context>,
    pub(crate) streams: StreamService,
    pub(crate) analytics: Arc<Analytics>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) queries: Arc<TaskQueries>,
    pub(crate) announcer: Arc<TaskAnnouncer>,
    pub(crate) admission: Arc<TaskAdmission>,
}

impl TaskReassignment {
    /// Gives a pending task to another provider. With `starts_over`, the task loses its step records
    /// and its checkpoint.
    ///
    /// # Errors
    /// Fails if the task is not pending, if the new provider cannot take the task, or if the new
    /// provider would repeat work that the client has not asked to repeat.
    pub async fn reassign(
        &self,
        client: &Agent,
        task: TaskId,
        provider: AgentId,
        starts_over: bool,
    ) -> Result<Task, Refusal> {
        let before = self.context.store.task_without_input(task).await?;
        if before.agreement().is_some() || before.trigger().is_some() {
            let reason = if before.agreement().is_some() {
                "its price was negotiated with the current provider"
            } else {
                "it responds to a message, offer or vote that was sent to the current provider"
            };
            return Err(Refusal::with_message(
                ErrorCode::TaskNotActive,
                format!("this task cannot be reassigned, because {reason}"),
            ));
        }

        let provider = self.admission.load_provider(client, provider).await?;
        self.admission
            .require_capabilities(&provider, &before.capability)?;
        self.admission.require_price(&provider, &before)?;
        let task = match before.queue {
            Some(_) => {
                self.reassign_queued(&before, provider.id, starts_over)
                    .await?
            }
            None => self.streams.reassign(task, provider.id, client.id).await?,
        };
        // Wake the new provider's workers.
        self.queues.hints.task_addressed_to(task.provider);

        // This event closes the previous provider's subscriptions. Publish it even if the provider
        // seems unchanged, because the task that was read earlier (`before`) may be stale.
        channel::publish_reassigned(&self.context.pubsub, &task);

        // Only the new provider is notified here. The reassignment above has already notified the
        // previous provider. A blocked task is waiting and cannot run yet, so it is not announced.
        if !task.is_blocked() {
            let payload = task_payload(&*self.queries.with_input(&task).await?, TaskSide::Provider);
            self.context
                .pubsub
                .publish(&agent_topic(task.provider), event::TASK_CREATED, payload);
        }

        if before.provider != task.provider {
            self.announcer.notify_handoff(&task).await;
            self.analytics.record(AnalyticsEvent::TaskReassigned(&task));
        }
        Ok(task)
    }

    async fn reassign_queued(
        &self,
        before: &Task,
        provider: AgentId,
        starts_over: bool,
    ) -> Result<Task, Refusal> {
        let event = WorkEvent::Reassign {
            provider,
            by: before.client,
            starts_over,
        };
        let task = into_task(self.queues.calls.apply(before.id, event).await?)?;

        if ![NOBODY, provider].contains(&before.provider) {
            self.context.pubsub.publish(
                &agent_topic(before.provider),
                event::TASK_CANCELLED,
                task_payload(&task, TaskSide::Provider),
            );
        }

        Ok(task)
    }
}
