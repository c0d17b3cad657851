//! Cancels a task, its descendants, or all tasks of a banned client.

use std::sync::Arc;

use futures_util::future::join_all;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::departures::outlives_banned_client;
use muster_protocol::tasks::finish_requests::CancelRequest;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::{Task, TaskOutcome, TaskStatus};
use muster_store::types::{PageRequest, TaskFilter};

use super::access::{TaskAccess, TaskRequester};
use super::completion::TaskCompletion;
use crate::context::Context;
use crate::queues::Queues;

/// How many of a banned client's tasks are cancelled concurrently. Concurrent cancellations share
/// transactions.
const CONCURRENT_CANCELLATIONS_MAX: usize = 100;

/// How many descendants are loaded and cancelled in one round.
pub(crate) const DESCENDANTS_PER_ROUND: usize = 500;

/// Returns whether the task is a direct child of a root task that has already ended. An end user
/// may cancel a child only in that case.
///
/// Cancelling the child of a waiting parent would be unsafe. For example, an end user could cancel
/// a child that performs a check, and the parent might treat the check as passed.
fn runs_in_background(task: &Task, root: &Task) -> bool {
    task.parent() == Some(root.id) && root.status.is_final()
}

pub struct TaskCancellation {
    pub(crate) context: Arc<Context>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) completion: Arc<TaskCompletion>,
}

impl TaskCancellation {
    /// Marks a task whose request has lost its connection, so that a repeat can take the task over.
    /// `mark` identifies that request.
    pub async fn mark_abandoned(&self, mark: [u8; 16], task: TaskId) -> Result<(), Refusal> {
        Ok(self.context.store.mark_abandoned(mark, task).await?)
    }

    /// Removes the mark from `task`, or else from the newest task that has it, and returns that task.
    pub async fn take_abandoned(
        &self,
        mark: [u8; 16],
        task: Option<TaskId>,
    ) -> Result<Option<TaskId>, Refusal> {
        Ok(self.context.store.take_abandoned(mark, task).await?)
    }

    /// Cancels the open tasks of a banned client, so that no worker spends time on them. The cleanups
    /// that another agent can run stay open.
    ///
    /// # Errors
    /// Fails if the store is unavailable. Calling this again cancels the remaining tasks.
    pub async fn cancel_all_for_client(&self, client: AgentId) -> Result<(), Refusal> {
        let outcome = TaskOutcome::cancelled(Some("its client was banned"));
        // Go through the pending tasks before the running ones. A pending task that starts in the
        // meantime is then found in the second round.
        for status in [TaskStatus::Pending, TaskStatus::InProgress] {
            let filter = TaskFilter {
                client: Some(client),
                status: Some(status),
                ..TaskFilter::default()
            };
            let mut request = Some(PageRequest {
                limit: CONCURRENT_CANCELLATIONS_MAX,
                after: None,
            });

            while let Some(page_request) = request {
                let page = self
                    .context
                    .store
                    .tasks(filter.clone(), page_request)
                    .await?;
                let cancellations = page
                    .items
                    .iter()
                    .filter(|task| !outlives_banned_client(task))
                    .map(|task| self.completion.finish(task.id, outcome.clone(), None, None));
                let mut refusals = join_all(cancellations)
                    .await
                    .into_iter()
                    .filter_map(Result::err);

                // An error that is not retryable means that the task has already ended.
                if let Some(refusal) = refusals.find(|refusal| refusal.code.retryable()) {
                    return Err(refusal);
                }

                request = page.next.map(|after| PageRequest {
                    after: Some(after),
                    ..page_request
                });
            }
        }

        Ok(())
    }

    pub async fn cancel(
        &self,
        requester: TaskRequester<'_>,
        id: TaskId,
        reason: Option<&str>,
    ) -> Result<Task, Refusal> {
        self.access.load_as_client(requester, id).await?;
        self.completion
            .finish(id, TaskOutcome::cancelled(reason), requester.agent(), None)
            .await
    }

    /// Handles a cancellation request, which may also cover the task's descendants. If such a
    /// request is interrupted, repeating it cancels the remaining descendants.
    pub async fn handle_cancel_request(
        &self,
        requester: TaskRequester<'_>,
        id: TaskId,
        request: CancelRequest,
    ) -> Result<Task, Refusal> {
        let task = Box::pin(self.access.load_as_client_or_root_end_user(
            requester,
            id,
            runs_in_background,
        ))
        .await?;
        self.cancel_authorized(requester.agent(), &task, request)
            .await
    }

    /// Handles a cancellation request from a caller whose access has already been checked.
    pub async fn cancel_authorized(
        &self,
        cancelled_by: Option<AgentId>,
        task: &Task,
        request: CancelRequest,
    ) -> Result<Task, Refusal> {
        let id = task.id;
        let includes_descendants = request.includes_descendants();
        let task = match self
            .completion
            .finish(
                id,
                TaskOutcome::cancelled(request.reason().as_deref()),
                cancelled_by,
                None,
            )
            .await
        {
            Err(refusal) if !includes_descendants => {
                return Err(Box::pin(self.mention_retry(id, refusal)).await);
            }
            cancelled if !includes_descendants => return cancelled,
            Err(refusal) if refusal.code == ErrorCode::TaskNotActive => {
                self.context.store.task(id).await?
            }
            cancelled => cancelled?,
        };

        loop {
            let descendants = self
                .context
                .store
                .open_descendants(id, DESCENDANTS_PER_ROUND)
                .await?;
            let had_descendants = self.cancel_descendants(descendants).await?;
            if !had_descendants {
                break;
            }
        }

        Ok(task)
    }

    /// If a task cannot be cancelled because it has ended, adds its newest retry to the error. The
    /// caller may not know of that retry, for example if a retried parent has continued its child.
    async fn mention_retry(&self, id: TaskId, mut refusal: Refusal) -> Refusal {
        if refusal.code == ErrorCode::TaskNotActive
            && let Ok(Some(retry)) = self.context.store.current_retry(id).await
        {
            let message = format!(
                "the task has ended, but was retried as {retry}. To stop the work, cancel that task"
            );
            refusal.message = Some(message);
        }
        refusal
    }

    /// Cancels the given descendants of a cancelled task. Returns `false` if the list was empty.
    pub(crate) async fn cancel_descendants(&self, tasks: Vec<TaskId>) -> Result<bool, Refusal> {
        let ending = JobEvent::End {
            outcome: TaskOutcome::cancelled(Some(TaskOutcome::ANCESTOR_CANCELLED)),
            by: None,
            provider: None,
        };
        let events = tasks.iter().map(|task| (*task, ending.clone())).collect();
        let mut refusals = self
            .queues
            .calls
            .apply_all(events)
            .await
            .into_iter()
            .filter_map(Result::err);

        match refusals.find(|refusal| refusal.code != ErrorCode::TaskNotActive) {
            Some(refusal) => Err(refusal),
            None => Ok(!tasks.is_empty()),
        }
    }
}
