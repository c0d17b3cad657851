//! State of one remote node: its session, its connection and the messages of its link actor.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::frame::Frame;
use muster_protocol::cluster::session::{Carrier, Refused, Session};
use parking_lot::Mutex;
use ractor::ActorRef;
use smol_str::SmolStr;

use super::nodes::Nodes;
use crate::fabric::Connection;

/// The transport on which a frame arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    /// The direct connection with this id.
    Direct(u64),
    Fallback,
}

/// A message to a link actor.
pub enum LinkMessage {
    Frame(Via, Box<Frame>, PendingBytes),
    Opened(Arc<Connection>),
    /// The connection with this id has closed.
    Closed(u64),
    Wake,
    Tick,
    /// The outbox overflowed, and the session with this process was reset.
    Overflowed(NodeKey),
    /// The link actor was restarted after a crash.
    Crashed,
    /// Send this node's state to the peer at once.
    Tell,
}

impl ractor::Message for LinkMessage {}

/// Counts a frame's bytes as pending until the link has processed or dropped it.
pub struct PendingBytes {
    peer: Arc<Peer>,
    bytes: usize,
}

impl Drop for PendingBytes {
    fn drop(&mut self) {
        self.peer
            .pending_bytes
            .fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The state of a remote node. It survives a crash of the link actor.
pub struct Peer {
    pub name: SmolStr,
    pub(crate) state: Mutex<State>,
    pub(crate) actor: Mutex<Option<ActorRef<LinkMessage>>>,
    /// The node's advertised address.
    pub(crate) address: Mutex<Option<SmolStr>>,
    pub(crate) is_woken: AtomicBool,
    /// Bytes of received frames that the actor has not yet processed.
    pending_bytes: AtomicUsize,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) open: Option<Open>,
    pub(crate) direct: Option<Direct>,
    pub(crate) heartbeat_at_ms: u64,
    /// When messages were last sent, on the monotonic clock.
    pub(crate) sent_at_ms: u64,
    /// The last frame's send time (peer's clock) and arrival time (local clock), in microseconds.
    pub(crate) echo: Option<(u64, u64)>,
    /// Last round trip, in microseconds.
    pub(crate) round_trip_us: Option<u64>,
    /// When the current transport was chosen, on the monotonic clock.
    pub(crate) carrier_since_ms: u64,
    pub(crate) carrier: Option<Carrier>,
    /// Sessions with this node that were reset.
    pub(crate) resets: u64,
}

/// A session with one process.
pub(crate) struct Open {
    pub(crate) key: NodeKey,
    pub(crate) session: Session,
}

/// A connection that is open.
pub(crate) struct Direct {
    pub(crate) connection: Arc<Connection>,
    /// When the last frame arrived, on the monotonic clock.
    pub(crate) heard_at_ms: u64,
    /// When the connection was opened or the peer last confirmed receiving on it, in monotonic
    /// milliseconds.
    pub(crate) peer_confirmed_ms: u64,
}

impl Peer {
    pub fn new(name: SmolStr) -> Arc<Self> {
        Arc::new(Self {
            name,
            state: Mutex::default(),
            actor: Mutex::default(),
            address: Mutex::default(),
            is_woken: AtomicBool::new(false),
            pending_bytes: AtomicUsize::new(0),
        })
    }

    /// The advertised address, if the node is up.
    pub fn address_if_up(&self) -> Option<SmolStr> {
        let is_up = self.state.lock().open.is_some();
        if is_up {
            self.address.lock().clone()
        } else {
            None
        }
    }

    /// Whether a tick has nothing to do: the direct connection has worked both ways since
    /// `recent_ms`, and no heartbeat or acknowledgement is due.
    pub fn can_skip_tick(&self, now_ms: u64, recent_ms: u64) -> bool {
        /// On a busy link another frame follows within this time, and carries the acknowledgement.
        const NEXT_FRAME_MS: u64 = 200;
        let state = self.state.lock();
        let (Some(direct), Some(open), Some(carrier)) = (&state.direct, &state.open, state.carrier)
        else {
            return false;
        };

        carrier.id == direct.connection.id
            && direct.heard_at_ms.min(direct.peer_confirmed_ms) >= recent_ms
            && now_ms < state.heartbeat_at_ms
            && !open.session.must_ack_now()
            && (!open.session.has_pending_ack() || now_ms < state.sent_at_ms + NEXT_FRAME_MS)
    }

    pub fn tell(&self, notice: LinkMessage) {
        let actor = self.actor.lock().clone();
        if let Some(actor) = actor {
            // A link stops only when its node is removed.
            let _gone = actor.cast(notice);
        }
    }

    /// Passes a frame to the link and counts its `bytes` as pending.
    pub fn take(self: &Arc<Self>, via: Via, frame: Frame, bytes: usize) {
        self.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.tell(LinkMessage::Frame(
            via,
            Box::new(frame),
            PendingBytes {
                peer: self.clone(),
                bytes,
            },
        ));
    }

    pub fn pending_bytes(&self) -> usize {
        self.pending_bytes.load(Ordering::Relaxed)
    }

    /// Outgoing bytes that are queued or in flight.
    pub fn backlog(&self) -> usize {
        self.state
            .lock()
            .open
            .as_ref()
            .map_or(0, |open| open.session.waiting_bytes())
    }

    pub(crate) fn wake(&self) {
        if !self.is_woken.swap(true, Ordering::AcqRel) {
            self.tell(LinkMessage::Wake);
        }
    }

    /// Queues a message; `false` if the process is not up or a size limit is exceeded.
    pub fn send(&self, nodes: &Nodes, to: &NodeKey, message: Bytes) -> bool {
        let mut state = self.state.lock();
        let Some(open) = state.open.as_mut().filter(|open| open.key == *to) else {
            return false;
        };

        let before = open.session.counts();
        let pushed = open.session.push(message, nodes.next_epoch());
        let dropped = open.session.counts().messages_dropped - before.messages_dropped;
        drop(state);
        nodes.metrics.dropped(dropped);
        match pushed {
            Ok(()) => self.wake(),
            Err(Refused::TooLarge) => {
                tracing::error!(peer = %to, "a message was larger than `limits.cluster_message_bytes_max`, so the message was not \
                    sent to the other node");
            }
            Err(Refused::Reset) => self.tell(LinkMessage::Overflowed(to.clone())),
        }

        pushed.is_ok()
    }
}
