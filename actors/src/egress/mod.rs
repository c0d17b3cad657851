//! The outbound path: frames are encoded once per wire format, written directly to each connection,
//! and queued only when the kernel takes no more.
//!
//! Frames bypass actor mailboxes, because an actor hop per frame costs several times as much.
//! Nearly all the time of a large fan-out is spent in the kernel's send call, so throughput depends
//! on the frames per write:
//!
//! * A burst of frames leaves as one write per reader.
//! * The replies to all messages of one read leave as one write; the sink is corked meanwhile.
//! * Acknowledgements from many streams to one producer leave as one write (`Sink::write_soon`).
//! * The writes to many sockets share a system call where the kernel allows ([`batch`]).
//!
//! # Layout
//! * [`sink`]: the bounded write side of a connection, with its `transport`, `queue` and `bounds`
//! * [`liveness`]: a connection's pings and idle detection
//! * [`outlet`]: the write side of one join, open from the join reply to the join's end
//! * [`fan_out`]: sends the same events to many outlets; [`roster`]: a set of subscribers

pub mod batch;
mod bounds;
pub mod fan_out;
pub mod liveness;
pub mod outlet;
mod queue;
pub mod roster;
pub mod sink;
mod transport;

pub use bounds::{Class, SinkLimits};
pub use fan_out::Burst;
pub use outlet::{Outlet, OutletId};
pub use roster::{OfOutlet, Roster};
pub use sink::{Outcome, Sink};
pub use transport::Transport;
