//! The frames between the server and a host. Each frame is one JSON object in a text message, and
//! unknown fields are ignored.
//!
//! The server gives each run an id, and numbers the events that it sends within the run.
//!
//! Many fields have a shorter name on the wire, set by `#[serde(rename)]`. Hosts depend on those
//! names, so they cannot change.

mod event_frame;
mod host_request;
mod parsing;
mod start;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

pub use self::event_frame::encode_event;
pub use self::host_request::{AgentCallRequest, HostRequest};
pub use self::parsing::parse;
pub use self::start::{connection_frames, page_frames};
use super::event::{Headers, HostedBody};
use super::names::InstanceKey;
use super::storage::{DatabasePages, HostRequestResult};
use crate::base::json::Json;

/// The WebSocket subprotocol of a host's connection.
pub const SUBPROTOCOL: &str = "muster-host.1";

/// A class of agents, as a host declares it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassDeclaration {
    pub class: SmolStr,
    /// Whether a client's message is delivered again if its host was lost while handling it.
    #[serde(default)]
    #[serde(rename = "again")]
    pub redelivers_messages: bool,
    /// Whether all text frames from clients are passed to the agent's code, including the client
    /// SDK's own frames.
    #[serde(default)]
    pub raw: bool,
    /// Whether all clients are closed when a run ends unexpectedly. Some agents recover only when
    /// their clients reconnect.
    #[serde(default)]
    #[serde(rename = "reset")]
    pub closes_clients_on_interruption: bool,
    /// The name of the project that defines the class. Two projects cannot share a class.
    #[serde(default)]
    pub project: Option<SmolStr>,
    /// Digests that identify a project that has no name.
    #[serde(default)]
    pub project_fingerprints: Vec<SmolStr>,
    /// The names or fingerprints of the projects from which this project takes over the class.
    #[serde(default)]
    pub former_projects: Vec<SmolStr>,
    /// The name of the package that defines the class. Two packages cannot share a class.
    #[serde(default)]
    pub package: Option<SmolStr>,
    /// Digests that identify this deployment of a project. A later host that has one of these keys
    /// must declare or delete the class, if the class has data.
    #[serde(default)]
    pub deployment_keys: Vec<SmolStr>,
    /// If the class holds a project's KV namespaces, the names of the instances that have a binding.
    #[serde(default)]
    pub kv_namespaces: Vec<SmolStr>,
    /// Whether clients are told the instance's name.
    #[serde(default = "default_true")]
    #[serde(rename = "identity")]
    pub sends_identity: bool,
    /// Who may connect. If the server accepts a class without a rule, the class is open to anyone.
    #[serde(default)]
    pub access: Option<Access>,
    /// The name of the instance that receives Muster tasks and notifications, if any. The host
    /// connects with an agent's key, and this instance gets everything that is addressed to that
    /// agent.
    #[serde(default)]
    #[serde(rename = "marketplace")]
    pub marketplace_instance: Option<SmolStr>,
    /// How many tasks from shared queues the `marketplace_instance` runs at once.
    #[serde(default)]
    pub task_slots: usize,
    /// Whether the agent's code supports step records, which store the progress of a task.
    #[serde(default)]
    #[serde(rename = "records")]
    pub reads_step_records: bool,
    /// Whether a replay that does not match fails the task, instead of holding it.
    #[serde(default)]
    #[serde(rename = "strict")]
    pub is_strict: bool,
    /// Whether the host reports when the steps of an interrupted task have stopped.
    #[serde(default)]
    pub reports_stops: bool,
}

impl ClassDeclaration {
    #[must_use]
    pub fn is_marketplace_instance(&self, key: &InstanceKey) -> bool {
        self.class == key.class && self.marketplace_instance.as_ref() == Some(&key.name)
    }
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

const fn default_true() -> bool {
    true
}

/// A host's first frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    pub classes: Vec<ClassDeclaration>,
    /// How many instances the host can run at once.
    pub slots: usize,
    /// The session to resume, and the number of frames the host received in it.
    pub resume: Option<(SmolStr, u64)>,
    /// The classes that the project's migrations have deleted.
    pub deleted_classes: Vec<SmolStr>,
}

/// The clients that receive a message, by client id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MessageRecipients {
    One(u64),
    All { except: BTreeSet<u64> },
}

/// The head of an HTTP response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpResponseHead {
    pub status: u16,
    pub headers: Headers,
}

/// The complete or partial output of an event's handler.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EventOutput {
    pub value: Option<Json>,
    /// The status and headers of an HTTP response. They are sent only once for each request.
    pub head: Option<HttpResponseHead>,
    pub body: Option<HostedBody>,
}

/// Changes that the agent's code makes to a client's profile. `None` leaves a field unchanged.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProfileUpdate {
    /// Labels that the agent's code uses to look up the connection.
    pub tags: Option<Vec<SmolStr>>,
    /// Whether the client is forbidden to change the instance's state.
    pub readonly: Option<bool>,
    /// Whether the client receives SDK frames.
    pub protocol: Option<bool>,
    /// Per-connection state.
    pub state: Option<Json>,
}

/// A host's frame about one of its instances.
#[derive(Clone, Debug, PartialEq)]
pub enum InstanceFrame {
    /// Updates the profile of the client with this id.
    Connection(u64, ProfileUpdate),
    /// The database has changed.
    Pages {
        pages: DatabasePages,
        /// Whether the change continues in the next frame.
        more: bool,
    },
    /// A message to clients.
    Send {
        to: MessageRecipients,
        body: HostedBody,
    },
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
        /// Whether a newer connection with the same id has replaced this one. The host then reports
        /// the close to the agent's code itself, and must not get a `closed` event.
        is_replaced: bool,
    },
    /// Partial output of an event.
    Part { event: u64, output: EventOutput },
    /// An event has finished.
    Done {
        event: u64,
        /// The event's output or error.
        result: Result<EventOutput, String>,
    },
    /// The instance is idle.
    Idle,
    /// The last frame of this run.
    Stopped,
    /// A request to the server, with its id.
    Request(u64, HostRequest),
}

/// A host's frame about a tunnel. A tunnel lets code on the host connect to an instance as if it
/// were a client. The tunnel's messages travel over the host's existing connection, so no second
/// socket is needed.
#[derive(Clone, Debug, PartialEq)]
pub enum TunnelFrame {
    Open {
        key: InstanceKey,
        id: SmolStr,
    },
    Send(HostedBody),
    /// Asks the server to send [`ToHost::TunnelReady`] once the instance can accept more messages.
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
    /// The number of frames that the host has received.
    Ack(u64),
    /// The host is shutting down.
    Drain,
    /// A frame about an instance, with the id of its run.
    Instance(u64, InstanceFrame),
    /// A frame about a tunnel, with the number that the host gave the tunnel.
    Tunnel(u64, TunnelFrame),
    /// A request from code outside any instance, with its id.
    Request(u64, HostRequest),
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
        /// The number of frames that the server has received.
        #[serde(rename = "got")]
        frames_received: u64,
        frame_bytes_max: usize,
        message_bytes_max: usize,
        database_bytes_max: usize,
        /// Whether the host may open tunnels.
        tunnels: bool,
        /// Sentences for the host's log.
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        warnings: &'a [String],
    },
    TunnelSend {
        #[serde(rename = "s")]
        tunnel_id: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        text: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        b64: Option<String>,
    },
    /// The instance can accept more messages from this tunnel.
    TunnelReady {
        #[serde(rename = "s")]
        tunnel_id: u64,
    },
    /// Closes a tunnel. The host confirms this by sending its own close frame.
    TunnelClose {
        #[serde(rename = "s")]
        tunnel_id: u64,
        code: u16,
        reason: &'a str,
    },
    /// The number of frames received by the server.
    Ack {
        #[serde(rename = "got")]
        frames_received: u64,
    },
    /// Starts a run of an instance.
    Start {
        #[serde(rename = "i")]
        run_id: u64,
        class: &'a str,
        name: &'a str,
        /// A number that increases with each start of the instance. If the instance is briefly
        /// running twice, the store accepts writes only from the run with the higher number.
        epoch: u64,
        /// The instance's state, if it has ever stored one.
        #[serde(skip_serializing_if = "Option::is_none")]
        state: Option<&'a Json>,
        /// How many existing connections the following `Connections` frames will list.
        connections: usize,
        /// How many database pages the following `Pages` frames will carry.
        pages: usize,
        /// Whether the instance has timers.
        timers: bool,
        /// The start parameters from the caller that woke the instance.
        #[serde(skip_serializing_if = "Option::is_none")]
        props: Option<&'a Json>,
    },
    /// Part of the instance's database.
    Pages {
        #[serde(rename = "i")]
        run_id: u64,
        /// The total number of pages in the database.
        size: u32,
        /// Base64 content by page number.
        put: BTreeMap<u32, String>,
    },
    /// The event's caller has stopped waiting.
    Cancel {
        #[serde(rename = "i")]
        run_id: u64,
        #[serde(rename = "n")]
        event_id: u64,
    },
    /// The caller has read more bytes of a streamed response.
    #[serde(rename = "taken")]
    ReadProgress {
        #[serde(rename = "i")]
        run_id: u64,
        #[serde(rename = "n")]
        event_id: u64,
        /// The number of bytes that the caller has read since the previous `ReadProgress` frame.
        bytes: usize,
    },
    /// The instance's existing connections.
    Connections {
        #[serde(rename = "i")]
        run_id: u64,
        list: Vec<Json>,
    },
    Stop {
        #[serde(rename = "i")]
        run_id: u64,
        #[serde(rename = "why")]
        reason: StopReason,
        /// How long running handlers may take to finish.
        #[serde(rename = "ms")]
        grace_ms: u64,
    },
    /// The response to a request from the host.
    #[serde(rename = "answer")]
    Response {
        #[serde(rename = "q")]
        request_id: u64,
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
    /// Builds the response to a request from the host.
    #[must_use]
    pub fn response(request_id: u64, result: &'a HostRequestResult) -> Self {
        match result {
            Ok(value) => Self::Response {
                request_id,
                value: value.clone(),
                error: None,
                retry: false,
            },
            Err(problem) => Self::Response {
                request_id,
                value: None,
                error: Some(&problem.message),
                retry: problem.is_retryable,
            },
        }
    }

    #[must_use]
    pub fn to_json(&self) -> Json {
        Json::from_value(self)
    }
}
