//! A batch of its own, for schedules and events, and for a child or a turn that the store may
//! refuse or take long over.

use std::sync::Arc;

use muster_protocol::base::ids::TaskId;
use muster_protocol::queues::batch::{Batch, BatchResult};

use super::command::Command;
use super::hints::Hints;
use super::notifier::Notifier;
use super::state::QueueState;
use crate::ports::store::{ChildOrigin, StoreResult};

pub(crate) struct SeparateBatches {
    pub(super) state: Arc<QueueState>,
    pub(super) hints: Arc<Hints>,
    pub(super) notifier: Notifier,
}

impl SeparateBatches {
    /// Applies a batch without workers beside the dispatcher, which learns of it as of another
    /// node's.
    pub fn apply(&self, batch: Batch) -> impl Future<Output = StoreResult<BatchResult>> {
        self.apply_with_origin(batch, None)
    }

    pub async fn apply_with_origin(
        &self,
        mut batch: Batch,
        origin: Option<ChildOrigin>,
    ) -> StoreResult<BatchResult> {
        batch.now = self.state.now();
        batch.serving = self.state.serving();
        batch.limits = self.state.context.limits.clone();
        batch.floors = batch
            .additions()
            .map(|job| (job.lane, self.state.workers.lock().planner.floor(job.lane)))
            .collect();

        let named: Vec<TaskId> = batch.affected_tasks(|_| true).collect();
        let store = &self.state.context.store;
        let batch = Arc::new(batch);
        let applied = match origin {
            Some(origin) => store.apply_batch_with_origin(batch, origin).await,
            None => store.apply_batch(batch).await,
        };
        let result = applied.inspect_err(|_| self.hints.may_have_changed(named))?;
        let jobs: Vec<_> = result.jobs.values().cloned().collect();
        self.notifier.notify_conversations(&result);
        self.notifier.notify(&jobs);
        self.hints.committed(&result);
        self.state.send(Command::Changed(
            jobs.iter()
                .filter(|job| job.is_changed)
                .map(|job| job.id)
                .collect(),
        ));
        Ok(result)
    }
}
