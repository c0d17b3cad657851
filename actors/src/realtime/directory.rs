//! Finds the connections of a peer on this node.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use muster_protocol::base::ids::AppId;
use parking_lot::Mutex;

use super::peer::Peer;
use crate::pubsub::Subscription;

/// Connections by the hash of their app and peer, and their id. The names themselves, as a key, would weigh a tenth of
/// an idle connection.
#[derive(Default)]
pub(super) struct Directory {
    hasher: RandomState,
    entries: Mutex<BTreeMap<(u64, u64), Entry>>,
}

struct Entry {
    peer: Arc<Peer>,
    /// The subscription to the peer's topic, through which other nodes reach it.
    subscription: Option<Box<Subscription>>,
}

impl Directory {
    fn key(&self, peer: &Peer) -> (u64, u64) {
        (self.hasher.hash_one((peer.app(), peer.grant.peer.as_str())), peer.id)
    }

    pub fn add(&self, peer: &Arc<Peer>) {
        let key = self.key(peer);
        self.entries.lock().insert(key, Entry { peer: peer.clone(), subscription: None });
    }

    /// Holds a subscription until the connection is removed.
    pub fn hold(&self, peer: &Peer, subscription: Subscription) {
        let key = self.key(peer);
        if let Some(entry) = self.entries.lock().get_mut(&key) {
            entry.subscription = Some(Box::new(subscription));
        }
    }

    pub fn remove(&self, peer: &Peer) {
        let key = self.key(peer);
        let entry = self.entries.lock().remove(&key);
        // Outside the lock, because it unsubscribes.
        drop(entry);
    }

    /// The open connections of a peer.
    pub fn find(&self, app: AppId, name: &str) -> Vec<Arc<Peer>> {
        let hash = self.hasher.hash_one((app, name));
        let entries = self.entries.lock();
        let peers = entries.range((hash, 0)..=(hash, u64::MAX)).map(|(_, entry)| &entry.peer);
        peers
            .filter(|peer| peer.app() == app && peer.grant.peer == name && peer.is_there())
            .cloned()
            .collect()
    }

    pub fn all(&self) -> Vec<Arc<Peer>> {
        self.entries.lock().values().map(|entry| entry.peer.clone()).collect()
    }
}
