//! Building blocks for actors: supervisors, bounded inboxes, sessions and rate limits.

pub mod fair_semaphore;
#[cfg(test)]
pub(crate) mod frozen;
pub mod inbox;
pub(crate) mod inbox_actor;
pub(crate) mod node_replies;
pub mod pacing;
pub mod rate_limits;
pub mod session;
pub mod span;
pub mod supervisor;
