//! The Phoenix Channels protocol, as used by the unmodified npm `phoenix` client.
//!
//! # Layout
//! * [`params`] parses nested query parameters.
//! * [`handshake`] checks the version, token and origin of a connection.
//! * [`message`] and [`decode`] represent and decode client messages in the V1, V2 text and V2
//!   binary formats.
//! * [`encode`] encodes server messages in the same formats.
//! * [`longpoll`] carries the same messages over GET and POST.
//! * [`poll_receipts`] tracks which responses a long-polling client has received.
//! * [`session`] tracks the topics that a connection has joined, and routes messages to them.

pub mod decode;
pub mod encode;
pub mod handshake;
pub mod longpoll;
pub mod message;
pub mod params;
pub mod poll_receipts;
pub mod session;

pub use message::{InboundMessage, InboundPayload, Ref};

/// Serializer version of a connection, chosen by its `vsn` parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SerializerVersion {
    /// Messages are JSON objects. There are no binary messages, and server messages have no
    /// `join_ref`.
    V1,
    /// Messages are JSON arrays or binary.
    V2,
}

pub const HEARTBEAT_TOPIC: &str = "phoenix";

/// Event names that belong to the protocol itself.
pub mod event {
    pub const JOIN: &str = "phx_join";
    pub const LEAVE: &str = "phx_leave";
    pub const REPLY: &str = "phx_reply";
    /// A channel crashed, and the client should join again.
    pub const ERROR: &str = "phx_error";
    /// A channel ended, and the client should not join again.
    pub const CLOSE: &str = "phx_close";
    /// Keeps a connection alive.
    pub const HEARTBEAT: &str = "heartbeat";
    /// A topic's presence snapshot.
    pub const PRESENCE_STATE: &str = "presence_state";
    /// A change in a topic's presence.
    pub const PRESENCE_DIFF: &str = "presence_diff";
}
