//! Storage of analytics. It is separate from the main store, so that its writes never delay the
//! acknowledgement of a request.

use async_trait::async_trait;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::analytics::{Figures, Interval};
use smol_str::SmolStr;

use super::StoreResult;

/// The statistics of one agent and capability for one minute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The agent, or [`muster_protocol::reports::analytics::everybody`] for the server-wide totals.
    pub agent: AgentId,
    /// The start of the minute.
    pub minute: Timestamp,
    /// Empty if the statistics do not belong to a capability.
    pub capability: SmolStr,
    pub figures: Figures,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    pub agents: Vec<AgentId>,
    /// The size of each time bucket.
    pub interval: Interval,
    /// The start of the first bucket. It must be aligned with the interval.
    pub from: Timestamp,
}

/// The maximum number of capabilities that are tracked per agent and day. Further capabilities are
/// counted as [`OTHER`]. Together with each interval's retention, this limits an agent's rows.
pub const CAPABILITIES_MAX: usize = 100;
/// The name under which the capabilities beyond [`CAPABILITIES_MAX`] are counted.
pub const OTHER: &str = "(other)";
/// How long a node's load report stays valid.
pub const LOAD_COUNTS_MS: i64 = 30_000;

/// Stores statistics by minute, hour and day.
#[async_trait]
pub trait FigureStore: Send + Sync + 'static {
    /// Atomically adds entries to their minute, hour and day buckets.
    async fn add_figures(&self, entries: Vec<Entry>) -> StoreResult<()>;
    /// Returns the totals of each interval, oldest first. Empty intervals are omitted.
    async fn figures_by_interval(&self, query: Query) -> StoreResult<Vec<(Timestamp, Figures)>>;
    async fn figures_by_capability(&self, query: Query) -> StoreResult<Vec<(String, Figures)>>;
    /// Returns each agent's totals from `since` on, paged by agent id. The server-wide totals are
    /// not included.
    async fn figures_by_agent(
        &self,
        interval: Interval,
        since: Timestamp,
        after: Option<AgentId>,
        limit: usize,
    ) -> StoreResult<Vec<(AgentId, Figures)>>;
    /// Deletes about `rows_max` rows past their interval's retention. Returns the number deleted.
    async fn purge_figures(&self, now: Timestamp, rows_max: usize) -> StoreResult<usize>;
    /// Records a node's load, and returns the loads of all nodes that reported within
    /// [`LOAD_COUNTS_MS`].
    async fn share_load(&self, node: &str, load: f64, now: Timestamp) -> StoreResult<Vec<f64>>;
    /// Deletes these agents' statistics. In the server-wide totals, these capabilities are merged
    /// into [`OTHER`].
    async fn erase_figures(
        &self,
        agents: Vec<AgentId>,
        capabilities: Vec<SmolStr>,
    ) -> StoreResult<()>;
    async fn close_figures(&self);
}
