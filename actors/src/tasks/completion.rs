//! Completes, fails or cancels a task. A queued task ends through the queue, and a direct task ends
//! through its stream. The caller must already have checked who may end the task.
//!
//! A `Tick` event only makes a job apply its due timeouts and any pending cancellation.

use std::sync::Arc;

use muster_platform::reply::Reply;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::tasks::damage;
use muster_protocol::tasks::finish_requests::FinishOptions;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::{Task, TaskOutcome, TaskStatus};

use super::announcer::TaskAnnouncer;
use crate::context::Context;
use crate::files::attaching::attach_output;
use crate::queues::{Queues, into_task};
use crate::streams::StreamService;

pub struct TaskCompletion {
    pub(crate) context: Arc<Context>,
    pub(crate) streams: StreamService,
    pub(crate) queues: Arc<Queues>,
    pub(crate) announcer: Arc<TaskAnnouncer>,
}

impl TaskCompletion {
    /// Ends a task. `ended_by` is the agent that ends it, if any. `provider` is set if the caller
    /// acts on behalf of the task's provider.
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

    /// Like [`Self::finish`], but with details from the worker, such as its attempt number. A
    /// queued task that has failed returns to its queue instead of ending, as long as it may still
    /// be retried.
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
        let mut outcome = outcome.apply_size_limits(&self.context.limits)?;
        if let Some(worker) = provider {
            attach_output(&self.context, worker, task, &outcome.document).await?;
        }

        let mut is_queued = self
            .streams
            .parties(task)
            .await?
            .is_some_and(|parties| parties.is_queued);
        if !is_queued
            && outcome.status == TaskStatus::Completed
            && let Some(worker) = provider
        {
            is_queued = Box::pin(self.queues.witnesses.queue_if_in_doubt(worker, task)).await?;
        }

        let calls = &self.queues.calls;
        if is_queued {
            let applied = match provider {
                Some(worker) if outcome.status != TaskStatus::Cancelled => {
                    calls
                        .call(
                            worker.into(),
                            task,
                            closing.attempt,
                            closing.into_action(outcome)?,
                        )
                        .await?
                }
                _ => calls.apply(task, JobEvent::End(outcome, ended_by)).await?,
            };
            return into_task(applied);
        }

        // Only a queue record can keep a seller's private details, so such a failure goes through the
        // queue, which gives the task a record. The default options end the task without a retry.
        if outcome.status == TaskStatus::Failed
            && let Some(worker) = provider
            && let Some(private_error) =
                Box::pin(calls.split_error(worker, task, &mut outcome.document)).await?
        {
            let failure = FinishOptions::default().into_action(outcome)?;
            let action = failure.with_private_error(private_error);
            return into_task(Box::pin(calls.call(worker.into(), task, None, action)).await?);
        }

        let task = self
            .streams
            .finish(task, outcome, ended_by, provider)
            .await?;
        if task.queue.is_some() {
            self.sync_queue_after_stream_end(task.id).await;
        }

        self.announcer
            .notify_ended_with_related(&task, ended_by)
            .await;
        Ok(task)
    }

    /// Accepts a result that is waiting for the client's review, which pays the worker at once.
    ///
    /// # Errors
    /// Fails if the task is not completed.
    pub async fn accept_result(&self, task: Task) -> Result<Task, Refusal> {
        match (&task.queue, task.status) {
            (Some(_), _) => into_task(
                self.queues
                    .calls
                    .apply(task.id, JobEvent::AcceptResult)
                    .await?,
            ),
            (None, TaskStatus::Completed) => Ok(task),
            (None, status) => Err(Refusal::wrong_status(
                ErrorCode::TaskNotActive,
                status.as_str(),
            )),
        }
    }

    /// Tells the work queue that a direct task has ended. A direct task normally has no entry in
    /// the queue. However, one of its provider's workers may pick the task up from the queue just
    /// as it ends. That creates a queue entry, which must be ended too.
    async fn sync_queue_after_stream_end(&self, task: TaskId) {
        self.queues
            .calls
            .submit(task, JobEvent::Tick, Reply::NOBODY)
            .await;
        self.queues.hints.may_have_changed([task]);
    }

    /// Cancels a task whose stored data is corrupt, and returns the error to send to its worker.
    pub async fn cancel_corrupt_task(&self, task: TaskId) -> Refusal {
        let ended = Box::pin(self.finish(task, damage::damaged_outcome(), None, None)).await;
        let cancelled =
            || Refusal::wrong_status(ErrorCode::TaskNotActive, TaskStatus::Cancelled.as_str());
        ended.err().unwrap_or_else(cancelled)
    }
}
