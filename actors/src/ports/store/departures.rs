//! Storage of *departures*: the bans of agents, and the removals of their handlers. The transaction
//! that changes an agent also records its departure.

use async_trait::async_trait;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;

use super::StoreResult;

/// An agent's latest departure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Departure {
    pub agent: AgentId,
    pub departed_at: Timestamp,
}

#[async_trait]
pub trait DepartureStore: Send + Sync + 'static {
    async fn due_departures(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<Departure>>;
    /// Sets when a departure is checked next, or deletes it if `due_at` is `None`. Does nothing if
    /// the agent has a newer departure.
    async fn reschedule_departure(
        &self,
        departure: Departure,
        due_at: Option<Timestamp>,
    ) -> StoreResult<()>;
}
