//! Erases tasks with their descendants.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::cluster::feature::Feature;
use muster_protocol::tasks::record::{Ending, Task};
use smol_str::SmolStr;

use super::Erasure;
use crate::ports::store::erasure::{TaskBatch, TaskSelection};
use crate::runtime::pacing::Pacer;

/// More names than the figures keep.
const CAPABILITIES_MAX: usize = 100_000;

/// What an erasure has deleted so far.
#[derive(Default)]
pub(super) struct Erased {
    pub tasks: usize,
    pub files: usize,
    /// The capabilities that the deleted tasks named.
    pub capabilities: BTreeSet<SmolStr>,
}

fn require_none(open: &[TaskId]) -> Result<(), Refusal> {
    if open.is_empty() {
        return Ok(());
    }
    let ids: Vec<String> = open.iter().map(TaskId::to_string).collect();
    let message = format!(
        "the data cannot be deleted while these tasks are open. Cancel them or let them end first: {}",
        ids.join(", ")
    );
    Err(Refusal::saying(ErrorCode::ErasureBlocked, message).with("open_tasks", open))
}

/// Passes over a record that has ended or gone by itself.
pub(super) fn unless_gone<T>(result: Result<T, impl Into<Refusal>>) -> Result<(), Refusal> {
    match result.map_err(Into::into) {
        Err(refusal) if !matches!(refusal.code, ErrorCode::NotFound | ErrorCode::TaskNotActive) => {
            Err(refusal)
        }
        _ => Ok(()),
    }
}

impl Erasure {
    /// # Errors
    /// `erasure_blocked`: the task, a relative, or a turn of its conversation is open.
    pub async fn erase_task(&self, task: &Task) -> Result<(), Refusal> {
        self.core.upgrades.require(Feature::Waits).await?;
        require_none(&self.core.store.open_relatives(task.id).await?)?;
        if let Some(conversation) = task.turn_of() {
            require_none(
                &self
                    .core
                    .conversations
                    .remove_turn(conversation, task.id)
                    .await?,
            )?;
        }

        self.core.store.index_responses().await?;
        self.erase_tasks(TaskSelection::One(task.id), &mut Erased::default())
            .await?;
        self.core.files.delete_released(vec![task.client]).await?;
        Ok(self.core.journals.clear().await?)
    }

    /// Cancels those that are open.
    pub(super) async fn erase_tasks(
        &self,
        selection: TaskSelection,
        erased: &mut Erased,
    ) -> Result<(), Refusal> {
        let mut pacer = Pacer::new(&self.core.environment);
        while let Some(batch) = pacer
            .run(self.core.store.erase_tasks(selection.clone()))
            .await?
        {
            match batch {
                TaskBatch::Deleted(deleted) => {
                    self.core.tasks.retention.notify_deleted(&deleted);
                    erased.tasks += deleted.len();
                    let room = CAPABILITIES_MAX - erased.capabilities.len();
                    erased
                        .capabilities
                        .extend(deleted.into_iter().map(|task| task.capability).take(room));
                }
                TaskBatch::Open(open) => {
                    let cancelled = join_all(
                        open.into_iter()
                            .map(|task| self.cancel(task, "its client was deleted")),
                    )
                    .await;
                    cancelled.into_iter().collect::<Result<(), _>>()?;
                }
                TaskBatch::InConversation(id) => {
                    unless_gone(self.core.conversations.delete_rows(id).await)?
                }
            }
        }

        Ok(())
    }

    pub(super) async fn cancel(&self, task: TaskId, reason: &str) -> Result<(), Refusal> {
        unless_gone(
            self.core
                .tasks
                .endings
                .finish(task, Ending::cancelled(Some(reason)), None, None)
                .await,
        )
    }
}
