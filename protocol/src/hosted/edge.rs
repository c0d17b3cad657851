//! The state of one client of a hosted agent on its *edge*, the node that holds the client's
//! socket. It is a pure state machine. The edge keeps the client's profile and unfinished events,
//! so the socket can stay open when the agent's instance moves to another *owner* node.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::client::{self, ClientFrame};
use super::event::{Body, Caller, Event};
use super::relay::{Numbered, ToEdge, Visit};
use crate::base::json::{Json, as_text};
use crate::limits::Limits;

/// The settings of a client that survive restarts of the instance and changes of its owner.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Profile {
    /// Chosen by the client; not necessarily unique.
    pub id: SmolStr,
    /// The address the client connected to.
    pub url: SmolStr,
    /// The authenticated identity, if any.
    pub caller: Option<Box<Caller>>,
    /// Used by the agent's code to look up connections.
    pub tags: Vec<SmolStr>,
    /// Per-connection state set by the agent's code.
    #[serde(with = "as_text")]
    pub state: Option<Json>,
    /// Whether the client is forbidden to change the instance's state.
    pub readonly: bool,
    /// Whether the client receives the client SDK's own frames, such as state updates.
    pub protocol: bool,
    /// Whether the client uses the oldest clients' prefixed state format.
    pub prefixed: bool,
    /// Whether the client's messages are delivered again after an interruption.
    pub again: bool,
    /// Whether the client's text frames are passed to the code without being parsed.
    pub raw: bool,
    /// Whether the client is closed when the instance is interrupted.
    #[serde(default)]
    pub reset: bool,
    /// Whether the agent's code has accepted the connection. The client receives frames from then
    /// on.
    pub is_greeted: bool,
    /// Whether the client's `connect` event has finished.
    pub is_inside: bool,
}

/// An action on the client's socket.
#[derive(Clone, Debug, PartialEq)]
pub enum ToSocket {
    Write(Body),
    /// Closes the socket with this code and reason.
    Close(u16, String),
}

#[derive(Debug)]
pub struct Edge {
    number: u64,
    profile: Profile,
    /// The events that the owner has not yet reported as finished, oldest first.
    unfinished: VecDeque<Numbered>,
    unfinished_bytes: usize,
    seqs: u64,
    is_paused: bool,
    /// Whether the server has closed the client. Its remaining messages are then discarded.
    is_closed: bool,
}

impl Edge {
    #[must_use]
    pub const fn new(client_id: u64, profile: Profile) -> Self {
        let unfinished = VecDeque::new();
        Self {
            number: client_id,
            profile,
            unfinished,
            unfinished_bytes: 0,
            seqs: 0,
            is_paused: false,
            is_closed: false,
        }
    }

    /// Records an event and returns the message for the owner, if any.
    pub fn push(&mut self, event: Event) -> Option<Visit> {
        if self.is_closed && matches!(event, Event::Message(_)) {
            return None;
        }

        self.seqs += 1;
        self.unfinished_bytes += event.weight();
        let client_event = Numbered {
            seq: self.seqs,
            event,
            again: false,
        };
        self.unfinished.push_back(client_event.clone());
        Some(Visit::Event(self.number, client_event))
    }

    /// Returns the messages that register this client with a new owner.
    #[must_use]
    pub fn introduction(&self) -> Vec<Visit> {
        let events = self
            .unfinished
            .iter()
            .map(|client_event| Visit::Event(self.number, client_event.clone()));
        [Visit::Join(self.number, Box::new(self.profile.clone()))]
            .into_iter()
            .chain(events)
            .collect()
    }

    /// Returns whether to read from the socket. The owner normally pauses a client. The limits here
    /// cover the time until that message arrives, and the time without an owner.
    #[must_use]
    pub fn may_read(&self, limits: &Limits) -> bool {
        !self.is_paused
            && self.unfinished.len() < limits.hosted_queue_events_max
            // The oldest event is not counted. While the handler of one large message runs, the
            // message that cancels it must still get through.
            && self.unfinished_bytes < limits.hosted_queue_bytes_max.saturating_add(self.first_bytes())
    }

    fn first_bytes(&self) -> usize {
        self.unfinished
            .front()
            .map_or(0, |client_event| client_event.event.weight())
    }

    #[must_use]
    pub const fn unfinished_bytes(&self) -> usize {
        self.unfinished_bytes
    }

    /// Handles a message from the owner.
    pub fn hear(&mut self, message: ToEdge) -> Option<ToSocket> {
        match message {
            ToEdge::Profile(profile) => self.profile = *profile,
            ToEdge::Ended(seq, reply) => {
                let index = self
                    .unfinished
                    .binary_search_by_key(&seq, |client_event| client_event.seq)
                    .ok()?;
                let event = self.unfinished.remove(index)?.event;
                self.unfinished_bytes -= event.weight();
                self.profile.is_inside |= matches!(event, Event::Connect(_));
                if self.unfinished.is_empty() {
                    // This frees the buffer, so that an idle connection stays small.
                    self.unfinished = VecDeque::new();
                }
                return reply.map(ToSocket::Write);
            }
            ToEdge::Pause(is_paused) => self.is_paused = is_paused,
            ToEdge::Close(code, reason) => return Some(self.close(code, reason)),
            ToEdge::Moved(interrupted_seqs) => {
                self.is_paused = false;
                for client_event in &mut self.unfinished {
                    client_event.again |= interrupted_seqs.contains(&client_event.seq);
                }
            }
            ToEdge::Gone => {}
        }

        None
    }

    /// Handles the loss of the owner node. It is unknown which unfinished events have run, so all
    /// of them count as interrupted. Calls fail, and other events are sent again to the next owner.
    pub fn owner_lost(&mut self) -> Vec<ToSocket> {
        let mut actions = Vec::new();
        let mut has_lost_message = self.profile.reset;
        let Profile { raw, again, .. } = self.profile;
        self.is_paused = false;
        self.keep(|client_event| {
            client_event.again = true;
            let Event::Message(body) = &client_event.event else {
                return true;
            };

            let sdk_frame = if raw {
                None
            } else {
                body.as_text().and_then(client::read)
            };
            match sdk_frame {
                Some(ClientFrame::Call { id, .. }) => {
                    actions.push(ToSocket::Write(
                        client::failure(&id, client::RESTARTED).into(),
                    ));
                    return false;
                }
                Some(ClientFrame::Write { .. } | ClientFrame::Resume { .. }) => {}
                None => has_lost_message |= !again,
            }

            true
        });

        if has_lost_message {
            actions.push(self.close(1012, client::MESSAGE_LOST.into()));
        }
        actions
    }

    fn close(&mut self, code: u16, reason: String) -> ToSocket {
        self.is_closed = true;
        self.is_paused = false;
        self.keep(|client_event| !matches!(client_event.event, Event::Message(_)));
        ToSocket::Close(code, reason)
    }

    fn keep(&mut self, should_keep: impl FnMut(&mut Numbered) -> bool) {
        self.unfinished.retain_mut(should_keep);
        self.unfinished_bytes = self
            .unfinished
            .iter()
            .map(|client_event| client_event.event.weight())
            .sum();
    }
}
