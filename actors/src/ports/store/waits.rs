//! Reads the data that belongs to waiting tasks, such as their children and checkpoints. The
//! queues' transactions write this data.
//!
//! Terms used here:
//!
//! * A *checkpoint* is state that a worker saves, so that a later attempt can continue from it.
//! * A *turn* is the task that answers one message of a conversation.
//! * *Parts* are the typed items of a task's output, such as text and tool calls.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::view::AssembledOutput;
use muster_protocol::streams::chunk::ServerPart;
use muster_protocol::tasks::record::prerequisite::CleanupProgress;
use muster_protocol::tasks::record::progress::Checkpoint;
use muster_protocol::tasks::steps::children::QueuedChildren;

use super::StoreResult;

#[async_trait]
pub trait WaitStore: Send + Sync + 'static {
    /// Returns the output parts that the server itself has written for an open task, skipping the
    /// first `after` parts.
    async fn server_parts(&self, task: TaskId, after: u32) -> StoreResult<Vec<ServerPart>>;
    /// Returns a task's newest checkpoint, even if the task's client may not see it.
    async fn worker_checkpoint(&self, task: TaskId) -> StoreResult<Option<Checkpoint>>;
    /// Filters `tasks` to the children of `parent`.
    async fn children_among(&self, parent: TaskId, tasks: Vec<TaskId>) -> StoreResult<Vec<TaskId>>;
    /// Returns a hiring or handoff among the children of an ended task that was cancelled or is
    /// still open, and has not been retried. A declined handoff does not count.
    async fn unfinished_order(&self, parent: TaskId) -> StoreResult<Option<TaskId>>;
    /// Returns the children that might start if `parent` released its worker.
    async fn queued_children(&self, parent: TaskId) -> StoreResult<QueuedChildren>;
    /// Returns up to `limit` of a task's open descendants, including those whose parent has ended.
    async fn open_descendants(&self, task: TaskId, limit: usize) -> StoreResult<Vec<TaskId>>;
    /// Returns a task below a completed child of `task` that was cancelled with the tree, and has not
    /// been retried. The search leaves out `repeated_children`.
    async fn cancelled_below_completed_child(
        &self,
        task: TaskId,
        repeated_children: Vec<TaskId>,
    ) -> StoreResult<Option<TaskId>>;
    /// Returns the cleanup that runs next among those of `ended_task` and its descendants. Only the
    /// cleanups of the owner of `waiting_task` count.
    async fn next_cleanup(
        &self,
        ended_task: TaskId,
        waiting_task: TaskId,
    ) -> StoreResult<Option<TaskId>>;
    /// Returns up to `limit` agents with a cleanup that has failed since `since`, and has not been retried.
    async fn clients_with_failed_cleanups(
        &self,
        since: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<AgentId>>;
    /// Returns how far the cleanups of `tasks`, and then the undos of their descendants, have come. If
    /// `needs_undos` is false, a failed undo counts as ended.
    async fn cleanup_progress(
        &self,
        tasks: Vec<TaskId>,
        needs_undos: bool,
    ) -> StoreResult<CleanupProgress>;

    /// After a task's parent has ended, a client can still retry that task on its own. Given the
    /// ended task `task`, this looks for a descendant that is open again because of such a retry.
    async fn separately_retried_descendant(&self, task: TaskId) -> StoreResult<Option<TaskId>>;
    /// Returns up to `limit` open descendants of a conversation's turns.
    async fn open_children_in(
        &self,
        conversation: ConversationId,
        limit: usize,
    ) -> StoreResult<Vec<TaskId>>;
    async fn message_id_of_turn(&self, task: TaskId) -> StoreResult<Option<String>>;
    /// Returns the saved output of a child task. The output is saved as complete parts when the
    /// child's chunks expire, in case the parent still needs it.
    async fn retained_child_output(&self, task: TaskId) -> StoreResult<Option<AssembledOutput>>;
}
