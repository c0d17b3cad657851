//! Storage of what waiting tasks have beside their records. Batches write it.

use async_trait::async_trait;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::conversations::view::Folded;
use muster_protocol::streams::chunk::ServerPart;
use muster_protocol::tasks::record::progress::Checkpoint;
use muster_protocol::tasks::steps::children::QueuedChildren;

use super::StoreResult;

#[async_trait]
pub trait WaitStore: Send + Sync + 'static {
    /// The parts that the server has written for an open task, after the first `after`.
    async fn server_parts(&self, task: TaskId, after: u32) -> StoreResult<Vec<ServerPart>>;
    /// A task's newest checkpoint, even if the task's client may not see it.
    async fn worker_checkpoint(&self, task: TaskId) -> StoreResult<Option<Checkpoint>>;
    /// Filters `tasks` to the children of `parent`.
    async fn children_among(&self, parent: TaskId, tasks: Vec<TaskId>) -> StoreResult<Vec<TaskId>>;
    /// The children that might start if `parent` gave up its claim.
    async fn queued_children(&self, parent: TaskId) -> StoreResult<QueuedChildren>;
    /// Up to `limit` of a task's open descendants, also those below a task that has ended.
    async fn open_descendants(&self, task: TaskId, limit: usize) -> StoreResult<Vec<TaskId>>;

    /// An open retry of one of an ended task's descendants, which a client has started since that
    /// descendant's parent ended.
    async fn separately_retried_descendant(&self, task: TaskId) -> StoreResult<Option<TaskId>>;
    /// Up to `limit` of the open descendants of all of a conversation's turns.
    async fn open_children_in(
        &self,
        conversation: ConversationId,
        limit: usize,
    ) -> StoreResult<Vec<TaskId>>;
    async fn message_id_of_turn(&self, task: TaskId) -> StoreResult<Option<String>>;
    /// The folded output of a child whose chunks have expired while its parent could still need it.
    async fn kept_fold(&self, task: TaskId) -> StoreResult<Option<Folded>>;
}
