//! The messages between the three nodes that serve an instance of a hosted agent. The *edge* holds
//! a client's socket, the *owner* is responsible for the instance, and the third node is connected
//! to the *host*, the process that runs the code. The same messages are used when these are one
//! node.
//!
//! A *run* is one stay of an instance on a host. The ids of clients, requests and runs are random,
//! so that they do not collide between nodes.

use std::borrow::Cow;

use crate::base::ids::UserId;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::edge::Profile;
use super::event::{Body, Event};
use super::frame::{Class, Head};
use super::names::Key;
use crate::base::ids::{AgentId, CredentialId};
use crate::base::json::{Json, as_bytes, as_text};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Relayed {
    /// From an edge to the owner.
    Visit(Key, Visit),
    /// From the owner to an edge: a message for the clients with these ids.
    Write(Vec<u64>, Body),
    /// From the owner to an edge, about one client.
    Client(u64, ToEdge),
    /// From the owner to a caller's node: a request id, and a part of the response.
    Respond(u64, Part),
    /// To all nodes: the hosts that are connected to the sender.
    Hosts(Vec<Offer>),
    /// From the owner to a host's node: the host's session, a run id and a command.
    Host(SmolStr, u64, HostOrder),
    /// From a host's node to the owner: the instance, a run id and an update.
    Start(Key, u64, HostNews),
    /// To all nodes, with a request id: asks whether they have released an instance that the sender
    /// is about to start.
    Gather(Key, u64),
    /// The reply to [`Self::Gather`].
    Gathered(u64, Handover),
}

/// A message from a client or caller to an instance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Visit {
    /// Registers a client with this id. The client is new, or comes from a previous owner.
    Join(u64, Box<Profile>),
    /// A client's id, and its next event.
    Event(u64, Numbered),
    /// A request with its id.
    Ask(u64, Box<Inquiry>),
    /// The reader of the request with this id has consumed this many more bytes of the response.
    Taken(u64, usize),
    /// The caller has abandoned the request with this id.
    GivenUp(u64),
}

/// A client's event with its sequence number.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Numbered {
    /// Counts the events of this client.
    pub seq: u64,
    /// A connect, a message or a close.
    pub event: Event,
    /// Whether this may be a redelivery.
    pub again: bool,
}

/// An event from a caller without a socket.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Inquiry {
    /// A request, a call, a timer, a task or a notification.
    pub event: Event,
    /// Start parameters, used if this wakes the instance.
    #[serde(with = "as_text")]
    pub props: Option<Json>,
    /// Whether this may be a redelivery.
    pub again: bool,
}

impl From<Event> for Inquiry {
    fn from(event: Event) -> Self {
        Self {
            event,
            props: None,
            again: false,
        }
    }
}

/// A message from the owner to an edge about one client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ToEdge {
    /// The updated profile, which the edge keeps for the next owner.
    Profile(Box<Profile>),
    /// The event with this sequence number has finished. For a call, this also carries the final
    /// reply. If the message is lost, the edge fails the call instead, so the client never gets two
    /// replies.
    Ended(u64, Option<Body>),
    /// Pauses or resumes reading from the socket.
    Pause(bool),
    /// Closes the socket with this code and reason.
    Close(u16, String),
    /// The owner has released the instance. Of the unfinished events, only the events with these
    /// sequence numbers may have run.
    Moved(Vec<u64>),
    /// The owner has dropped the client.
    Gone,
}

/// Part of a response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Part {
    /// The HTTP status and headers.
    Head(Head),
    /// Part of the HTTP body.
    Body(Body),
    /// A chunk of a task.
    Chunk(#[serde(with = "as_bytes")] Json),
    /// The result of a method or task.
    Value(#[serde(with = "as_bytes")] Json),
    /// The response is complete.
    End,
    /// The response is missing or truncated.
    Failed(Failure, Cow<'static, str>),
}

/// Why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    /// Another node owns the instance; nothing has run.
    Moved,
    /// The event was never dispatched to a host.
    NotRun,
    /// The event's host or owner was lost; the event may have run.
    Interrupted,
    /// The instance repeatedly fails to start.
    NoStart,
    /// The agent's code threw an exception.
    Threw,
    /// The event does not fit into a frame.
    TooLarge,
}

impl Failure {
    #[must_use]
    pub const fn is_retryable(self) -> bool {
        matches!(self, Self::Moved | Self::NotRun | Self::Interrupted)
    }
}

impl Part {
    /// Whether this part ends the response.
    #[must_use]
    pub const fn is_last(&self) -> bool {
        matches!(self, Self::End | Self::Failed(..))
    }

    /// Bytes of the part's content.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Head(head) => super::event::weight_of(&head.headers),
            Self::Body(body) => body.as_bytes().len(),
            Self::Chunk(json) | Self::Value(json) => json.as_bytes().len(),
            Self::End | Self::Failed(..) => 0,
        }
    }
}

/// Describes a host and its capacity to all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// Identifies the host on its node.
    pub session: SmolStr,
    /// The agent whose key the host authenticated with.
    pub agent: AgentId,
    /// The owner of the host's agent.
    #[serde(default)]
    pub user: Option<UserId>,
    pub credential: CredentialId,
    pub classes: Vec<Class>,
    /// The classes with `Access::Owner`. Older nodes cannot parse that value, so `classes` lists
    /// them with `Access::Credential`.
    #[serde(default)]
    pub owner_only: Vec<SmolStr>,
    /// How many instances the host can run at once.
    pub slots: usize,
    pub awake: usize,
    /// Whether the host is connected and not draining.
    pub is_open: bool,
}

/// A command from an owner to a host's node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum HostOrder {
    /// Reserves one of the host's slots for this instance.
    Place(Key),
    /// Forwards an event frame, to which the host will reply with `done`.
    Event(#[serde(with = "as_bytes")] Json),
    /// Forwards any other frame.
    Tell(#[serde(with = "as_bytes")] Json),
    /// Acknowledges this many more bytes of the host's frames.
    Heard(usize),
    /// The run has ended, so its slot is free.
    Leave,
}

/// A notification from a host's node to an owner.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum HostNews {
    /// A frame from the host, exactly as it was received.
    Said(String),
    /// The host will not come back.
    Lost,
    /// The host is shutting down.
    Drains,
    /// Whether the host has capacity for more events.
    Room(bool),
}

/// A node's progress in handing over an instance that another node is about to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Handover {
    /// The node does not run the instance, and its clients are attached to the requesting node.
    Done,
    /// The node does not yet see the requesting node as the owner, or its clients are still
    /// attached elsewhere.
    Behind,
    /// The node is waiting for running handlers to finish.
    Stopping,
}
