//! The presence entries of one node at one version, and how two such states merge. An entry records
//! that one connection is online in one topic.
//!
//! A state is identified by two numbers. The *incarnation* is the node's start time, which
//! distinguishes a restarted node from its earlier process. The *version* increases with every
//! change to the entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use smol_str::SmolStr;

use super::wire::{prices_and_role_bytes, visibility_bytes};
use crate::agents::presence::{PresenceMeta, TrackId, track_number};
use crate::cluster::hash::hash;

/// Approximate overhead per entry, excluding its strings: map slots, meta and reference counts.
const ENTRY_BYTES: usize = 256;

/// Identifies one of a node's entries.
///
/// The field order matters. Ids sort by `key`, then `track`, then `topic`, so the entries of one
/// connection are adjacent. Those entries usually have the same content, and the wire format omits
/// content that repeats the previous entry's.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PresenceEntryId {
    /// Who is present, such as an agent's id.
    pub key: SmolStr,
    /// Distinguishes the entries of one key, which can be present through several connections.
    pub track: TrackId,
    pub topic: SmolStr,
}

impl PresenceEntryId {
    #[must_use]
    pub fn new(topic: &SmolStr, key: &SmolStr, track: TrackId) -> Self {
        Self {
            key: key.clone(),
            track,
            topic: topic.clone(),
        }
    }
}

/// An added, updated or removed entry.
#[derive(Clone, Debug, PartialEq)]
pub struct EntryChange {
    pub id: PresenceEntryId,
    /// `None` for a removal.
    pub meta: Option<Arc<PresenceMeta>>,
}

/// All entries of one node at one version.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PresenceState {
    incarnation: u64,
    version: u64,
    entries: BTreeMap<PresenceEntryId, Arc<PresenceMeta>>,
    hash: u64,
    bytes: usize,
}

impl PresenceState {
    #[must_use]
    pub fn new(incarnation: u64) -> Self {
        Self {
            incarnation,
            ..Self::default()
        }
    }

    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns a hash of the entries' ids and `phx_ref`s. Every node computes the same hash for the
    /// same entries.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Approximate size of the entries.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&PresenceEntryId, &Arc<PresenceMeta>)> {
        self.entries.iter()
    }

    #[must_use]
    pub fn get(&self, id: &PresenceEntryId) -> Option<&Arc<PresenceMeta>> {
        self.entries.get(id)
    }

    /// Applies a change and increments the version.
    pub fn apply(&mut self, change: EntryChange) {
        self.version += 1;
        match change.meta {
            Some(meta) => self.put(change.id, meta),
            None => self.remove(&change.id),
        }
    }

    /// Adopts `other` if it has a later incarnation, or the same incarnation and a later version.
    /// Returns the resulting changes.
    ///
    /// Merging is commutative, associative and idempotent. This is because each state has only one
    /// writer, so two states with the same incarnation and version are identical.
    pub fn merge(&mut self, other: Self) -> Vec<EntryChange> {
        if (other.incarnation, other.version) <= (self.incarnation, self.version) {
            return Vec::new();
        }
        self.replace(other)
    }

    /// Adopts `other` unconditionally and returns the changes.
    pub(super) fn replace(&mut self, other: Self) -> Vec<EntryChange> {
        let removals = self
            .entries
            .keys()
            .filter(|id| !other.entries.contains_key(*id));
        let removals = removals.map(|id| EntryChange {
            id: id.clone(),
            meta: None,
        });

        let is_new_or_changed = |(id, meta): &(&PresenceEntryId, &Arc<PresenceMeta>)| {
            self.entries
                .get(*id)
                .is_none_or(|existing| existing.phx_ref != meta.phx_ref)
        };
        let updates = other.entries.iter().filter(is_new_or_changed);
        let updates = updates.map(|(id, meta)| EntryChange {
            id: id.clone(),
            meta: Some(meta.clone()),
        });
        let changes = removals.chain(updates).collect();
        *self = other;
        changes
    }

    /// Increments the version without changing any entry. A copy of another node's state calls this
    /// when it rejects one of that node's changes. The other node has counted the change, so the
    /// copy must count it too, or the two versions would no longer match.
    pub(super) fn skip_version(&mut self) {
        self.version += 1;
    }

    /// Sets the version of an assembled snapshot.
    pub(super) fn set_version(&mut self, version: u64) {
        self.version = version;
    }

    /// Adds an entry, or changes it.
    pub(super) fn put(&mut self, id: PresenceEntryId, meta: Arc<PresenceMeta>) {
        self.remove(&id);
        self.hash = self.hash.wrapping_add(entry_hash(&id, &meta));
        self.bytes += entry_bytes(&id, &meta);
        self.entries.insert(id, meta);
    }

    pub(super) fn remove(&mut self, id: &PresenceEntryId) {
        if let Some(meta) = self.entries.remove(id) {
            self.hash = self.hash.wrapping_sub(entry_hash(id, &meta));
            self.bytes -= entry_bytes(id, &meta);
        }
    }
}

/// Approximate memory used by an entry.
pub(super) fn entry_bytes(id: &PresenceEntryId, meta: &PresenceMeta) -> usize {
    let capabilities: usize = meta
        .attributes
        .capabilities
        .iter()
        .map(|text| text.len() + size_of::<String>())
        .sum();
    ENTRY_BYTES
        + id.topic.len()
        + id.key.len()
        + meta.fields.as_bytes().len()
        + capabilities
        + visibility_bytes(&meta.attributes)
        + prices_and_role_bytes(&meta.attributes)
}

fn entry_hash(id: &PresenceEntryId, meta: &PresenceMeta) -> u64 {
    const END: u8 = 0xff;
    let track = track_number(id.track).to_be_bytes();
    let texts = [&id.topic, &id.key, &meta.phx_ref];
    hash(
        texts
            .into_iter()
            .flat_map(|text| text.bytes().chain([END]))
            .chain(track),
    )
}
