//! Uses the shared database to settle who belongs to the cluster.
//!
//! The *registry* is a table with one row for each running process. Every two seconds, a node
//! *renews* its own row and reads the other rows. Renewals are numbered, and heartbeats carry the
//! number of the sender's last successful renewal. A node learns four things in this way:
//!
//! * **Who is gone.** A row *expires* when this node's reads keep finding the row unchanged. Only
//!   successful reads count, so an outage of the database expires no row.
//! * **Who is alive but cut off.** Such a peer's row changes, although no frames arrive.
//!   [`super::standing`] then decides which side continues.
//! * **Whose outage it is.** If this node cannot renew its row while a peer's number keeps rising,
//!   the database is up, and this node is at fault.
//! * **Who uses another database.** A process is admitted only if it has a row. A copy of the
//!   database contains the original's rows, but the original lacks the rows of the copy's nodes,
//!   and a link needs the consent of both ends. If linked nodes end up on different databases, a
//!   peer keeps announcing renewals that never appear here. No stored identity is compared, so a
//!   failover changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use smol_str::SmolStr;

use super::standing::{PeerLink, RegisteredPeer, Standing, next_standing};
use crate::base::node_key::NodeKey;

/// The usual time between two renewals.
const RENEW_EVERY_MS: u64 = 2_000;
/// The time between two renewals while a node waits to join, during its first [`EXPIRY_MS`].
const JOINING_RENEW_EVERY_MS: u64 = 250;
/// A renewal is overdue this long after the previous one.
const OVERDUE_MS: u64 = 2 * RENEW_EVERY_MS;
/// A row expires when it has stayed unchanged for this long.
const EXPIRY_MS: u64 = 4 * RENEW_EVERY_MS;
/// How long evidence must persist before this node acts on it. The time is longer than the time
/// between two renewals, so the evidence always includes a new renewal.
const EVIDENCE_MS: u64 = RENEW_EVERY_MS + 1_000;
/// How many announced renewals in a row must be missing to prove that a peer uses another database.
/// A failover can lose the renewals that were announced before it, but not the later ones.
const MISSING_RENEWALS_MAX: u32 = 3;
/// How long the result of a search for an unknown process's row is remembered.
const LOOKUP_TTL_MS: u64 = 60_000;

/// The contents of a node's row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registration {
    pub key: NodeKey,
    /// The number of the renewal.
    pub renewal: u64,
    pub is_working: bool,
    /// The registered nodes that the process receives no frames from. Normally there are none.
    pub unheard: BTreeSet<NodeKey>,
}

/// A row as it was read from the database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistryRow {
    pub registration: Registration,
    /// The time since the last renewal, by the database's clock. Only a node's first read uses the
    /// age, because that clock can jump in a failover.
    pub age_ms: u64,
}

/// Whether a process uses this node's database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Enrolment {
    Registered,
    /// A later read of the registry will tell.
    Undecided,
    Unregistered,
}

/// What the failure detector knows about the peers. The maps give each name's incarnation.
#[derive(Debug, Default)]
pub(super) struct PeerContacts {
    pub up: BTreeMap<SmolStr, u64>,
    /// The peers that have said goodbye.
    pub left: BTreeMap<SmolStr, u64>,
    /// Whether several peers have fallen silent without a sign that they exited, and none is up.
    pub have_all_vanished: bool,
}

/// Another process's row, and what this node has observed about it.
#[derive(Debug)]
struct ObservedRow {
    registration: Registration,
    /// For how long this node's reads have found the row unchanged.
    unchanged_ms: u64,
    /// When a read last found that the row had been written. `None` if the row may be a leftover in
    /// a copy of the database.
    changed_at_ms: Option<u64>,
    unlinked_since_ms: Option<u64>,
}

impl ObservedRow {
    const fn has_expired(&self) -> bool {
        self.unchanged_ms >= EXPIRY_MS
    }
}

/// The renewals that a peer has announced in its heartbeats.
#[derive(Debug, Default)]
struct AnnouncedRenewals {
    latest: u64,
    latest_at_ms: u64,
    /// Since when the peer has kept renewing while this node's own renewal is overdue.
    outlasting_since_ms: Option<u64>,
    /// The value of `latest` when this node began its current read.
    before_read: u64,
    last_missing: u64,
    /// How many announced renewals in a row were missing from this node's database.
    missing_count: u32,
}

/// A search for the row of an unknown process.
#[derive(Debug)]
struct Lookup {
    /// The first renewal of this node that begins after the process was noticed.
    renewal: u64,
    began_at_ms: u64,
}

/// One node's knowledge of the registry. All times are from the monotonic clock.
#[derive(Debug)]
pub(super) struct NodeRegistry {
    me: NodeKey,
    heartbeat_ms: u64,
    lookups_max: usize,
    started_at_ms: u64,
    /// The number of the last renewal that has begun.
    begun_renewal: u64,
    /// The number of the last renewal that has succeeded.
    stored_renewal: u64,
    read_count: u64,
    renewed_at_ms: u64,
    overdue_since_ms: Option<u64>,
    rows: BTreeMap<NodeKey, ObservedRow>,
    announced: BTreeMap<NodeKey, AnnouncedRenewals>,
    lookups: BTreeMap<NodeKey, Lookup>,
    /// The standing that this node's links give it, regardless of the database.
    link_standing: Standing,
    has_lost_store: bool,
}

impl NodeRegistry {
    pub fn new(me: NodeKey, heartbeat_ms: u64, lookups_max: usize, now_ms: u64) -> Self {
        Self {
            me,
            heartbeat_ms,
            lookups_max,
            started_at_ms: now_ms,
            begun_renewal: 0,
            stored_renewal: 0,
            read_count: 0,
            renewed_at_ms: now_ms,
            overdue_since_ms: None,
            rows: BTreeMap::new(),
            announced: BTreeMap::new(),
            lookups: BTreeMap::new(),
            link_standing: Standing::Joining,
            has_lost_store: false,
        }
    }

    pub fn standing(&self) -> Standing {
        if self.has_lost_store {
            Standing::WithoutStore
        } else {
            self.link_standing
        }
    }

    pub fn stored_renewal(&self) -> u64 {
        self.stored_renewal
    }

    /// Returns how long to wait before the next renewal.
    pub fn renewal_pause_ms(&self, now_ms: u64) -> u64 {
        let is_new = now_ms < self.started_at_ms + EXPIRY_MS;
        if self.read_count == 1 {
            0
        } else if is_new && self.link_standing == Standing::Joining {
            JOINING_RENEW_EVERY_MS
        } else {
            RENEW_EVERY_MS
        }
    }

    /// Returns the row to write. Only one renewal may be in progress at a time.
    pub fn begin_renewal(&mut self, contacts: &PeerContacts) -> Registration {
        self.begun_renewal += 1;
        for announced in self.announced.values_mut() {
            announced.before_read = announced.latest;
        }

        let mut unheard = BTreeSet::new();
        for (key, _) in self.current_rows(contacts) {
            if !is_listed(&contacts.up, key) {
                unheard.insert(key.clone());
            }
        }

        Registration {
            key: self.me.clone(),
            renewal: self.begun_renewal,
            is_working: self.link_standing == Standing::Working,
            unheard,
        }
    }

    /// Records that the renewal has succeeded, and has read these rows.
    pub fn finish_renewal(&mut self, rows: Vec<RegistryRow>, contacts: &PeerContacts, now_ms: u64) {
        self.observe_rows(rows, now_ms);
        self.find_announced_renewals(contacts, now_ms);
        self.lookups
            .retain(|_, lookup| now_ms < lookup.began_at_ms + LOOKUP_TTL_MS);

        self.stored_renewal = self.begun_renewal;
        self.read_count += 1;
        self.renewed_at_ms = now_ms;
        self.overdue_since_ms = None;
    }

    fn observe_rows(&mut self, rows: Vec<RegistryRow>, now_ms: u64) {
        // A long gap between two reads means that this node or the database was away. The peers may
        // have been unable to write during that gap.
        let observed_ms = now_ms.saturating_sub(self.renewed_at_ms).min(EVIDENCE_MS);
        let mut previous_rows = std::mem::take(&mut self.rows);

        for row in rows {
            let key = row.registration.key.clone();
            if key.name == self.me.name {
                continue;
            }

            let mut observed = ObservedRow {
                registration: row.registration,
                unchanged_ms: 0,
                changed_at_ms: Some(now_ms),
                unlinked_since_ms: None,
            };
            if let Some(previous) = previous_rows.remove(&key) {
                observed.unlinked_since_ms = previous.unlinked_since_ms;
                if previous.registration.renewal == observed.registration.renewal {
                    observed.unchanged_ms = previous.unchanged_ms + observed_ms;
                    observed.changed_at_ms = previous.changed_at_ms;
                }
            } else if self.read_count == 0 {
                observed.unchanged_ms = row.age_ms;
                observed.changed_at_ms = None;
            }
            self.rows.insert(key, observed);
        }
    }

    /// Checks that the renewals that the peers announced before the read are in the database.
    fn find_announced_renewals(&mut self, contacts: &PeerContacts, now_ms: u64) {
        self.announced
            .retain(|key, _| is_listed(&contacts.up, key) || self.rows.contains_key(key));

        for (key, announced) in &mut self.announced {
            announced.outlasting_since_ms = None;
            let row = self.rows.get(key);
            let stored = row.map_or(0, |row| row.registration.renewal);
            let has_changed = row.is_some_and(|row| row.changed_at_ms == Some(now_ms));
            if has_changed {
                announced.missing_count = 0;
            } else if announced.before_read > stored.max(announced.last_missing) {
                announced.last_missing = announced.before_read;
                announced.missing_count += 1;
            }
        }
    }

    /// Records the number of the last renewal that an admitted peer has stored.
    pub fn record_announced_renewal(&mut self, key: &NodeKey, renewal: u64, now_ms: u64) {
        let announced = self.announced.entry(key.clone()).or_default();
        if renewal <= announced.latest {
            return;
        }

        if now_ms >= announced.latest_at_ms + EXPIRY_MS {
            announced.outlasting_since_ms = None;
        }
        if self.overdue_since_ms.is_some() {
            announced.outlasting_since_ms.get_or_insert(now_ms);
        }
        announced.latest = renewal;
        announced.latest_at_ms = now_ms;
    }

    /// Returns whether a process uses this node's database. A peer that `is_up` needs no row,
    /// because a peer that is leaving or has lost the database must still hand over its work.
    pub fn enrolment(&self, key: &NodeKey, is_up: bool) -> Enrolment {
        let announced = self.announced.get(key);
        if announced.is_some_and(|announced| announced.missing_count >= MISSING_RENEWALS_MAX) {
            return Enrolment::Unregistered;
        }
        if is_up || self.unexpired_row(key).is_some() {
            return Enrolment::Registered;
        }

        match self.lookups.get(key) {
            Some(lookup) if lookup.renewal <= self.stored_renewal => Enrolment::Unregistered,
            _ => Enrolment::Undecided,
        }
    }

    /// Starts to search for an unknown process's row. Returns whether the search is new, in which
    /// case this node should renew early.
    pub fn begin_lookup(&mut self, key: &NodeKey, now_ms: u64) -> bool {
        if self.lookups.contains_key(key) || self.lookups.len() >= self.lookups_max {
            return false;
        }

        let lookup = Lookup {
            renewal: self.begun_renewal + 1,
            began_at_ms: now_ms,
        };
        self.lookups.insert(key.clone(), lookup);
        true
    }

    /// Returns whether a process has a row that has not expired.
    pub fn is_registered(&self, key: &NodeKey) -> bool {
        self.unexpired_row(key).is_some()
    }

    /// Returns whether another working node is registered.
    pub fn has_working_peer(&self, contacts: &PeerContacts) -> bool {
        self.current_rows(contacts)
            .any(|(_, row)| row.registration.is_working)
    }

    /// Returns whether this node lacks a link to a node that is certainly alive.
    pub fn has_broken_link(&self, contacts: &PeerContacts) -> bool {
        self.current_rows(contacts)
            .any(|(_, row)| self.link_of(row) == PeerLink::Broken)
    }

    /// Recomputes the standing. Call this periodically, because the result depends on elapsed time.
    pub fn update_standing(&mut self, contacts: &PeerContacts, now_ms: u64) {
        self.update_links(contacts, now_ms);
        if now_ms >= self.renewed_at_ms + OVERDUE_MS {
            let overdue_since_ms = *self.overdue_since_ms.get_or_insert(now_ms);
            // A node that has lost the database and all peers at once has lost its own network.
            let has_lost_network =
                contacts.have_all_vanished && now_ms >= overdue_since_ms + EVIDENCE_MS;
            self.has_lost_store = has_lost_network || self.does_any_peer_reach_store(now_ms);
            return;
        }
        self.has_lost_store = false;

        // Nodes that register at the same moment can miss each other in their first reads.
        if self.read_count < 2 {
            return;
        }

        let peers: Vec<RegisteredPeer<'_>> = self
            .current_rows(contacts)
            .map(|(key, row)| RegisteredPeer {
                key,
                is_working: row.registration.is_working,
                is_overdue: row.unchanged_ms >= OVERDUE_MS,
                link: self.link_of(row),
                unheard: &row.registration.unheard,
            })
            .collect();
        self.link_standing = next_standing(&self.me, self.link_standing, &peers);
    }

    /// Returns whether a peer keeps renewing while this node cannot. One renewal is not enough,
    /// because the nodes reconnect at different moments after a failover.
    fn does_any_peer_reach_store(&self, now_ms: u64) -> bool {
        self.announced.values().any(|announced| {
            let has_persisted = announced
                .outlasting_since_ms
                .is_some_and(|since_ms| announced.latest_at_ms >= since_ms + EVIDENCE_MS);
            has_persisted && now_ms < announced.latest_at_ms + EXPIRY_MS
        })
    }

    fn update_links(&mut self, contacts: &PeerContacts, now_ms: u64) {
        let mut unlinked = BTreeSet::new();
        for (key, row) in self.current_rows(contacts) {
            if !is_listed(&contacts.up, key) || row.registration.unheard.contains(&self.me) {
                unlinked.insert(key.clone());
            }
        }

        for (key, row) in &mut self.rows {
            if unlinked.contains(key) {
                row.unlinked_since_ms.get_or_insert(now_ms);
            } else {
                row.unlinked_since_ms = None;
            }
        }
    }

    /// A link counts as broken only when the peer has renewed its row well after the link was lost.
    /// That renewal shows that the peer is alive, and already reports whom the peer has lost.
    fn link_of(&self, row: &ObservedRow) -> PeerLink {
        let Some(since_ms) = row.unlinked_since_ms else {
            return PeerLink::Linked;
        };
        let proven_at_ms = since_ms + self.heartbeat_ms + EVIDENCE_MS;
        if row.changed_at_ms.is_some_and(|at_ms| at_ms >= proven_at_ms) {
            PeerLink::Broken
        } else {
            PeerLink::Missing
        }
    }

    /// Iterates over the rows of the processes that may still be running. A process is left out if
    /// its row has expired, if it has said goodbye, or if a later process has its name.
    fn current_rows<'a>(
        &'a self,
        contacts: &PeerContacts,
    ) -> impl Iterator<Item = (&'a NodeKey, &'a ObservedRow)> + use<'a> {
        let mut newest_by_name = BTreeMap::new();
        for (key, row) in &self.rows {
            if !row.has_expired() && !is_listed(&contacts.left, key) {
                newest_by_name.insert(&key.name, (key, row));
            }
        }
        newest_by_name.into_values()
    }

    fn unexpired_row(&self, key: &NodeKey) -> Option<&ObservedRow> {
        self.rows.get(key).filter(|row| !row.has_expired())
    }
}

/// Returns whether the process of a row is among `peers`.
fn is_listed(peers: &BTreeMap<SmolStr, u64>, row_key: &NodeKey) -> bool {
    peers.get(&row_key.name) == Some(&row_key.incarnation)
}
