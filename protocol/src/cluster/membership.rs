//! Cluster membership and failure detection.
//!
//! A node is *up* as soon as a frame arrives from it. It becomes *suspect* after a short silence.
//! It is *down* after a longer silence, or when it sends its goodbye frame.
//!
//! A node's *incarnation* is its start time. A restarted node has a higher incarnation, so it
//! replaces the old process immediately. Later frames from the old process are ignored.
//!
//! A node is *reached by all* if every live node reports that it receives that node's frames.
//!
//! Silence does not show whether a peer is dead or only cut off. So each node also regularly
//! rewrites (*renews*) its row in the [registry](super::registry), a database table of the running
//! nodes. Once [`ClusterMembership::begin_renewal`] has been called, the registry decides which
//! processes are admitted and which are expected. It also decides this node's *standing*, which
//! says whether the node can work.

use std::collections::{BTreeMap, BTreeSet};

use smol_str::SmolStr;

use super::reachability::{LastContact, Reachability, Sighting, fit_in_header};
use super::registry::{Enrolment, NodeRegistry, PeerContacts, Registration, RegistryRow};
use super::standing::Standing;
use super::{ClusterMember, ClusterMembers};
use crate::base::node_key::NodeKey;

/// How long a process is kept out of the cluster because its start time is too early.
///
/// If two processes have the same node name, the one with the earlier start time is normally
/// outdated, and is rejected. But it may really be the newer process, if the machine's clock was
/// set back before a restart. So the rejected process is admitted once the other one is down and
/// has been silent for this long.
const OLDER_INCARNATION_REJECTED_MS: u64 = 60_000;
/// How long operators can still see a node that is down and no longer registered.
const FORGET_AFTER_MS: u64 = 30_000;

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
    /// Whether the sender's [`Standing`] keeps it from owning anything.
    pub cannot_work: bool,
    /// The number of the sender's last renewal in the registry. Only heartbeats include this.
    pub renewal: Option<u64>,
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
    /// The registry has not yet shown whether the process uses this node's database.
    #[error(
        "could not yet confirm that both nodes use the same database. If this persists, check that both \
         nodes can reach the database"
    )]
    RegistrationUnknown,
    /// The process does not write to this node's database.
    #[error(
        "the node {key} is not registered in the other node's database. Check that both nodes can reach \
         the database, and that `store.url` names the same database and not a copy"
    )]
    Unregistered { key: NodeKey },
    /// The process has said goodbye, and has removed its row from the registry.
    #[error("the node {key} has left the cluster")]
    Departed { key: NodeKey },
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
    /// Whether the peer may own streams, hosted agents and periodic jobs.
    pub can_work: bool,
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
    registry: Option<NodeRegistry>,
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
            registry: None,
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

        self.check_registration(key)?;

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

    fn check_registration(&self, key: &NodeKey) -> Result<(), AdmissionError> {
        let Some(registry) = &self.registry else {
            return Ok(());
        };

        let peer = self.peers.get(&key.name);
        let is_up = peer.is_some_and(|peer| peer.key == *key && peer.is_up());
        let has_left = peer.is_some_and(|peer| peer.key == *key && peer.liveness == Liveness::Left);
        match registry.enrolment(key, is_up) {
            Enrolment::Registered => Ok(()),
            _ if has_left => Err(AdmissionError::Departed { key: key.clone() }),
            Enrolment::Undecided => Err(AdmissionError::RegistrationUnknown),
            Enrolment::Unregistered => Err(AdmissionError::Unregistered { key: key.clone() }),
        }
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
            cannot_work,
            renewal,
            sightings,
        } = report;
        self.check_admission(key, now_ms)?;
        if let (Some(registry), Some(renewal)) = (&mut self.registry, renewal) {
            registry.record_announced_renewal(key, *renewal, now_ms);
        }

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
            can_work: !cannot_work,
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

        let status = |peer: &PeerRecord| (peer.liveness, peer.draining, peer.can_work);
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
    /// failure has no effect. If the peer is still unreachable at least half a heartbeat interval
    /// later, it is treated as refusing connections, and is soon declared down.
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

    /// Returns the row that this node must write to the registry. After a successful write, pass
    /// the registry's rows to [`Self::finish_renewal`].
    pub fn begin_renewal(&mut self, now_ms: u64) -> Registration {
        let contacts = self.contacts();
        self.has_changed |= self.registry.is_none();
        let registry = self.registry.get_or_insert_with(|| {
            let heartbeat_ms = self.timing.heartbeat_ms;
            NodeRegistry::new(self.me.clone(), heartbeat_ms, self.peers_max, now_ms)
        });
        registry.begin_renewal(&contacts)
    }

    /// Records the rows that a successful renewal has read, and forgets the nodes that are gone.
    pub fn finish_renewal(&mut self, rows: Vec<RegistryRow>, now_ms: u64) {
        let contacts = self.contacts();
        let Some(registry) = &mut self.registry else {
            return;
        };

        registry.finish_renewal(rows, &contacts, now_ms);
        self.peers.retain(|_, peer| {
            let is_recent = now_ms < peer.last_seen_ms + FORGET_AFTER_MS;
            peer.is_up() || is_recent || registry.is_registered(&peer.key)
        });
        self.has_changed = true;
    }

    /// Returns how long to wait before the next renewal.
    #[must_use]
    pub fn renewal_pause_ms(&self, now_ms: u64) -> u64 {
        let registry = self.registry.as_ref();
        registry.map_or(0, |registry| registry.renewal_pause_ms(now_ms))
    }

    /// Returns the number of this node's last successful renewal, which heartbeats carry.
    #[must_use]
    pub fn stored_renewal(&self) -> Option<u64> {
        self.registry.as_ref().map(NodeRegistry::stored_renewal)
    }

    /// Call this after [`AdmissionError::RegistrationUnknown`]. Returns whether this node should
    /// renew early, in order to read the process's row.
    pub fn begin_lookup(&mut self, key: &NodeKey, now_ms: u64) -> bool {
        let registry = self.registry.as_mut();
        registry.is_some_and(|registry| registry.begin_lookup(key, now_ms))
    }

    #[must_use]
    pub fn standing(&self) -> Standing {
        let registry = self.registry.as_ref();
        registry.map_or(Standing::Working, NodeRegistry::standing)
    }

    /// Recomputes this node's standing, and returns the standing if it has changed. Call this
    /// periodically, because the result depends on elapsed time.
    pub fn update_standing(&mut self, now_ms: u64) -> Option<Standing> {
        let contacts = self.contacts();
        let registry = self.registry.as_mut()?;
        let before = registry.standing();
        registry.update_standing(&contacts, now_ms);

        let after = registry.standing();
        self.has_changed |= after != before;
        (after != before).then_some(after)
    }

    fn contacts(&self) -> PeerContacts {
        let mut contacts = PeerContacts::default();
        let mut vanished_count = 0;
        for peer in self.peers.values() {
            let NodeKey { name, incarnation } = peer.key.clone();
            if peer.is_up() {
                contacts.up.insert(name, incarnation);
            } else if peer.liveness == Liveness::Left {
                contacts.left.insert(name, incarnation);
            } else if !peer.refuses_connections {
                vanished_count += 1;
            }
        }

        // If several peers vanish at once, this node's own network is probably at fault. That does
        // not hold during a Redis outage, which silences the peers of every node. Such an outage
        // shows here as an unresponsive address.
        contacts.have_all_vanished =
            contacts.up.is_empty() && vanished_count >= 2 && self.unresponsive_addresses == 0;
        contacts
    }

    /// Returns whether [`Self::members`] may have changed since the last call. Few frames change
    /// the members, so callers can usually skip rebuilding the list.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Returns the live nodes, and whether this node is isolated.
    #[must_use]
    pub fn members(&self) -> ClusterMembers {
        let me = ClusterMember {
            key: self.me.clone(),
            draining: self.draining,
            suspect: false,
            is_reached_by_all: self.reached_by_all.contains(&self.me.name),
            can_work: self.standing() == Standing::Working,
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
                    can_work: peer.can_work,
                });

        let mut nodes: Vec<ClusterMember> = live_peers.chain([me]).collect();
        nodes.sort_by(|a, b| a.key.name.cmp(&b.key.name));

        ClusterMembers {
            isolated: self.is_isolated(),
            nodes,
        }
    }

    /// A node is isolated if it expects working peers but receives frames from no peer. Peers that
    /// left with a goodbye frame are not expected.
    fn is_isolated(&self) -> bool {
        if self.has_responsive_peer() {
            return false;
        }

        match &self.registry {
            Some(registry) => registry.has_working_peer(&self.contacts()),
            None => {
                let is_expected = |peer: &PeerRecord| peer.liveness != Liveness::Left;
                self.unresponsive_addresses > 0 || self.peers.values().any(is_expected)
            }
        }
    }

    /// Returns whether operators should be told that this node is cut off. Besides an isolated
    /// node, this applies to the side of a split that has stopped, and to a node that works alone
    /// because the other nodes cannot link to it.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        let has_broken_link = |registry: &NodeRegistry| registry.has_broken_link(&self.contacts());
        self.is_isolated()
            || self.standing() == Standing::Unlinked
            || (!self.has_responsive_peer() && self.registry.as_ref().is_some_and(has_broken_link))
    }

    fn has_responsive_peer(&self) -> bool {
        self.peers
            .values()
            .any(|peer| peer.liveness == Liveness::Up)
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
mod registry_tests;
#[cfg(test)]
mod tests;
