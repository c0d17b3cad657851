//! Refuses the retries that could not continue their task correctly. Each refusal says what to do instead.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::events::redelivery::callback_name;
use muster_protocol::tasks::record::{Task, TaskStatus};
use muster_protocol::tasks::steps::retry::Inheritance;

use crate::context::Context;
use crate::ports::store::StoreError;

pub struct RetryChecks {
    pub(crate) context: Arc<Context>,
}

impl RetryChecks {
    /// Refuses a retry that would bring erased content back, or would run a child twice at the same time.
    pub(super) async fn check_task(&self, old: &Task) -> Result<(), Refusal> {
        let refused = |message: String| Err(Refusal::saying(ErrorCode::TaskNotActive, message));
        let Some(record) = &old.queue else { return Ok(()) };
        if record.is_erased {
            return refused("the task was erased with its conversation. Send a new message instead".into());
        }
        for ancestor in &record.links.ancestors {
            if let Some(retry) = self.open_retry(*ancestor).await? {
                return refused(format!(
                    "a task above it is being retried as {retry}, which continues its children. If that does not continue this one, retry it once {retry} has ended"
                ));
            }
        }
        if let Some(child) = self.context.store.separately_retried_descendant(old.id).await? {
            return refused(format!(
                "one of its children is being retried as {child}. Retry this task once that has ended, or cancel that first"
            ));
        }
        Ok(())
    }

    /// The parent under which a child's retry runs. A worker of another owner gets a task of its own instead, unless it holds
    /// or has completed that parent. It could otherwise ask questions in the tree, and block its retry, long after it has left.
    pub(super) async fn parent_to_join(&self, child: &Task) -> Result<Option<TaskId>, Refusal> {
        let Some((root, parent)) = child.root().zip(child.parent()) else { return Ok(None) };
        let store = &self.context.store;
        let (root, parent) = (store.task_without_input(root).await?, store.task_without_input(parent).await?);
        let has_same_owner = child.client == root.client
            || child.client_owner.is_some() && child.client_owner == root.client_owner;
        let is_worker = parent.provider == child.client
            && matches!(parent.status, TaskStatus::InProgress | TaskStatus::Completed);
        if has_same_owner || is_worker {
            return Ok(Some(parent.id));
        }
        // A task outside the tree would outlast the conversation's deletion.
        if child.queue.as_ref().is_some_and(|record| record.links.conversation.is_some()) {
            let message =
                "this child belongs to another owner's conversation. Retry its turn, which continues it";
            return Err(Refusal::saying(ErrorCode::TaskNotActive, message));
        }
        Ok(None)
    }

    async fn open_retry(&self, task: TaskId) -> Result<Option<TaskId>, Refusal> {
        let Some(retry) = self.context.store.current_retry(task).await? else { return Ok(None) };
        match self.context.store.task_without_input(retry).await {
            Err(StoreError::NotFound) => Ok(None),
            found => Ok((!found?.status.is_final()).then_some(retry)),
        }
    }

    /// A callback URL reaches one task, so two open retries cannot both keep the step that has fetched it.
    pub(super) async fn check_callback_urls(
        &self,
        old: &Task,
        inheritance: Option<&Inheritance>,
    ) -> Result<(), Refusal> {
        let Some((inheritance, open)) = inheritance.zip(self.open_retry(old.id).await?) else {
            return Ok(());
        };
        let records = self.context.store.step_outlines(old.id).await?;
        let mut urls = records.iter().filter(|record| callback_name(record).is_some());
        if urls.all(|record| inheritance.dropped.contains(&record.number)) {
            return Ok(());
        }
        let message = format!(
            "keeps a callback URL, which the open retry {open} is using. Cancel that retry first, or give 0"
        );
        Err(Refusal::field(ErrorCode::InvalidPayload, "from", message))
    }
}
