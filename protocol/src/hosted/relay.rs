//! Messages between the edge, the owner and the host's node, also used when these are one node. The
//! numbers of clients, requests and starts are random, so they do not collide between nodes.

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
    /// From the owner to an edge: a message for these clients.
    Write(Vec<u64>, Body),
    /// From the owner to an edge, about one client.
    Client(u64, ToEdge),
    /// From the owner to the caller's node, with the request number.
    Respond(u64, Part),
    /// To all: the hosts that are connected to the sender.
    Hosts(Vec<Offer>),
    /// From the owner to the node of a host's session, about a start.
    Host(SmolStr, u64, HostOrder),
    /// From a host's node to the owner, about a start.
    Start(Key, u64, HostNews),
    /// To all, with a request number, before starting an instance that another node may have owned.
    Gather(Key, u64),
    /// The reply to [`Self::Gather`].
    Gathered(u64, Handover),
}

/// A message from a client or caller to an instance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Visit {
    /// Registers a client by number: a new one, or one from a previous owner.
    Join(u64, Box<Profile>),
    /// A client's event.
    Event(u64, Numbered),
    /// A request and its number.
    Ask(u64, Box<Inquiry>),
    /// The reader has consumed this many more bytes of the response.
    Taken(u64, usize),
    /// The caller abandoned this request.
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
    /// A request, a call, a timer, a task or a notice.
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
    /// The updated profile, kept for the next owner.
    Profile(Box<Profile>),
    /// The event with this seq has finished. Carries a call's final reply, so that either the owner
    /// or the edge answers the call, never both.
    Ended(u64, Option<Body>),
    /// Pauses or resumes reading from the socket.
    Pause(bool),
    /// Closes the socket with this code and reason.
    Close(u16, String),
    /// The owner released the instance. Of the unfinished events, only those with these seqs may
    /// have run.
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

/// A host as advertised to all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// Identifies the host on its node.
    pub session: SmolStr,
    /// The agent the host authenticated as.
    pub agent: AgentId,
    /// The owner of the host's agent.
    #[serde(default)]
    pub user: Option<UserId>,
    pub credential: CredentialId,
    pub classes: Vec<Class>,
    /// The classes with `Access::Owner`. In `classes` they have `Access::Credential`, which older
    /// nodes can read.
    #[serde(default)]
    pub owner_only: Vec<SmolStr>,
    /// Maximum instances.
    pub slots: usize,
    pub awake: usize,
    /// Whether the host is connected and not draining.
    pub is_open: bool,
}

/// A command from an owner to a host's node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum HostOrder {
    /// This instance takes one of the host's slots.
    Place(Key),
    /// A frame that the host ends with a `done`.
    Event(#[serde(with = "as_bytes")] Json),
    Tell(#[serde(with = "as_bytes")] Json),
    /// Acknowledges this many more bytes of the host's frames.
    Heard(usize),
    /// The start is over, and its slot free.
    Leave,
}

/// A notification from a host's node to an owner.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum HostNews {
    /// A host's frame, verbatim.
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
    /// The asked node holds nothing, and its clients have joined the requesting node.
    Done,
    /// The asked node does not yet see the requester as the owner, or its clients are joined
    /// elsewhere.
    Behind,
    /// The asked node is waiting for running handlers to finish.
    Stopping,
}
