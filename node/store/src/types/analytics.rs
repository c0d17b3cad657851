//! Storage of analytics. It is separate from the main store, so that its writes never delay the
//! acknowledgement of a request.

use async_trait::async_trait;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::analytics::{AnalyticsInterval, Figures};
use smol_str::SmolStr;

use crate::StoreResult;

/// The statistics of one agent and capability for one minute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnalyticsEntry {
    /// The agent, or [`muster_protocol::reports::analytics::global_totals_id`] for the server-wide
    /// totals.
    pub agent: AgentId,
    /// The start of the minute.
    pub minute: Timestamp,
    /// Empty if the statistics do not belong to a capability.
    pub capability: SmolStr,
    pub stats: Figures,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnalyticsQuery {
    pub agents: Vec<AgentId>,
    /// The size of each time bucket.
    pub interval: AnalyticsInterval,
    /// The start of the first bucket. It must be aligned with the interval.
    pub from: Timestamp,
}

/// The maximum number of capabilities that are tracked per agent and day. Further capabilities are
/// counted as [`OTHER_CAPABILITY`]. Because old rows also expire, the number of rows per agent is
/// bounded.
pub const CAPABILITIES_MAX: usize = 100;
/// The name under which the capabilities beyond [`CAPABILITIES_MAX`] are counted.
pub const OTHER_CAPABILITY: &str = "(other)";
/// How long a node's load report stays valid.
pub const LOAD_REPORT_TTL_MS: i64 = 30_000;

/// Stores statistics by minute, hour and day.
#[async_trait]
pub trait AnalyticsStore: Send + Sync + 'static {
    /// Atomically adds entries to their minute, hour and day buckets.
    async fn add_analytics(&self, entries: Vec<AnalyticsEntry>) -> StoreResult<()>;
    /// Returns the totals of each interval, oldest first. Empty intervals are omitted.
    async fn analytics_by_interval(
        &self,
        query: AnalyticsQuery,
    ) -> StoreResult<Vec<(Timestamp, Figures)>>;
    async fn analytics_by_capability(
        &self,
        query: AnalyticsQuery,
    ) -> StoreResult<Vec<(String, Figures)>>;
    /// Returns the totals of each agent and capability.
    async fn analytics_by_agent_and_capability(
        &self,
        query: AnalyticsQuery,
    ) -> StoreResult<Vec<(AgentId, String, Figures)>>;
    /// Returns each agent's totals from `since` on, paged by agent id. The server-wide totals are
    /// not included.
    async fn analytics_by_agent(
        &self,
        interval: AnalyticsInterval,
        since: Timestamp,
        after: Option<AgentId>,
        limit: usize,
    ) -> StoreResult<Vec<(AgentId, Figures)>>;
    /// Deletes about `rows_max` rows past their interval's retention. Returns the number deleted.
    async fn purge_analytics(&self, now: Timestamp, rows_max: usize) -> StoreResult<usize>;
    /// Records a node's load, and returns the loads of all nodes that reported within
    /// [`LOAD_REPORT_TTL_MS`].
    async fn exchange_load(&self, node: &str, load: f64, now: Timestamp) -> StoreResult<Vec<f64>>;
    /// Deletes these agents' statistics. Also removes the names in `capabilities` from the
    /// server-wide totals, by merging their counts into [`OTHER_CAPABILITY`].
    async fn erase_analytics(
        &self,
        agents: Vec<AgentId>,
        capabilities: Vec<SmolStr>,
    ) -> StoreResult<()>;
    async fn close_analytics(&self);
}
