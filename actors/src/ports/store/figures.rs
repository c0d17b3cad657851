//! Storage of analytics figures. It is separate from the main store, so its writes never delay an
//! acknowledgement.

use async_trait::async_trait;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::analytics::{Figures, Interval};
use smol_str::SmolStr;

use super::StoreResult;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// [`muster_protocol::reports::analytics::everybody`] for global figures.
    pub agent: AgentId,
    /// Beginning of the minute.
    pub minute: Timestamp,
    /// Empty for none.
    pub capability: SmolStr,
    pub figures: Figures,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    pub agents: Vec<AgentId>,
    /// Bucket size.
    pub interval: Interval,
    /// Inclusive; aligned to the start of an interval.
    pub from: Timestamp,
}

/// Capabilities tracked per agent and day; further ones count as `OTHER`. Together with each
/// interval's retention, this bounds an agent's rows.
pub const CAPABILITIES_MAX: usize = 100;
/// See [`CAPABILITIES_MAX`].
pub const OTHER: &str = "(other)";
/// How long a node's load report stays valid.
pub const LOAD_COUNTS_MS: i64 = 30_000;

/// Figures by minute, hour and day.
#[async_trait]
pub trait FigureStore: Send + Sync + 'static {
    /// Atomically adds entries to their minute, hour and day buckets.
    async fn add_figures(&self, entries: Vec<Entry>) -> StoreResult<()>;
    /// Sums by interval, oldest first. Empty intervals are omitted.
    async fn figures_by_interval(&self, query: Query) -> StoreResult<Vec<(Timestamp, Figures)>>;
    async fn figures_by_capability(&self, query: Query) -> StoreResult<Vec<(String, Figures)>>;
    /// Per-agent sums from `since` on, paged by agent id. Excludes the global figures.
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
    /// Deletes these agents' figures. In the global ones, these capabilities become [`OTHER`].
    async fn erase_figures(
        &self,
        agents: Vec<AgentId>,
        capabilities: Vec<SmolStr>,
    ) -> StoreResult<()>;
    async fn close_figures(&self);
}
