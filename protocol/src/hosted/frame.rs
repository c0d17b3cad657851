//! Frames between a host and the server: one JSON object per text message. Unknown fields are
//! ignored.
//!
//! [`read`] parses a host's frames; [`event`] encodes an instance's events.

mod event_frame;
mod host_request;
mod reading;
mod start;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

pub use self::event_frame::event;
pub use self::host_request::{Call, HostRequest};
pub use self::reading::read;
pub use self::start::{connections, pages};
use super::event::{Body, Headers};
use super::names::Key;
use super::storage::{Answer, Pages};
use crate::base::json::Json;

/// The sub-protocol of a host's link.
pub const SUBPROTOCOL: &str = "muster-host.1";

/// A class declared by a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Class {
    pub class: SmolStr,
    /// Whether a message in flight on a lost host is redelivered to the next.
    #[serde(default)]
    pub again: bool,
    /// Whether all client text frames are application messages, never SDK frames.
    #[serde(default)]
    pub raw: bool,
    /// Whether all clients are closed when a start is lost, for code that recovers by their reconnecting.
    #[serde(default)]
    pub reset: bool,
    /// The program that it is part of. Two programs cannot host a class at the same time.
    #[serde(default)]
    pub project: Option<SmolStr>,
    /// Whether clients are told the instance's name.
    #[serde(default = "yes")]
    pub identity: bool,
    #[serde(default)]
    pub access: Access,
    /// The instance that gets the tasks and notices of the host's agent.
    #[serde(default)]
    pub marketplace: Option<SmolStr>,
    /// Maximum queued tasks that this instance runs concurrently.
    #[serde(default)]
    pub task_slots: usize,
    /// Whether its code reads step records.
    #[serde(default)]
    pub records: bool,
}

/// Who may connect to a class, from the most open rule to the strictest.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[schema(as = AgentClassAccess)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    /// Anyone whom the agent's code does not reject.
    #[default]
    Anyone,
    /// Only clients with a key, token or session of this server.
    Credential,
    /// Only clients with a credential of the class's owner, or of one of the owner's agents.
    Owner,
}

const fn yes() -> bool {
    true
}

/// A host's first frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    pub classes: Vec<Class>,
    /// Maximum instances on this host.
    pub slots: usize,
    /// The session to resume, and the number of frames the host received in it.
    pub resume: Option<(SmolStr, u64)>,
}

/// The recipients of an instance's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum To {
    One(u64),
    All { except: BTreeSet<u64> },
}

/// The head of an HTTP response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    pub status: u16,
    pub headers: Headers,
}

/// An event's output, whole or partial.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EventOutput {
    pub value: Option<Json>,
    /// Sent once per HTTP request.
    pub head: Option<Head>,
    pub body: Option<Body>,
}

/// Changes that the agent's code makes to a client's profile. `None` leaves a field unchanged.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decision {
    /// Used to look up the connection.
    pub tags: Option<Vec<SmolStr>>,
    /// Whether the client may not change the state.
    pub readonly: Option<bool>,
    /// Whether the client receives SDK frames.
    pub protocol: Option<bool>,
    /// Per-connection state.
    pub state: Option<Json>,
}

/// A host's frame about one of its instances.
#[derive(Clone, Debug, PartialEq)]
pub enum InstanceFrame {
    /// Updates the profile of the client with this number.
    Connection(u64, Decision),
    /// The database has changed.
    Pages {
        pages: Pages,
        /// Whether the change continues in the next frame.
        more: bool,
    },
    /// A message to clients.
    Send { to: To, body: Body },
    /// Replaces the state.
    State {
        /// The complete state.
        value: Json,
        /// The client that requested the change.
        from: Option<u64>,
    },
    /// Closes a client's connection.
    Close {
        client: u64,
        code: u16,
        reason: String,
    },
    /// Partial output of an event.
    Part { event: u64, given: EventOutput },
    /// An event has finished.
    Done {
        event: u64,
        /// The event's output or error.
        result: Result<EventOutput, String>,
    },
    /// The instance is idle.
    Idle,
    /// The last frame of this start.
    Stopped,
    /// A request and its number.
    Ask(u64, HostRequest),
}

/// A host's frame about a tunnel: a connection through its link, by which it is the client of an instance.
#[derive(Clone, Debug, PartialEq)]
pub enum TunnelFrame {
    Open {
        key: Key,
        id: SmolStr,
    },
    Send(Body),
    /// Asks for [`ToHost::TunnelReady`].
    Wait,
    Close {
        code: u16,
        reason: String,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub enum FromHost {
    /// The first frame.
    Hello(Hello),
    /// The number of frames received.
    Ack(u64),
    /// The host is shutting down.
    Drain,
    /// About an instance, by its number on this link.
    Of(u64, InstanceFrame),
    /// About a tunnel, by the number that the host gave it.
    Tunnel(u64, TunnelFrame),
    /// A request from code outside any instance, and its number.
    Ask(u64, HostRequest),
}

/// Why an instance is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum StopReason {
    Idle,
    /// The host is shutting down.
    Drain,
    /// Ownership moved to another node.
    Moved,
    Deleted,
}

/// A frame for a host.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "t", rename_all = "snake_case")]
pub enum ToHost<'a> {
    /// The reply to [`Hello`].
    Welcome {
        session: &'a str,
        /// Whether the requested session was resumed.
        resumed: bool,
        /// Frames received by the server.
        got: u64,
        frame_bytes_max: usize,
        message_bytes_max: usize,
        database_bytes_max: usize,
        /// Whether the host may open tunnels.
        tunnels: bool,
    },
    TunnelSend {
        s: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        text: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        b64: Option<String>,
    },
    /// The instance has room for more messages of this tunnel.
    TunnelReady { s: u64 },
    /// The host confirms the tunnel's end with a close of its own.
    TunnelClose { s: u64, code: u16, reason: &'a str },
    /// The number of frames received by the server.
    Ack { got: u64 },
    Start {
        /// The instance's number on this link.
        i: u64,
        class: &'a str,
        name: &'a str,
        /// Fencing token: of two concurrent starts, the store accepts writes only from the newer.
        epoch: u64,
        /// The instance's state; none if nothing is stored.
        #[serde(skip_serializing_if = "Option::is_none")]
        state: Option<&'a Json>,
        /// The number of connections in the following frames.
        connections: usize,
        /// The number of pages in the following frames.
        pages: usize,
        /// Whether the instance has timers.
        timers: bool,
        /// Passed by the caller that woke the instance.
        #[serde(skip_serializing_if = "Option::is_none")]
        props: Option<&'a Json>,
    },
    /// Part of the instance's database.
    Pages {
        i: u64,
        /// How many pages there are in all.
        size: u32,
        /// Base64 content by page number.
        put: BTreeMap<u32, String>,
    },
    /// The event's caller has stopped waiting.
    Cancel { i: u64, n: u64 },
    /// The reader has consumed more of a response.
    Taken {
        i: u64,
        n: u64,
        /// Since the previous `Taken`.
        bytes: usize,
    },
    /// The instance's existing connections.
    Connections { i: u64, list: Vec<Json> },
    Stop {
        i: u64,
        why: StopReason,
        /// Grace period for running handlers.
        ms: u64,
    },
    /// The response to request `q`.
    Answer {
        q: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        value: Option<Json>,
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<&'a str>,
        /// Whether a retry may succeed.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        retry: bool,
    },
}

impl<'a> ToHost<'a> {
    /// The response to request `q`.
    #[must_use]
    pub fn answer(q: u64, answer: &'a Answer) -> Self {
        match answer {
            Ok(value) => Self::Answer {
                q,
                value: value.clone(),
                error: None,
                retry: false,
            },
            Err(problem) => Self::Answer {
                q,
                value: None,
                error: Some(&problem.why),
                retry: problem.retry,
            },
        }
    }

    #[must_use]
    pub fn text(&self) -> Json {
        Json::of(self)
    }
}
