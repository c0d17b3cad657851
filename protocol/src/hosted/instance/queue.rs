//! The queue of a hosted agent instance's events that are waiting to be sent to the agent's code.

use std::collections::{BTreeMap, VecDeque};

use crate::base::json::Json;
use crate::base::node_key::NodeKey;
use crate::hosted::event::Event;

/// The sender of an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// A client's id, and the event's sequence number among that client's events.
    Client(u64, u64),
    /// The node that is waiting for the response, and the id of its request.
    Asker(NodeKey, u64),
    /// The caller has stopped waiting.
    Nobody,
}

impl Source {
    pub const fn is_client(&self, id: u64) -> bool {
        matches!(self, Self::Client(client_id, _) if *client_id == id)
    }
}

/// An event that is queued, or that the agent's code is handling.
#[derive(Clone, Debug)]
pub(super) struct Waiting {
    pub source: Source,
    pub event: Event,
    /// Parameters for starting the instance, if this event wakes it.
    pub props: Option<Json>,
    pub at_ms: u64,
    /// When the event is rejected if it is still queued.
    pub expires_ms: Option<u64>,
    pub again: bool,
    /// How often a host was lost while it was handling this event.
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
    /// The events of clients whose `connect` event is still running, by client id. They are kept
    /// apart so that they do not block other clients.
    early: BTreeMap<u64, Vec<Waiting>>,
    /// The totals include the deferred events.
    len: usize,
    bytes: usize,
    /// No event expires before this time.
    due_ms: Option<u64>,
}

impl Queue {
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns whether the queue has reached either limit.
    pub const fn reaches(&self, events: usize, bytes: usize) -> bool {
        self.len >= events || self.bytes >= bytes
    }

    pub const fn due_ms(&self) -> Option<u64> {
        self.due_ms
    }

    /// Returns the start parameters of the first queued event that has any.
    pub fn props(&self) -> Option<&Json> {
        self.ready.iter().find_map(|queued| queued.props.as_ref())
    }

    fn count(&mut self, queued: &Waiting) {
        self.len += 1;
        self.bytes += queued.weight();
        self.due_ms = self.due_ms.into_iter().chain(queued.expires_ms).min();
    }

    pub fn push(&mut self, queued: Waiting) {
        self.count(&queued);
        self.ready.push_back(queued);
    }

    pub fn push_first(&mut self, queued: Waiting) {
        self.count(&queued);
        self.ready.push_front(queued);
    }

    pub fn set_aside(&mut self, client_id: u64, queued: Waiting) {
        self.count(&queued);
        self.early.entry(client_id).or_default().push(queued);
    }

    /// Moves a client's deferred events to the front of the queue.
    pub fn bring_back(&mut self, client_id: u64) {
        for queued in self.early.remove(&client_id).into_iter().flatten().rev() {
            self.ready.push_front(queued);
        }
    }

    pub fn pop(&mut self) -> Option<Waiting> {
        let queued = self.ready.pop_front()?;
        self.len -= 1;
        self.bytes -= queued.weight();
        if self.is_empty() {
            // This frees the buffers, so that an idle instance stays small.
            *self = Self::default();
        }
        Some(queued)
    }

    /// Removes and returns the events that match `predicate`.
    pub fn extract(&mut self, predicate: impl Fn(&Waiting) -> bool) -> Vec<Waiting> {
        let Self {
            ready,
            early: deferred,
            ..
        } = std::mem::take(self);
        let mut removed = Vec::new();
        for (client_id, events) in deferred {
            for queued in events {
                if predicate(&queued) {
                    removed.push(queued)
                } else {
                    self.set_aside(client_id, queued)
                }
            }
        }

        for queued in ready {
            if predicate(&queued) {
                removed.push(queued)
            } else {
                self.push(queued)
            }
        }

        removed
    }
}
