//! A batch of its own, for schedules, and for a child or a turn that the store may refuse or take long over.

use std::sync::Arc;

use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::queues::batch::{Batch, BatchResult};

use super::command::Command;
use super::notifier::Notifier;
use crate::ports::store::StoreResult;
use crate::tasks::Tasks;

/// Applies a batch without workers beside the dispatcher, which learns of it as of another node's.
pub(crate) async fn apply_alone(tasks: &Arc<Tasks>, mut batch: Batch) -> StoreResult<BatchResult> {
    let queues = &tasks.queues;
    batch.now = queues.state.now();
    batch.serving = queues.state.serving();
    batch.limits = tasks.context.limits.clone();
    batch.floors = batch
        .additions()
        .map(|job| (job.lane, queues.state.workers.lock().planner.floor(job.lane)))
        .collect();
    let named: Vec<TaskId> = batch.events.iter().map(|(task, _)| *task).chain(batch.interrupted()).collect();
    let applied = tasks.context.store.apply_batch(Arc::new(batch)).await;
    let result = applied.inspect_err(|_| queues.hints.may_have_changed(named))?;
    let jobs: Vec<_> = result.jobs.values().cloned().collect();
    let notifier = Notifier::new(tasks);
    notifier.notify_conversations(&result);
    notifier.notify(&jobs);
    queues.hints.committed(&result);
    queues.state.send(Command::Changed(jobs.iter().filter(|job| job.is_changed).map(|job| job.id).collect()));
    Ok(result)
}
