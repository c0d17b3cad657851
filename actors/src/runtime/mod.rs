//! Building blocks for actors: supervisors, bounded inboxes, replies, group commit, caches and rate
//! limits.

pub mod background;
pub mod cache;
pub mod failure_log;
pub mod fair_semaphore;
pub mod group_commit;
pub mod inbox;
pub(crate) mod inbox_actor;
pub mod inline;
pub(crate) mod node_replies;
pub mod pacing;
pub mod rate_limits;
pub mod reply;
pub mod session;
pub mod span;
mod spawning;
pub mod supervisor;

pub use self::spawning::spawn;
