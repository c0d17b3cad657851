//! Gives a pending task to another provider.

use std::sync::Arc;

use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::Task;

use super::admission::TaskAdmission;
use super::announcer::TaskAnnouncer;
use super::factory::TaskFactory;
use super::queries::TaskQueries;
use crate::context::Context;
use crate::queues::{Queues, into_task};

pub struct TaskReassignment {
    pub(crate) context: Arc<Context>,
    pub(crate) factory: Arc<TaskFactory>,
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

        let reassignment = JobEvent::Reassign {
            provider: provider.id,
            by: before.client,
            starts_over,
            may_run_unclaimed: self.factory.may_run_unclaimed(&provider),
        };
        let task = into_task(self.queues.calls.apply(task, reassignment).await?)?;

        // Wake the new provider's workers. The batch has already sent the events to both providers.
        self.queues.hints.task_addressed_to(task.provider);

        if before.provider != task.provider {
            self.announcer.notify_handoff(&task).await;
        }

        if task.is_blocked() {
            return Ok(task);
        }
        let with_input = self.queries.with_input(&task).await?;
        Ok(with_input.into_owned())
    }
}
