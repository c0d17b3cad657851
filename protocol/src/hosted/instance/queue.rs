//! Events that wait for an instance's host.

use std::collections::{BTreeMap, VecDeque};

use crate::base::json::Json;
use crate::base::node_key::NodeKey;
use crate::hosted::event::Event;

/// An event's origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// A client's number, and the event's seq.
    Client(u64, u64),
    /// The node awaiting the response, and its request number.
    Asker(NodeKey, u64),
    /// The caller has stopped waiting.
    Nobody,
}

impl Source {
    pub const fn is_client(&self, number: u64) -> bool {
        matches!(self, Self::Client(client, _) if *client == number)
    }
}

/// An event that is queued or in flight on the host.
#[derive(Clone, Debug)]
pub(super) struct Waiting {
    pub source: Source,
    pub event: Event,
    pub props: Option<Json>,
    pub at_ms: u64,
    /// When the event is rejected if still queued.
    pub expires_ms: Option<u64>,
    pub again: bool,
    pub interruptions: u8,
}

impl Waiting {
    fn weight(&self) -> usize {
        self.event.weight()
            + self
                .props
                .as_ref()
                .map_or(0, |props| props.as_bytes().len())
    }
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    ready: VecDeque<Waiting>,
    /// Events set aside while their client's `connect` runs, so that they do not block other
    /// clients.
    early: BTreeMap<u64, Vec<Waiting>>,
    len: usize,
    bytes: usize,
    /// No event expires before this.
    due_ms: Option<u64>,
}

impl Queue {
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub const fn reaches(&self, events: usize, bytes: usize) -> bool {
        self.len >= events || self.bytes >= bytes
    }

    pub const fn due_ms(&self) -> Option<u64> {
        self.due_ms
    }

    /// The first props that a caller has given.
    pub fn props(&self) -> Option<&Json> {
        self.ready.iter().find_map(|waiting| waiting.props.as_ref())
    }

    fn count(&mut self, waiting: &Waiting) {
        self.len += 1;
        self.bytes += waiting.weight();
        self.due_ms = self.due_ms.into_iter().chain(waiting.expires_ms).min();
    }

    pub fn push(&mut self, waiting: Waiting) {
        self.count(&waiting);
        self.ready.push_back(waiting);
    }

    pub fn push_first(&mut self, waiting: Waiting) {
        self.count(&waiting);
        self.ready.push_front(waiting);
    }

    pub fn set_aside(&mut self, client: u64, waiting: Waiting) {
        self.count(&waiting);
        self.early.entry(client).or_default().push(waiting);
    }

    /// Moves a client's deferred events to the front of the queue.
    pub fn bring_back(&mut self, client: u64) {
        for waiting in self.early.remove(&client).into_iter().flatten().rev() {
            self.ready.push_front(waiting);
        }
    }

    pub fn pop(&mut self) -> Option<Waiting> {
        let waiting = self.ready.pop_front()?;
        self.len -= 1;
        self.bytes -= waiting.weight();
        if self.is_empty() {
            // An idle instance holds no buffer.
            *self = Self::default();
        }
        Some(waiting)
    }

    pub fn extract(&mut self, which: impl Fn(&Waiting) -> bool) -> Vec<Waiting> {
        let Self { ready, early, .. } = std::mem::take(self);
        let mut taken = Vec::new();
        for (client, events) in early {
            for waiting in events {
                if which(&waiting) {
                    taken.push(waiting)
                } else {
                    self.set_aside(client, waiting)
                }
            }
        }

        for waiting in ready {
            if which(&waiting) {
                taken.push(waiting)
            } else {
                self.push(waiting)
            }
        }

        taken
    }
}
