//! What a node needs from a store that was restored from a backup.

use async_trait::async_trait;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;

use super::StoreResult;

/// A task that was open in the backup.
#[derive(Clone, Copy, Debug)]
pub struct RestoredTask {
    pub id: TaskId,
    /// Whether it is the direct task of a handoff that has not been accepted.
    pub is_only_offered: bool,
}

#[async_trait]
pub trait RestoreStore: Send + Sync {
    /// Records a restore that the store cannot detect by itself.
    async fn mark_restored(&self, now: Timestamp) -> StoreResult<()>;
    /// Looks for signs of a restore. Returns the time of a restore from which no node has finished
    /// recovering.
    async fn pending_restore(&self, now: Timestamp) -> StoreResult<Option<Timestamp>>;
    /// Raises the next page of conversations to this version. Returns the page's last id, or `None`
    /// after the last page.
    async fn raise_conversations(
        &self,
        version: u64,
        after: Option<ConversationId>,
    ) -> StoreResult<Option<ConversationId>>;
    /// The next page of open tasks. It is empty once any node has finished, because that node then
    /// accepts new tasks.
    async fn restored_tasks(&self, after: Option<TaskId>) -> StoreResult<Vec<RestoredTask>>;
    async fn finish_restore(&self) -> StoreResult<()>;
}
