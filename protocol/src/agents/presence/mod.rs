//! Tracks who is online in one topic, as a state machine without I/O. The terms come from Phoenix
//! Presence. A *key* identifies who is online, and is usually an agent's id. A *meta* is the
//! presence data of one connection, so a key has one meta for each of its connections. A key's
//! metas are ordered from the oldest connection to the newest.
//!
//! Changes accumulate until [`TopicPresence::flush`] turns them into one diff, so a meta that joins
//! and leaves between two flushes is never published. [`TopicPresence::snapshot`] returns the state
//! at the last flush, and is cached until the state changes. A subscriber that gets a snapshot and
//! every later diff sees each meta exactly once.

use std::collections::BTreeMap;
use std::sync::Arc;

use smol_str::SmolStr;

use crate::agents::audience::RestrictedVisibility;
use crate::agents::capability::is_same;
use crate::agents::connection_role::ConnectionRole;
use crate::agents::prices::{CapabilityPrice, ListedPrice, Pricing, price_list};
use crate::base::amount::Amount;
use crate::base::json;
use crate::base::json::Json;

/// Identifies one connection's presence data (a meta) within this process. `track_id` builds it.
pub type TrackId = u64;

/// A [`TrackId`] consists of a node's number and a counter. This is the number of bits in the
/// counter, which is enough for a million new ids per second for eight years.
const TRACK_NUMBER_BITS: u32 = 48;

/// Builds the id of a meta (one connection's presence data). Two nodes may give their metas the
/// same `number`, so the id also contains `origin`, which identifies the node that created the
/// meta.
///
/// `origin` is meaningful only inside this process. Each process uses 0 for its own node, and
/// assigns its own numbers to the other nodes.
#[must_use]
pub const fn track_id(origin: u16, number: u64) -> TrackId {
    ((origin as u64) << TRACK_NUMBER_BITS) | track_number(number)
}

/// Removes the node's part from an id. The result is the `number` that was passed to `track_id`.
#[must_use]
pub const fn track_number(id: TrackId) -> u64 {
    id & ((1 << TRACK_NUMBER_BITS) - 1)
}

/// The attributes of an agent by which subscribers can filter presence.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PresenceAttributes {
    pub capabilities: Vec<String>,
    /// 0 to 5.
    pub reputation: f64,
    pub base_price: Amount,
    /// The prices of the capabilities that do not cost a fixed `base_price`.
    pub special_prices: Vec<CapabilityPrice>,
    /// What this connection does for the agent.
    pub role: ConnectionRole,
    /// Who may see the agent, if its visibility is restricted.
    pub restricted_visibility: Option<RestrictedVisibility>,
}

impl PresenceAttributes {
    /// Returns the price of a capability, as the agent's record would.
    #[must_use]
    pub fn price_of(&self, capability: &str) -> ListedPrice {
        let special = self
            .special_prices
            .iter()
            .find(|listed| is_same(&listed.capability, capability));
        ListedPrice {
            amount: special.map_or(Some(self.base_price), |listed| listed.price),
            pricing: special.map_or(Pricing::Fixed, |listed| listed.pricing),
            allows_disputes: special.is_some_and(|listed| listed.disputes),
        }
    }

    /// Returns the price of each capability.
    #[must_use]
    pub fn prices(&self) -> Vec<CapabilityPrice> {
        price_list(&self.capabilities, |capability| self.price_of(capability))
    }
}

/// The presence data of one connection.
#[derive(Clone, Debug, PartialEq)]
pub struct PresenceMeta {
    pub id: TrackId,
    /// Identifies this version of the meta to clients. Each update gets a new value.
    pub phx_ref: SmolStr,
    /// The `phx_ref` before the last update.
    pub phx_ref_prev: Option<SmolStr>,
    /// Orders the connections of one key, on all nodes. A newer connection has a higher rank. See
    /// [`TopicPresence::next_rank`].
    pub rank: u64,
    /// The data for clients, as a JSON object without `phx_ref` and `phx_ref_prev`.
    pub fields: Json,
    /// The parsed attributes by which subscribers filter.
    pub attributes: Arc<PresenceAttributes>,
}

impl PresenceMeta {
    fn write(&self, out: &mut Vec<u8>) {
        let fields = self.fields.as_bytes();
        // Omit the object's closing brace, so that more fields can be appended.
        out.extend_from_slice(&fields[..fields.len() - 1]);
        if fields.len() > 2 {
            out.push(b',');
        }

        out.extend_from_slice(b"\"phx_ref\":");
        json::write_string(out, &self.phx_ref);
        if let Some(previous) = &self.phx_ref_prev {
            out.extend_from_slice(b",\"phx_ref_prev\":");
            json::write_string(out, previous);
        }
        out.push(b'}');
    }
}

/// What changed on a topic between two flushes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PresenceDiff {
    /// Metas that are new, by key.
    pub joins: Vec<(SmolStr, Vec<Arc<PresenceMeta>>)>,
    /// The presence entries (metas) that were removed, by key. Each entry has the content that
    /// subscribers last received.
    pub leaves: Vec<(SmolStr, Vec<Arc<PresenceMeta>>)>,
}

impl PresenceDiff {
    /// The visibility restrictions of the metas in this diff.
    pub fn visibility_restrictions(&self) -> impl Iterator<Item = &RestrictedVisibility> {
        let metas = self
            .joins
            .iter()
            .chain(&self.leaves)
            .flat_map(|(_, metas)| metas);
        metas.filter_map(|meta| meta.attributes.restricted_visibility.as_ref())
    }

    /// Returns the `presence_diff` payload for one subscriber. The payload contains only the
    /// presence entries (metas) for which `is_visible` returns `true`. Returns `None` if there are
    /// no such entries.
    ///
    /// If an update makes an entry visible, the subscriber sees a join. If an update hides an
    /// entry, the subscriber sees a leave.
    #[must_use]
    pub fn payload(&self, is_visible: impl Fn(&str, &PresenceMeta) -> bool) -> Option<Json> {
        let has_visible_meta = |side: &[(SmolStr, Vec<Arc<PresenceMeta>>)]| {
            side.iter()
                .any(|(key, metas)| metas.iter().any(|meta| is_visible(key, meta)))
        };
        if !has_visible_meta(&self.joins) && !has_visible_meta(&self.leaves) {
            return None;
        }

        let mut out = Vec::with_capacity(256);
        out.extend_from_slice(b"{\"joins\":");
        write_entries(
            &mut out,
            self.joins
                .iter()
                .map(|(key, metas)| (key, metas.as_slice())),
            &is_visible,
        );

        out.extend_from_slice(b",\"leaves\":");
        write_entries(
            &mut out,
            self.leaves
                .iter()
                .map(|(key, metas)| (key, metas.as_slice())),
            &is_visible,
        );
        out.push(b'}');
        Some(Json::from_trusted_bytes(out.into()))
    }
}

fn write_entries<'a>(
    out: &mut Vec<u8>,
    entries: impl Iterator<Item = (&'a SmolStr, &'a [Arc<PresenceMeta>])>,
    is_visible: &impl Fn(&str, &PresenceMeta) -> bool,
) {
    out.push(b'{');
    let mut is_first_key = true;
    for (key, metas) in entries {
        let mut is_first_meta = true;
        for meta in metas.iter().filter(|meta| is_visible(key, meta)) {
            // Write the key just before its first visible meta. A key without visible metas is
            // therefore omitted.
            if is_first_meta {
                if !is_first_key {
                    out.push(b',');
                }
                json::write_string(out, key);
                out.extend_from_slice(b":{\"metas\":[");
                is_first_key = false;
                is_first_meta = false;
            } else {
                out.push(b',');
            }
            meta.write(out);
        }

        if !is_first_meta {
            out.extend_from_slice(b"]}");
        }
    }

    out.push(b'}');
}

/// Presence of one topic.
#[derive(Debug, Default)]
pub struct TopicPresence {
    entries: BTreeMap<SmolStr, Vec<Arc<PresenceMeta>>>,
    /// For every key that has changed since the last flush, the metas that the key had at that
    /// flush. The next flush compares them with `entries` to compute the diff.
    published: BTreeMap<SmolStr, Vec<Arc<PresenceMeta>>>,
    snapshot: Option<Json>,
    /// The size of the last snapshot. The buffer for the next snapshot is allocated with about this
    /// size, to avoid reallocating it.
    snapshot_bytes: usize,
}

impl TopicPresence {
    /// Returns the rank for a new connection of a key. Whatever the clocks say, the new rank is
    /// higher than that of every connection of the key that this node knows. The time `unix_ms`
    /// matters only between nodes that do not receive each other's metas for this topic.
    #[must_use]
    pub fn next_rank(&self, key: &str, unix_ms: u64) -> u64 {
        let newest_rank = self.metas_of(key).last().map_or(0, |meta| meta.rank);
        unix_ms.max(newest_rank.saturating_add(1))
    }

    /// Adds a meta (one connection's presence data) under a key, and returns the stored meta. If a
    /// meta with the same id exists, the new meta replaces it. The old meta's `phx_ref` is then
    /// stored as the new meta's `phx_ref_prev`, and the connection keeps its rank.
    pub fn track(&mut self, key: &SmolStr, meta: PresenceMeta) -> Arc<PresenceMeta> {
        let metas = self.entries.get(key).map(Vec::as_slice).unwrap_or_default();
        let meta = Arc::new(match metas.iter().find(|existing| existing.id == meta.id) {
            Some(existing) => PresenceMeta {
                phx_ref_prev: Some(existing.phx_ref.clone()),
                rank: existing.rank,
                ..meta
            },
            None => meta,
        });
        self.put(key, meta.clone());
        meta
    }

    /// Inserts a meta unchanged, replacing any with the same id.
    pub fn put(&mut self, key: &SmolStr, meta: Arc<PresenceMeta>) {
        self.save_published(key);
        let metas = self.entries.entry(key.clone()).or_default();
        match metas.iter_mut().find(|existing| existing.id == meta.id) {
            Some(existing) => *existing = meta,
            None => {
                if metas.is_empty() {
                    // Most keys have a single meta.
                    metas.reserve_exact(1);
                }
                let position = metas.partition_point(|existing| existing.rank <= meta.rank);
                metas.insert(position, meta);
            }
        }
    }

    /// Replaces the meta with the same id, and returns the stored meta. Returns `None` if no meta
    /// has that id.
    pub fn update(&mut self, key: &SmolStr, meta: PresenceMeta) -> Option<Arc<PresenceMeta>> {
        let metas = self.entries.get(key)?;
        if !metas.iter().any(|existing| existing.id == meta.id) {
            return None;
        }
        Some(self.track(key, meta))
    }

    /// Removes a meta. Returns `false` if it did not exist.
    pub fn untrack(&mut self, key: &SmolStr, id: TrackId) -> bool {
        if !self
            .entries
            .get(key)
            .is_some_and(|metas| metas.iter().any(|meta| meta.id == id))
        {
            return false;
        }

        self.save_published(key);
        if let Some(metas) = self.entries.get_mut(key) {
            metas.retain(|meta| meta.id != id);
            if metas.is_empty() {
                self.entries.remove(key);
            }
        }

        true
    }

    /// Combines all changes since the last flush into one diff. Returns `None` if there is no net
    /// change.
    pub fn flush(&mut self) -> Option<PresenceDiff> {
        let mut diff = PresenceDiff::default();
        for (key, before) in std::mem::take(&mut self.published) {
            let current = self
                .entries
                .get(&key)
                .map(Vec::as_slice)
                .unwrap_or_default();
            let difference = |metas: &[Arc<PresenceMeta>],
                              others: &[Arc<PresenceMeta>]|
             -> Vec<Arc<PresenceMeta>> {
                metas
                    .iter()
                    .filter(|meta| others.iter().all(|other| other.phx_ref != meta.phx_ref))
                    .cloned()
                    .collect()
            };

            let joined = difference(current, &before);
            let left = difference(&before, current);
            if !joined.is_empty() {
                diff.joins.push((key.clone(), joined));
            }
            if !left.is_empty() {
                diff.leaves.push((key, left));
            }
        }

        if diff.joins.is_empty() && diff.leaves.is_empty() {
            return None;
        }

        self.snapshot = None;
        Some(diff)
    }

    /// Whether any key changed since the last flush.
    #[must_use]
    pub fn has_changes(&self) -> bool {
        !self.published.is_empty()
    }

    /// Returns the payload of `presence_state`. Call this right after a flush, so that the payload
    /// contains only published metas.
    pub fn snapshot(&mut self) -> Json {
        debug_assert!(
            !self.has_changes(),
            "snapshot of a state that was not flushed"
        );
        if let Some(snapshot) = &self.snapshot {
            return snapshot.clone();
        }

        let snapshot = self.encode(self.snapshot_bytes + self.snapshot_bytes / 8, |_, _| true);
        self.snapshot_bytes = snapshot.as_bytes().len();
        self.snapshot = Some(snapshot.clone());
        snapshot
    }

    /// Works like [`Self::snapshot`], but includes only the metas that pass `is_visible`. The
    /// result is not cached.
    #[must_use]
    pub fn filtered_snapshot(&self, is_visible: impl Fn(&str, &PresenceMeta) -> bool) -> Json {
        self.encode(0, is_visible)
    }

    fn encode(
        &self,
        expected_bytes: usize,
        is_visible: impl Fn(&str, &PresenceMeta) -> bool,
    ) -> Json {
        let mut out = Vec::with_capacity(expected_bytes.max(64));
        write_entries(
            &mut out,
            self.entries
                .iter()
                .map(|(key, metas)| (key, metas.as_slice())),
            &is_visible,
        );
        Json::from_trusted_bytes(out.into())
    }

    /// Returns the metas of the selected keys, as they were at the last flush. When a subscriber
    /// changes its filter, these metas are sent to it as joins or leaves.
    #[must_use]
    pub fn published_metas(
        &self,
        is_selected: impl Fn(&str) -> bool,
    ) -> Vec<(SmolStr, Vec<Arc<PresenceMeta>>)> {
        let changed = self.published.iter().filter(|(_, metas)| !metas.is_empty());
        let unchanged = self
            .entries
            .iter()
            .filter(|(key, _)| !self.published.contains_key(*key));
        changed
            .chain(unchanged)
            .filter(|(key, _)| is_selected(key))
            .map(|(key, metas)| (key.clone(), metas.clone()))
            .collect()
    }

    /// The metas of a key.
    #[must_use]
    pub fn metas_of(&self, key: &str) -> &[Arc<PresenceMeta>] {
        self.entries.get(key).map(Vec::as_slice).unwrap_or_default()
    }

    /// All metas, by key.
    pub fn metas(&self) -> impl Iterator<Item = (&SmolStr, &Arc<PresenceMeta>)> {
        self.entries
            .iter()
            .flat_map(|(key, metas)| metas.iter().map(move |meta| (key, meta)))
    }

    /// Whether there are no entries and no unflushed changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.published.is_empty()
    }

    /// Call this before changing a key. On the key's first change since the last flush, this saves
    /// a copy of its metas. The next flush computes the diff from that copy.
    fn save_published(&mut self, key: &SmolStr) {
        if !self.published.contains_key(key) {
            let before = self.entries.get(key).cloned().unwrap_or_default();
            self.published.insert(key.clone(), before);
        }
    }
}

/// Generates a `phx_ref`. For the result to be unique, the caller must choose a new `salt` whenever
/// the process starts, and must never reuse a `counter`.
#[must_use]
pub fn phx_ref(salt: u64, counter: u64) -> SmolStr {
    use base64::Engine;
    let mut bytes = [0; 12];
    bytes[..5].copy_from_slice(&salt.to_be_bytes()[3..]);
    bytes[5..].copy_from_slice(&counter.to_be_bytes()[1..]);
    base64::engine::general_purpose::URL_SAFE_NO_PAD
        .encode(bytes)
        .into()
}

#[cfg(test)]
mod tests;
