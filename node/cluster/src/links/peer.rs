//! The state of one remote node, including its session and its direct connection, and the messages
//! to its link actor.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::frame::NodeFrame;
use muster_protocol::cluster::session::{ActiveTransport, EnqueueError, ReliableSession};
use parking_lot::Mutex;
use ractor::ActorRef;
use smol_str::SmolStr;

use super::nodes::ClusterNodes;
use crate::direct_transport::NodeConnection;

/// The transport on which a frame arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArrivalTransport {
    /// The direct connection with this id.
    Direct(u64),
    Fallback,
}

/// A message to a link actor.
pub enum LinkMessage {
    Frame(ArrivalTransport, Box<NodeFrame>, PendingBytes),
    Opened(Arc<NodeConnection>),
    /// The connection with this id has closed.
    Closed(u64),
    /// New messages have been queued for sending.
    Wake,
    Tick,
    /// The queue of outgoing messages overflowed, so the session with this process was reset.
    Overflowed(NodeKey),
    /// The link actor was restarted after a crash.
    Crashed,
    /// Sends a heartbeat immediately, so that the peer learns of a change in this node's state.
    SendHeartbeat,
}

impl ractor::Message for LinkMessage {}

/// Counts a frame's bytes as pending until the link has processed or dropped it.
pub struct PendingBytes {
    peer: Arc<RemoteNode>,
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
pub struct RemoteNode {
    pub name: SmolStr,
    pub(crate) state: Mutex<RemoteNodeState>,
    pub(crate) actor: Mutex<Option<ActorRef<LinkMessage>>>,
    /// The node's advertised address.
    pub(crate) address: Mutex<Option<SmolStr>>,
    /// Whether a [`LinkMessage::Wake`] is already on its way to the actor.
    pub(crate) is_woken: AtomicBool,
    /// Bytes of received frames that the actor has not yet processed.
    pending_bytes: AtomicUsize,
}

#[derive(Default)]
pub(crate) struct RemoteNodeState {
    pub(crate) session: Option<OpenSession>,
    pub(crate) direct: Option<DirectConnectionState>,
    /// When the next heartbeat is due, on the monotonic clock.
    pub(crate) next_heartbeat_ms: u64,
    /// When messages were last sent, on the monotonic clock.
    pub(crate) sent_at_ms: u64,
    /// The send time and the arrival time of the peer's last frame, in microseconds. The send time
    /// is from the peer's clock, and the arrival time from this node's clock. Outgoing frames use
    /// both values to let the peer measure the round-trip time.
    pub(crate) echo: Option<(u64, u64)>,
    /// Last round trip, in microseconds.
    pub(crate) round_trip_us: Option<u64>,
    /// When the current transport was chosen, on the monotonic clock.
    pub(crate) carrier_since_ms: u64,
    /// The transport that currently carries the frames.
    pub(crate) carrier: Option<ActiveTransport>,
    /// The number of times that the session with this node was reset.
    pub(crate) resets: u64,
}

/// A session with one process.
pub(crate) struct OpenSession {
    pub(crate) key: NodeKey,
    pub(crate) session: ReliableSession,
}

/// An open direct connection to the node.
pub(crate) struct DirectConnectionState {
    pub(crate) connection: Arc<NodeConnection>,
    /// When the last frame arrived, on the monotonic clock.
    pub(crate) last_received_ms: u64,
    /// When the peer last confirmed that it receives frames on this connection, in monotonic
    /// milliseconds. Initially, this is when the connection opened.
    pub(crate) peer_confirmed_ms: u64,
}

impl RemoteNode {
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

    /// Returns the node's advertised address if the node is up.
    pub fn address_if_up(&self) -> Option<SmolStr> {
        let is_up = self.state.lock().session.is_some();
        if is_up {
            self.address.lock().clone()
        } else {
            None
        }
    }

    /// Returns whether a tick would have nothing to do. This is the case if the direct connection
    /// has worked in both directions since `recent_ms`, and no heartbeat or acknowledgement is due.
    pub fn can_skip_tick(&self, now_ms: u64, recent_ms: u64) -> bool {
        /// On a busy link, the next frame is expected within this time. That frame carries any
        /// pending acknowledgement, so no separate acknowledgement is needed.
        const NEXT_FRAME_MS: u64 = 200;
        let state = self.state.lock();
        let (Some(direct), Some(open), Some(carrier)) =
            (&state.direct, &state.session, state.carrier)
        else {
            return false;
        };

        carrier.id == direct.connection.id
            && direct.last_received_ms.min(direct.peer_confirmed_ms) >= recent_ms
            && now_ms < state.next_heartbeat_ms
            && !open.session.must_ack_now()
            && (!open.session.has_pending_ack() || now_ms < state.sent_at_ms + NEXT_FRAME_MS)
    }

    pub fn notify_link(&self, message: LinkMessage) {
        let actor = self.actor.lock().clone();
        if let Some(actor) = actor {
            // Sending fails only if the link has stopped because its node was removed.
            let _ = actor.cast(message);
        }
    }

    /// Passes a frame to the link and counts its `bytes` as pending.
    pub fn receive_frame(self: &Arc<Self>, via: ArrivalTransport, frame: NodeFrame, bytes: usize) {
        self.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
        let pending = PendingBytes {
            peer: self.clone(),
            bytes,
        };
        self.notify_link(LinkMessage::Frame(via, Box::new(frame), pending));
    }

    pub fn pending_bytes(&self) -> usize {
        self.pending_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of outgoing bytes that are queued or not yet acknowledged.
    pub fn backlog(&self) -> usize {
        self.state
            .lock()
            .session
            .as_ref()
            .map_or(0, |open| open.session.pending_bytes())
    }

    pub(crate) fn wake(&self) {
        if !self.is_woken.swap(true, Ordering::AcqRel) {
            self.notify_link(LinkMessage::Wake);
        }
    }

    /// Queues a message. Returns `false` if the process is not up or a size limit is exceeded.
    pub fn send(&self, nodes: &ClusterNodes, to: &NodeKey, message: Bytes) -> bool {
        let mut state = self.state.lock();
        let Some(open) = state.session.as_mut().filter(|open| open.key == *to) else {
            return false;
        };

        let counts_before = open.session.counts();
        // If the queue overflows, the session is reset. The new epoch (a session counter) then
        // tells the other node that messages were dropped.
        let pushed = open.session.push(message, nodes.next_epoch());
        let dropped = open.session.counts().messages_dropped - counts_before.messages_dropped;
        drop(state);
        nodes.metrics.dropped(dropped);
        match pushed {
            Ok(()) => self.wake(),
            Err(EnqueueError::TooLarge) => {
                tracing::error!(peer = %to, "a message was larger than `limits.cluster_message_bytes_max`, so the message was not \
                    sent to the other node");
            }
            Err(EnqueueError::Reset) => self.notify_link(LinkMessage::Overflowed(to.clone())),
        }

        pushed.is_ok()
    }
}
