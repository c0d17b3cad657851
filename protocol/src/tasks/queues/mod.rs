//! Work queues: one worker claims a task, another takes over if that one is lost, and there is one result.
//!
//! A *lane* is the queue for one capability and audience. What happens to one task is in [`super::lifecycle`].
//!
//! # Layout
//! * [`terms`]: a client's options; [`request`]: worker requests; [`view`]: queue statistics
//! * [`planner`]: which lanes a node scans; [`batch`]: what it does in one transaction; [`assigner`]: who gets which job
//! * [`relations`]: parents, children and conversations within a batch
//! * [`matching`]: eligibility; [`position`]: fair ordering
//! * [`suspects`]: which of the jobs of a lost worker pays for it

pub mod assigner;
pub mod batch;
pub mod matching;
pub mod planner;
pub mod position;
pub mod relations;
pub mod request;
pub mod suspects;
pub mod terms;
pub mod view;

use crate::base::ids::AgentId;

/// The provider of an unclaimed task. It has a row in the agents table, so that older nodes can read such tasks.
pub const NOBODY: AgentId = AgentId::from_bytes([0; 16]);

/// A lane id. Tasks that name a provider use the provider's id.
pub type Lane = [u8; 16];

/// Derives an id by hashing the parts.
#[must_use]
pub fn id_of(parts: &[&[u8]]) -> [u8; 16] {
    crate::base::idempotency::hash(parts).first_chunk().copied().unwrap_or_default()
}
