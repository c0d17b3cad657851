//! Ends a task through its queue or its stream. The caller has checked who may do so.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::tasks::damage;
use muster_protocol::tasks::lifecycle::event::{Event, Event as WorkEvent};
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
    /// Ends a task. `by` is the acting agent; `provider` is set when acting on behalf of the
    /// provider.
    ///
    /// # Errors
    /// The task has already ended or been reassigned, or its result is too large.
    pub async fn finish(
        &self,
        task: TaskId,
        ending: Ending,
        by: Option<AgentId>,
        provider: Option<AgentId>,
    ) -> Result<Task, Refusal> {
        self.close(task, ending, by, provider, Closing::default())
            .await
    }

    /// Like [`Self::finish`], with the worker's claim details. A queued task that fails may stay
    /// open for a retry.
    ///
    /// # Errors
    /// As for [`Self::finish`], or the claim has ended.
    pub async fn close(
        &self,
        task: TaskId,
        ending: Ending,
        by: Option<AgentId>,
        provider: Option<AgentId>,
        closing: Closing,
    ) -> Result<Task, Refusal> {
        let ending = ending.within(&self.context.limits)?;
        if let Some(worker) = provider {
            attach_output(&self.context, worker, task, &ending.document).await?;
        }

        if self
            .streams
            .parties(task)
            .await?
            .is_some_and(|parties| parties.is_queued)
        {
            return task_of(
                match provider.filter(|_| ending.status != TaskStatus::Cancelled) {
                    Some(worker) => {
                        self.queues
                            .calls
                            .call(worker.into(), task, closing.attempt, closing.act(ending)?)
                            .await?
                    }
                    None => {
                        self.queues
                            .calls
                            .apply(task, WorkEvent::End(ending, by))
                            .await?
                    }
                },
            );
        }

        let task = self.streams.finish(task, ending, by, provider).await?;
        if task.queue.is_some() {
            self.ended_beside_queue(task.id).await;
        }

        self.announcer.notify_ended_fully(&task, by).await;
        Ok(task)
    }

    /// The client accepts a result that is in review: its worker is paid now.
    ///
    /// # Errors
    /// The task is not completed.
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

    /// Handles the race in which a pool claimed a task just as its stream ended it.
    async fn ended_beside_queue(&self, task: TaskId) {
        self.queues
            .calls
            .submit(task, Event::Tick, Reply::NOBODY)
            .await;
        self.queues.hints.may_have_changed([task]);
    }

    /// Cancels a damaged task, and returns the refusal for its worker.
    pub async fn end_damaged(&self, task: TaskId) -> Refusal {
        let ended = Box::pin(self.finish(task, damage::ending(), None, None)).await;
        let cancelled =
            || Refusal::wrong_status(ErrorCode::TaskNotActive, TaskStatus::Cancelled.as_str());
        ended.err().unwrap_or_else(cancelled)
    }
}
