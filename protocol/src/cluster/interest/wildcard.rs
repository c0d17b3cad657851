//! Lets agents join their topics in a large cluster without a round trip to every other node.
//!
//! Normally, a join completes only after every peer has acknowledged the subscription to its topic.
//! To avoid that wait, a node with many joins subscribes to the wildcard `agent:*`, which covers
//! all agents' topics. Once the peers have acknowledged the wildcard, each join completes
//! immediately. The individual topics are then announced together, once a second.
//!
//! The drawback is that the node also receives events that it does not need. A *credit* tracks this
//! trade-off: each join adds credit, and each unneeded event uses some. The node withdraws the
//! wildcard when the credit runs out, or when the joins stop.
//!
//! A *join* is a client's subscription to a topic.

use std::collections::BTreeSet;

use smol_str::SmolStr;

use super::{Announcements, ClusterSubscriptions, TOPICS_PER_MESSAGE};
use crate::base::node_key::NodeKey;
use crate::wire::topic::without_subtopic;

const ALL_AGENTS: SmolStr = SmolStr::new_static("agent:*");
/// The minimum number of peers for using the wildcard subscription. In a smaller cluster, waiting
/// for every peer's acknowledgement is only a small part of a join's cost.
const PEERS_MIN: usize = 5;
/// A node subscribes to the wildcard `agent:*` once its clients join this many agent topics within
/// one second. The wildcard makes later joins cheaper, but subscribing to it costs about as much as
/// this many joins. At a lower rate of joins, the wildcard would therefore save nothing.
const JOINS_PER_SECOND_MIN: usize = 2;
/// Limits how much credit a node can save up. The limit is the credit that this many joins earn.
/// Credit pays for the unneeded events that the wildcard brings in. When the credit runs out, the
/// node drops the wildcard.
const CREDITED_JOINS_MAX: usize = 64;
/// An unneeded event costs one credit, plus one more for every `BYTES_PER_CREDIT` bytes of payload.
/// Large events therefore use up the credit faster, and make the node drop the wildcard sooner.
const BYTES_PER_CREDIT: usize = 4_096;
const PAUSE_SECONDS: u8 = 30;

#[derive(Debug, Default)]
pub(super) struct WildcardState {
    /// Joins in the current second.
    joins: usize,
    /// Topics that were subscribed or released since the last announcement.
    changed: BTreeSet<SmolStr>,
    /// How many more unneeded events this node accepts before it withdraws the wildcard. Each join
    /// adds one credit for each peer.
    credit: usize,
    /// The seconds until the wildcard may be used again, after the credit ran out.
    pause_seconds: u8,
}

/// Whether the wildcard matches a topic.
#[must_use]
pub fn matches_wildcard(topic: &str) -> bool {
    topic.starts_with("agent:") && without_subtopic(topic) == topic
}

impl ClusterSubscriptions {
    /// Returns the peers that must receive an event on this topic, because they subscribe to the
    /// topic or to the wildcard.
    #[must_use]
    pub fn recipients(&self, topic: &str) -> Vec<NodeKey> {
        let exact = self.subscribed_peers(topic);
        let by_wildcard = if matches_wildcard(topic) {
            self.subscribed_peers(&ALL_AGENTS)
        } else {
            &[]
        };
        exact
            .iter()
            .chain(by_wildcard.iter().filter(|node| !exact.contains(node)))
            .cloned()
            .collect()
    }

    /// Call this once a second. Announces the topics whose announcement was postponed, and
    /// withdraws the wildcard if no agent has joined since the last call.
    pub fn tick_second(&mut self) -> Announcements {
        self.wildcard.pause_seconds = self.wildcard.pause_seconds.saturating_sub(1);
        let joins = std::mem::take(&mut self.wildcard.joins);
        if joins == 0 && self.is_wildcard_confirmed() {
            self.withdraw_wildcard()
        } else {
            self.announce_changed()
        }
    }

    /// Records an event that a peer forwarded for an agent's topic. If no local client subscribes
    /// to the topic, the event was unneeded and uses up credit. When no credit is left, this node
    /// unsubscribes from the wildcard.
    pub fn record_received_event(&mut self, topic: &str, bytes: usize) -> Announcements {
        if !self.local_topics.contains_key(&ALL_AGENTS) || self.local_topics.contains_key(topic) {
            return Vec::new();
        }

        self.wildcard.credit = self
            .wildcard
            .credit
            .saturating_sub(1 + bytes / BYTES_PER_CREDIT);
        if self.wildcard.credit > 0 {
            return Vec::new();
        }

        self.wildcard.pause_seconds = PAUSE_SECONDS;
        self.withdraw_wildcard()
    }

    /// Counts a join to a new topic. If agents' topics are being joined often enough, this node
    /// subscribes to the wildcard that covers all of them.
    pub(super) fn count_join(&mut self, topic: &str) -> Announcements {
        let peer_count = self.peers.len();
        if !matches_wildcard(topic) || peer_count < PEERS_MIN {
            return Vec::new();
        }

        self.wildcard.joins += 1;
        self.wildcard.credit =
            (self.wildcard.credit + peer_count).min(CREDITED_JOINS_MAX * peer_count);
        let is_worthwhile =
            self.wildcard.joins >= JOINS_PER_SECOND_MIN && self.wildcard.pause_seconds == 0;
        if is_worthwhile
            && !self.local_topics.contains_key(&ALL_AGENTS)
            && self.are_all_peers_in_sync()
        {
            return self.announce(&ALL_AGENTS).0;
        }
        Vec::new()
    }

    /// Postpones telling the peers about a subscription to this topic, if that is safe. It is safe
    /// when this node's wildcard subscription already makes every peer forward the topic's events.
    /// Returns whether the announcement was postponed.
    pub(super) fn defer_announcement(&mut self, topic: &str) -> bool {
        let is_covered =
            matches_wildcard(topic) && self.is_wildcard_confirmed() && self.are_all_peers_in_sync();
        if is_covered {
            self.wildcard.changed.insert(topic.into());
        }
        is_covered
    }

    fn is_wildcard_confirmed(&self) -> bool {
        self.local_topics
            .get(&ALL_AGENTS)
            .is_some_and(|local| local.unconfirmed.is_empty())
    }

    fn are_all_peers_in_sync(&self) -> bool {
        self.peers.values().all(|peer| peer.is_in_sync)
    }

    fn withdraw_wildcard(&mut self) -> Announcements {
        // The individual topics are announced before the wildcard is withdrawn. Otherwise, peers
        // would briefly stop forwarding the events of those topics.
        let mut outgoing = self.announce_changed();
        self.local_topics.remove(&ALL_AGENTS);
        outgoing.extend(self.announce_without_ack(&[ALL_AGENTS]));
        outgoing
    }

    fn announce_changed(&mut self) -> Announcements {
        let changed: Vec<SmolStr> = std::mem::take(&mut self.wildcard.changed)
            .into_iter()
            .collect();
        changed
            .chunks(TOPICS_PER_MESSAGE)
            .flat_map(|topics| self.announce_without_ack(topics))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;
    use crate::cluster::SubscriptionUpdate;

    fn node(number: usize) -> NodeKey {
        NodeKey {
            name: number.to_string().into(),
            incarnation: 1,
        }
    }

    /// One node with subscribers, and its peers with the announcements on their way to each.
    #[derive(Default)]
    struct World {
        table: ClusterSubscriptions,
        peers: [(ClusterSubscriptions, VecDeque<SubscriptionUpdate>); PEERS_MIN],
        sent: usize,
    }

    impl World {
        fn new() -> Self {
            let mut world = Self::default();
            (0..PEERS_MIN).for_each(|peer| drop(world.table.announce_all(&node(peer))));
            world
        }

        fn step(&mut self, act: impl FnOnce(&mut ClusterSubscriptions) -> Announcements) {
            for (to, interest) in act(&mut self.table) {
                self.sent += 1;
                self.peers[to.name.parse::<usize>().unwrap()]
                    .1
                    .push_back(interest);
            }
        }

        fn deliver(&mut self, peer: usize) -> bool {
            let Some(interest) = self.peers[peer].1.pop_front() else {
                return false;
            };
            self.peers[peer].0.record_peer_update(&node(99), &interest);
            self.table.record_ack(&node(peer), interest.token);
            true
        }

        fn settle(&mut self) {
            for peer in 0..PEERS_MIN {
                while self.deliver(peer) {}
            }
        }

        fn join(&mut self, agents: std::ops::Range<usize>) {
            for agent in agents {
                self.step(|table| table.subscribe(&format!("agent:{agent}").into()).0);
                self.settle();
            }
        }

        fn senders_of(&self, topic: &str) -> usize {
            self.peers
                .iter()
                .filter(|(peer, _)| peer.recipients(topic) == [node(99)])
                .count()
        }
    }

    #[test]
    fn a_burst_of_joins_takes_few_messages_and_ends_with_exact_topics() {
        let mut world = World::new();
        world.join(0..500);
        assert_eq!(
            (
                world.senders_of("agent:other"),
                world.senders_of("team:other")
            ),
            (PEERS_MIN, 0)
        );

        world.step(|table| table.unsubscribe("agent:0").0);
        world.step(ClusterSubscriptions::tick_second);
        world.step(ClusterSubscriptions::tick_second);
        world.settle();
        assert_eq!(world.sent, 5 * PEERS_MIN);
        assert_eq!(
            ["agent:499", "agent:0", "agent:other"].map(|topic| world.senders_of(topic)),
            [PEERS_MIN, 0, 0]
        );
    }

    #[test]
    fn unwanted_publications_pause_the_wildcard() {
        let mut world = World::new();
        world.join(0..10);
        assert_eq!(world.table.record_received_event("agent:9", 1_000_000), []);
        assert_eq!(world.table.record_received_event("agent:other", 100), []);
        world.step(|table| table.record_received_event("agent:other", 1_000_000));
        world.join(10..20);
        assert_eq!(
            (world.senders_of("agent:9"), world.senders_of("agent:other")),
            (PEERS_MIN, 0)
        );

        (0..PAUSE_SECONDS).for_each(|_| world.step(ClusterSubscriptions::tick_second));
        world.join(20..30);
        assert_eq!(world.senders_of("agent:other"), PEERS_MIN);
    }

    proptest! {
        #[test]
        fn every_peer_sends_a_topic_once_its_join_is_complete(steps in prop::collection::vec((0..40, 0..PEERS_MIN), 200)) {
            let mut world = World::new();
            for (kind, number) in steps {
                match kind {
                    0 if number == 0 => world.step(|table| table.record_received_event("agent:other", 1_000_000)),
                    0..3 => world.step(ClusterSubscriptions::tick_second),
                    3..12 => world.step(|table| table.subscribe(&format!("agent:{number}").into()).0),
                    12..24 => world.step(|table| table.unsubscribe(&format!("agent:{number}")).0),
                    24..28 => world.settle(),
                    _ => _ = world.deliver(number),
                }
                for (topic, _) in world.table.local_topics.iter().filter(|(_, mine)| mine.unconfirmed.is_empty()) {
                    prop_assert_eq!(world.senders_of(topic), PEERS_MIN, "{}", topic);
                }
            }
        }
    }
}
