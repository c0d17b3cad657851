//! The queries and results behind the console's lists and statistics.

use muster_protocol::admin::ListFilter;
use muster_protocol::admin::map::{MapLine, MapOwner};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;

use super::PageRequest;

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
