//! Runs a batch outside the dispatcher, which runs all other batches.
//!
//! Schedules and external events use separate batches. So does any child task or conversation turn
//! that the store might reject or be slow to write. In a shared batch, such a task could fail or
//! delay other tasks.

use std::sync::Arc;

use muster_protocol::base::ids::TaskId;
use muster_protocol::queues::batch::{Batch, BatchResult};
use muster_store::StoreResult;
use muster_store::types::ChildOrigin;

use super::command::DispatcherCommand;
use super::hints::QueueHints;
use super::notifier::BatchNotifier;
use super::state::QueueState;

pub(crate) struct SeparateBatches {
    pub(super) state: Arc<QueueState>,
    pub(super) hints: Arc<QueueHints>,
    pub(super) notifier: BatchNotifier,
    pub(super) is_ledger_required: bool,
}

impl SeparateBatches {
    /// Applies a batch that assigns no jobs to workers. The dispatcher learns of the changes in the
    /// same way as it learns of another node's changes.
    pub fn apply(&self, batch: Batch) -> impl Future<Output = StoreResult<BatchResult>> {
        self.apply_with_origin(batch, None)
    }

    /// Like [`Self::apply`], but also stores `origin` in the same transaction. `origin` is the
    /// hiring request or the handoff message that created the batch's child task.
    pub async fn apply_with_origin(
        &self,
        mut batch: Batch,
        origin: Option<ChildOrigin>,
    ) -> StoreResult<BatchResult> {
        batch.now = self.state.now();
        batch.serving = self.state.serving();
        batch.failovers = Some(self.state.clone());
        batch.events_era = self.state.context.history.era();
        batch.limits = self.state.context.limits.clone();
        batch.is_ledger_required = self.is_ledger_required;
        // Tell the store the lowest known position in the lane of each new job. A lane is a queue,
        // and a position is a sort key within that queue.
        batch.min_positions = batch
            .added_jobs()
            .map(|job| {
                (
                    job.lane,
                    self.state.workers.lock().planner.min_position(job.lane),
                )
            })
            .collect();

        let affected_task_ids: Vec<TaskId> = batch.affected_tasks(|_| true).collect();
        let store = &self.state.context.store;
        let batch = Arc::new(batch);
        let applied = match origin {
            Some(origin) => store.apply_batch_with_origin(batch, origin).await,
            None => store.apply_batch(batch).await,
        };
        let result = applied.inspect_err(|_| self.hints.may_have_changed(affected_task_ids))?;

        self.state.remember_changes(&result);
        let jobs: Vec<_> = result.jobs.values().cloned().collect();
        self.notifier.notify_conversations(&result);
        self.notifier.notify(&jobs);
        self.hints.announce_batch(&result);

        let changed_task_ids = jobs
            .iter()
            .filter(|job| job.is_changed)
            .map(|job| job.id)
            .collect();
        self.state
            .send(DispatcherCommand::TasksChanged(changed_task_ids));
        Ok(result)
    }
}
