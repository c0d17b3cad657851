//! The code that sends WebSocket frames to clients. Frames are encoded once for each wire format
//! and written directly to each connection. A frame is queued only if the kernel's send buffer is
//! full.
//!
//! Frames bypass actor mailboxes, because passing each frame through an actor would cost several
//! times as much CPU. When a frame goes to many subscribers, nearly all of the time is spent in
//! system calls. The code therefore combines as many frames as possible into each call:
//!
//! * A burst of frames is sent to each reader in one write.
//! * The replies to all messages from one socket read are buffered and sent in one write.
//! * The acknowledgements that many streams send to one producer are sent in one write
//!   (`Sink::write_soon`).
//! * Where the kernel supports it, one system call writes to many sockets ([`batch`]).
//!
//! # Layout
//! * [`sink`] is the write side of a connection, including its bounded queue.
//! * [`liveness`] sends pings and detects idle connections.
//! * [`subscriber`] sends events to one subscription (a Phoenix join) on a connection.
//! * [`fan_out`] encodes the same events for many subscribers.
//! * [`subscriber_set`] is a set of subscribers.

pub mod batch;
mod bounds;
pub mod fan_out;
pub mod liveness;
mod queue;
pub mod sink;
pub mod subscriber;
pub mod subscriber_set;
mod transport;

pub use bounds::{SinkLimits, WriteClass};
pub use fan_out::EventBurst;
pub use sink::{Sink, WriteOutcome};
pub use subscriber::{SubscriberHandle, SubscriberId};
pub use subscriber_set::{HasSubscriberId, SubscriberSet};
pub use transport::SinkTransport;
