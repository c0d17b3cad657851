//! Rejects a retry if it could not correctly continue the original task. Each error says what the
//! client can do instead.
//!
//! A *callback URL* lets another system send an event to a task. A `Call` step is one that submits
//! a child.

use std::collections::HashSet;
use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::step_records::record::{StepKind, StepRecord, StepStatus};
use muster_protocol::tasks::events::redelivery::callback_name;
use muster_protocol::tasks::record::{Task, TaskStatus};
use muster_protocol::tasks::steps::approvals;
use muster_protocol::tasks::steps::retry::{InheritedRecords, RetryRequest};
use muster_store::{StoreResult, if_found};

use crate::context::Context;

pub struct RetryChecks {
    pub(crate) context: Arc<Context>,
}

impl RetryChecks {
    /// Rejects a retry that would restore erased content, or would run the same child twice at the
    /// same time.
    pub(super) async fn check_task(&self, original: &Task) -> Result<(), Refusal> {
        let reject =
            |message: String| Err(Refusal::with_message(ErrorCode::TaskNotActive, message));
        let record = &original.queue;

        if record.is_erased {
            return reject(
                "the task was erased with its conversation. Send a new message instead".into(),
            );
        }

        for ancestor in &record.links.ancestors {
            if let Some(retry) = self.context.store.current_retry(*ancestor).await?
                && self.is_open(retry).await?
            {
                return reject(format!(
                    "an ancestor of this task is being retried as {retry}. Wait for that retry to end \
                     before you retry this task"
                ));
            }
        }

        if let Some(child) = self
            .context
            .store
            .separately_retried_descendant(original.id)
            .await?
        {
            return reject(format!(
                "a child of this task is already being retried. Wait for the task {child} to end, or cancel \
                 it"
            ));
        }

        Ok(())
    }

    /// Returns the parent under which the retry of a child runs, or `None` if the retry becomes a
    /// top-level task.
    ///
    /// The retry stays under the parent in two cases. In the first, the child's client and the
    /// root's client have the same owner. In the second, the child's client is still running the
    /// parent, or has completed it.
    ///
    /// Neither case covers another user's worker that created the child but has since lost the
    /// parent. If that worker's retry stayed under the parent, the worker could send questions to
    /// the root's client, or block retries of the root.
    pub(super) async fn parent_to_join(&self, child: &Task) -> Result<Option<TaskId>, Refusal> {
        let Some((root, parent)) = child.root().zip(child.parent()) else {
            return Ok(None);
        };

        let store = &self.context.store;
        let root = store.task_without_input(root).await?;
        let parent = store.task_without_input(parent).await?;
        let has_same_owner = child.client == root.client
            || (child.client_owner.is_some() && child.client_owner == root.client_owner);
        let is_parent_worker = parent.provider == child.client
            && matches!(
                parent.status,
                TaskStatus::InProgress | TaskStatus::Completed
            );

        if has_same_owner || is_parent_worker {
            return Ok(Some(parent.id));
        }

        // The retry would become a top-level task. Reject it if the child belongs to a
        // conversation, because deleting the conversation would not erase the retry.
        if child.queue.links.conversation.is_some() {
            let message = "you cannot retry this child task, because it belongs to another owner's \
             conversation. Ask that owner to retry the turn";
            return Err(Refusal::with_message(ErrorCode::TaskNotActive, message));
        }

        Ok(None)
    }

    pub(super) async fn is_open(&self, task: TaskId) -> StoreResult<bool> {
        let stored = if_found(self.context.store.task_without_input(task).await)?;
        Ok(stored.is_some_and(|task| !task.status.is_final()))
    }

    /// Rejects a retry that would act on an approval from before the task was cancelled.
    pub(super) async fn check_approvals(
        &self,
        original: &Task,
        inheritance: Option<&InheritedRecords>,
    ) -> Result<(), Refusal> {
        let (TaskStatus::Cancelled, Some(inheritance)) = (original.status, inheritance) else {
            return Ok(());
        };

        let store = &self.context.store;
        let records = store.step_outlines(original.id).await?;
        let mut earliest = approvals::first_inherited(&records, inheritance);
        for (number, descendant) in store.descendants_with_approvals(original.id).await? {
            let Ok(index) = records.binary_search_by_key(&number, |record| record.number) else {
                continue;
            };

            let call = &records[index];
            let is_earlier = earliest.is_none_or(|record| call.number < record.number);
            if is_earlier
                && !inheritance.dropped.contains(&number)
                && self.would_reuse_approval(call, descendant).await?
            {
                earliest = Some(call);
            }
        }

        earliest.map_or(Ok(()), |record| Err(approvals::old_approval_error(record)))
    }

    /// Returns whether a retry that inherits `call` would act on an approval of this descendant.
    async fn would_reuse_approval(
        &self,
        call: &StepRecord,
        descendant: TaskId,
    ) -> StoreResult<bool> {
        let store = &self.context.store;
        let Some(task) = if_found(store.task_without_input(descendant).await)? else {
            return Ok(false);
        };

        match task.status {
            TaskStatus::Completed => Ok(!approvals::is_background_call(call)),
            // A failed child is continued with all of its approvals.
            TaskStatus::Failed => Ok(true),
            // The descendant was cancelled with its ancestor, or is about to be. If it cannot be
            // continued at all, none of its approvals is used.
            _ => {
                let records = store.step_outlines(descendant).await?;
                let plan =
                    RetryRequest::default().plan(descendant, TaskStatus::Cancelled, &records, &[]);
                Ok(plan.ok().flatten().is_some_and(|inheritance| {
                    approvals::first_inherited(&records, &inheritance).is_some()
                }))
            }
        }
    }

    /// Rejects a retry that would share a callback URL with an open descendant of an earlier retry.
    ///
    /// A callback URL delivers to only one task, so two open tasks cannot both inherit the step
    /// that fetched the URL. A descendant may still be open after the earlier retry has completed.
    pub(super) async fn check_callback_urls(
        &self,
        original: &Task,
        inheritance: Option<&InheritedRecords>,
    ) -> Result<(), Refusal> {
        let store = &self.context.store;
        let Some((inheritance, earlier_retry)) =
            inheritance.zip(store.current_retry(original.id).await?)
        else {
            return Ok(());
        };

        // The store rejects any retry beside an open one.
        if self.is_open(earlier_retry).await? {
            return Ok(());
        }
        let open_task = if_found(store.open_descendants(earlier_retry, 1).await)?
            .unwrap_or_default()
            .pop();
        let Some(open_task) = open_task else {
            return Ok(());
        };

        let mut inherited_records = store.step_outlines(original.id).await?;
        inherited_records.retain(|record| !inheritance.dropped.contains(&record.number));
        if self
            .continues_child_with_url(original.id, inherited_records)
            .await?
        {
            let message = format!(
                "this retry would reuse a callback URL that the task {open_task} is still using. Cancel that \
                 task first. Alternatively, set `from` to 0 to start over with a new URL"
            );
            return Err(Refusal::field(ErrorCode::InvalidPayload, "from", message));
        }

        Ok(())
    }

    /// Returns whether any unfinished descendant has fetched a callback URL. The descendants are
    /// found by following the child ids in these step records.
    async fn continues_child_with_url(
        &self,
        task: TaskId,
        records: Vec<StepRecord>,
    ) -> StoreResult<bool> {
        let store = &self.context.store;
        // Track the visited tasks. A worker can write any id into a step record, so the records
        // could form a cycle.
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
                if has_callback_url(&records) {
                    return Ok(true);
                }
                parents.push((child, records));
            }
        }

        Ok(false)
    }
}

fn has_callback_url(records: &[StepRecord]) -> bool {
    records.iter().any(|record| callback_name(record).is_some())
}
