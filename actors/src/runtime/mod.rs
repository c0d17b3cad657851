//! Building blocks for actors: supervisors, bounded inboxes, batch workers, per-record actors and rate limits.

pub mod inbox;
pub mod inline;
pub mod rate_limits;
pub(crate) mod replies;
pub mod session;
pub mod shares;
pub mod supervisor;
pub(crate) mod worker;
