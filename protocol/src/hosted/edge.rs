//! A client's state on the node that holds its socket, as a pure state machine. It keeps the
//! client's profile and unfinished events, so the socket stays open when the instance moves to
//! another node.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::client::{self, ClientFrame};
use super::event::{Body, Caller, Event};
use super::relay::{Numbered, ToEdge, Visit};
use crate::base::json::{Json, as_text};
use crate::limits::Limits;

/// Client state that survives instance restarts and owner changes.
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
    /// Whether the client may not change the instance's state.
    pub readonly: bool,
    /// Whether the client receives SDK frames.
    pub protocol: bool,
    /// Whether the client uses the oldest clients' prefixed state format.
    pub prefixed: bool,
    /// See [`super::frame::Class::again`].
    pub again: bool,
    /// See [`super::frame::Class::raw`].
    pub raw: bool,
    /// See [`super::frame::Class::reset`].
    #[serde(default)]
    pub reset: bool,
    /// Whether the agent's code has decided on the connection. It receives frames from then on.
    pub is_greeted: bool,
    /// Whether the client's `connect` event has finished.
    pub is_inside: bool,
}

/// An action on the client's socket.
#[derive(Clone, Debug, PartialEq)]
pub enum ToSocket {
    Write(Body),
    /// Close code and reason.
    Close(u16, String),
}

#[derive(Debug)]
pub struct Edge {
    number: u64,
    profile: Profile,
    unfinished: VecDeque<Numbered>,
    unfinished_bytes: usize,
    seqs: u64,
    is_paused: bool,
    /// Whether the server closed the client, whose messages are then discarded.
    is_closed: bool,
}

impl Edge {
    #[must_use]
    pub const fn new(number: u64, profile: Profile) -> Self {
        let unfinished = VecDeque::new();
        Self {
            number,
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
        let numbered = Numbered {
            seq: self.seqs,
            event,
            again: false,
        };
        self.unfinished.push_back(numbered.clone());
        Some(Visit::Event(self.number, numbered))
    }

    /// The messages that register this client with a new owner.
    #[must_use]
    pub fn introduction(&self) -> Vec<Visit> {
        let events = self
            .unfinished
            .iter()
            .map(|numbered| Visit::Event(self.number, numbered.clone()));
        [Visit::Join(self.number, Box::new(self.profile.clone()))]
            .into_iter()
            .chain(events)
            .collect()
    }

    /// Whether to read from the socket. The limits apply while the owner's pause is in transit or
    /// there is no owner.
    #[must_use]
    pub fn may_read(&self, limits: &Limits) -> bool {
        !self.is_paused
            && self.unfinished.len() < limits.hosted_queue_events_max
            // While the handler of one large message runs, the message that cancels it must get
            // through.
            && self.unfinished_bytes < limits.hosted_queue_bytes_max.saturating_add(self.first_bytes())
    }

    fn first_bytes(&self) -> usize {
        self.unfinished
            .front()
            .map_or(0, |numbered| numbered.event.weight())
    }

    #[must_use]
    pub const fn unfinished_bytes(&self) -> usize {
        self.unfinished_bytes
    }

    /// Handles a message from the owner.
    pub fn hear(&mut self, told: ToEdge) -> Option<ToSocket> {
        match told {
            ToEdge::Profile(profile) => self.profile = *profile,
            ToEdge::Ended(seq, reply) => {
                let at = self
                    .unfinished
                    .binary_search_by_key(&seq, |numbered| numbered.seq)
                    .ok()?;
                let event = self.unfinished.remove(at)?.event;
                self.unfinished_bytes -= event.weight();
                self.profile.is_inside |= matches!(event, Event::Connect(_));
                if self.unfinished.is_empty() {
                    // An idle connection holds no buffer.
                    self.unfinished = VecDeque::new();
                }
                return reply.map(ToSocket::Write);
            }
            ToEdge::Pause(is_paused) => self.is_paused = is_paused,
            ToEdge::Close(code, reason) => return Some(self.close(code, reason)),
            ToEdge::Moved(begun) => {
                self.is_paused = false;
                self.unfinished
                    .iter_mut()
                    .for_each(|numbered| numbered.again |= begun.contains(&numbered.seq));
            }
            ToEdge::Gone => {}
        }

        None
    }

    /// The owner is lost. Nobody knows which of the unfinished events have run, so all count as
    /// interrupted.
    pub fn owner_lost(&mut self) -> Vec<ToSocket> {
        let mut out = Vec::new();
        let mut has_lost_message = self.profile.reset;
        let Profile { raw, again, .. } = self.profile;
        self.is_paused = false;
        self.keep(|numbered| {
            numbered.again = true;
            let Event::Message(body) = &numbered.event else {
                return true;
            };

            match body.as_text().filter(|_| !raw).and_then(client::read) {
                Some(ClientFrame::Call { id, .. }) => {
                    out.push(ToSocket::Write(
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
            out.push(self.close(1012, client::MESSAGE_LOST.into()));
        }
        out
    }

    fn close(&mut self, code: u16, reason: String) -> ToSocket {
        self.is_closed = true;
        self.is_paused = false;
        self.keep(|numbered| !matches!(numbered.event, Event::Message(_)));
        ToSocket::Close(code, reason)
    }

    fn keep(&mut self, stays: impl FnMut(&mut Numbered) -> bool) {
        self.unfinished.retain_mut(stays);
        self.unfinished_bytes = self
            .unfinished
            .iter()
            .map(|numbered| numbered.event.weight())
            .sum();
    }
}
