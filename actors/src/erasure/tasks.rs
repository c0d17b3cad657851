//! Erases tasks with their descendants.
//!
//! The store's journal must be cleared to remove the last copies of erased data.

use std::collections::{BTreeSet, HashSet};

use futures_util::future::join_all;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::tasks::cleanups::progress::check_none_needed_by_undos;
use muster_protocol::tasks::record::{Task, TaskOutcome};
use muster_protocol::tasks::refunds::{check_none_disputed, in_review_error};
use muster_store::if_found;
use muster_store::types::{LISTED_RECORDS_MAX, TaskErasureStep, TaskSelection};
use smol_str::SmolStr;

use super::{Erasure, ErasureRemainders};
use crate::conversations::TurnDeletion;
use crate::runtime::pacing::Pacer;

/// The maximum number of capability names that an erasure collects. Analytics stores fewer names
/// than this.
const CAPABILITIES_MAX: usize = 100_000;

/// What an erasure has deleted so far.
#[derive(Default)]
pub(super) struct ErasureProgress {
    pub tasks: usize,
    pub files: usize,
    /// The capabilities that the deleted tasks named.
    pub capabilities: BTreeSet<SmolStr>,
    /// The deleted tasks that may have had cleanups. They are not collected for an account, which may
    /// have millions of tasks.
    pub tasks_with_cleanups: HashSet<TaskId>,
    /// If this is not empty, the erasure has stopped, and must be resumed once the undos of these
    /// tasks have ended.
    pub tasks_with_open_undos: Vec<TaskId>,
}

fn require_no_open_tasks(open: &[TaskId]) -> Result<(), Refusal> {
    if open.is_empty() {
        return Ok(());
    }
    let ids: Vec<String> = open.iter().map(TaskId::to_string).collect();
    let message = format!(
        "the data cannot be deleted while these tasks are open. Cancel them or let them end first: {}",
        ids.join(", ")
    );
    Err(Refusal::with_message(ErrorCode::ErasureBlocked, message).with_detail("open_tasks", open))
}

/// Converts `result` to `Ok` if it failed only because the record no longer exists or the task has
/// already ended.
pub(super) fn ignore_if_gone<T>(result: Result<T, impl Into<Refusal>>) -> Result<(), Refusal> {
    match result.map_err(Into::into) {
        Err(refusal) if !matches!(refusal.code, ErrorCode::NotFound | ErrorCode::TaskNotActive) => {
            Err(refusal)
        }
        _ => Ok(()),
    }
}

impl Erasure {
    /// Erases one task with its descendants, and returns what may still have a copy of its data.
    /// Its retries are not erased, because a client may delete a failed task and still need the
    /// result of its retry.
    ///
    /// # Errors
    /// Fails with `erasure_blocked` if the task, a related task or a turn of its conversation is
    /// open, if the payment for the task or a descendant is in review or disputed, or if an undo or
    /// a retry still needs one of them.
    pub async fn erase_task(&self, task: &Task) -> Result<ErasureRemainders, Refusal> {
        require_no_open_tasks(&self.core.store.open_relatives(task.id).await?)?;
        self.require_settled(TaskSelection::One(task.id)).await?;
        self.require_undos_finished(TaskSelection::One(task.id))
            .await?;

        // The links are deleted with the task, so read them first.
        let linked_tasks = self.core.store.tasks_linked_by_retries(task.id).await?;
        if task.cleanup().is_some() {
            // The retry of a cleanup is found only through the cleanup's first task.
            require_no_open_tasks(&Box::pin(self.open_tasks_among(&linked_tasks)).await?)?;
        }

        let selection = TaskSelection::One(task.id);
        let store = &self.core.store;
        let sellers = store.sellers_with_children(selection.clone()).await?;

        let mut schedules_deleted = 0;
        if let Some(conversation) = task.conversation_if_turn() {
            let conversations = &self.core.conversations;
            match conversations.remove_turn(conversation, task.id).await? {
                TurnDeletion::Done {
                    schedules_deleted: count,
                } => schedules_deleted = count,
                TurnDeletion::Busy(open_turns) => require_no_open_tasks(&open_turns)?,
            }
        }

        let mut erased = ErasureProgress::default();
        self.erase_tasks(selection, &mut erased).await?;
        check_none_needed_by_undos(&erased.tasks_with_open_undos)?;

        // Delete the files that were attached only to the erased tasks.
        self.core.files.delete_released(vec![task.client]).await?;
        self.core.journals.clear().await?;

        Ok(ErasureRemainders {
            copies: Box::pin(self.tasks_with_content(linked_tasks)).await?,
            cleanups: self.unfinished_cleanups(task.client, &erased).await?,
            sellers,
            schedules_deleted,
        })
    }

    /// Returns some cleanups of the erased tasks that keep their input, because they have not
    /// completed. The cleanups of another owner than `client`'s are private, and are left out.
    ///
    /// If no task was erased, the request may be checking on an erasure that has finished in the
    /// background. Its tasks are no longer known, so the cleanups of all erased tasks are returned.
    pub(super) async fn unfinished_cleanups(
        &self,
        client: AgentId,
        erased: &ErasureProgress,
    ) -> Result<Vec<TaskId>, Refusal> {
        // The search reads the cleanups of all erased tasks on the server, so avoid it if possible.
        let may_be_repeated = erased.tasks == 0;
        if !may_be_repeated && erased.tasks_with_cleanups.is_empty() {
            return Ok(Vec::new());
        }

        let mut ids = Vec::new();
        for task in self.core.store.unfinished_orphaned_cleanups(client).await? {
            if let Some(cleanup) = task.cleanup()
                && (may_be_repeated || erased.tasks_with_cleanups.contains(&cleanup.task_id))
            {
                ids.push(task.id);
            }
        }

        ids.truncate(LISTED_RECORDS_MAX);
        Ok(ids)
    }

    async fn open_tasks_among(&self, ids: &[TaskId]) -> Result<Vec<TaskId>, Refusal> {
        let mut open_ids = Vec::new();
        for id in ids {
            let task = if_found(self.core.store.task_without_input(*id).await)?;
            if task.is_some_and(|task| !task.status.is_final()) {
                open_ids.push(*id);
            }
        }
        Ok(open_ids)
    }

    /// Leaves out the tasks that were deleted, or whose content was erased with their conversation.
    async fn tasks_with_content(&self, ids: Vec<TaskId>) -> Result<Vec<TaskId>, Refusal> {
        let mut remaining = Vec::new();
        for id in ids {
            let Some(task) = if_found(self.core.store.task_without_input(id).await)? else {
                continue;
            };
            if !task.queue.is_erased {
                remaining.push(id);
            }
        }
        Ok(remaining)
    }

    /// Erases the selected tasks. Open tasks are cancelled first. Stops at a task with an open undo,
    /// and names that task in `erased`.
    pub(super) async fn erase_tasks(
        &self,
        selection: TaskSelection,
        erased: &mut ErasureProgress,
    ) -> Result<(), Refusal> {
        let mut pacer = Pacer::new(&self.core.environment);
        while let Some(batch) = pacer
            .run(self.core.store.erase_tasks(selection.clone()))
            .await?
        {
            match batch {
                TaskErasureStep::Deleted(deleted) => {
                    self.core.tasks.retention.notify_deleted(&deleted);
                    erased.tasks += deleted.len();
                    if !matches!(selection, TaskSelection::OfClients(_)) {
                        let with_cleanups = deleted.iter().filter(|task| task.may_have_cleanups);
                        erased
                            .tasks_with_cleanups
                            .extend(with_cleanups.map(|task| task.id));
                    }

                    let remaining_capacity = CAPABILITIES_MAX - erased.capabilities.len();
                    erased.capabilities.extend(
                        deleted
                            .into_iter()
                            .map(|task| task.capability)
                            .take(remaining_capacity),
                    );
                }
                TaskErasureStep::Open(open) => {
                    let cancelled = join_all(
                        open.into_iter()
                            .map(|task| self.cancel(task, "its client was deleted")),
                    )
                    .await;
                    cancelled.into_iter().collect::<Result<(), _>>()?;
                }
                // A task has completed just before it could be cancelled. The erasure stays pending,
                // and is resumed until the review has ended.
                TaskErasureStep::Unsettled(in_review) => return Err(in_review_error(&in_review)),
                TaskErasureStep::Undoing(awaited) => {
                    erased.tasks_with_open_undos = awaited;
                    break;
                }
                TaskErasureStep::InConversation(id) => {
                    ignore_if_gone(self.core.conversations.delete_rows(id).await)?
                }
            }
        }

        Ok(())
    }

    /// Fails if erasing the selection would delete a task whose payment is disputed or in review. A
    /// deletion neither ends a dispute nor accepts a result.
    pub(super) async fn require_settled(&self, selection: TaskSelection) -> Result<(), Refusal> {
        let store = &self.core.store;
        let in_review = store.reviewed_tasks_in(selection.clone()).await?;
        if in_review.is_empty() {
            return Ok(());
        }

        check_none_disputed(&store.disputed_tasks_in(selection).await?)?;
        Err(in_review_error(&in_review))
    }

    /// Fails if erasing the selection would delete a task that an undo or a retry still needs.
    pub(super) async fn require_undos_finished(
        &self,
        selection: TaskSelection,
    ) -> Result<(), Refusal> {
        check_none_needed_by_undos(&self.core.store.tasks_needed_by_undos(selection).await?)
    }

    pub(super) async fn cancel(&self, task: TaskId, reason: &str) -> Result<(), Refusal> {
        ignore_if_gone(
            self.core
                .tasks
                .completion
                .finish(task, TaskOutcome::cancelled(Some(reason)), None, None)
                .await,
        )
    }
}
