//! Work queues: one worker claims a task, another takes over if that one is lost, and there is one result.
//!
//! A *claim* is one worker's hold on a task. Claims are numbered from 1; that number is the *attempt*. A *try* is an
//! attempt that failed or was lost. A *lane* is the queue for one capability and audience.
//!
//! # Layout
//! * [`terms`]: a client's options; [`request`]: worker requests; [`view`]: queue statistics
//! * [`state`], [`event`] and [`machine`]: claims, timeouts and retries; [`job`]: their effect on a task
//! * [`suspects`]: which of the jobs of a lost worker pays for it
//! * [`matching`]: eligibility; [`turn`]: fair ordering; [`board`]: planning a node's scans

pub mod board;
pub mod event;
pub mod job;
pub mod machine;
pub mod matching;
pub mod request;
pub mod state;
pub mod suspects;
pub mod terms;
#[cfg(test)]
mod tests;
pub mod turn;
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
