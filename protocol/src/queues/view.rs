//! Queue statistics for clients.

use serde::Serialize;

/// The backlog and the available workers for a new task.
#[derive(Clone, Copy, Debug, Serialize, utoipa::ToSchema)]
#[schema(as = QueueOutlook)]
pub struct Outlook {
    /// Tasks waiting for a worker; counted up to about 10,000.
    pub waiting: u64,
    /// Agents online that could take it.
    pub workers: usize,
}

/// A queue.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct QueueView {
    /// What its tasks ask for.
    pub capability: String,
    /// `owner`, `anybody` or a team's id.
    pub audience: String,
    /// The version that a worker needs for its tasks. Tasks without one have a queue of their own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u32>,
    /// Tasks that wait for a worker.
    pub waiting: u64,
    /// Tasks whose delay has not elapsed.
    pub delayed: u64,
    /// Tasks that a worker has.
    pub claimed: u64,
    /// How long the oldest has waited for a worker; 0 when none waits.
    pub oldest_waiting_ms: i64,
    /// Agents online that could take them.
    pub workers: usize,
}
