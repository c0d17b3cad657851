//! Storage of which tasks are stalled because their providers are offline.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::Task;

use super::StoreResult;

/// An open task and its absent provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnattendedTask {
    pub task: TaskId,
    pub provider: AgentId,
    /// When the provider was last seen.
    pub since: Timestamp,
    /// The provider's chunk count when the stall was recorded.
    pub chunks: u64,
}

#[async_trait]
pub trait StallStore: Send + Sync + 'static {
    /// Open tasks unchanged since `before` whose providers were last seen before it (or are still
    /// online), paged by id. Excludes tasks already marked as stalled.
    async fn tasks_left_alone(
        &self,
        before: Timestamp,
        after: Option<TaskId>,
        limit: usize,
    ) -> StoreResult<Vec<UnattendedTask>>;
    /// Recorded stalls, paged by task id. `chunks` is the maximum value if the task has since ended
    /// or been reassigned.
    async fn stalls(&self, after: Option<TaskId>, limit: usize)
    -> StoreResult<Vec<UnattendedTask>>;
    /// Marks an open task as stalled and returns it, at most once per provider.
    async fn note_stall(&self, stall: UnattendedTask, now: Timestamp) -> StoreResult<Option<Task>>;
    /// Clears a stall. Returns the task if it was marked as stalled and is still open.
    async fn end_stall(&self, task: TaskId, now: Timestamp) -> StoreResult<Option<Task>>;
    async fn stalled_since(&self, task: TaskId) -> StoreResult<Option<Timestamp>>;
}
