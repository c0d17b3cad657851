//! Keeps a stream's copy of its task up to date.
//!
//! The work queue changes claims and ends tasks in its own transactions, without going through the
//! stream's actor. That saves one transaction for each task. The queue flushes the stream before
//! its transaction, and notifies the stream afterwards. After a reassignment, the stream closes the
//! former provider's subscriptions.
//!
//! A stream's *generation* changes when its seqs may have been reused, which invalidates the
//! readers' positions.

use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::cluster::stream_ownership::OwnershipEvent;
use muster_protocol::streams::witness::StreamWitness;
use muster_protocol::tasks::record::Task;
use muster_store::{StoreError, StoreResult};

use super::LoadedStream;
use crate::streams::losses::CheckedHead;

impl LoadedStream {
    /// Applies a task record that this node has just committed. If the task has ended, the chunks
    /// in memory may differ from the store. In that case, the last chunks are reloaded too.
    pub(super) async fn on_task_updated(&mut self, task: Task, last_seq: Option<u64>) {
        let matches_store =
            self.is_flushed() && last_seq == Some(self.ownership.replica().log.last_seq());
        if !self.ownership.is_owner() || task.status.is_final() && !matches_store {
            return self.reload_task().await;
        }

        let has_changed = task.updated_at != self.task.record.updated_at;
        // Readers must get the task's outcome after the last chunk.
        self.apply(OwnershipEvent::RevealCommitted);
        self.on_task_read(Ok(task));
        self.announce_task(has_changed);
    }

    /// Reloads the task, and schedules a retry on failure.
    pub(super) async fn reload_task(&mut self) {
        self.task.is_outdated = false;
        if self.task.has_ended() || self.is_closed {
            return;
        }

        match Box::pin(self.try_reload_task()).await {
            Ok(()) => {}
            Err(StoreError::NotFound) => self.close(ErrorCode::NotFound),
            Err(_) => self.reload_task_later(),
        }
    }

    pub(super) fn reload_task_later(&mut self) {
        self.task.is_outdated = true;
        self.io.reload_task_later();
    }

    async fn try_reload_task(&mut self) -> StoreResult<()> {
        let store = &self.io.context().store;
        let task = store.task_without_input(self.task.record.id).await?;
        let has_changed = task.updated_at != self.task.record.updated_at;
        if task.status.is_final() {
            let limits = self.io.registry.load_limits();
            let witness = self.ownership.witness();
            let head = self.io.read_head(limits, &witness).await?;
            self.on_task_ended(head);
        } else {
            self.on_task_read(Ok(task));
        }

        self.announce_task(has_changed);
        Ok(())
    }

    /// Returns whether the store certainly has the cached task record, or a newer one. A failover
    /// may have lost the latest changes to the task.
    pub(super) async fn is_task_in_store(&mut self) -> bool {
        let store = &self.io.context().store;
        let stored = store.task_without_input(self.task.record.id).await;
        stored.is_ok_and(|task| task.supersedes(&self.task.record))
    }

    /// Applies a task record that was read from the store, unless the cached record is newer.
    pub(super) fn on_task_read(&mut self, read: StoreResult<Task>) {
        match read {
            Ok(task) if task.supersedes(&self.task.record) => {
                self.replace_task(task);
                self.delivery().catch_up_all();
            }
            Ok(_) => {}
            Err(StoreError::NotFound) => self.close(ErrorCode::NotFound),
            Err(error) => {
                tracing::error!(%error, task = %self.task.record.id, "cannot read a task's outcome");
                self.io.read_task(self.ownership.witness());
            }
        }
        self.apply(OwnershipEvent::TaskRead);
    }

    /// Applies the final record and the last chunks of an ended task.
    pub(super) fn on_task_ended(&mut self, head: CheckedHead) {
        // A failover between two reads may have reopened the task.
        if !head.stored.has_ended {
            return self.close(ErrorCode::StoreUnavailable);
        }

        self.apply(OwnershipEvent::Ended(head.stored));
        if !self.is_closed {
            self.on_task_read(Ok(head.task));
        }
    }

    /// Replaces the cached task. The caller must then let the readers catch up.
    pub(super) fn replace_task(&mut self, task: Task) {
        let has_new_parties = task.parties() != self.task.record.parties();
        if task.stream_generation() != self.task.record.stream_generation() {
            self.readers.rewind_all();
        }

        self.task.replace(task);
        if has_new_parties {
            self.delivery().update_parties();
        }
    }

    /// Closes the readers that have lost access, and tells the followers if the task has changed.
    fn announce_task(&mut self, has_changed: bool) {
        self.delivery().update_parties();
        if has_changed {
            self.apply(OwnershipEvent::TaskChanged);
        }
    }

    /// Handles the erasure of the task's content. Drops the chunks and the result from memory, and
    /// reloads whatever the store still has.
    pub(super) async fn on_erased(&mut self) {
        let read = self.io.read_head((0, 0), &StreamWitness::default()).await;
        match read {
            Ok(head) => {
                self.reload_task().await;
                self.apply(OwnershipEvent::Erased(head.stored));
                self.on_task_read(Ok(head.task));
            }
            Err(StoreError::NotFound) => self.close(ErrorCode::NotFound),
            Err(error) => {
                tracing::error!(%error, task = %self.task.record.id, "cannot reload an erased stream; closing it");
                self.close(ErrorCode::StoreUnavailable);
            }
        }
    }
}
