//! Replicates the presence entries (the members) of realtime channels, which clients use at `/v1`.
//! These entries are sent only to the nodes that watch the channel's presence.
//!
//! For each channel, a node sends all its peers a *summary*, which says how many entries the node
//! has in the channel and whether it watches the channel. The entries themselves are replicated to
//! each peer separately, with a second [`LocalEntries`] and [`PeerReplica`] for that pair of nodes.
//!
//! A node *watches* a channel if one of its clients needs the channel's member list.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::local_entries::LocalEntries;
use super::replica::PeerReplica;
use super::{
    EntryChange, PresenceEntryId, PresenceMessage, ReplicationEffects, ReplicationLimits, wire,
};
use crate::agents::presence::{PresenceMeta, TrackId, track_id};
use crate::base::json::Json;
use crate::base::node_key::NodeKey;

/// The internal presence topic in which the summaries are replicated. The key of a summary is its
/// channel's topic.
pub(super) const SUMMARIES_TOPIC: SmolStr = SmolStr::new_static("v1-summaries");

pub(super) fn is_channel(topic: &str) -> bool {
    topic.starts_with("v1:") || topic.starts_with("v1-long:")
}

/// How many entries one node has in a channel, and whether the node watches the channel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ChannelSummary {
    count: usize,
    is_watching: bool,
}

impl ChannelSummary {
    /// Converts the summary into a presence entry. Returns `None` if the node neither has entries
    /// in the channel nor watches it.
    fn to_meta(self) -> Option<Arc<PresenceMeta>> {
        let phx_ref = smol_str::format_smolstr!("{}-{}", self.count, self.is_watching);
        let meta = PresenceMeta {
            id: 0,
            phx_ref,
            phx_ref_prev: None,
            rank: 0,
            fields: Json::from_value(&self),
            attributes: Arc::default(),
        };
        (self != Self::default()).then(|| Arc::new(meta))
    }
}

/// Returns how many entries a peer has in a channel, if the peer has sent a summary.
pub(super) fn reported_count(peer: &PeerReplica, topic: &SmolStr) -> Option<usize> {
    let meta = peer.state().get(&PresenceEntryId::new(
        &SUMMARIES_TOPIC,
        topic,
        track_id(peer.origin(), 0),
    ))?;
    Some(meta.fields.parse::<ChannelSummary>().ok()?.count)
}

#[derive(Debug)]
struct ChannelPeer {
    /// This node's entries in the channels that the peer watches.
    sent: LocalEntries,
    received: PeerReplica,
    watched: BTreeSet<SmolStr>,
}

impl ChannelPeer {
    fn send(
        &self,
        messages: impl IntoIterator<Item = PresenceMessage>,
        out: &mut ReplicationEffects,
    ) {
        let node = self.received.node();
        out.messages.extend(
            messages
                .into_iter()
                .map(|message| (node.clone(), wire::wrap_channel_message(&message))),
        );
    }

    fn send_digest(&self, out: &mut ReplicationEffects) {
        self.send((self.sent.version() > 0).then(|| self.sent.digest()), out);
    }
}

#[derive(Debug)]
pub(super) struct ChannelReplicator {
    /// The local entries by topic, key and track id.
    entries: BTreeMap<(SmolStr, SmolStr, TrackId), Arc<PresenceMeta>>,
    summaries: BTreeMap<SmolStr, ChannelSummary>,
    /// The channels whose summaries have changed since they were last recorded.
    changed: BTreeSet<SmolStr>,
    peers: BTreeMap<SmolStr, ChannelPeer>,
    /// The first version number to use when replicating to a new peer. The number is higher than
    /// every version that was sent to a removed peer. This matters because a removed peer may come
    /// back and still have its old copy of the entries. That peer would ignore a lower version as
    /// outdated.
    first_version: u64,
    limits: ReplicationLimits,
}

impl ChannelReplicator {
    pub const fn new(limits: ReplicationLimits) -> Self {
        Self {
            entries: BTreeMap::new(),
            summaries: BTreeMap::new(),
            changed: BTreeSet::new(),
            peers: BTreeMap::new(),
            first_version: 0,
            limits,
        }
    }

    fn summary_mut(&mut self, topic: &SmolStr) -> &mut ChannelSummary {
        self.changed.insert(topic.clone());
        self.summaries.entry(topic.clone()).or_default()
    }

    pub fn watch(&mut self, topic: &SmolStr, is_watching: bool) {
        self.summary_mut(topic).is_watching = is_watching;
    }

    /// Adds or updates a local entry. Returns `false` if the entry is too large to replicate.
    pub fn put(&mut self, id: PresenceEntryId, meta: Arc<PresenceMeta>) -> bool {
        self.remove(&id);
        if !self.limits.allows_entry(&id, &meta) {
            return false;
        }

        self.summary_mut(&id.topic).count += 1;

        for peer in self
            .peers
            .values_mut()
            .filter(|peer| peer.watched.contains(&id.topic))
        {
            peer.sent.put(id.clone(), meta.clone(), &self.limits);
        }

        self.entries.insert((id.topic, id.key, id.track), meta);
        true
    }

    pub fn remove(&mut self, id: &PresenceEntryId) {
        let removed = self
            .entries
            .remove(&(id.topic.clone(), id.key.clone(), id.track));
        if removed.is_some() {
            self.summary_mut(&id.topic).count -= 1;
            for peer in self.peers.values_mut() {
                peer.sent.remove(id.clone(), &self.limits);
            }
        }
    }

    pub fn has_unsent_changes(&self) -> bool {
        !self.changed.is_empty()
            || self
                .peers
                .values()
                .any(|peer| peer.sent.has_unsent_changes())
    }

    /// Writes the summary (member count and watch flag) of each changed channel to `shared`, which
    /// is replicated to all nodes. A channel's summary is written once, even if many of its members
    /// have changed.
    pub fn summarize(&mut self, shared: &mut LocalEntries) {
        for topic in std::mem::take(&mut self.changed) {
            let id = PresenceEntryId::new(&SUMMARIES_TOPIC, &topic, 0);
            if let Some(meta) = self
                .summaries
                .get(&topic)
                .and_then(|summary| summary.to_meta())
            {
                shared.put(id, meta, &self.limits);
            } else {
                self.summaries.remove(&topic);
                shared.remove(id, &self.limits);
            }
        }
    }

    pub fn push(&mut self, out: &mut ReplicationEffects) {
        let history_bytes_max = self.limits.history_bytes_max / self.peers.len().max(1);
        for peer in self
            .peers
            .values_mut()
            .filter(|peer| peer.sent.has_unsent_changes())
        {
            let messages = peer.sent.take_unsent_changes(&self.limits, true);
            peer.send(messages, out);
            peer.sent.trim_history(history_bytes_max);
        }
    }

    pub fn tick_second(&mut self) {
        for peer in self.peers.values_mut() {
            peer.sent.expire_snapshot();
            peer.received.tick_second();
        }
    }

    pub fn add_peer(&mut self, node: &NodeKey, origin: u16) {
        let sent = LocalEntries::starting_at(self.first_version);
        let received = PeerReplica::new(node.clone(), origin);
        self.peers.insert(
            node.name.clone(),
            ChannelPeer {
                sent,
                received,
                watched: BTreeSet::new(),
            },
        );
    }

    pub fn send_digest(&self, node: &NodeKey, out: &mut ReplicationEffects) {
        if let Some(peer) = self.peers.get(&node.name) {
            peer.send_digest(out);
        }
    }

    pub fn remove_peer(&mut self, node: &NodeKey, out: &mut ReplicationEffects) {
        let Some(peer) = self.peers.remove(&node.name) else {
            return;
        };
        if peer.sent.version() > 0 {
            self.first_version = self.first_version.max(peer.sent.version() + 1);
        }
        out.changes.extend(peer.received.into_removals());
    }

    /// Applies a peer's updated summary of one channel. If the peer now watches the channel, this
    /// node starts sending it the channel's entries. If the peer no longer watches the channel,
    /// this node stops.
    pub fn apply_summary(&mut self, node: &NodeKey, change: EntryChange) {
        let Some(peer) = self.peers.get_mut(&node.name) else {
            return;
        };

        let topic = change.id.key;
        let summary: ChannelSummary = change
            .meta
            .and_then(|meta| meta.fields.parse().ok())
            .unwrap_or_default();
        let has_changed = if summary.is_watching {
            peer.watched.insert(topic.clone())
        } else {
            peer.watched.remove(&topic)
        };

        if !has_changed {
            return;
        }

        let from_topic = self.entries.range((topic.clone(), SmolStr::default(), 0)..);
        for ((_, key, track), meta) in
            from_topic.take_while(|((entry_topic, ..), _)| *entry_topic == topic)
        {
            let id = PresenceEntryId::new(&topic, key, *track);
            if summary.is_watching {
                peer.sent.put(id, meta.clone(), &self.limits);
            } else {
                peer.sent.remove(id, &self.limits);
            }
        }
    }

    /// Handles a peer's message about channel entries.
    pub fn receive(
        &mut self,
        from: &NodeKey,
        message: PresenceMessage,
        out: &mut ReplicationEffects,
    ) {
        let Some(peer) = self.peers.get_mut(&from.name) else {
            return;
        };

        let mut inner = ReplicationEffects {
            counts: out.counts,
            ..ReplicationEffects::default()
        };
        super::handle_message(
            message,
            &mut peer.sent,
            &mut peer.received,
            &self.limits,
            &mut inner,
        );

        peer.send(inner.messages.into_iter().map(|(_, message)| message), out);
        out.changes.extend(inner.changes);
        out.counts = inner.counts;
    }

    pub fn remote_entries(&self) -> usize {
        self.peers
            .values()
            .map(|peer| peer.received.state().len())
            .sum()
    }
}
