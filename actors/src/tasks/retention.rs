//! Deletes old tasks. A task is deleted `tasks.retention_ms` after it has ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_store::StoreResult;
use muster_store::types::DeletedTask;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::context::expiry_backlog::ExpiringData;
use crate::context::settings::TaskSettings;
use crate::queues::Queues;
use crate::runtime::pacing::Pacer;

/// The number of tasks that one transaction deletes. The batch is normally small, so that no
/// request waits long for the transaction. It grows only if tasks end faster than they are deleted.
const BATCH_MIN: usize = 32;
const BATCH_MAX: usize = 2_048;
/// A node on which no task has ended for this long counts as idle.
const IDLE_MS: u64 = 1_000;

pub struct TaskRetention {
    pub(crate) context: Arc<Context>,
    pub(crate) settings: TaskSettings,
    pub(crate) queues: Arc<Queues>,
    /// The number of tasks that have ended on this node since the last batch was deleted.
    pub(crate) ended_since_purge: AtomicUsize,
}

impl TaskRetention {
    pub async fn purge(&self, stop: &CancellationToken) -> Result<(), Refusal> {
        self.erase_finished_cleanups(stop).await?;

        let now = self.context.environment.now();
        let retention_ms = i64::try_from(self.settings.retention_ms)
            .ok()
            .filter(|ms| (1..now.unix_ms()).contains(ms));
        let Some(retention_ms) = retention_ms else {
            return Ok(());
        };

        // `run` records that a purge is in progress, so that monitoring can tell if purging falls
        // behind.
        let run = self.context.expiry.begin(ExpiringData::Tasks);
        while self.purge_pass(now.plus_ms(-retention_ms), stop).await? {}
        run.end();
        Ok(())
    }

    /// Finishes the erasure of tasks whose cleanups still needed their input.
    async fn erase_finished_cleanups(&self, stop: &CancellationToken) -> StoreResult<()> {
        let mut pacer = Pacer::new(&self.context.environment);
        while !stop.is_cancelled() {
            let erased = pacer
                .run(self.context.store.erase_finished_cleanups())
                .await?;
            if erased.is_empty() {
                break;
            }
            self.queues.hints.tasks_erased(erased);
        }
        Ok(())
    }

    /// Makes one pass over the expired tasks, and returns whether another pass may delete more.
    /// More than one pass can be needed, because a parent is skipped until its children have been
    /// deleted.
    async fn purge_pass(
        &self,
        ended_before: Timestamp,
        stop: &CancellationToken,
    ) -> StoreResult<bool> {
        let mut after = (Timestamp::default(), TaskId::from_bytes([0; 16]));
        let mut pacer = Pacer::new(&self.context.environment);
        let mut has_deleted = false;
        let mut has_skipped = false;
        self.ended_since_purge.store(0, Ordering::Relaxed);
        let mut busy_until_ms = self.context.environment.monotonic_ms() + IDLE_MS / 10;
        while !stop.is_cancelled() {
            let ended_count = self.ended_since_purge.swap(0, Ordering::Relaxed);
            let now_ms = self.context.environment.monotonic_ms();
            let limit = (2 * ended_count).clamp(BATCH_MIN, BATCH_MAX);
            if ended_count > 0 {
                busy_until_ms = now_ms + IDLE_MS;
            }

            // Pausing between batches leaves the store free for requests. Skip the pause if the
            // node is idle, or if tasks are ending faster than they can be deleted.
            if now_ms > busy_until_ms || limit == BATCH_MAX {
                pacer.skip_pause();
            }

            let now = self.context.environment.now();
            let Some(batch) = pacer
                .run(
                    self.context
                        .store
                        .expire_tasks(ended_before, after, limit, now),
                )
                .await?
            else {
                break;
            };

            self.notify_deleted(&batch.deleted);
            has_deleted |= !batch.deleted.is_empty();
            has_skipped |= batch.has_skipped_tasks;
            after = batch.next;
        }

        Ok(has_deleted && has_skipped)
    }

    /// Tells every node to drop these tasks from memory, and updates the quotas and metrics.
    pub(crate) fn notify_deleted(&self, deleted: &[DeletedTask]) {
        self.queues
            .hints
            .tasks_erased(deleted.iter().map(|task| task.id).collect());
        for task in deleted {
            self.context.quotas.schedule_recount(task.owner);
        }
        self.context
            .metrics
            .tasks_deleted
            .inc_by(deleted.len() as u64);
    }

    pub(super) fn record_task_ended(&self) {
        self.ended_since_purge.fetch_add(1, Ordering::Relaxed);
    }
}
