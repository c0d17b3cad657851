//! Finds the connections of a peer by its app and peer id, and sends frames to them on all nodes.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::MessageEnvelope;
use muster_protocol::wire::websocket::{CloseCode, encoder};
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::node_requests::{NodeRequest, NodeRequester};
use super::socket::{PeerHandle, PeerMode, PeerSocket};
use crate::context::Context;
use crate::pubsub::{Subscription, TopicListener};

/// The event that carries a direct message to a peer on another node.
const DIRECT_MESSAGE_EVENT: &str = "direct";
/// The event that carries a frame to a peer on another node. The frame reports the state of a
/// question (a request that waits for a person's answer).
const QUESTION_FRAME_EVENT: &str = "frame";
const PEER_PREFIX: &str = "v1-peer:";

fn peer_topic(app: AppId, peer: &str) -> SmolStr {
    smol_str::format_smolstr!("{PEER_PREFIX}{app}/{peer}")
}

/// Parses the result of [`peer_topic`] back into the app and the peer id. Other nodes use the topic
/// to identify a peer in their requests.
pub(super) fn parse_peer_topic(topic: &str) -> Option<(AppId, &str)> {
    let (app, peer) = topic.strip_prefix(PEER_PREFIX)?.split_once('/')?;
    Some((app.parse().ok()?, peer))
}

/// The realtime connections of this node.
pub struct PeerDirectory {
    context: Arc<Context>,
    nodes: Arc<NodeRequester>,
    hasher: RandomState,
    /// The key is `(hash of the app and peer id, connection id)`. A hash is used because storing
    /// the peer id would make each idle connection use 10% more memory.
    entries: Mutex<BTreeMap<(u64, u64), PeerDirectoryEntry>>,
}

struct PeerDirectoryEntry {
    peer: Arc<dyn PeerHandle>,
    /// The subscription to the peer's topic, through which other nodes reach it.
    subscription: Option<Box<Subscription>>,
}

impl PeerDirectory {
    pub(super) fn new(context: Arc<Context>, nodes: Arc<NodeRequester>) -> Self {
        Self {
            context,
            nodes,
            hasher: RandomState::new(),
            entries: Mutex::default(),
        }
    }

    fn key(&self, socket: &PeerSocket) -> (u64, u64) {
        let peer_hash = self
            .hasher
            .hash_one((socket.app(), socket.grant.peer.as_str()));
        (peer_hash, socket.id)
    }

    pub(super) fn add(&self, peer: Arc<dyn PeerHandle>) {
        let key = self.key(peer.socket());
        let entry = PeerDirectoryEntry {
            peer,
            subscription: None,
        };
        self.entries.lock().insert(key, entry);
    }

    /// Subscribes to the peer's topic, so that other nodes can reach the connection. The
    /// subscription lasts until the connection is removed from the directory.
    pub(super) async fn listen(&self, peer: Arc<dyn PeerHandle>) {
        let socket = peer.socket();
        let listener = Arc::new(PeerListener(Arc::downgrade(&peer)));
        let topic = peer_topic(socket.app(), &socket.grant.peer);
        let subscription = self.context.pubsub.listen(topic, socket.id, listener).await;

        let key = self.key(socket);
        if let Some(entry) = self.entries.lock().get_mut(&key) {
            entry.subscription = Some(Box::new(subscription));
        }
    }

    /// Returns a handle to the connection, unless it has been removed.
    pub(super) fn get(&self, socket: &PeerSocket) -> Option<Arc<dyn PeerHandle>> {
        let key = self.key(socket);
        self.entries
            .lock()
            .get(&key)
            .map(|entry| entry.peer.clone())
    }

    pub(super) fn remove(&self, socket: &PeerSocket) {
        let key = self.key(socket);
        let entry = self.entries.lock().remove(&key);
        // Dropping the entry unsubscribes from the topic, which must happen outside the lock.
        drop(entry);
    }

    /// Returns the open connections of a peer on this node.
    fn find(&self, app: AppId, peer_id: &str) -> Vec<Arc<dyn PeerHandle>> {
        let mut connections = self.find_open_or_closing(app, peer_id, usize::MAX);
        connections.retain(|peer| peer.socket().is_open());
        connections
    }

    /// Returns up to `count_max` connections of a peer on this node.
    pub(super) fn find_open_or_closing(
        &self,
        app: AppId,
        peer_id: &str,
        count_max: usize,
    ) -> Vec<Arc<dyn PeerHandle>> {
        let hash = self.hasher.hash_one((app, peer_id));
        let entries = self.entries.lock();
        entries
            .range((hash, 0)..=(hash, u64::MAX))
            .map(|(_, entry)| &entry.peer)
            .filter(|peer| {
                let socket = peer.socket();
                socket.app() == app && socket.grant.peer == peer_id
            })
            .take(count_max)
            .cloned()
            .collect()
    }

    /// Returns whether another node has a connection of the peer.
    pub(super) fn is_on_other_nodes(&self, app: AppId, peer_id: &str) -> bool {
        let topic = peer_topic(app, peer_id);
        !self.context.pubsub.interested_nodes(&topic).is_empty()
    }

    pub(super) fn all(&self) -> Vec<Arc<dyn PeerHandle>> {
        self.entries
            .lock()
            .values()
            .map(|entry| entry.peer.clone())
            .collect()
    }

    /// Returns the peer's connections on this node that receive direct messages.
    fn direct_recipients(&self, app: AppId, to: &str) -> Vec<Arc<dyn PeerHandle>> {
        let mut local_connections = self.find(app, to);
        local_connections.retain(|peer| peer.socket().mode != PeerMode::Listening);
        local_connections
    }

    /// Returns whether a direct message would reach a connection of the peer.
    pub(super) fn is_reachable(&self, app: AppId, to: &str) -> bool {
        !self.direct_recipients(app, to).is_empty() || self.is_on_other_nodes(app, to)
    }

    /// Sends a direct message to every connection of a peer. Returns whether the peer is connected.
    pub(super) fn send_direct_message(&self, app: AppId, to: &str, encoded: &Json) -> bool {
        let local_connections = self.direct_recipients(app, to);
        let Some(message) = MessageEnvelope::parse(encoded) else {
            return false;
        };

        if !local_connections.is_empty() {
            let frame = direct_frame(&message, encoded.as_bytes().len());
            for peer in &local_connections {
                peer.socket().write_direct(&frame);
            }
        }

        let remote_nodes = self.context.pubsub.publish_to_other_nodes(
            &peer_topic(app, to),
            DIRECT_MESSAGE_EVENT,
            encoded,
        );
        remote_nodes > 0 || !local_connections.is_empty()
    }

    /// Sends a frame about a question to every connection of a peer, on all nodes.
    pub(super) fn send_question_frame(&self, app: AppId, peer: &str, frame: &Json) {
        let text = encoder::text(frame.as_bytes());
        for connection in self.find(app, peer) {
            connection.socket().write_question(&text);
        }

        self.context.pubsub.publish_to_other_nodes(
            &peer_topic(app, peer),
            QUESTION_FRAME_EVENT,
            frame,
        );
    }

    /// Closes a peer's connections on all nodes, and returns how many were closed.
    pub async fn disconnect(&self, app: AppId, peer: &str) -> usize {
        let closed_locally = self.disconnect_local(app, peer);
        let request = NodeRequest::DisconnectPeer(peer_topic(app, peer));
        closed_locally + self.nodes.request(request).await
    }

    pub(super) fn disconnect_local(&self, app: AppId, peer: &str) -> usize {
        let local_connections = self.find(app, peer);
        for connection in &local_connections {
            connection
                .socket()
                .close(CloseCode::Removed, "disconnected by the app");
        }
        local_connections.len()
    }
}

fn direct_frame(message: &MessageEnvelope<'_>, capacity: usize) -> Bytes {
    let mut frame = Vec::with_capacity(capacity);
    message.write_direct_frame(&mut frame);
    encoder::text(&frame)
}

/// Receives the direct messages and frames that other nodes send to a peer.
struct PeerListener(Weak<dyn PeerHandle>);

impl TopicListener for PeerListener {
    fn on_event(&self, event: &str, payload: &Json) {
        let Some(peer) = self.0.upgrade() else { return };
        if event == QUESTION_FRAME_EVENT {
            peer.socket()
                .write_question(&encoder::text(payload.as_bytes()));
        } else if event == DIRECT_MESSAGE_EVENT
            && let Some(message) = MessageEnvelope::parse(payload)
        {
            peer.socket()
                .write_direct(&direct_frame(&message, payload.as_bytes().len()));
        }
    }
}
