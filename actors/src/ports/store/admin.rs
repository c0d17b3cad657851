//! The queries behind the lists and statistics of the web console.
//!
//! A *capability* is a name for a kind of work that agents offer. A *hosted agent* is a long-lived
//! object, such as a chat room, whose code runs in a customer's process (a *host*). Each object is
//! an *instance* of a *class*.

use std::ops::Range;

use async_trait::async_trait;
use muster_protocol::admin::map::{MapLine, MapOwner};
use muster_protocol::admin::stored::{InstanceRow, StoredRow};
use muster_protocol::admin::{AgentRef, Backlog, ListFilter, StoredList};
use muster_protocol::base::amount::Amount;
use muster_protocol::base::ids::{AgentId, TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::money::negotiation::agreement::Agreement;
use muster_protocol::reports::backlog::{BacklogCounts, HeldGroup, QueueLoad};

use super::{PageRequest, ResultPage, StoreResult};

#[derive(Clone)]
pub struct AdminQuery {
    pub filter: ListFilter,
    pub page: PageRequest,
    /// A task that has been pending since before this time counts as stuck.
    pub stuck_before: Timestamp,
    pub now: Timestamp,
    /// The connected agents, if the filter's status is `online` or `offline`.
    pub online: Vec<AgentId>,
}

/// The hires, messages and payments of the newest part of a period.
pub struct TrafficSlice {
    /// The start of that part, inclusive.
    pub from: Timestamp,
    /// A pair of agents can have several lines here, which add up.
    pub lines: Vec<MapLine>,
}

/// The agents whose traffic belongs to a user. No agent is in both lists.
#[derive(Default)]
pub struct UserAgents {
    pub existing: Vec<AgentId>,
    /// The user's erased agents that have had money, and so may have payments in the ledger.
    pub erased: Vec<AgentId>,
}

impl UserAgents {
    #[must_use]
    pub fn all(&self) -> Vec<AgentId> {
        [&self.existing[..], &self.erased[..]].concat()
    }
}

/// An agent whose name or DID contains a search text.
#[derive(Clone, Copy)]
pub struct AgentMatch {
    pub id: AgentId,
    /// Whether the caller is the agent's owner or the operator.
    pub is_own: bool,
    /// Whether the text is the agent's whole name or DID.
    pub is_exact: bool,
}

/// What the store knows about an agent on the fleet map.
pub struct MapAgentRecord {
    pub id: AgentId,
    pub name: String,
    pub did: String,
    pub owner: Option<MapOwner>,
    /// Whether the caller is the agent's owner or the operator.
    pub is_own: bool,
    /// Whether the agent has a task in progress.
    pub is_busy: bool,
}

/// In these methods, a `user` of `None` means the operator, who sees everything.
#[async_trait]
pub trait AdminStore: Send + Sync + 'static {
    /// Reads one page of a list. Agent names and online status are not filled in.
    async fn admin_list(
        &self,
        list: StoredList,
        query: AdminQuery,
    ) -> StoreResult<ResultPage<StoredRow>>;
    async fn backlog(
        &self,
        user: Option<UserId>,
        stuck_before: Timestamp,
        now: Timestamp,
    ) -> StoreResult<Backlog>;
    /// Lists the payments and refunds since a time. Returns `None` if the ledger has more than
    /// `entries_max` entries since then.
    async fn payments_since(
        &self,
        since: Timestamp,
        entries_max: usize,
    ) -> StoreResult<Option<Vec<MapLine>>>;
    /// Adds up the money that the user's agents have in escrow and in payment channels.
    async fn held_money(&self, user: Option<UserId>) -> StoreResult<Amount>;
    /// Finds the tasks that were created with an agreement, newest first. Only the buyer's next
    /// 10,000 tasks after the agreement are examined.
    async fn agreement_tasks(&self, agreement: Agreement) -> StoreResult<Vec<TaskId>>;
    async fn held_groups(&self, limit: usize) -> StoreResult<Vec<HeldGroup>>;
    /// Lists the queues that may have a problem. A queue is listed if it has stuck tasks. A queue
    /// is also listed if tasks are waiting in it and none of its tasks is running. Each owner gets
    /// an equal share of the `limit`.
    async fn troubled_queues(
        &self,
        stuck_before: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<QueueLoad>>;
    /// Lists how many tasks each capability has. The list has two parts, each with up to `limit`
    /// entries. The first part contains the capabilities that have queued tasks. The second
    /// contains the capabilities that active agents offer, with counts of zero.
    ///
    /// Within each part, the entries of agents that have no owner come last. A capability may
    /// appear in both parts, and in several spellings.
    async fn capability_loads(&self, limit: usize) -> StoreResult<Vec<(String, BacklogCounts)>>;
    /// Returns names only for agents that are public or belong to `user`.
    async fn agent_names(
        &self,
        agents: Vec<AgentId>,
        user: Option<UserId>,
    ) -> StoreResult<Vec<AgentRef>>;
    /// Reads the newest part of a period that has about `rows` tasks, messages and ledger entries each.
    async fn newest_traffic(
        &self,
        period: Range<Timestamp>,
        rows: usize,
    ) -> StoreResult<TrafficSlice>;
    async fn user_agents(&self, user: UserId) -> StoreResult<UserAgents>;
    /// Returns all agents that match the filter's search, and are public or belong to its user.
    async fn agents_named(&self, filter: ListFilter) -> StoreResult<Vec<AgentMatch>>;
    /// Returns the newest agents that match the filter's search, and belong to its user.
    async fn newest_agents(&self, filter: ListFilter, count: usize) -> StoreResult<Vec<AgentId>>;
    /// Returns records only for agents that are public or belong to `user`.
    async fn map_agents(
        &self,
        agents: Vec<AgentId>,
        user: Option<UserId>,
    ) -> StoreResult<Vec<MapAgentRecord>>;
    /// Finds the features that nobody uses, and returns the names of their empty lists in the
    /// console.
    async fn unused_lists(&self) -> StoreResult<Vec<&'static str>>;
    /// The ids of a user's agents and apps.
    async fn owned_ids(&self, user: UserId) -> StoreResult<Vec<[u8; 16]>>;
    /// Reads an instance of a hosted agent. Returns `None` if the instance does not exist, or if
    /// its class does not belong to this user.
    async fn instance_row(
        &self,
        key: InstanceKey,
        user: Option<UserId>,
    ) -> StoreResult<Option<InstanceRow>>;
}
