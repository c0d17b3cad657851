//! Cancels a task, its descendants, or all tasks of a banned client.

use std::sync::Arc;

use futures_util::future::join_all;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::tasks::lifecycle::event::Event;
use muster_protocol::tasks::outcome::Withdrawal;
use muster_protocol::tasks::record::{Ending, Task, TaskStatus};

use super::access::{Requester, TaskAccess};
use super::endings::Endings;
use crate::context::Context;
use crate::ports::store::{PageRequest, TaskFilter};
use crate::queues::Queues;

/// Tasks cancelled together, which then share transactions.
const AT_ONCE: usize = 100;

pub(crate) const CANCELLED_AT_ONCE: usize = 500;

/// An end user may cancel only such a child. A parent that still waits might take the child's end
/// for a check that has passed.
fn runs_in_background(task: &Task, root: &Task) -> bool {
    task.parent() == Some(root.id) && root.status.is_final()
}

pub struct Cancellation {
    pub(crate) context: Arc<Context>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) access: Arc<TaskAccess>,
    pub(crate) endings: Arc<Endings>,
}

impl Cancellation {
    /// Cancels the open tasks of a banned client, so that no worker spends time on them.
    ///
    /// # Errors
    /// The store is unavailable. Calling it again cancels the rest.
    pub async fn cancel_all_of(&self, client: AgentId) -> Result<(), Refusal> {
        let ending = Ending::cancelled(Some("its client was banned"));
        // In this order, so that a task that starts meanwhile is not missed.
        for status in [TaskStatus::Pending, TaskStatus::InProgress] {
            let filter = TaskFilter {
                client: Some(client),
                status: Some(status),
                ..TaskFilter::default()
            };
            let mut request = Some(PageRequest {
                limit: AT_ONCE,
                after: None,
            });

            while let Some(next) = request {
                let page = self.context.store.tasks(filter.clone(), next).await?;
                let cancel = page
                    .items
                    .iter()
                    .map(|task| self.endings.finish(task.id, ending.clone(), None, None));
                let mut refusals = join_all(cancel).await.into_iter().filter_map(Result::err);

                // Any other refusal means that the task has ended by itself.
                refusals
                    .find(|refusal| refusal.code.retryable())
                    .map_or(Ok(()), Err)?;
                request = page.next.map(|after| PageRequest {
                    after: Some(after),
                    ..next
                });
            }
        }

        Ok(())
    }

    pub async fn cancel(
        &self,
        requester: Requester<'_>,
        id: TaskId,
        reason: Option<&str>,
    ) -> Result<Task, Refusal> {
        self.access.as_client(requester, id).await?;
        self.endings
            .finish(id, Ending::cancelled(reason), requester.agent(), None)
            .await
    }

    /// Like [`Self::cancel`], as a request has it. Repeating one for the descendants finishes what
    /// it has begun.
    pub async fn withdraw(
        &self,
        requester: Requester<'_>,
        id: TaskId,
        request: Withdrawal,
    ) -> Result<Task, Refusal> {
        Box::pin(
            self.access
                .as_client_or_roots_user(requester, id, runs_in_background),
        )
        .await?;
        self.withdraw_as(requester.agent(), id, request).await
    }

    /// Like [`Self::withdraw`], for a caller whose right to it is checked.
    pub async fn withdraw_as(
        &self,
        by: Option<AgentId>,
        id: TaskId,
        request: Withdrawal,
    ) -> Result<Task, Refusal> {
        let reaches_descendants = request.reaches_descendants();
        let task = match self
            .endings
            .finish(id, Ending::cancelled(request.reason().as_deref()), by, None)
            .await
        {
            cancelled if !reaches_descendants => return cancelled,
            Err(refusal) if refusal.code == ErrorCode::TaskNotActive => {
                self.context.store.task(id).await?
            }
            cancelled => cancelled?,
        };

        while self
            .cancel_each(
                self.context
                    .store
                    .open_descendants(id, CANCELLED_AT_ONCE)
                    .await?,
            )
            .await?
        {}

        Ok(task)
    }

    /// Cancels descendants. Returns whether there were any.
    pub(crate) async fn cancel_each(&self, tasks: Vec<TaskId>) -> Result<bool, Refusal> {
        let ending = Ending::cancelled(Some("a parent or ancestor task was cancelled"));
        let events = tasks
            .iter()
            .map(|task| (*task, Event::End(ending.clone(), None)))
            .collect();
        let mut refusals = self
            .queues
            .calls
            .apply_all(events)
            .await
            .into_iter()
            .filter_map(Result::err);
        refusals
            .find(|refusal| refusal.code != ErrorCode::TaskNotActive)
            .map_or(Ok(!tasks.is_empty()), Err)
    }
}
