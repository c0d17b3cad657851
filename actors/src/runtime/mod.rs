//! Building blocks for actors: supervisors, bounded inboxes, replies, group commit, caches and rate
//! limits.

pub mod background;
pub mod cache;
pub mod failure_log;
pub mod group_commit;
pub mod inbox;
pub mod inline;
pub(crate) mod node_replies;
pub mod pacing;
pub mod rate_limits;
pub mod reply;
pub mod session;
pub mod shares;
pub mod span;
mod spawning;
pub mod supervisor;
pub(crate) mod worker;

pub use self::spawning::spawn;
