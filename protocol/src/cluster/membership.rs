//! Cluster membership and failure detection.
//!
//! A node is *up* as soon as a frame arrives from it. It becomes *suspect* after a short silence.
//! It is *down* after a longer silence, or when it sends its goodbye frame.
//!
//! A node's *incarnation* is its start time. A restarted node has a higher incarnation, so it
//! replaces the old process immediately. Later frames from the old process are ignored.
//!
//! A *peer* is another node of the cluster. A node is *reached by all* if every live node reports
//! that it receives that node's frames.

use std::collections::{BTreeMap, BTreeSet};

use smol_str::SmolStr;

use super::reachability::{LastContact, Reachability, Sighting, fit_in_header};
use super::{ClusterMember, ClusterMembers};
use crate::base::node_key::NodeKey;

/// How long a process is kept out of the cluster because its start time is too early.
///
/// If two processes have the same node name, the one with the earlier start time is normally
/// outdated, and is rejected. But it may really be the newer process, if the machine's clock was
/// set back before a restart. So the rejected process is admitted once the other one is down and
/// has been silent for this long.
const OLDER_INCARNATION_REJECTED_MS: u64 = 60_000;

/// Failure detection timeouts, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LivenessTimeouts {
    /// Time between two heartbeats.
    pub heartbeat_ms: u64,
    /// Silence after which a node is suspect.
    pub suspect_after_ms: u64,
    /// Silence after which a node is down.
    pub down_after_ms: u64,
}

/// Liveness information from one frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LivenessReport {
    pub key: NodeKey,
    /// Whether the sender is shutting down.
    pub draining: bool,
    /// Whether this is the sender's last frame.
    pub goodbye: bool,
    /// When the sender last received a frame from each of its peers. Not every frame includes this.
    pub sightings: Option<Vec<Sighting>>,
}

/// A node has joined or left the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    Up(NodeKey),
    Down(NodeKey),
}

/// Why a process is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// The frame looped back to this process.
    #[error("the address leads back to this node")]
    Loopback,
    /// Another process has this node's name.
    #[error(
        "another process is using this node's name, {name}. Set a unique `cluster.node` on every node"
    )]
    DuplicateName { name: SmolStr },
    /// A newer process with the same name is known.
    #[error(
        "the node {key} cannot join, because a newer node has the same name (it started at {known}). Set a \
         unique `cluster.node` on every node. If the names are already unique, check whether the clock was \
         set back"
    )]
    OlderIncarnation { key: NodeKey, known: u64 },
    /// The peer limit is reached.
    #[error(
        "the cluster already has the maximum of {most} other nodes (`limits.cluster_peers_max`)"
    )]
    Full { most: usize },
}

/// A node's liveness status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    Up,
    /// Silent for [`LivenessTimeouts::suspect_after_ms`].
    Suspect,
    /// Declared down after a timeout.
    TimedOut,
    /// The node sent its goodbye frame.
    Left,
}

/// A known peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerRecord {
    pub key: NodeKey,
    pub liveness: Liveness,
    /// Whether the peer is shutting down.
    pub draining: bool,
    /// When the last frame arrived from the peer, in milliseconds on the monotonic clock.
    pub last_seen_ms: u64,
    /// Whether a connection to the peer was refused since the peer's last frame. A refusal means
    /// that nothing listens at the peer's address.
    pub refuses_connections: bool,
    /// The time at which the transport became unable to reach the peer, in milliseconds on the
    /// monotonic clock.
    pub unreachable_since_ms: Option<u64>,
}

/// How long a node that refuses connections may be silent before it counts as down, in
/// milliseconds. This timeout is shorter than the normal one, so that a killed process is detected
/// early. A paused or partitioned process does not refuse connections, so it gets the normal
/// timeout.
const REFUSED_DOWN_AFTER_MS: u64 = 1_500;
/// How late a heartbeat may be, in milliseconds. A node that refuses connections normally counts as
/// down after `REFUSED_DOWN_AFTER_MS` of silence. If heartbeats are infrequent, a healthy node may
/// be silent for longer than that. The timeout is therefore at least one heartbeat interval plus
/// this margin.
const HEARTBEAT_LATE_MS: u64 = 500;

impl PeerRecord {
    /// Whether the peer counts as up. A peer that has only missed a few heartbeats (`Suspect`)
    /// still counts.
    #[must_use]
    pub fn is_up(&self) -> bool {
        matches!(self.liveness, Liveness::Up | Liveness::Suspect)
    }
}

/// One node's view of the other nodes in the cluster.
pub struct ClusterMembership {
    me: NodeKey,
    draining: bool,
    timing: LivenessTimeouts,
    peers_max: usize,
    /// The number of configured addresses that have never responded.
    unresponsive_addresses: usize,
    peers: BTreeMap<SmolStr, PeerRecord>,
    /// The live peers' reachability reports.
    reachability: Reachability,
    /// Names of the nodes that every node reaches.
    reached_by_all: BTreeSet<SmolStr>,
    /// Whether [`Self::members`] may have changed.
    has_changed: bool,
}

impl ClusterMembership {
    #[must_use]
    pub fn new(me: NodeKey, timing: LivenessTimeouts, peers_max: usize) -> Self {
        let reached_by_all = BTreeSet::from([me.name.clone()]);
        Self {
            me,
            draining: false,
            timing,
            peers_max,
            unresponsive_addresses: 0,
            peers: BTreeMap::new(),
            reachability: Reachability::new(timing.heartbeat_ms),
            reached_by_all,
            has_changed: true,
        }
    }

    /// Checks whether frames from this process would be accepted.
    pub fn check_admission(&self, key: &NodeKey, now_ms: u64) -> Result<(), AdmissionError> {
        if *key == self.me {
            return Err(AdmissionError::Loopback);
        }

        if key.name == self.me.name {
            return Err(AdmissionError::DuplicateName {
                name: key.name.clone(),
            });
        }

        let Some(peer) = self.peers.get(&key.name) else {
            let is_full =
                self.peers.len() >= self.peers_max && self.peers.values().all(PeerRecord::is_up);
            return if is_full {
                Err(AdmissionError::Full {
                    most: self.peers_max,
                })
            } else {
                Ok(())
            };
        };

        let is_long_gone = !peer.is_up()
            && now_ms
                >= peer
                    .last_seen_ms
                    .saturating_add(OLDER_INCARNATION_REJECTED_MS);
        if key.incarnation < peer.key.incarnation && !is_long_gone {
            return Err(AdmissionError::OlderIncarnation {
                key: key.clone(),
                known: peer.key.incarnation,
            });
        }

        Ok(())
    }

    /// Records a received frame. Returns the membership changes, in order.
    ///
    /// # Errors
    /// Fails if [`Self::check_admission`] rejects the sender.
    pub fn record_frame(
        &mut self,
        report: &LivenessReport,
        now_ms: u64,
    ) -> Result<Vec<MembershipChange>, AdmissionError> {
        let LivenessReport {
            key,
            draining,
            goodbye,
            sightings,
        } = report;
        self.check_admission(key, now_ms)?;

        let mut changes = Vec::new();
        let liveness = if *goodbye {
            Liveness::Left
        } else {
            Liveness::Up
        };

        let record = PeerRecord {
            key: key.clone(),
            liveness,
            draining: *draining,
            last_seen_ms: now_ms,
            refuses_connections: false,
            unreachable_since_ms: None,
        };
        if let Some(before) = self.peers.get(&key.name) {
            let is_same = before.key == *key;
            if is_same && before.liveness == Liveness::Left {
                // Late frames must not revive a node that has left.
                return Ok(changes);
            }

            if before.is_up() && (!is_same || *goodbye) {
                changes.push(MembershipChange::Down(before.key.clone()));
            }

            let was_up = is_same && before.is_up();
            if !(*goodbye || was_up) {
                changes.push(MembershipChange::Up(key.clone()));
            }
        } else {
            self.evict_if_full();
            if !*goodbye {
                changes.push(MembershipChange::Up(key.clone()));
            }
        }

        let status = |peer: &PeerRecord| (peer.liveness, peer.draining);
        let before = self.peers.get(&key.name);
        self.has_changed |=
            before.is_none_or(|before| before.key != *key || status(before) != status(&record));
        self.peers.insert(key.name.clone(), record);
        if let Some(sightings) = sightings {
            let live_keys = self
                .peers
                .values()
                .filter(|peer| peer.is_up())
                .map(|peer| &peer.key);
            self.reachability
                .record_report(key, sightings, live_keys.chain([&self.me]), now_ms);
        }

        if *goodbye {
            self.reachability.forget(&key.name);
        }
        if sightings.is_some() || !changes.is_empty() {
            self.update_reachability(now_ms);
        }
        Ok(changes)
    }

    /// Returns how long ago each live peer was last seen, or `None` if the list does not fit in a
    /// frame's header.
    #[must_use]
    pub fn sightings(&self, now_ms: u64) -> Option<Vec<Sighting>> {
        let mut sightings = Vec::new();
        for peer in self.peers.values().filter(|peer| peer.is_up()) {
            let silent_ms = now_ms.saturating_sub(peer.last_seen_ms);
            sightings.push(Sighting(
                peer.key.name.clone(),
                peer.key.incarnation,
                silent_ms,
            ));
        }

        fit_in_header(&sightings).then_some(sightings)
    }

    /// Recomputes which nodes are reached by all others. Call this periodically, because the result
    /// depends on elapsed time.
    pub fn update_reachability(&mut self, now_ms: u64) {
        let last_contacts = |predicate: fn(&PeerRecord) -> bool| -> Vec<LastContact<'_>> {
            self.peers
                .values()
                .filter(|peer| predicate(peer))
                .map(|peer| LastContact {
                    key: &peer.key,
                    last_seen_ms: peer.last_seen_ms,
                })
                .collect()
        };
        let live = last_contacts(PeerRecord::is_up);
        let silent = last_contacts(|peer| peer.liveness == Liveness::TimedOut);

        let reached_by_all = self
            .reachability
            .nodes_reached_by_all(&self.me, &live, &silent, now_ms);
        self.has_changed |= reached_by_all != self.reached_by_all;
        self.reached_by_all = reached_by_all;
    }

    /// Checks a node's timeouts and returns the resulting change.
    pub fn tick(&mut self, name: &str, now_ms: u64) -> Option<MembershipChange> {
        let change = self.check_timeouts(name, now_ms);
        if change.is_some() {
            self.update_reachability(now_ms);
        }
        change
    }

    fn check_timeouts(&mut self, name: &str, now_ms: u64) -> Option<MembershipChange> {
        let peer = self.peers.get_mut(name).filter(|peer| peer.is_up())?;
        let silent_ms = now_ms.saturating_sub(peer.last_seen_ms);
        let down_after_ms = if peer.refuses_connections {
            let after_ms = REFUSED_DOWN_AFTER_MS.max(self.timing.heartbeat_ms + HEARTBEAT_LATE_MS);
            after_ms.min(self.timing.down_after_ms)
        } else {
            self.timing.down_after_ms
        };
        if silent_ms >= down_after_ms {
            peer.liveness = Liveness::TimedOut;
            self.reachability.forget(name);
            self.has_changed = true;
            return Some(MembershipChange::Down(peer.key.clone()));
        }

        let liveness = if silent_ms >= self.timing.suspect_after_ms {
            Liveness::Suspect
        } else {
            Liveness::Up
        };
        self.has_changed |= peer.liveness != liveness;
        peer.liveness = liveness;
        None
    }

    /// Records that a node has refused a connection. That node is soon declared down, unless its
    /// frames still arrive by another route.
    pub fn record_refused_connection(&mut self, name: &str) {
        if let Some(known) = self.peers.get_mut(name) {
            known.refuses_connections = true;
        }
    }

    /// Records that the transport cannot reach a peer. The peer may only be reconnecting, so one
    /// failure has no effect. If the peer stays unreachable for a whole heartbeat interval, it is
    /// treated as refusing connections, and is soon declared down.
    pub fn record_unreachable(&mut self, key: &NodeKey, now_ms: u64) {
        let heartbeat_ms = self.timing.heartbeat_ms;
        if let Some(peer) = self
            .peers
            .get_mut(&key.name)
            .filter(|peer| peer.key == *key)
        {
            let since_ms = *peer.unreachable_since_ms.get_or_insert(now_ms);
            peer.refuses_connections |= now_ms >= since_ms + heartbeat_ms / 2;
        }
    }

    /// Marks this node as shutting down.
    pub fn drain(&mut self) {
        self.draining = true;
        self.has_changed = true;
    }

    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.draining
    }

    /// Sets the number of configured addresses that have never responded.
    pub fn set_unresponsive_addresses(&mut self, addresses: usize) {
        self.has_changed |= self.unresponsive_addresses != addresses;
        self.unresponsive_addresses = addresses;
    }

    /// Returns whether [`Self::members`] may have changed since the last call. Few frames change
    /// the members, so callers can usually skip rebuilding the list.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Returns the live nodes, and whether this node is isolated. A node is isolated if it expects
    /// peers but receives frames from none. Peers that left with a goodbye frame are not expected.
    #[must_use]
    pub fn members(&self) -> ClusterMembers {
        let me = ClusterMember {
            key: self.me.clone(),
            draining: self.draining,
            suspect: false,
            is_reached_by_all: self.reached_by_all.contains(&self.me.name),
        };

        let live_peers =
            self.peers
                .values()
                .filter(|peer| peer.is_up())
                .map(|peer| ClusterMember {
                    key: peer.key.clone(),
                    draining: peer.draining,
                    suspect: peer.liveness == Liveness::Suspect,
                    is_reached_by_all: self.reached_by_all.contains(&peer.key.name),
                });

        let mut nodes: Vec<ClusterMember> = live_peers.chain([me]).collect();
        nodes.sort_by(|a, b| a.key.name.cmp(&b.key.name));

        let has_responsive_peer = self
            .peers
            .values()
            .any(|peer| peer.liveness == Liveness::Up);

        let expects_peers = self.unresponsive_addresses > 0
            || self
                .peers
                .values()
                .any(|peer| peer.liveness != Liveness::Left);

        ClusterMembers {
            isolated: expects_peers && !has_responsive_peer,
            nodes,
        }
    }

    /// Iterates over all known peers, in the order of their names.
    pub fn peers(&self) -> impl Iterator<Item = &PeerRecord> {
        self.peers.values()
    }

    /// At the peer limit, evicts the node that has been down longest.
    fn evict_if_full(&mut self) {
        if self.peers.len() < self.peers_max {
            return;
        }

        let longest_down = self
            .peers
            .values()
            .filter(|peer| !peer.is_up())
            .min_by_key(|peer| peer.last_seen_ms);
        if let Some(name) = longest_down.map(|peer| peer.key.name.clone()) {
            self.peers.remove(&name);
            self.reachability.forget(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMING: LivenessTimeouts = LivenessTimeouts {
        heartbeat_ms: 1_000,
        suspect_after_ms: 3_000,
        down_after_ms: 5_000,
    };

    fn key(name: &str, incarnation: u64) -> NodeKey {
        NodeKey {
            name: name.into(),
            incarnation,
        }
    }

    fn membership() -> ClusterMembership {
        ClusterMembership::new(key("a", 10), TIMING, 3)
    }

    fn from(name: &str, incarnation: u64) -> LivenessReport {
        LivenessReport {
            key: key(name, incarnation),
            draining: false,
            goodbye: false,
            sightings: None,
        }
    }

    fn up(name: &str, incarnation: u64) -> MembershipChange {
        MembershipChange::Up(key(name, incarnation))
    }

    fn down(name: &str, incarnation: u64) -> MembershipChange {
        MembershipChange::Down(key(name, incarnation))
    }

    #[test]
    fn silence_makes_a_node_suspect_then_gone_and_a_word_brings_it_back() {
        let mut members = membership();
        assert_eq!(members.record_frame(&from("b", 1), 0), Ok(vec![up("b", 1)]));
        assert_eq!(members.record_frame(&from("b", 1), 1_000), Ok(vec![]));
        assert_eq!(members.tick("b", 3_999), None);
        assert!(!members.members().nodes[1].suspect);
        assert_eq!(members.tick("b", 4_000), None);
        assert!(members.members().nodes[1].suspect && members.members().isolated);
        assert_eq!(members.tick("b", 6_000), Some(down("b", 1)));
        assert_eq!(members.tick("b", 7_000), None);

        let view = members.members();
        assert_eq!((view.nodes.len(), view.isolated), (1, true));
        assert_eq!(
            members.record_frame(&from("b", 1), 8_000),
            Ok(vec![up("b", 1)])
        );
        assert!(!members.members().isolated);
    }

    #[test]
    fn what_members_gives_does_not_change_unnoticed_and_most_of_what_is_heard_changes_nothing() {
        let mut members = membership();
        assert!(members.take_changed());
        let mut known = members.members();
        let mut noticed = 0;
        let mut look = |members: &mut ClusterMembership, what: &str| {
            let now = members.members();
            let changed = members.take_changed();
            assert!(
                changed || now == known,
                "{what} changed something unnoticed"
            );
            noticed += u32::from(changed);
            known = now;
        };

        for at_ms in 0..100 {
            members.record_frame(&from("b", 1), at_ms).unwrap();
            look(&mut members, "a word");
        }

        members
            .record_frame(
                &LivenessReport {
                    draining: true,
                    ..from("b", 1)
                },
                100,
            )
            .unwrap();

        look(&mut members, "draining");
        for (at_ms, what) in [
            (200, "a moment"),
            (3_200, "silence"),
            (6_200, "long silence"),
        ] {
            members.tick("b", at_ms);
            look(&mut members, what);
        }

        members.record_frame(&from("b", 2), 7_000).unwrap();
        look(&mut members, "another process");
        members
            .record_frame(
                &LivenessReport {
                    goodbye: true,
                    ..from("b", 2)
                },
                7_001,
            )
            .unwrap();

        look(&mut members, "a goodbye");
        members.set_unresponsive_addresses(1);
        look(&mut members, "an address where nobody answers");
        members.drain();
        look(&mut members, "draining oneself");
        assert_eq!(noticed, 8);
    }

    #[test]
    fn a_later_process_replaces_at_once_and_an_older_one_is_refused() {
        let mut members = membership();
        members.record_frame(&from("b", 5), 0).unwrap();
        assert_eq!(
            members.record_frame(&from("b", 6), 1),
            Ok(vec![down("b", 5), up("b", 6)])
        );

        let refused = members.record_frame(&from("b", 5), 2);
        assert_eq!(
            refused,
            Err(AdmissionError::OlderIncarnation {
                key: key("b", 5),
                known: 6
            })
        );

        members.tick("b", 5_001);
        assert!(members.record_frame(&from("b", 5), 5_002).is_err());
        assert_eq!(
            members.record_frame(&from("b", 5), 1 + OLDER_INCARNATION_REJECTED_MS),
            Ok(vec![up("b", 5)])
        );
    }

    #[test]
    fn a_goodbye_is_the_last_word_and_leaves_nobody_cut_off() {
        let mut members = membership();
        members.record_frame(&from("b", 1), 0).unwrap();
        let draining = LivenessReport {
            draining: true,
            ..from("b", 1)
        };
        assert_eq!(members.record_frame(&draining, 1), Ok(vec![]));
        assert!(members.members().nodes[1].draining);

        let goodbye = LivenessReport {
            goodbye: true,
            ..from("b", 1)
        };
        assert_eq!(members.record_frame(&goodbye, 2), Ok(vec![down("b", 1)]));
        assert_eq!(
            members.record_frame(&from("b", 1), 3),
            Ok(vec![]),
            "late words do not bring it back"
        );

        assert_eq!(members.members().nodes.len(), 1);
        assert!(!members.members().isolated);
        assert_eq!(members.record_frame(&from("b", 2), 4), Ok(vec![up("b", 2)]));
    }

    #[test]
    fn who_is_alone_by_configuration_is_not_cut_off_and_who_waits_for_others_is() {
        let mut members = membership();
        assert!(!members.members().isolated);
        members.set_unresponsive_addresses(2);
        assert!(members.members().isolated);
        members.record_frame(&from("c", 1), 0).unwrap();
        assert!(!members.members().isolated);
    }

    #[test]
    fn names_are_ones_own_and_room_is_bounded() {
        let mut members = membership();
        assert_eq!(
            members.check_admission(&key("a", 10), 0),
            Err(AdmissionError::Loopback)
        );
        assert!(matches!(
            members.record_frame(&from("a", 11), 0),
            Err(AdmissionError::DuplicateName { .. })
        ));

        for name in ["b", "c", "d"] {
            members.record_frame(&from(name, 1), 0).unwrap();
        }

        assert_eq!(
            members.record_frame(&from("e", 1), 1),
            Err(AdmissionError::Full { most: 3 })
        );
        members.tick("c", 5_000);
        assert_eq!(
            members.record_frame(&from("e", 1), 5_001),
            Ok(vec![up("e", 1)])
        );
        assert_eq!(members.peers().count(), 3);
    }

    #[test]
    fn where_a_link_is_cut_between_two_the_one_that_hears_both_is_central_and_they_know_it() {
        let mut members = membership();
        let says = |name: &str, heard: &[(&str, u64, u64)]| LivenessReport {
            sightings: Some(
                heard
                    .iter()
                    .map(|(name, life, ms)| Sighting((*name).into(), *life, *ms))
                    .collect(),
            ),
            ..from(name, 1)
        };

        let central = |members: &ClusterMembership| -> Vec<SmolStr> {
            members
                .members()
                .nodes
                .into_iter()
                .filter(|node| node.is_reached_by_all)
                .map(|node| node.key.name)
                .collect()
        };

        members.record_frame(&from("b", 1), 0).unwrap();
        members.record_frame(&from("c", 1), 0).unwrap();
        assert_eq!(central(&members), ["a", "b", "c"]);

        // From now on c is not heard here, but by b.
        for at_ms in (1_000..=6_000).step_by(1_000) {
            members
                .record_frame(&says("b", &[("a", 10, 0), ("c", 1, 200)]), at_ms)
                .unwrap();
            members.tick("c", at_ms);
        }

        assert_eq!(members.members().nodes.len(), 2);
        assert_eq!(central(&members), ["b"]);
        members.record_frame(&from("c", 1), 7_000).unwrap();
        assert_eq!(central(&members), ["a", "b", "c"]);
        assert_eq!(
            members.sightings(7_500).unwrap(),
            [Sighting("b".into(), 1, 1_500), Sighting("c".into(), 1, 500)]
        );
    }

    #[test]
    fn a_node_where_nobody_listens_any_more_is_gone_soon_unless_it_is_heard() {
        let mut members = ClusterMembership::new(
            NodeKey {
                name: "a".into(),
                incarnation: 1,
            },
            TIMING,
            8,
        );

        let key = NodeKey {
            name: "b".into(),
            incarnation: 1,
        };
        let heard = LivenessReport {
            key: key.clone(),
            draining: false,
            goodbye: false,
            sightings: None,
        };

        members.record_frame(&heard, 0).unwrap();
        members.record_refused_connection("b");
        assert_eq!(members.tick("b", 1_499), None);

        // By another way.
        members.record_frame(&heard, 1_499).unwrap();
        assert_eq!(members.tick("b", 4_000), None);

        // The absence of another process of the same name says nothing about this process.
        let other = NodeKey {
            incarnation: 2,
            ..key.clone()
        };
        members.record_unreachable(&other, 3_000);
        members.record_unreachable(&other, 4_000);
        assert_eq!(members.tick("b", 4_000), None);

        // The node may be about to connect again.
        members.record_unreachable(&key, 3_800);
        assert_eq!(members.tick("b", 4_000), None);
        members.record_unreachable(&key, 4_300);
        assert_eq!(members.tick("b", 4_300), Some(MembershipChange::Down(key)));
    }

    #[test]
    fn between_rare_heartbeats_a_node_is_not_gone_because_nobody_listens() {
        let timing = LivenessTimeouts {
            heartbeat_ms: 5_000,
            suspect_after_ms: 12_000,
            down_after_ms: 20_000,
        };
        let mut members = ClusterMembership::new(key("a", 1), timing, 8);
        for beat in 0..3 {
            assert_eq!(
                members
                    .record_frame(&from("b", 1), beat * 5_000)
                    .unwrap()
                    .len(),
                usize::from(beat == 0)
            );
            // The node is heard over another transport than the one that is refused.
            members.record_refused_connection("b");
            assert_eq!(members.tick("b", beat * 5_000 + 4_999), None);
        }

        assert_eq!(members.tick("b", 15_500), Some(down("b", 1)));
    }
}
