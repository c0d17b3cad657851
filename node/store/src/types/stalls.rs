//! Stalls. A task is *stalled* while its provider is offline.

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;

/// An open task whose provider is offline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnattendedTask {
    pub task: TaskId,
    pub provider: AgentId,
    /// When the provider was last seen.
    pub last_seen_at: Timestamp,
    /// The provider's chunk count when the stall was recorded.
    pub chunks: u64,
}
