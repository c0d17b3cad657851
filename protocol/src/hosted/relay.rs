//! The messages between the three nodes that serve an instance of a hosted agent:
//!
//! * The *edge* holds a client's socket.
//! * The *owner* queues the instance's events, and starts and stops the instance.
//! * The third node is connected to the host.
//!
//! The same messages are used when one node has several of these roles.
//!
//! The ids of clients, requests and runs are random, so that they do not collide between nodes.
//!
//! The names in `#[serde(rename)]` are older than the names in the code, and cannot change.

use std::borrow::Cow;

use crate::base::ids::UserId;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::edge::ClientProfile;
use super::event::{HostedBody, InstanceEvent};
use super::frame::{ClassDeclaration, HttpResponseHead};
use super::names::InstanceKey;
use crate::base::ids::{AgentId, CredentialId};
use crate::base::json::{Json, as_bytes, as_text};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum HostedMessage {
    /// From an edge to the owner.
    #[serde(rename = "Visit")]
    FromEdge(InstanceKey, EdgeMessage),
    /// From the owner to an edge: a message for the clients with these ids.
    Write(Vec<u64>, HostedBody),
    /// From the owner to an edge, about one client.
    Client(u64, ToEdge),
    /// From the owner to a caller's node: a request id, and a part of the response.
    Respond(u64, ResponsePart),
    /// To all nodes: the hosts that are connected to the sender.
    Hosts(Vec<HostOffer>),
    /// From the owner to a host's node: the host's session, a run id and a command.
    #[serde(rename = "Host")]
    ToHostNode(SmolStr, u64, HostCommand),
    /// From a host's node to the owner: the instance, a run id and an update.
    #[serde(rename = "Start")]
    FromHostNode(InstanceKey, u64, HostUpdate),
    /// Before a node starts an instance, it sends this to all nodes, to ask whether they have
    /// stopped running that instance. The number is a request id.
    #[serde(rename = "Gather")]
    HandoverQuery(InstanceKey, u64),
    /// The reply to [`Self::HandoverQuery`].
    #[serde(rename = "Gathered")]
    HandoverReply(u64, HandoverProgress),
}

/// A message from a client or caller to an instance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum EdgeMessage {
    /// Registers a client with this id. The client is new, or comes from a previous owner.
    Join(u64, Box<ClientProfile>),
    /// A client's id, and its next event.
    Event(u64, SequencedEvent),
    /// A request with its id.
    #[serde(rename = "Ask")]
    Request(u64, Box<InstanceRequest>),
    /// The caller has read more of a streamed response. The values are the request id and the
    /// number of new bytes.
    #[serde(rename = "Taken")]
    ReadProgress(u64, usize),
    /// The caller has abandoned the request with this id.
    #[serde(rename = "GivenUp")]
    Cancel(u64),
    /// The client with this id has answered a [`ToEdge::Ping`].
    Pong(u64),
}

/// A client's event with its sequence number.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SequencedEvent {
    /// The event's position among this client's events, starting at 1.
    pub seq: u64,
    /// A connect, a message or a close.
    pub event: InstanceEvent,
    /// Whether the agent's code may already have received this event once.
    #[serde(rename = "again")]
    pub is_redelivery: bool,
}

/// An event from a caller without a socket.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct InstanceRequest {
    /// A request, a call, a timer, a task or a notification.
    pub event: InstanceEvent,
    /// Start parameters, used if this wakes the instance.
    #[serde(with = "as_text")]
    pub props: Option<Json>,
    /// Whether the agent's code may already have received this event once.
    #[serde(rename = "again")]
    pub is_redelivery: bool,
}

impl From<InstanceEvent> for InstanceRequest {
    fn from(event: InstanceEvent) -> Self {
        Self {
            event,
            props: None,
            is_redelivery: false,
        }
    }
}

/// A message from the owner to an edge about one client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ToEdge {
    /// The updated profile, which the edge keeps for the next owner.
    Profile(Box<ClientProfile>),
    /// The event with this sequence number has finished. If the event was a method call, this
    /// message also carries the call's final reply. Sending both in one message ensures that the
    /// client gets exactly one reply. If the message arrives, the client gets the real reply. If it
    /// is lost, the edge still sees the call as unfinished, and sends an error reply instead.
    #[serde(rename = "Ended")]
    EventFinished(u64, Option<HostedBody>),
    /// Pauses or resumes reading from the socket.
    Pause(bool),
    /// Pings the socket, to learn whether the client is still there.
    Ping,
    /// Closes the socket with this code and reason.
    Close(u16, String),
    /// The instance is moving to another owner node. The list has the sequence numbers of the
    /// client's events that were interrupted and may have run. The client's other unfinished events
    /// have not run.
    Moved(Vec<u64>),
    /// The owner has dropped the client.
    #[serde(rename = "Gone")]
    Removed,
}

/// Part of a response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ResponsePart {
    /// The HTTP status and headers.
    Head(HttpResponseHead),
    /// Part of the HTTP body.
    Body(HostedBody),
    /// A chunk of a task.
    Chunk(#[serde(with = "as_bytes")] Json),
    /// The result of a method or task.
    Value(#[serde(with = "as_bytes")] Json),
    /// The response is complete.
    End,
    /// The response is missing or truncated.
    Failed(InstanceFailure, Cow<'static, str>),
}

/// Why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InstanceFailure {
    /// Another node owns the instance; nothing has run.
    Moved,
    /// The event was never dispatched to a host.
    NotRun,
    /// The event's host or owner was lost; the event may have run.
    Interrupted,
    /// The instance repeatedly fails to start.
    #[serde(rename = "NoStart")]
    StartFailed,
    /// The agent's code threw an exception.
    Threw,
    /// The event does not fit into a frame.
    TooLarge,
}

impl InstanceFailure {
    #[must_use]
    pub const fn is_retryable(self) -> bool {
        matches!(self, Self::Moved | Self::NotRun | Self::Interrupted)
    }
}

impl ResponsePart {
    /// Whether this part ends the response.
    #[must_use]
    pub const fn is_last(&self) -> bool {
        matches!(self, Self::End | Self::Failed(..))
    }

    /// Bytes of the part's content.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Head(head) => super::event::header_bytes(&head.headers),
            Self::Body(body) => body.as_bytes().len(),
            Self::Chunk(json) | Self::Value(json) => json.as_bytes().len(),
            Self::End | Self::Failed(..) => 0,
        }
    }
}

/// Describes a host and its capacity to all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostOffer {
    /// Identifies the host on its node.
    pub session: SmolStr,
    /// The agent whose key the host authenticated with.
    pub agent: AgentId,
    /// The owner of the host's agent.
    pub user: Option<UserId>,
    pub credential: CredentialId,
    pub classes: Vec<ClassDeclaration>,
    /// How many instances the host can run at once.
    pub slots: usize,
    #[serde(rename = "awake")]
    pub running_instances: usize,
    /// Whether the host is connected and not draining.
    #[serde(rename = "is_open")]
    pub accepts_instances: bool,
    /// Whether the instance that receives the agent's tasks is awake on this host.
    pub runs_marketplace_instance: bool,
}

/// A command from an owner to a host's node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum HostCommand {
    /// Reserves one of the host's slots for this instance.
    #[serde(rename = "Place")]
    ReserveSlot(InstanceKey),
    /// Forwards an event frame, to which the host will reply with `done`.
    Event(#[serde(with = "as_bytes")] Json),
    /// Forwards any other frame.
    #[serde(rename = "Tell")]
    Frame(#[serde(with = "as_bytes")] Json),
    /// Acknowledges this many more bytes of the host's frames.
    #[serde(rename = "Heard")]
    Acknowledge(usize),
    /// The run has ended, so its slot is free.
    #[serde(rename = "Leave")]
    ReleaseSlot,
}

/// A notification from a host's node to an owner.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum HostUpdate {
    /// A frame from the host, exactly as it was received.
    #[serde(rename = "Said")]
    Frame(String),
    /// The host will not come back.
    Lost,
    /// The host is shutting down.
    #[serde(rename = "Drains")]
    Draining,
    /// Whether the host has capacity for more events.
    #[serde(rename = "Room")]
    HasCapacity(bool),
}

/// A node's progress in handing over an instance that another node is about to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandoverProgress {
    /// The replying node is not running the instance, and has attached the instance's clients to
    /// the new owner.
    Done,
    /// The replying node does not know about the new owner yet, or has not yet attached the
    /// instance's clients to the new owner.
    #[serde(rename = "Behind")]
    NotReady,
    /// The node is waiting for running handlers to finish.
    Stopping,
}
