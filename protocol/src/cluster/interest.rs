//! Tracks topic subscriptions between nodes, so that a published event is sent only to nodes that
//! have subscribers.
//!
//! A node announces each topic that it subscribes to, and its peers acknowledge the announcement.
//! This module records the local subscriptions, which peers have acknowledged them, and the
//! subscriptions that the peers have announced.

mod wildcard;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use smol_str::SmolStr;

use self::wildcard::Wildcard;
pub use self::wildcard::matches_wildcard;
use super::Interest;
use crate::base::node_key::NodeKey;

const TOPICS_PER_MESSAGE: usize = 1_000;
/// A peer's subscriptions beyond this limit are not served.
const TOPICS_PER_PEER_MAX: usize = 4_194_304;

/// The subscriptions of this node and of its peers.
#[derive(Debug, Default)]
pub struct Interests {
    mine: HashMap<SmolStr, LocalInterest>,
    peers: HashMap<NodeKey, Peer>,
    /// The peers that subscribe to each topic.
    wanted_by: HashMap<SmolStr, Vec<NodeKey>>,
    /// The last token that was issued. A token matches an acknowledgement to its announcement.
    tokens: u64,
    wildcard: Wildcard,
}

#[derive(Debug, Default)]
struct LocalInterest {
    subscribers: usize,
    /// Peers that have not acknowledged the subscription.
    unconfirmed: HashSet<NodeKey>,
    /// Tokens up to this value belong to an earlier subscription, which has been released.
    stale_token: u64,
}

/// The subscription state of one peer node.
#[derive(Debug, Default)]
struct Peer {
    /// The topics that the peer subscribes to.
    topics: HashSet<SmolStr>,
    /// The topics of this node's announcements that the peer has not acknowledged, by token.
    told: BTreeMap<u64, Vec<SmolStr>>,
    suspect: bool,
    /// Whether the peer has reported that it supports the wildcard. This is cleared when the peer
    /// may have missed messages. Older versions treat the wildcard as a plain topic.
    knows_wildcard: bool,
}

/// Announcements to send, by peer.
pub type ToSend = Vec<(NodeKey, Interest)>;

impl Interests {
    /// Adds a local subscriber. Returns the announcements to send, and whether all peers already
    /// forward the topic's events.
    pub fn want(&mut self, topic: &SmolStr) -> (ToSend, bool) {
        if let Some(local) = self.mine.get_mut(topic) {
            local.subscribers += 1;
            return (Vec::new(), local.unconfirmed.is_empty());
        }

        let mut outgoing = self.count_join(topic);
        if self.defer(topic) {
            self.mine.insert(
                topic.clone(),
                LocalInterest {
                    subscribers: 1,
                    ..LocalInterest::default()
                },
            );
            return (outgoing, true);
        }

        let (announcements, confirmed) = self.announce(topic);
        outgoing.extend(announcements);
        (outgoing, confirmed)
    }

    /// Adds a new topic, and asks the peers to acknowledge it.
    fn announce(&mut self, topic: &SmolStr) -> (ToSend, bool) {
        let mut local = LocalInterest {
            subscribers: 1,
            unconfirmed: HashSet::new(),
            stale_token: self.tokens,
        };
        let mut outgoing = Vec::with_capacity(self.peers.len());
        for (peer_key, peer) in &mut self.peers {
            self.tokens += 1;
            let interest = Interest {
                token: self.tokens,
                whole: false,
                wanted: vec![topic.clone()],
                unwanted: Vec::new(),
            };
            outgoing.push((peer_key.clone(), interest));

            // Do not wait for a peer that has missed heartbeats. While it is silent, it publishes
            // nothing either.
            if !peer.suspect {
                peer.told.insert(self.tokens, vec![topic.clone()]);
                local.unconfirmed.insert(peer_key.clone());
            }
        }

        let confirmed = local.unconfirmed.is_empty();
        self.mine.insert(topic.clone(), local);
        (outgoing, confirmed)
    }

    /// Removes a local subscriber. Returns the announcements to send, and whether this was the
    /// topic's last subscriber.
    pub fn release(&mut self, topic: &str) -> (ToSend, bool) {
        let Some(local) = self.mine.get_mut(topic) else {
            return (Vec::new(), false);
        };

        local.subscribers -= 1;
        if local.subscribers > 0 {
            return (Vec::new(), false);
        }

        self.mine.remove(topic);
        let outgoing = if self.defer(topic) {
            Vec::new()
        } else {
            self.announce_unconfirmed(&[topic.into()])
        };
        (outgoing, true)
    }

    /// Announces to all peers which of these topics have local subscribers, without requesting an
    /// acknowledgement.
    fn announce_unconfirmed(&self, topics: &[SmolStr]) -> ToSend {
        let (wanted, unwanted) = topics
            .iter()
            .cloned()
            .partition(|topic| self.mine.contains_key(topic));
        let interest = Interest {
            token: 0,
            whole: false,
            wanted,
            unwanted,
        };

        self.peers
            .keys()
            .map(|peer_key| (peer_key.clone(), interest.clone()))
            .collect()
    }

    /// Announces all subscriptions to a peer that is new or may have missed some.
    pub fn tell_all(&mut self, peer_key: &NodeKey) -> Vec<Interest> {
        let peer = self.peers.entry(peer_key.clone()).or_default();
        peer.knows_wildcard = false;
        let unconfirmed: Vec<SmolStr> = std::mem::take(&mut peer.told)
            .into_values()
            .flatten()
            .collect();

        let topics: Vec<SmolStr> = self.mine.keys().cloned().collect();
        let mut messages: Vec<Interest> = topics
            .chunks(TOPICS_PER_MESSAGE)
            .map(|topics| Interest {
                token: 0,
                whole: false,
                wanted: topics.to_vec(),
                unwanted: Vec::new(),
            })
            .collect();

        if messages.is_empty() {
            messages.push(Interest {
                token: 0,
                whole: true,
                wanted: Vec::new(),
                unwanted: Vec::new(),
            });
        }

        messages[0].whole = true;
        if !unconfirmed.is_empty() {
            self.tokens += 1;
            peer.told.insert(self.tokens, unconfirmed);
            if let Some(last) = messages.last_mut() {
                last.token = self.tokens;
            }
        }

        messages
    }

    /// Removes a peer. Returns the topics that were waiting only for this peer's acknowledgement.
    pub fn down(&mut self, peer_key: &NodeKey) -> Vec<SmolStr> {
        let Some(peer) = self.peers.remove(peer_key) else {
            return Vec::new();
        };
        for topic in &peer.topics {
            self.unwant(topic, peer_key);
        }
        self.confirm(peer_key, peer.told.into_values().flatten())
    }

    /// Sets which peers have missed heartbeats, and stops waiting for them. Returns the topics that
    /// no longer need any acknowledgement.
    pub fn suspects(&mut self, suspects: &BTreeSet<NodeKey>) -> Vec<SmolStr> {
        let mut unacknowledged = Vec::new();
        for (peer_key, peer) in &mut self.peers {
            peer.suspect = suspects.contains(peer_key);
            if peer.suspect {
                peer.knows_wildcard = false;
                let topics: Vec<_> = std::mem::take(&mut peer.told)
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
    pub fn noted(&mut self, peer_key: &NodeKey, token: u64, knows_wildcard: bool) -> Vec<SmolStr> {
        let Some(peer) = self.peers.get_mut(peer_key) else {
            return Vec::new();
        };
        let Some(mut topics) = peer.told.remove(&token) else {
            return Vec::new();
        };

        peer.knows_wildcard = knows_wildcard;
        topics.retain(|topic| {
            self.mine
                .get(topic)
                .is_some_and(|local| token > local.stale_token)
        });
        self.confirm(peer_key, topics.into_iter())
    }

    /// Records a change to a peer's subscriptions. Returns false if they exceed the limit.
    pub fn note(&mut self, peer_key: &NodeKey, interest: &Interest) -> bool {
        let peer = self.peers.entry(peer_key.clone()).or_default();
        let removed_topics: Vec<SmolStr> = if interest.whole {
            std::mem::take(&mut peer.topics).into_iter().collect()
        } else {
            interest
                .unwanted
                .iter()
                .filter(|topic| peer.topics.remove(*topic))
                .cloned()
                .collect()
        };

        for topic in &removed_topics {
            self.unwant(topic, peer_key);
        }

        let Some(peer) = self.peers.get_mut(peer_key) else {
            return false;
        };

        for topic in &interest.wanted {
            if peer.topics.len() >= TOPICS_PER_PEER_MAX {
                return false;
            }
            if peer.topics.insert(topic.clone()) {
                self.wanted_by
                    .entry(topic.clone())
                    .or_default()
                    .push(peer_key.clone());
            }
        }

        true
    }

    /// The peers subscribed to a topic.
    #[must_use]
    pub fn wanted_by(&self, topic: &str) -> &[NodeKey] {
        self.wanted_by.get(topic).map_or(&[], Vec::as_slice)
    }

    /// Whether there are no local or remote subscriptions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.mine.is_empty() && self.wanted_by.is_empty()
    }

    fn unwant(&mut self, topic: &str, peer_key: &NodeKey) {
        if let Some(nodes) = self.wanted_by.get_mut(topic) {
            nodes.retain(|node| node != peer_key);
            if nodes.is_empty() {
                self.wanted_by.remove(topic);
            }
        }
    }

    /// Stops waiting for the peer to acknowledge these topics. Returns the topics for which no
    /// other peer is outstanding.
    fn confirm(
        &mut self,
        peer_key: &NodeKey,
        topics: impl Iterator<Item = SmolStr>,
    ) -> Vec<SmolStr> {
        topics
            .filter(|topic| {
                self.mine.get_mut(topic).is_some_and(|local| {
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
        let mut table = Interests::default();
        assert!(table.want(&"alone".into()).1, "nobody else");

        for key in [&a, &b] {
            let told = table.tell_all(key);
            assert_eq!((told.len(), told[0].whole, told[0].token), (1, true, 0));
        }

        let (send, confirmed) = table.want(&"t".into());
        assert_eq!((send.len(), confirmed), (2, false));
        assert!(
            !table.want(&"t".into()).1,
            "the second subscriber waits too"
        );

        let token_of = |key: &NodeKey| send.iter().find(|(to, _)| to == key).unwrap().1.token;
        assert_eq!(table.noted(&a, token_of(&a), true), Vec::<SmolStr>::new());
        assert_eq!(
            table.noted(&a, token_of(&b), true),
            Vec::<SmolStr>::new(),
            "another's token"
        );

        assert_eq!(table.noted(&b, token_of(&b), true), ["t"]);
        assert!(table.want(&"t".into()).1);
        for _ in 0..2 {
            assert_eq!(table.release("t"), (Vec::new(), false));
        }

        let (send, was_last) = table.release("t");
        assert_eq!((send.len(), was_last), (2, true));
    }

    #[test]
    fn nobody_waits_for_a_peer_that_is_gone_or_silent() {
        let a = node("a");
        let b = node("b");
        let mut table = Interests::default();
        table.tell_all(&a);
        table.tell_all(&b);
        assert!(!table.want(&"t".into()).1);
        assert_eq!(table.down(&a), Vec::<SmolStr>::new());
        assert_eq!(table.suspects(&[b.clone()].into()), ["t"]);
        assert!(table.want(&"u".into()).1);
        assert_eq!(table.suspects(&BTreeSet::new()), Vec::<SmolStr>::new());
        assert!(!table.want(&"v".into()).1);
    }

    #[test]
    fn after_a_reset_the_whole_table_confirms_what_was_under_way() {
        let a = node("a");
        let mut table = Interests::default();
        table.tell_all(&a);
        let (send, _) = table.want(&"t".into());
        let again = table.tell_all(&a);
        assert_eq!(
            table.noted(&a, send[0].1.token, true),
            Vec::<SmolStr>::new(),
            "the old token is void"
        );
        assert_eq!(table.noted(&a, again[0].token, true), ["t"]);
    }

    #[test]
    fn what_peers_want_is_kept_by_topic_and_forgotten_with_them() {
        let a = node("a");
        let b = node("b");
        let interest = |whole, wanted: &[&str], unwanted: &[&str]| Interest {
            token: 1,
            whole,
            wanted: wanted.iter().copied().map(SmolStr::from).collect(),
            unwanted: unwanted.iter().copied().map(SmolStr::from).collect(),
        };

        let mut table = Interests::default();
        assert!(table.note(&a, &interest(true, &["t", "u"], &[])));
        assert!(table.note(&b, &interest(false, &["t", "t"], &[])));
        assert_eq!(table.wanted_by("t"), [a.clone(), b.clone()]);
        assert!(table.note(&a, &interest(false, &[], &["t", "never"])));
        assert_eq!(table.wanted_by("t"), std::slice::from_ref(&b));
        assert!(table.note(&a, &interest(true, &["v"], &[])));
        assert!(table.wanted_by("u").is_empty());
        table.down(&a);
        table.down(&b);
        assert!(table.is_empty());
    }
}
