//! The state of one client of a hosted agent, as a pure state machine.
//!
//! This state lives on the *edge*, which is the node that holds the client's socket. The agent's
//! instance is managed by its owner node, which can change. The edge keeps the client's profile and
//! unfinished events, so that the socket can stay open when the instance moves to a new owner.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::client::{self, AgentClientFrame};
use super::event::{HostedBody, HostedCaller, InstanceEvent};
use super::relay::{EdgeMessage, SequencedEvent, ToEdge};
use crate::base::json::{Json, as_text};
use crate::limits::Limits;

/// The settings of a client that survive restarts of the instance and changes of its owner.
///
/// The serialized field names are older than the names in the code, and cannot change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ClientProfile {
    /// The connection's id. The client chooses it, so it may not be unique.
    pub id: SmolStr,
    /// The address the client connected to.
    pub url: SmolStr,
    /// The authenticated identity, if any.
    pub caller: Option<Box<HostedCaller>>,
    /// Labels that the agent's code uses to look up connections.
    pub tags: Vec<SmolStr>,
    /// Per-connection state set by the agent's code.
    #[serde(with = "as_text")]
    pub state: Option<Json>,
    /// Whether the client is forbidden to change the instance's state.
    pub readonly: bool,
    /// Whether the client receives the client SDK's own frames, such as state updates.
    #[serde(rename = "protocol")]
    pub receives_sdk_frames: bool,
    /// Whether the client uses the oldest clients' prefixed state format.
    #[serde(rename = "prefixed")]
    pub uses_prefixed_state: bool,
    /// Whether a message from this client is delivered again if the instance crashed while handling
    /// it.
    #[serde(rename = "again")]
    pub redelivers_messages: bool,
    /// Whether the client's text frames are passed to the agent's code without being parsed.
    pub raw: bool,
    /// Whether the client's socket is closed when the instance stops unexpectedly.
    #[serde(default)]
    #[serde(rename = "reset")]
    pub closes_on_interruption: bool,
    /// Whether the agent's code has accepted the connection. The client receives frames only after
    /// it has been accepted.
    #[serde(rename = "is_greeted")]
    pub is_accepted: bool,
    /// Whether the client's `connect` event has finished.
    #[serde(rename = "is_inside")]
    pub is_connect_finished: bool,
}

/// An action on the client's socket.
#[derive(Clone, Debug, PartialEq)]
pub enum ClientSocketAction {
    Write(HostedBody),
    /// Closes the socket with this code and reason.
    Close(u16, String),
}

#[derive(Debug)]
pub struct EdgeClient {
    client_id: u64,
    profile: ClientProfile,
    /// The events that the owner has not yet reported as finished, oldest first.
    unfinished: VecDeque<SequencedEvent>,
    unfinished_bytes: usize,
    last_seq: u64,
    is_paused: bool,
    /// Whether the server has closed the client. Its remaining messages are then discarded.
    is_closed: bool,
}

impl EdgeClient {
    #[must_use]
    pub const fn new(client_id: u64, profile: ClientProfile) -> Self {
        let unfinished = VecDeque::new();
        Self {
            client_id,
            profile,
            unfinished,
            unfinished_bytes: 0,
            last_seq: 0,
            is_paused: false,
            is_closed: false,
        }
    }

    /// Records an event from the client, and returns the message that forwards it to the owner
    /// node. Returns `None` for a message from a client that the server has already closed.
    pub fn push(&mut self, event: InstanceEvent) -> Option<EdgeMessage> {
        if self.is_closed && matches!(event, InstanceEvent::Message(_)) {
            return None;
        }

        self.last_seq += 1;
        self.unfinished_bytes += event.size_bytes();
        let client_event = SequencedEvent {
            seq: self.last_seq,
            event,
            is_redelivery: false,
        };
        self.unfinished.push_back(client_event.clone());
        Some(EdgeMessage::Event(self.client_id, client_event))
    }

    /// Returns the messages that register this client with a new owner.
    #[must_use]
    pub fn introduction(&self) -> Vec<EdgeMessage> {
        let events = self
            .unfinished
            .iter()
            .map(|client_event| EdgeMessage::Event(self.client_id, client_event.clone()));
        [EdgeMessage::Join(
            self.client_id,
            Box::new(self.profile.clone()),
        )]
        .into_iter()
        .chain(events)
        .collect()
    }

    /// Returns whether the edge may read more messages from the client's socket. Normally, the
    /// owner node asks the edge to pause when the instance's queue is full. But that request may
    /// come late, or no node may be running the instance. So the edge also has its own limit on the
    /// client's unfinished events.
    #[must_use]
    pub fn may_read(&self, limits: &Limits) -> bool {
        !self.is_paused
            && self.unfinished.len() < limits.hosted_queue_events_max
            // The oldest event does not count against the byte limit. Otherwise, one large message
            // would block the socket while its handler runs. The client could then not even send a
            // request to cancel that handler.
            && self.unfinished_bytes < limits.hosted_queue_bytes_max.saturating_add(self.oldest_event_bytes())
    }

    fn oldest_event_bytes(&self) -> usize {
        self.unfinished
            .front()
            .map_or(0, |client_event| client_event.event.size_bytes())
    }

    #[must_use]
    pub const fn unfinished_bytes(&self) -> usize {
        self.unfinished_bytes
    }

    /// Handles a message from the owner.
    pub fn handle_owner_message(&mut self, message: ToEdge) -> Option<ClientSocketAction> {
        match message {
            ToEdge::Profile(profile) => self.profile = *profile,
            ToEdge::EventFinished(seq, reply) => {
                let index = self
                    .unfinished
                    .binary_search_by_key(&seq, |client_event| client_event.seq)
                    .ok()?;
                let event = self.unfinished.remove(index)?.event;
                self.unfinished_bytes -= event.size_bytes();
                self.profile.is_connect_finished |= matches!(event, InstanceEvent::Connect(_));
                if self.unfinished.is_empty() {
                    // This frees the buffer, so that an idle connection stays small.
                    self.unfinished = VecDeque::new();
                }
                return reply.map(ClientSocketAction::Write);
            }
            ToEdge::Pause(is_paused) => self.is_paused = is_paused,
            ToEdge::Close(code, reason) => return Some(self.close(code, reason)),
            ToEdge::Moved(interrupted_seqs) => {
                self.is_paused = false;
                for client_event in &mut self.unfinished {
                    client_event.is_redelivery |= interrupted_seqs.contains(&client_event.seq);
                }
            }
            ToEdge::Ping | ToEdge::Removed => {}
        }

        None
    }

    /// Handles the loss of the owner node. It is unknown which unfinished events have run, so all
    /// of them count as interrupted. Calls fail, and other events are sent again to the next owner.
    pub fn owner_lost(&mut self) -> Vec<ClientSocketAction> {
        let mut actions = Vec::new();
        let mut has_lost_message = self.profile.closes_on_interruption;
        let ClientProfile {
            raw,
            redelivers_messages: again,
            ..
        } = self.profile;
        self.is_paused = false;
        self.retain_events(|client_event| {
            client_event.is_redelivery = true;
            let InstanceEvent::Message(body) = &client_event.event else {
                return true;
            };

            let sdk_frame = if raw {
                None
            } else {
                body.as_text().and_then(client::parse_frame)
            };
            match sdk_frame {
                Some(AgentClientFrame::Call { id, .. }) => {
                    actions.push(ClientSocketAction::Write(
                        client::call_error_frame(&id, client::CALL_INTERRUPTED).into(),
                    ));
                    return false;
                }
                Some(AgentClientFrame::SetState { .. } | AgentClientFrame::Resume { .. }) => {}
                None => has_lost_message |= !again,
            }

            true
        });

        // Close with 1012 (service restart), so that the client reconnects and knows that a message
        // may be lost.
        if has_lost_message {
            actions.push(self.close(1012, client::MESSAGE_LOST.into()));
        }
        actions
    }

    fn close(&mut self, code: u16, reason: String) -> ClientSocketAction {
        self.is_closed = true;
        self.is_paused = false;
        self.retain_events(|client_event| !matches!(client_event.event, InstanceEvent::Message(_)));
        ClientSocketAction::Close(code, reason)
    }

    fn retain_events(&mut self, should_keep: impl FnMut(&mut SequencedEvent) -> bool) {
        self.unfinished.retain_mut(should_keep);
        self.unfinished_bytes = self
            .unfinished
            .iter()
            .map(|client_event| client_event.event.size_bytes())
            .sum();
    }
}
