//! Storage of what waiting tasks have beside their records. Batches write it.

use async_trait::async_trait;
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::ServerPart;
use muster_protocol::tasks::channel::Checkpoint;

use super::StoreResult;

#[async_trait]
pub trait WaitStore: Send + Sync + 'static {
    /// The parts that the server has written for an open task, after the first `after`.
    async fn server_parts(&self, task: TaskId, after: u32) -> StoreResult<Vec<ServerPart>>;
    /// A task's newest checkpoint, even if the task's client may not see it.
    async fn worker_checkpoint(&self, task: TaskId) -> StoreResult<Option<Checkpoint>>;
    /// Filters `tasks` to the children of `parent`.
    async fn children_among(&self, parent: TaskId, tasks: Vec<TaskId>) -> StoreResult<Vec<TaskId>>;
    /// Whether a node runs that knows no parts, waits, children or conversations.
    async fn has_nodes_without_waits(&self) -> StoreResult<bool>;
}
