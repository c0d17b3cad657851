//! Queue statistics for clients.

use serde::Serialize;

/// The backlog and the available workers for a new task.
#[derive(Clone, Copy, Debug, Serialize, utoipa::ToSchema)]
#[schema(as = QueueOutlook)]
pub struct QueueOutlook {
    /// Tasks waiting for a worker; counted up to about 10,000.
    pub waiting: u64,
    /// The number of online agents that could claim the task.
    pub workers: usize,
}

/// A queue.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct QueueView {
    /// The capability of the queue's tasks.
    pub capability: String,
    /// `owner`, `anybody` or a team's id.
    pub audience: String,
    /// The handler version that these tasks require. Tasks without a version are in a separate queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u32>,
    /// Tasks that wait for a worker.
    pub waiting: u64,
    /// Tasks whose delay has not elapsed.
    pub delayed: u64,
    /// Tasks that a worker has claimed.
    pub claimed: u64,
    /// How long the oldest task has waited for a worker. 0 if no task is waiting.
    pub oldest_waiting_ms: i64,
    /// The number of online agents that could claim these tasks.
    pub workers: usize,
}
