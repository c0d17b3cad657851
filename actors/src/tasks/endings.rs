//! Completes, fails or cancels a task. A queued task ends through the queue, and a direct task (one
//! that was sent straight to an agent) ends through its stream. The caller must already have
//! checked who may end the task.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::tasks::damage;
use muster_protocol::tasks::lifecycle::event::Event;
use muster_protocol::tasks::outcome::Closing;
use muster_protocol::tasks::record::{Ending, Task, TaskStatus};

use super::announcer::Announcer;
use crate::context::Context;
use crate::files::holding::attach_output;
use crate::queues::{Queues, task_of};
use crate::runtime::reply::Reply;
use crate::streams::Streams;

pub struct Endings {
    pub(crate) context: Arc<Context>,
    pub(crate) streams: Streams,
    pub(crate) queues: Arc<Queues>,
    pub(crate) announcer: Arc<Announcer>,
}

impl Endings {
    /// Ends a task. `ended_by` is the acting agent. `provider` is set if the caller acts on behalf
    /// of the task's provider.
    ///
    /// # Errors
    /// Fails if the task has already ended or has been reassigned, or if its result is too large.
    pub async fn finish(
        &self,
        task: TaskId,
        outcome: Ending,
        ended_by: Option<AgentId>,
        provider: Option<AgentId>,
    ) -> Result<Task, Refusal> {
        self.close(task, outcome, ended_by, provider, Closing::default())
            .await
    }

    /// Like [`Self::finish`], but with details from the worker, such as its attempt number. A
    /// queued task that fails stays open if it has a try left.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::finish`], or if the worker's claim has ended.
    pub async fn close(
        &self,
        task: TaskId,
        outcome: Ending,
        ended_by: Option<AgentId>,
        provider: Option<AgentId>,
        closing: Closing,
    ) -> Result<Task, Refusal> {
        let outcome = outcome.within(&self.context.limits)?;
        if let Some(worker) = provider {
            attach_output(&self.context, worker, task, &outcome.document).await?;
        }

        let is_queued = self
            .streams
            .parties(task)
            .await?
            .is_some_and(|parties| parties.is_queued);
        if is_queued {
            let calls = &self.queues.calls;
            let applied = match provider {
                Some(worker) if outcome.status != TaskStatus::Cancelled => {
                    calls
                        .call(worker.into(), task, closing.attempt, closing.act(outcome)?)
                        .await?
                }
                _ => calls.apply(task, Event::End(outcome, ended_by)).await?,
            };
            return task_of(applied);
        }

        let task = self
            .streams
            .finish(task, outcome, ended_by, provider)
            .await?;
        if task.queue.is_some() {
            self.ended_beside_queue(task.id).await;
        }

        self.announcer.notify_ended_fully(&task, ended_by).await;
        Ok(task)
    }

    /// Accepts a result that is waiting for the client's review, which pays the worker at once.
    ///
    /// # Errors
    /// Fails if the task is not completed.
    pub async fn accept(&self, task: Task) -> Result<Task, Refusal> {
        match (&task.queue, task.status) {
            (Some(_), _) => task_of(self.queues.calls.apply(task.id, Event::Accept).await?),
            (None, TaskStatus::Completed) => Ok(task),
            (None, status) => Err(Refusal::wrong_status(
                ErrorCode::TaskNotActive,
                status.as_str(),
            )),
        }
    }

    /// Brings the queue up to date after a race, in which a worker pool turned a direct task into a
    /// queued task just as the task ended through its stream.
    async fn ended_beside_queue(&self, task: TaskId) {
        self.queues
            .calls
            .submit(task, Event::Tick, Reply::NOBODY)
            .await;
        self.queues.hints.may_have_changed([task]);
    }

    /// Cancels a task whose stored data is corrupt, and returns the error to send to its worker.
    pub async fn end_damaged(&self, task: TaskId) -> Refusal {
        let ended = Box::pin(self.finish(task, damage::ending(), None, None)).await;
        let cancelled =
            || Refusal::wrong_status(ErrorCode::TaskNotActive, TaskStatus::Cancelled.as_str());
        ended.err().unwrap_or_else(cancelled)
    }
}
