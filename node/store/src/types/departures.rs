//! *Departures*: the bans of agents, and the removals of their handlers. The transaction that
//! changes an agent also records its departure.

use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;

/// An agent's latest departure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Departure {
    pub agent: AgentId,
    pub departed_at: Timestamp,
}
