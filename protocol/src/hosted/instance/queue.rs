//! The queue of a hosted agent instance's events that are waiting to be sent to the agent's code.

use std::collections::{BTreeMap, VecDeque};

use crate::base::json::Json;
use crate::base::node_key::NodeKey;
use crate::hosted::event::InstanceEvent;

/// The sender of an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum InstanceEventSource {
    /// A client's id, and the event's sequence number among that client's events.
    Client(u64, u64),
    /// The node that is waiting for the response, and the id of its request.
    Request(NodeKey, u64),
    /// The caller has stopped waiting.
    Abandoned,
}

impl InstanceEventSource {
    pub const fn is_client(&self, id: u64) -> bool {
        matches!(self, Self::Client(client_id, _) if *client_id == id)
    }
}

/// An event that is queued, or that the agent's code is handling.
#[derive(Clone, Debug)]
pub(super) struct QueuedInstanceEvent {
    pub source: InstanceEventSource,
    pub event: InstanceEvent,
    /// Parameters for starting the instance, if this event wakes it.
    pub props: Option<Json>,
    pub queued_at_ms: u64,
    /// The event is rejected if it is still queued at this time.
    pub expires_ms: Option<u64>,
    pub is_redelivery: bool,
    /// How many times a host was lost while handling this event.
    pub interruptions: u8,
}

impl QueuedInstanceEvent {
    pub const fn is_connect(&self) -> bool {
        matches!(self.event, InstanceEvent::Connect(_))
    }

    /// Returns whether a client sent the event over its socket.
    pub const fn is_client_message(&self) -> bool {
        matches!(self.source, InstanceEventSource::Client(..))
            && !matches!(
                self.event,
                InstanceEvent::Connect(_) | InstanceEvent::Closed(_)
            )
    }

    fn size_bytes(&self) -> usize {
        self.event.size_bytes()
            + self
                .props
                .as_ref()
                .map_or(0, |props| props.as_bytes().len())
    }
}

#[derive(Debug, Default)]
pub(super) struct InstanceEventQueue {
    ready: VecDeque<QueuedInstanceEvent>,
    /// The events of clients whose `connect` event has not finished, by client id. They are kept
    /// apart so that they do not block other clients.
    deferred: BTreeMap<u64, Vec<QueuedInstanceEvent>>,
    /// The number of events. Both `len` and `bytes` include the deferred events.
    len: usize,
    bytes: usize,
    /// No event expires before this time.
    due_ms: Option<u64>,
}

impl InstanceEventQueue {
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns whether the queue has reached either limit.
    pub const fn has_reached(&self, events: usize, bytes: usize) -> bool {
        self.len >= events || self.bytes >= bytes
    }

    pub const fn due_ms(&self) -> Option<u64> {
        self.due_ms
    }

    /// Returns the start parameters of the first queued event that has any.
    pub fn props(&self) -> Option<&Json> {
        self.ready.iter().find_map(|queued| queued.props.as_ref())
    }

    pub fn has_message_from(&self, client_id: u64) -> bool {
        let deferred = self.deferred.values().flatten();
        self.ready
            .iter()
            .chain(deferred)
            .any(|queued| queued.source.is_client(client_id) && queued.is_client_message())
    }

    /// Makes a client's `connect` event expire at this time.
    pub fn expire_connect_at(&mut self, client_id: u64, at_ms: u64) {
        let deferred = self.deferred.values_mut().flatten();
        for queued in self.ready.iter_mut().chain(deferred) {
            if queued.source.is_client(client_id) && queued.is_connect() {
                queued.expires_ms = Some(at_ms);
            }
        }
        self.due_ms = Some(self.due_ms.map_or(at_ms, |due_ms| due_ms.min(at_ms)));
    }

    fn add_to_totals(&mut self, queued: &QueuedInstanceEvent) {
        self.len += 1;
        self.bytes += queued.size_bytes();
        self.due_ms = self.due_ms.into_iter().chain(queued.expires_ms).min();
    }

    pub fn push(&mut self, queued: QueuedInstanceEvent) {
        self.add_to_totals(&queued);
        self.ready.push_back(queued);
    }

    pub fn push_front(&mut self, queued: QueuedInstanceEvent) {
        self.add_to_totals(&queued);
        self.ready.push_front(queued);
    }

    pub fn defer(&mut self, client_id: u64, queued: QueuedInstanceEvent) {
        self.add_to_totals(&queued);
        self.deferred.entry(client_id).or_default().push(queued);
    }

    /// Moves a client's deferred events to the front of the queue.
    pub fn restore_deferred(&mut self, client_id: u64) {
        for queued in self.deferred.remove(&client_id).into_iter().flatten().rev() {
            self.ready.push_front(queued);
        }
    }

    pub fn pop(&mut self) -> Option<QueuedInstanceEvent> {
        let queued = self.ready.pop_front()?;
        self.len -= 1;
        self.bytes -= queued.size_bytes();
        if self.is_empty() {
            // This frees the buffers, so that an idle instance stays small.
            *self = Self::default();
        }
        Some(queued)
    }

    /// Removes and returns the events that match `predicate`.
    pub fn extract(
        &mut self,
        predicate: impl Fn(&QueuedInstanceEvent) -> bool,
    ) -> Vec<QueuedInstanceEvent> {
        let Self {
            ready, deferred, ..
        } = std::mem::take(self);
        let mut removed = Vec::new();
        for (client_id, events) in deferred {
            for queued in events {
                if predicate(&queued) {
                    removed.push(queued)
                } else {
                    self.defer(client_id, queued)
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
