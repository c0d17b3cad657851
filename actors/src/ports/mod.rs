//! The traits through which actors reach the outside world: the store, object storage, other nodes,
//! the clock and randomness.

pub mod bucket;
pub mod cluster;
pub mod environment;
pub mod store;
pub mod traces;
