//! Tracks topic subscriptions between nodes, so that a published event is sent only to nodes that
//! have subscribers.
//!
//! A node announces each topic that it subscribes to, and its peers acknowledge the announcement.
//! This module records the local subscriptions, which peers have acknowledged them, and the
//! subscriptions that the peers have announced.
//!
//! A peer is *suspect* if it has missed heartbeats.

mod wildcard;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use smol_str::SmolStr;

use self::wildcard::WildcardState;
pub use self::wildcard::matches_wildcard;
use super::SubscriptionUpdate;
use crate::base::node_key::NodeKey;

const TOPICS_PER_MESSAGE: usize = 1_000;
/// The maximum number of topics that one peer can subscribe to. Further subscriptions are ignored.
const TOPICS_PER_PEER_MAX: usize = 4_194_304;

/// The subscriptions of this node and of its peers.
#[derive(Debug, Default)]
pub struct ClusterSubscriptions {
    local_topics: HashMap<SmolStr, LocalSubscription>,
    peers: HashMap<NodeKey, PeerSubscriptions>,
    /// The peers that subscribe to each topic.
    subscribed_peers: HashMap<SmolStr, Vec<NodeKey>>,
    /// The last token that was issued. A token is a number that this node puts in a subscription
    /// announcement. The peer repeats the number in its acknowledgement, so that the two can be
    /// matched.
    last_token: u64,
    wildcard: WildcardState,
}

#[derive(Debug, Default)]
struct LocalSubscription {
    subscribers: usize,
    /// Peers that have not acknowledged the subscription.
    unconfirmed: HashSet<NodeKey>,
    /// The value of `last_token` just before this subscription began. Acknowledgements with a token
    /// up to this value are ignored, because they belong to an earlier subscription to the same
    /// topic.
    stale_token: u64,
}

/// The subscription state of one peer node.
#[derive(Debug, Default)]
struct PeerSubscriptions {
    /// The topics that the peer subscribes to.
    topics: HashSet<SmolStr>,
    /// The announcements that this peer has not acknowledged yet, as lists of topics by token.
    unacknowledged: BTreeMap<u64, Vec<SmolStr>>,
    is_suspect: bool,
    /// Whether the peer has acknowledged an announcement since it may last have missed messages.
    /// Only such a peer certainly knows of this node's subscription to the wildcard `agent:*`.
    is_in_sync: bool,
}

/// Announcements to send, by peer.
pub type Announcements = Vec<(NodeKey, SubscriptionUpdate)>;

impl ClusterSubscriptions {
    /// Adds a local subscriber. Returns the announcements to send, and whether all peers already
    /// forward the topic's events.
    pub fn subscribe(&mut self, topic: &SmolStr) -> (Announcements, bool) {
        if let Some(local) = self.local_topics.get_mut(topic) {
            local.subscribers += 1;
            return (Vec::new(), local.unconfirmed.is_empty());
        }

        // A busy node may subscribe to all agents' topics with one wildcard (see [`wildcard`]). If
        // the wildcard already covers this topic, the peers forward its events, and the topic can
        // be announced later.
        let mut outgoing = self.count_join(topic);
        if self.defer_announcement(topic) {
            self.local_topics.insert(
                topic.clone(),
                LocalSubscription {
                    subscribers: 1,
                    ..LocalSubscription::default()
                },
            );
            return (outgoing, true);
        }

        let (announcements, confirmed) = self.announce(topic);
        outgoing.extend(announcements);
        (outgoing, confirmed)
    }

    /// Adds a new topic, and asks the peers to acknowledge it.
    fn announce(&mut self, topic: &SmolStr) -> (Announcements, bool) {
        let mut local = LocalSubscription {
            subscribers: 1,
            unconfirmed: HashSet::new(),
            stale_token: self.last_token,
        };
        let mut outgoing = Vec::with_capacity(self.peers.len());
        for (peer_key, peer) in &mut self.peers {
            self.last_token += 1;
            let interest = SubscriptionUpdate {
                token: self.last_token,
                replaces_all: false,
                subscribed: vec![topic.clone()],
                unsubscribed: Vec::new(),
            };
            outgoing.push((peer_key.clone(), interest));

            // Do not wait for a peer that has missed heartbeats. No events arrive from a silent
            // peer anyway.
            if !peer.is_suspect {
                peer.unacknowledged
                    .insert(self.last_token, vec![topic.clone()]);
                local.unconfirmed.insert(peer_key.clone());
            }
        }

        let confirmed = local.unconfirmed.is_empty();
        self.local_topics.insert(topic.clone(), local);
        (outgoing, confirmed)
    }

    /// Removes a local subscriber. Returns the announcements to send, and whether this was the
    /// topic's last subscriber.
    pub fn unsubscribe(&mut self, topic: &str) -> (Announcements, bool) {
        let Some(local) = self.local_topics.get_mut(topic) else {
            return (Vec::new(), false);
        };

        local.subscribers -= 1;
        if local.subscribers > 0 {
            return (Vec::new(), false);
        }

        self.local_topics.remove(topic);
        let outgoing = if self.defer_announcement(topic) {
            Vec::new()
        } else {
            self.announce_without_ack(&[topic.into()])
        };
        (outgoing, true)
    }

    /// Tells all peers whether this node is now subscribed to each of these topics. The peers are
    /// not asked to acknowledge this update.
    fn announce_without_ack(&self, topics: &[SmolStr]) -> Announcements {
        let (wanted, unwanted) = topics
            .iter()
            .cloned()
            .partition(|topic| self.local_topics.contains_key(topic));
        let interest = SubscriptionUpdate {
            token: 0,
            replaces_all: false,
            subscribed: wanted,
            unsubscribed: unwanted,
        };

        self.peers
            .keys()
            .map(|peer_key| (peer_key.clone(), interest.clone()))
            .collect()
    }

    /// Announces all subscriptions to a peer that is new or may have missed some.
    pub fn announce_all(&mut self, peer_key: &NodeKey) -> Vec<SubscriptionUpdate> {
        let peer = self.peers.entry(peer_key.clone()).or_default();
        peer.is_in_sync = false;
        let unconfirmed: Vec<SmolStr> = std::mem::take(&mut peer.unacknowledged)
            .into_values()
            .flatten()
            .collect();

        let topics: Vec<SmolStr> = self.local_topics.keys().cloned().collect();
        let mut messages: Vec<SubscriptionUpdate> = topics
            .chunks(TOPICS_PER_MESSAGE)
            .map(|topics| SubscriptionUpdate {
                token: 0,
                replaces_all: false,
                subscribed: topics.to_vec(),
                unsubscribed: Vec::new(),
            })
            .collect();

        if messages.is_empty() {
            messages.push(SubscriptionUpdate {
                token: 0,
                replaces_all: true,
                subscribed: Vec::new(),
                unsubscribed: Vec::new(),
            });
        }

        messages[0].replaces_all = true;
        if !unconfirmed.is_empty() {
            self.last_token += 1;
            peer.unacknowledged.insert(self.last_token, unconfirmed);
            if let Some(last) = messages.last_mut() {
                last.token = self.last_token;
            }
        }

        messages
    }

    /// Removes a peer, and stops waiting for its acknowledgements. Returns the topics that were
    /// waiting only for this peer. Their subscriptions are now complete.
    pub fn remove_peer(&mut self, peer_key: &NodeKey) -> Vec<SmolStr> {
        let Some(peer) = self.peers.remove(peer_key) else {
            return Vec::new();
        };
        for topic in &peer.topics {
            self.remove_subscribed_peer(topic, peer_key);
        }
        self.confirm(peer_key, peer.unacknowledged.into_values().flatten())
    }

    /// Sets which peers have missed heartbeats, and stops waiting for them. Returns the topics that
    /// no longer need any acknowledgement.
    pub fn set_suspects(&mut self, suspects: &BTreeSet<NodeKey>) -> Vec<SmolStr> {
        let mut unacknowledged = Vec::new();
        for (peer_key, peer) in &mut self.peers {
            peer.is_suspect = suspects.contains(peer_key);
            if peer.is_suspect {
                peer.is_in_sync = false;
                let topics: Vec<_> = std::mem::take(&mut peer.unacknowledged)
                    .into_values()
                    .flatten()
                    .collect();
                unacknowledged.push((peer_key.clone(), topics));
            }
        }

        unacknowledged
            .into_iter()
            .flat_map(|(peer_key, topics)| self.confirm(&peer_key, topics.into_iter()))
            .collect()
    }

    /// Records a peer's acknowledgement of `token`. Returns the topics that all peers have now
    /// acknowledged.
    pub fn record_ack(&mut self, peer_key: &NodeKey, token: u64) -> Vec<SmolStr> {
        let Some(peer) = self.peers.get_mut(peer_key) else {
            return Vec::new();
        };
        let Some(mut topics) = peer.unacknowledged.remove(&token) else {
            return Vec::new();
        };

        peer.is_in_sync = true;
        topics.retain(|topic| {
            self.local_topics
                .get(topic)
                .is_some_and(|local| token > local.stale_token)
        });
        self.confirm(peer_key, topics.into_iter())
    }

    /// Records a change to a peer's subscriptions. Returns false if they exceed the limit.
    pub fn record_peer_update(
        &mut self,
        peer_key: &NodeKey,
        interest: &SubscriptionUpdate,
    ) -> bool {
        let peer = self.peers.entry(peer_key.clone()).or_default();
        let removed_topics: Vec<SmolStr> = if interest.replaces_all {
            std::mem::take(&mut peer.topics).into_iter().collect()
        } else {
            interest
                .unsubscribed
                .iter()
                .filter(|topic| peer.topics.remove(*topic))
                .cloned()
                .collect()
        };

        for topic in &removed_topics {
            self.remove_subscribed_peer(topic, peer_key);
        }

        let Some(peer) = self.peers.get_mut(peer_key) else {
            return false;
        };

        for topic in &interest.subscribed {
            if peer.topics.len() >= TOPICS_PER_PEER_MAX {
                return false;
            }
            if peer.topics.insert(topic.clone()) {
                self.subscribed_peers
                    .entry(topic.clone())
                    .or_default()
                    .push(peer_key.clone());
            }
        }

        true
    }

    /// The peers subscribed to a topic.
    #[must_use]
    pub fn subscribed_peers(&self, topic: &str) -> &[NodeKey] {
        self.subscribed_peers.get(topic).map_or(&[], Vec::as_slice)
    }

    /// Whether there are no local or remote subscriptions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.local_topics.is_empty() && self.subscribed_peers.is_empty()
    }

    fn remove_subscribed_peer(&mut self, topic: &str, peer_key: &NodeKey) {
        if let Some(nodes) = self.subscribed_peers.get_mut(topic) {
            nodes.retain(|node| node != peer_key);
            if nodes.is_empty() {
                self.subscribed_peers.remove(topic);
            }
        }
    }

    /// Stops waiting for the peer to acknowledge these topics. Returns the topics that are now
    /// waiting for no peer at all.
    fn confirm(
        &mut self,
        peer_key: &NodeKey,
        topics: impl Iterator<Item = SmolStr>,
    ) -> Vec<SmolStr> {
        topics
            .filter(|topic| {
                self.local_topics.get_mut(topic).is_some_and(|local| {
                    local.unconfirmed.remove(peer_key) && local.unconfirmed.is_empty()
                })
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str) -> NodeKey {
        NodeKey {
            name: name.into(),
            incarnation: 1,
        }
    }

    #[test]
    fn a_topic_is_confirmed_when_every_peer_has_noted_it() {
        let a = node("a");
        let b = node("b");
        let mut table = ClusterSubscriptions::default();
        assert!(table.subscribe(&"alone".into()).1, "nobody else");

        for key in [&a, &b] {
            let told = table.announce_all(key);
            assert_eq!(
                (told.len(), told[0].replaces_all, told[0].token),
                (1, true, 0)
            );
        }

        let (send, confirmed) = table.subscribe(&"t".into());
        assert_eq!((send.len(), confirmed), (2, false));
        assert!(
            !table.subscribe(&"t".into()).1,
            "the second subscriber waits too"
        );

        let token_of = |key: &NodeKey| send.iter().find(|(to, _)| to == key).unwrap().1.token;
        assert_eq!(table.record_ack(&a, token_of(&a)), Vec::<SmolStr>::new());
        assert_eq!(
            table.record_ack(&a, token_of(&b)),
            Vec::<SmolStr>::new(),
            "another's token"
        );

        assert_eq!(table.record_ack(&b, token_of(&b)), ["t"]);
        assert!(table.subscribe(&"t".into()).1);
        for _ in 0..2 {
            assert_eq!(table.unsubscribe("t"), (Vec::new(), false));
        }

        let (send, was_last) = table.unsubscribe("t");
        assert_eq!((send.len(), was_last), (2, true));
    }

    #[test]
    fn nobody_waits_for_a_peer_that_is_gone_or_silent() {
        let a = node("a");
        let b = node("b");
        let mut table = ClusterSubscriptions::default();
        table.announce_all(&a);
        table.announce_all(&b);
        assert!(!table.subscribe(&"t".into()).1);
        assert_eq!(table.remove_peer(&a), Vec::<SmolStr>::new());
        assert_eq!(table.set_suspects(&[b.clone()].into()), ["t"]);
        assert!(table.subscribe(&"u".into()).1);
        assert_eq!(table.set_suspects(&BTreeSet::new()), Vec::<SmolStr>::new());
        assert!(!table.subscribe(&"v".into()).1);
    }

    #[test]
    fn after_a_reset_the_whole_table_confirms_what_was_under_way() {
        let a = node("a");
        let mut table = ClusterSubscriptions::default();
        table.announce_all(&a);
        let (send, _) = table.subscribe(&"t".into());
        let again = table.announce_all(&a);
        assert_eq!(
            table.record_ack(&a, send[0].1.token),
            Vec::<SmolStr>::new(),
            "the old token is void"
        );
        assert_eq!(table.record_ack(&a, again[0].token), ["t"]);
    }

    #[test]
    fn what_peers_want_is_kept_by_topic_and_forgotten_with_them() {
        let a = node("a");
        let b = node("b");
        let interest = |whole, wanted: &[&str], unwanted: &[&str]| SubscriptionUpdate {
            token: 1,
            replaces_all: whole,
            subscribed: wanted.iter().copied().map(SmolStr::from).collect(),
            unsubscribed: unwanted.iter().copied().map(SmolStr::from).collect(),
        };

        let mut table = ClusterSubscriptions::default();
        assert!(table.record_peer_update(&a, &interest(true, &["t", "u"], &[])));
        assert!(table.record_peer_update(&b, &interest(false, &["t", "t"], &[])));
        assert_eq!(table.subscribed_peers("t"), [a.clone(), b.clone()]);
        assert!(table.record_peer_update(&a, &interest(false, &[], &["t", "never"])));
        assert_eq!(table.subscribed_peers("t"), std::slice::from_ref(&b));
        assert!(table.record_peer_update(&a, &interest(true, &["v"], &[])));
        assert!(table.subscribed_peers("u").is_empty());
        table.remove_peer(&a);
        table.remove_peer(&b);
        assert!(table.is_empty());
    }
}
