//! Finds the connections of a peer, and reaches them on all nodes.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::Message;
use muster_protocol::wire::websocket::{CloseCode, encoder};
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::node_requests::{NodeRequest, Nodes};
use super::peer::Peer;
use crate::connections::handler::SocketHandler;
use crate::context::Context;
use crate::pubsub::{Listener, Subscription};

/// Event for a direct message to a peer.
const DIRECT: &str = "direct";
/// Event carrying a complete frame for a peer.
const FRAME: &str = "frame";
const PEER_PREFIX: &str = "v1-peer:";

fn peer_topic(app: AppId, peer: &str) -> SmolStr {
    smol_str::format_smolstr!("{PEER_PREFIX}{app}/{peer}")
}

/// The inverse of [`peer_topic`], by which another node names a peer.
pub(super) fn peer_of_topic(topic: &str) -> Option<(AppId, &str)> {
    let (app, peer) = topic.strip_prefix(PEER_PREFIX)?.split_once('/')?;
    Some((app.parse().ok()?, peer))
}

/// Connections by the hash of their app and peer, and their id. The names themselves, as a key,
/// would weigh a tenth of an idle connection.
pub struct Directory {
    context: Arc<Context>,
    nodes: Arc<Nodes>,
    hasher: RandomState,
    entries: Mutex<BTreeMap<(u64, u64), Entry>>,
}

struct Entry {
    peer: Arc<Peer>,
    /// The subscription to the peer's topic, through which other nodes reach it.
    subscription: Option<Box<Subscription>>,
}

impl Directory {
    pub(super) fn new(context: Arc<Context>, nodes: Arc<Nodes>) -> Self {
        Self {
            context,
            nodes,
            hasher: RandomState::new(),
            entries: Mutex::default(),
        }
    }

    fn key(&self, peer: &Peer) -> (u64, u64) {
        (
            self.hasher.hash_one((peer.app(), peer.grant.peer.as_str())),
            peer.id,
        )
    }

    pub(super) fn add(&self, peer: &Arc<Peer>) {
        let key = self.key(peer);
        self.entries.lock().insert(
            key,
            Entry {
                peer: peer.clone(),
                subscription: None,
            },
        );
    }

    /// Lets other nodes reach a connection until it is removed.
    pub(super) async fn listen(&self, peer: &Peer) {
        let listener = Arc::new(PeerListener(peer.myself.clone()));
        let topic = peer_topic(peer.app(), &peer.grant.peer);
        let subscription = self.context.pubsub.listen(topic, peer.id, listener).await;
        let key = self.key(peer);
        if let Some(entry) = self.entries.lock().get_mut(&key) {
            entry.subscription = Some(Box::new(subscription));
        }
    }

    pub(super) fn remove(&self, peer: &Peer) {
        let key = self.key(peer);
        let entry = self.entries.lock().remove(&key);
        // Outside the lock, because it unsubscribes.
        drop(entry);
    }

    /// The open connections of a peer.
    fn find(&self, app: AppId, name: &str) -> Vec<Arc<Peer>> {
        let hash = self.hasher.hash_one((app, name));
        let entries = self.entries.lock();
        let peers = entries
            .range((hash, 0)..=(hash, u64::MAX))
            .map(|(_, entry)| &entry.peer);
        peers
            .filter(|peer| peer.app() == app && peer.grant.peer == name && peer.is_there())
            .cloned()
            .collect()
    }

    pub(super) fn all(&self) -> Vec<Arc<Peer>> {
        self.entries
            .lock()
            .values()
            .map(|entry| entry.peer.clone())
            .collect()
    }

    /// Sends a direct message to every connection of a peer. Returns whether the peer is connected.
    pub(super) fn send(&self, app: AppId, to: &str, encoded: &Json) -> bool {
        let here = self.find(app, to);
        let Some(message) = Message::read(encoded) else {
            return false;
        };

        if !here.is_empty() {
            let frame = direct_frame(&message, encoded.as_bytes().len());
            here.iter().for_each(|peer| peer.write_direct(&frame));
        }

        self.context
            .pubsub
            .publish_elsewhere(&peer_topic(app, to), DIRECT, encoded)
            > 0
            || !here.is_empty()
    }

    /// Writes a frame about an intervention to every connection of a peer.
    pub(super) fn notify(&self, app: AppId, peer: &str, frame: &Json) {
        let text = encoder::text(frame.as_bytes());
        self.find(app, peer)
            .iter()
            .for_each(|peer| peer.write_question(&text));
        self.context
            .pubsub
            .publish_elsewhere(&peer_topic(app, peer), FRAME, frame);
    }

    /// Closes a peer's connections on all nodes and returns their number.
    pub async fn disconnect(&self, app: AppId, peer: &str) -> usize {
        self.disconnect_here(app, peer)
            + self
                .nodes
                .request(NodeRequest::Remove(peer_topic(app, peer)))
                .await
    }

    pub(super) fn disconnect_here(&self, app: AppId, peer: &str) -> usize {
        let here = self.find(app, peer);
        here.iter()
            .for_each(|peer| peer.close(CloseCode::Removed, "disconnected by the app"));
        here.len()
    }
}

fn direct_frame(message: &Message<'_>, capacity: usize) -> Bytes {
    let mut frame = Vec::with_capacity(capacity);
    message.write_direct_frame(&mut frame);
    encoder::text(&frame)
}

/// Receives what other nodes send to a peer.
struct PeerListener(Weak<Peer>);

impl Listener for PeerListener {
    fn hear(&self, event: &str, payload: &Json) {
        let Some(peer) = self.0.upgrade() else { return };
        if event == FRAME {
            peer.write_question(&encoder::text(payload.as_bytes()));
        } else if event == DIRECT
            && let Some(message) = Message::read(payload)
        {
            peer.write_direct(&direct_frame(&message, payload.as_bytes().len()));
        }
    }
}
