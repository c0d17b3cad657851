//! The traits through which actors reach the outside world: object storage, other nodes and the
//! collector of traces.

pub mod bucket;
pub mod cluster;
pub mod traces;
