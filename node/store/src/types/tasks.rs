//! The filters of tasks and hirings.

use muster_protocol::agents::audience::Viewer;
use muster_protocol::base::ids::{AgentId, ConversationId, HiringId, TaskId, UserId};
use muster_protocol::tasks::bulk::BulkOperation;
use muster_protocol::tasks::hiring::HiringStatus;
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::selection::CommonTaskFilters;

/// How a transaction handles rows that another transaction has locked. Only PostgreSQL has row
/// locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockPolicy {
    /// The transaction waits. Most locks are held for only one or two round trips.
    Wait,
    /// The transaction skips the locked rows, and leaves them for a later transaction.
    Skip,
}

#[derive(Clone, Debug, Default)]
pub struct TaskFilter {
    /// Matches the client or the provider.
    pub agent: Option<AgentId>,
    /// Matches the owner of the client or of the provider.
    pub user: Option<UserId>,
    pub status: Option<TaskStatus>,
    pub provider: Option<AgentId>,
    pub client: Option<AgentId>,
    /// A second agent that must be the client or the provider.
    pub other_agent: Option<AgentId>,
    pub capability: Option<String>,
    pub external_client: Option<String>,
    pub hiring: Option<HiringId>,
    pub parent: Option<TaskId>,
    /// Matches the turns of this conversation.
    pub conversation: Option<ConversationId>,
    /// Matches only the owner of the client.
    pub client_owner: Option<UserId>,
    /// Matches the client of the task or of its top-level ancestor.
    pub tree_client: Option<AgentId>,
    /// Matches the tasks that have an open question for their owner.
    pub asks_owner: bool,
    /// Whether a provider's list of pending tasks includes those that it cannot start yet, such as
    /// parked tasks.
    pub includes_blocked: bool,
    /// Matches the tasks that have an open dispute.
    pub is_disputed: bool,
    /// Matches the open tasks that have ever asked this viewer's side a question as their provider.
    pub asks_provider: Option<Viewer>,
    pub selection: CommonTaskFilters,
    /// Matches the tasks to which this bulk action can still be applied.
    pub allows_action: Option<BulkOperation>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct HiringFilter {
    /// Matches the user who ordered the hiring or owns the hired agent.
    pub user: Option<UserId>,
    /// Matches the client or the hired agent.
    pub agent: Option<AgentId>,
    pub status: Option<HiringStatus>,
    /// The number of hirings to skip, starting with the newest.
    pub skip: u32,
}
