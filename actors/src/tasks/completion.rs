//! Completes, fails or cancels a task. The caller must already have checked who may end the task.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::tasks::damage;
use muster_protocol::tasks::finish_requests::FinishOptions;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::{Task, TaskOutcome, TaskStatus};

use crate::context::Context;
use crate::files::attaching::attach_output;
use crate::queues::{Queues, into_task};

pub struct TaskCompletion {
    pub(crate) context: Arc<Context>,
    pub(crate) queues: Arc<Queues>,
}

impl TaskCompletion {
    /// Ends a task. `ended_by` is the agent that ends it, if any. `provider` is set if the caller
    /// acts on behalf of the task's provider, or if the task must be spared once it has another one.
    ///
    /// # Errors
    /// Fails if the task has already ended or has been reassigned, or if its result is too large.
    pub async fn finish(
        &self,
        task: TaskId,
        outcome: TaskOutcome,
        ended_by: Option<AgentId>,
        provider: Option<AgentId>,
    ) -> Result<Task, Refusal> {
        self.finish_attempt(task, outcome, ended_by, provider, FinishOptions::default())
            .await
    }

    /// Like [`Self::finish`], but with details from the worker, such as its attempt number. A task
    /// that has failed returns to its queue instead of ending, as long as it may still be retried.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::finish`], or if the worker's claim has ended.
    pub async fn finish_attempt(
        &self,
        task: TaskId,
        outcome: TaskOutcome,
        ended_by: Option<AgentId>,
        provider: Option<AgentId>,
        closing: FinishOptions,
    ) -> Result<Task, Refusal> {
        let outcome = outcome.apply_size_limits(&self.context.limits)?;
        if let Some(worker) = provider {
            attach_output(&self.context, worker, task, &outcome.document).await?;
        }

        let calls = &self.queues.calls;
        let applied = match provider {
            Some(worker) if outcome.status != TaskStatus::Cancelled => {
                let action = closing.into_action(outcome)?;
                calls
                    .call(worker.into(), task, closing.attempt, action)
                    .await?
            }
            _ => {
                let event = JobEvent::End {
                    outcome,
                    by: ended_by,
                    provider,
                };
                calls.apply(task, event).await?
            }
        };
        into_task(applied)
    }

    /// Accepts a result that is waiting for the client's review, which pays the worker at once.
    ///
    /// # Errors
    /// Fails if the task is not completed.
    pub async fn accept_result(&self, task: Task) -> Result<Task, Refusal> {
        let has_no_review = task.queue.options.policy.review_ms == 0;
        if task.status == TaskStatus::Completed && has_no_review {
            return Ok(task);
        }

        let calls = &self.queues.calls;
        into_task(calls.apply(task.id, JobEvent::AcceptResult).await?)
    }

    /// Cancels a task whose stored data is corrupt, and returns the error to send to its worker.
    pub async fn cancel_corrupt_task(&self, task: TaskId) -> Refusal {
        let ended = Box::pin(self.finish(task, damage::damaged_outcome(), None, None)).await;
        let cancelled =
            || Refusal::wrong_status(ErrorCode::TaskNotActive, TaskStatus::Cancelled.as_str());
        ended.err().unwrap_or_else(cancelled)
    }
}
