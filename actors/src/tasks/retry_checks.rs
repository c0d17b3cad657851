//! Refuses the retries that could not continue their task correctly. Each refusal says what to do
//! instead.

use std::collections::HashSet;
use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::step_records::record::{StepKind, StepRecord, StepStatus};
use muster_protocol::tasks::events::redelivery::callback_name;
use muster_protocol::tasks::record::{Task, TaskStatus};
use muster_protocol::tasks::steps::retry::Inheritance;

use crate::context::Context;
use crate::ports::store::{StoreResult, if_found};

pub struct RetryChecks {
    pub(crate) context: Arc<Context>,
}

impl RetryChecks {
    /// Refuses a retry that would bring erased content back, or would run a child twice at the same
    /// time.
    pub(super) async fn check_task(&self, old: &Task) -> Result<(), Refusal> {
        let refused = |message: String| Err(Refusal::saying(ErrorCode::TaskNotActive, message));
        let Some(record) = &old.queue else {
            return Ok(());
        };

        if record.is_erased {
            return refused(
                "the task was erased with its conversation. Send a new message instead".into(),
            );
        }

        for ancestor in &record.links.ancestors {
            if let Some(retry) = self.context.store.current_retry(*ancestor).await?
                && self.is_open(retry).await?
            {
                return refused(format!(
                    "an ancestor of this task is being retried as {retry}. Wait for that retry to end \
                     before you retry this task"
                ));
            }
        }

        if let Some(child) = self
            .context
            .store
            .separately_retried_descendant(old.id)
            .await?
        {
            return refused(format!(
                "a child of this task is already being retried. Wait for the task {child} to end, or cancel \
                 it"
            ));
        }

        Ok(())
    }

    /// The parent under which a child's retry runs. A worker of another owner gets a task of its
    /// own instead, unless it holds or has completed that parent. It could otherwise ask questions
    /// in the tree, and block its retry, long after it has left.
    pub(super) async fn parent_to_join(&self, child: &Task) -> Result<Option<TaskId>, Refusal> {
        let Some((root, parent)) = child.root().zip(child.parent()) else {
            return Ok(None);
        };

        let store = &self.context.store;
        let root = store.task_without_input(root).await?;
        let parent = store.task_without_input(parent).await?;
        let has_same_owner = child.client == root.client
            || child.client_owner.is_some() && child.client_owner == root.client_owner;
        let is_worker = parent.provider == child.client
            && matches!(
                parent.status,
                TaskStatus::InProgress | TaskStatus::Completed
            );

        if has_same_owner || is_worker {
            return Ok(Some(parent.id));
        }

        // A task outside the tree would outlast the conversation's deletion.
        if child
            .queue
            .as_ref()
            .is_some_and(|record| record.links.conversation.is_some())
        {
            let message = "you cannot retry this child task, because it belongs to another owner's \
             conversation. Ask that owner to retry the turn";
            return Err(Refusal::saying(ErrorCode::TaskNotActive, message));
        }

        Ok(None)
    }

    async fn is_open(&self, task: TaskId) -> StoreResult<bool> {
        let stored = if_found(self.context.store.task_without_input(task).await)?;
        Ok(stored.is_some_and(|task| !task.status.is_final()))
    }

    /// A callback URL reaches one task, so two open lines of work cannot both keep the step that
    /// has fetched it. That step may be in a descendant, which can outlast a retry that has
    /// completed.
    pub(super) async fn check_callback_urls(
        &self,
        old: &Task,
        inheritance: Option<&Inheritance>,
    ) -> Result<(), Refusal> {
        let store = &self.context.store;
        let Some((inheritance, earlier)) = inheritance.zip(store.current_retry(old.id).await?)
        else {
            return Ok(());
        };

        let open = if self.is_open(earlier).await? {
            Some(earlier)
        } else {
            if_found(store.open_descendants(earlier, 1).await)?
                .unwrap_or_default()
                .pop()
        };
        let Some(open) = open else { return Ok(()) };
        let mut kept = store.step_outlines(old.id).await?;
        kept.retain(|record| !inheritance.dropped.contains(&record.number));
        if open == earlier && has_url(&kept) || self.continues_child_with_url(old.id, kept).await? {
            let message = format!(
                "this retry would reuse a callback URL that the task {open} is still using. Cancel that \
                 task first. Alternatively, set `from` to 0 to start over with a new URL"
            );
            return Err(Refusal::field(ErrorCode::InvalidPayload, "from", message));
        }

        Ok(())
    }

    /// Whether these records of a task lead to an unfinished descendant that has fetched a callback
    /// URL.
    async fn continues_child_with_url(
        &self,
        task: TaskId,
        records: Vec<StepRecord>,
    ) -> StoreResult<bool> {
        let store = &self.context.store;
        // A worker may write any id into a record, so the records could form a cycle.
        let mut parents = vec![(task, records)];
        let mut seen = HashSet::new();
        while let Some((parent, records)) = parents.pop() {
            for call in records {
                if call.kind != StepKind::Call || call.status == StepStatus::Completed {
                    continue;
                }

                let child = match call.child {
                    None => store.former_child(parent, call.number).await?,
                    child => child,
                };
                let Some(child) = child.filter(|child| seen.insert(*child)) else {
                    continue;
                };

                let status =
                    if_found(store.task_without_input(child).await)?.map(|child| child.status);
                if status.is_none_or(|status| status == TaskStatus::Completed) {
                    continue;
                }

                let records = store.step_outlines(child).await?;
                if has_url(&records) {
                    return Ok(true);
                }
                parents.push((child, records));
            }
        }

        Ok(false)
    }
}

fn has_url(records: &[StepRecord]) -> bool {
    records.iter().any(|record| callback_name(record).is_some())
}
