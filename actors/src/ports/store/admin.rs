//! The store's part of the console's lists and figures.

use async_trait::async_trait;
use muster_protocol::admin::stored::{InstanceRow, StoredRow};
use muster_protocol::admin::{AgentRef, Backlog, Filter, StoredList};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::hosted::names::Key;
use muster_protocol::reports::backlog::{Load, QueueLoad};

use super::{Page, PageRequest, StoreResult};

pub struct AdminQuery {
    pub filter: Filter,
    pub page: PageRequest,
    /// A task that has been pending since before this is stuck.
    pub stuck_before: Timestamp,
    pub now: Timestamp,
    /// The connected agents, if the filter's status is `online` or `offline`.
    pub online: Vec<AgentId>,
}

/// Where a `user` is optional, none means the operator, who sees everything.
#[async_trait]
pub trait AdminStore: Send + Sync + 'static {
    /// Does not fill in agent names or online status.
    async fn admin_list(&self, list: StoredList, query: AdminQuery)
    -> StoreResult<Page<StoredRow>>;
    async fn backlog(
        &self,
        user: Option<UserId>,
        stuck_before: Timestamp,
        now: Timestamp,
    ) -> StoreResult<Backlog>;
    /// The queues with stuck tasks, or with waiting tasks and no running one. Owners share the
    /// `limit` equally.
    async fn troubled_queues(
        &self,
        stuck_before: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<QueueLoad>>;
    /// Up to `limit` capabilities with queued tasks, and then as many of active agents with no
    /// load. In each list, those of users come before those of the ownerless. A capability may be
    /// in both, and in several spellings.
    async fn capability_loads(&self, limit: usize) -> StoreResult<Vec<(String, Load)>>;
    /// Returns names only for agents that are public or belong to `user`.
    async fn agent_names(
        &self,
        agents: Vec<AgentId>,
        user: Option<UserId>,
    ) -> StoreResult<Vec<AgentRef>>;
    /// The names of the lists whose features nobody uses.
    async fn unused_lists(&self) -> StoreResult<Vec<&'static str>>;
    /// The ids of a user's agents and apps.
    async fn owned_ids(&self, user: UserId) -> StoreResult<Vec<[u8; 16]>>;
    /// `None` if there is no such instance, or its class is not this user's.
    async fn instance_row(
        &self,
        key: Key,
        user: Option<UserId>,
    ) -> StoreResult<Option<InstanceRow>>;
}
