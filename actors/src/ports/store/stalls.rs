//! Storage of stalls. A task is *stalled* while its provider, the agent that should run it, is
//! offline.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::Task;

use super::StoreResult;

/// An open task whose provider is offline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnattendedTask {
    pub task: TaskId,
    pub provider: AgentId,
    /// When the provider was last seen.
    pub last_seen_at: Timestamp,
    /// The provider's chunk count when the stall was recorded.
    pub chunks: u64,
}

#[async_trait]
pub trait StallStore: Send + Sync + 'static {
    /// Lists the open tasks that may be stalled, paged by id. A task is listed if it has not
    /// changed since `before`, and its provider was last seen before that time. The caller must
    /// still check whether the provider is online. Tasks that are already marked as stalled are
    /// left out.
    async fn possibly_stalled_tasks(
        &self,
        before: Timestamp,
        after: Option<TaskId>,
        limit: usize,
    ) -> StoreResult<Vec<UnattendedTask>>;
    /// Lists the tasks that are marked as stalled, paged by task id. A listed task may have ended
    /// or been reassigned since it was marked. The entry of such a task has the highest possible
    /// value in `chunks`, which tells the caller that the stall is over.
    async fn stalls(&self, after: Option<TaskId>, limit: usize)
    -> StoreResult<Vec<UnattendedTask>>;
    /// Marks an open task as stalled, and returns the task. A task is marked at most once for each
    /// provider.
    async fn mark_stalled(
        &self,
        stall: UnattendedTask,
        now: Timestamp,
    ) -> StoreResult<Option<Task>>;
    /// Clears a stall. Returns the task if it was marked as stalled and is still open.
    async fn end_stall(&self, task: TaskId, now: Timestamp) -> StoreResult<Option<Task>>;
    async fn stalled_since(&self, task: TaskId) -> StoreResult<Option<Timestamp>>;
}
