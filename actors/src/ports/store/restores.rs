//! The operations with which a node recovers after the store has been restored from a backup, and
//! notices that a failover has lost commits.
//!
//! A *handoff* is a message that offers a task to another agent.

use async_trait::async_trait;
use muster_protocol::base::database_history::{CommitLoss, DatabaseHistory};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;
use tokio::sync::watch;

use super::StoreResult;

/// A task that was open in the backup.
#[derive(Clone, Copy, Debug)]
pub struct RestoredTask {
    pub id: TaskId,
    /// Whether the task was offered to an agent in a handoff, and the agent has not accepted it
    /// yet.
    pub is_only_offered: bool,
}

/// The direct tasks (those without a queue) among one page of open tasks.
#[derive(Clone, Debug)]
pub struct DirectTaskPage {
    pub tasks: Vec<TaskId>,
    /// The id after which the next page begins, or `None` after the last page.
    pub next_after: Option<TaskId>,
}

#[async_trait]
pub trait RestoreStore: Send + Sync {
    /// Records that the database was restored from a backup. This is for restores that the store
    /// cannot detect by itself.
    async fn mark_restored(&self, now: Timestamp) -> StoreResult<()>;
    /// Looks for signs of a restore. Returns the time of the restore, unless a node has already
    /// finished recovering from it. From this call on, the store keeps [`Self::database_history`] current.
    async fn pending_restore(&self, now: Timestamp) -> StoreResult<Option<Timestamp>>;
    /// Raises the version of each conversation in one page to at least `version`. Restoring a
    /// backup sets the versions back. Without this step, new changes would get version numbers that
    /// clients have already seen. Returns the page's last id, or `None` after the last page.
    async fn raise_conversation_versions(
        &self,
        version: u64,
        after: Option<ConversationId>,
    ) -> StoreResult<Option<ConversationId>>;
    /// Returns the next page of the tasks that were open in the backup.
    ///
    /// A node that has finished the recovery accepts new tasks, and the store cannot tell those
    /// from the restored ones. The page is therefore always empty once any node has finished the
    /// recovery.
    async fn restored_tasks(&self, after: Option<TaskId>) -> StoreResult<Vec<RestoredTask>>;
    /// Ends the recovery. The first node that calls this sets [`Self::last_recovery`] to `now`.
    async fn finish_restore(&self, now: Timestamp) -> StoreResult<()>;
    /// Returns when a node last finished recovering from a restore. Everything that the restore has
    /// undone happened before that time.
    async fn last_recovery(&self) -> StoreResult<Option<Timestamp>>;

    /// Returns what the node knows about failovers. The value changes before any call runs on a
    /// server that has taken over.
    fn database_history(&self) -> watch::Receiver<DatabaseHistory>;
    /// Updates [`Self::database_history`] with what the other nodes have found. Returns the possible or
    /// certain loss about which the operator must currently be alerted.
    async fn check_history(&self, has_evidence_of_loss: bool) -> StoreResult<CommitLoss>;
    /// Returns the current point in the order of this process's commits, or `None` if the store
    /// cannot fail over.
    fn commit_mark(&self) -> Option<u64>;
    /// Declares that the node no longer knows which tasks its commits before `mark` have changed.
    /// If a failover loses such a commit, the node does not count as a witness for all tasks.
    fn forget_commits_before(&self, mark: u64);
    /// Returns the next page of the open direct tasks that were created before a time. Handoffs
    /// that have not been accepted are left out.
    async fn open_direct_tasks(
        &self,
        created_before: Timestamp,
        after: Option<TaskId>,
    ) -> StoreResult<DirectTaskPage>;
    /// Returns the era that began with a loss of commits, unless a node has called
    /// [`Self::finish_repair`] for that era.
    async fn unrepaired_era(&self) -> StoreResult<Option<u64>>;
    async fn finish_repair(&self, era: u64) -> StoreResult<()>;
}
