//! Replicates presence between nodes, as a state machine without I/O.
//!
//! Each connection has one *entry* for each topic in which it is present. Only the connection's
//! node, the *writer*, changes those entries. Every change increments the version of the writer's
//! [`PresenceState`], so the writer's incarnation (start time) and version identify a state.
//!
//! Every peer has a *replica*, which is always a complete copy of an earlier state of the writer:
//!
//! * The writer pushes its changes to all peers in batches. A replica applies the changes that
//!   continue from its version, drops duplicates, and requests any changes that it has missed.
//! * The writer serves such a request from a bounded history. If the history is too short, or the
//!   changes are larger than the state, it sends a snapshot in pieces instead. The replica
//!   assembles the pieces separately and applies them all at once.
//! * The writer sends a digest (its version and a hash of its entries) regularly, and whenever
//!   messages may have been lost. From the digest, a replica notices that it is behind or wrong.
//!
//! The transport preserves order and reports losses ([`PresenceReplicator::reset`]), but
//! correctness does not depend on that. Lost, repeated or late messages only delay replication.

mod channels;
mod digest_schedule;
mod local_entries;
mod replica;
mod state;
mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use self::channels::{ChannelReplicator, SUMMARIES_TOPIC, is_channel};
use self::digest_schedule::DigestSchedule;
use self::local_entries::LocalEntries;
use self::replica::PeerReplica;
pub use self::state::{EntryChange, PresenceEntryId, PresenceState};
pub use self::wire::EncodedBatch;
use crate::agents::presence::{PresenceMeta, TrackId, track_id, track_number};
use crate::base::json::{Json, as_bytes};
use crate::base::node_key::NodeKey;
use crate::limits::Limits;

/// A message that replicates presence entries between nodes. Each node has a version counter, which
/// increases with every change to that node's own entries.
///
/// In a request (`RequestChanges` or `RequestSnapshot`), the version refers to the entries of the
/// node that is being asked. In all other messages, the version refers to the entries of the node
/// that sends the message.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PresenceMessage {
    /// A batch of consecutive changes.
    Changes {
        /// The version that the first change applies to.
        from: u64,
        /// The number of changes. Each change increments the version by one.
        count: u64,
        rest: Continuation,
        run: EncodedBatch,
    },
    /// The sender's current version and hash.
    Digest {
        version: u64,
        /// [`PresenceState::hash`] at that version.
        hash: u64,
    },
    /// Requests missed changes.
    #[serde(rename = "Wanted")]
    RequestChanges {
        /// The last version that the requesting node has.
        after: u64,
    },
    /// Requests a snapshot.
    #[serde(rename = "WholeWanted")]
    RequestSnapshot {
        /// The snapshot must have this version or a later one.
        version: u64,
        /// The index of the entry at which to resume an interrupted transfer. The node that answers
        /// uses this index only if its snapshot has exactly `version`. Otherwise, that node starts
        /// again at the first entry.
        at: u64,
    },
    /// Part of a snapshot.
    #[serde(rename = "Piece")]
    SnapshotPiece {
        version: u64,
        /// [`PresenceState::hash`] of the whole snapshot.
        hash: u64,
        /// The offset of this piece's first entry in the snapshot.
        at: u64,
        /// The number of entries in this piece.
        count: u64,
        rest: Continuation,
        run: EncodedBatch,
    },
    /// An event for the clients that watch a presence key.
    #[serde(rename = "Tell")]
    WatcherEvent(WatcherEvent),
    /// Wraps a presence message about the members of realtime channels. Those members are
    /// replicated separately from other presence entries, and only to the nodes that watch the
    /// channel.
    Channels(EncodedBatch),
}

/// Whether more messages of a sequence follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Continuation {
    /// This is the last message.
    #[serde(rename = "Nothing")]
    Last,
    /// More messages are already on their way.
    #[serde(rename = "Coming")]
    MoreFollows,
    /// More messages are available, but the receiver must request them.
    #[serde(rename = "Ask")]
    MoreOnRequest,
}

impl Continuation {
    fn new(has_more: bool, is_end_of_response: bool) -> Self {
        match (has_more, is_end_of_response) {
            (false, _) => Self::Last,
            (true, false) => Self::MoreFollows,
            (true, true) => Self::MoreOnRequest,
        }
    }
}

/// An event for the clients that watch a presence key, such as an agent's id. It is delivered in
/// order with the changes to the entries.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WatcherEvent {
    /// The receiver delivers the event only once its replica has reached this version.
    #[serde(rename = "after")]
    pub after_version: u64,
    pub topic: SmolStr,
    pub key: SmolStr,
    pub event: SmolStr,
    #[serde(with = "as_bytes")]
    pub payload: Json,
}

impl WatcherEvent {
    /// Returns the total length of the event's strings.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.topic.len() + self.key.len() + self.event.len() + self.payload.as_bytes().len()
    }
}

impl PresenceMessage {
    /// Returns the approximate encoded size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        const HEAD_BYTES: usize = 64;
        HEAD_BYTES
            + match self {
                Self::Changes { run, .. }
                | Self::SnapshotPiece { run, .. }
                | Self::Channels(run) => run.len(),
                Self::WatcherEvent(tell) => tell.bytes(),
                Self::Digest { .. }
                | Self::RequestChanges { .. }
                | Self::RequestSnapshot { .. } => 0,
            }
    }
}

/// The presence limits, taken from [`Limits`].
#[derive(Clone, Copy, Debug)]
pub struct ReplicationLimits {
    /// The maximum number of entries in one peer's replica.
    pub entries_max: usize,
    /// The maximum total size of the entries in one peer's replica.
    pub entries_bytes_max: usize,
    /// The maximum size of the changes that are retained for peers that missed them.
    pub history_bytes_max: usize,
    /// The maximum size of one batch of changes or one piece of a snapshot.
    pub piece_bytes_max: usize,
    /// The maximum number of batches or pieces in the response to one request.
    pub response_pieces_max: usize,
    /// The maximum total size of the buffered events from one peer. An event is buffered when it
    /// has arrived, but some presence changes that were made before it have not.
    pub buffered_events_bytes_max: usize,
    /// The maximum length of a topic or a key.
    pub name_bytes_max: usize,
}

impl ReplicationLimits {
    /// Whether an entry is small enough to replicate.
    fn allows_entry(&self, id: &PresenceEntryId, meta: &PresenceMeta) -> bool {
        wire::encoded_bytes_max(id, meta) <= self.piece_bytes_max
            && id.topic.len().max(id.key.len()) <= self.name_bytes_max
    }
}

impl From<&Limits> for ReplicationLimits {
    fn from(limits: &Limits) -> Self {
        Self {
            entries_max: limits.presence_entries_per_peer_max,
            entries_bytes_max: limits.presence_bytes_per_peer_max,
            history_bytes_max: limits.presence_history_bytes_max,
            piece_bytes_max: limits.presence_piece_bytes_max,
            response_pieces_max: limits.presence_answer_pieces_max,
            buffered_events_bytes_max: limits.presence_tells_bytes_max,
            name_bytes_max: limits.topic_bytes_max,
        }
    }
}

/// The messages, changes and metrics that a call to [`PresenceReplicator`] produces for its caller
/// to handle.
#[derive(Debug, Default)]
pub struct ReplicationEffects {
    /// The messages to send, in this order.
    pub messages: Vec<(NodeKey, PresenceMessage)>,
    /// The changes to other nodes' presence entries, in order. The `TrackId` of each entry is valid
    /// only in this process, and must not be sent to other nodes.
    pub changes: Vec<EntryChange>,
    /// Events for local watchers, to deliver after the changes.
    pub events: Vec<WatcherEvent>,
    pub counts: ReplicationCounters,
}

/// The metrics of a [`ReplicationEffects`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicationCounters {
    /// Requests sent for missed changes.
    pub change_requests: u64,
    /// Requests sent for a snapshot.
    pub snapshot_requests: u64,
    /// How often a replica was found to be wrong. Its version matched the peer's version, but its
    /// entries did not.
    pub diverged: u64,
    /// Peer entries rejected by the count or size limit.
    pub entries_refused: u64,
    /// Invalid messages from peers.
    pub malformed: u64,
    /// Events from peers that were dropped because they arrived early and the buffer was full.
    pub events_dropped: u64,
    /// Local entries too large to replicate.
    pub too_large: u64,
}

/// This node's entries and its replicas of the peers' entries.
#[derive(Debug)]
pub struct PresenceReplicator {
    local: LocalEntries,
    channels: ChannelReplicator,
    peers: BTreeMap<SmolStr, PeerReplica>,
    limits: ReplicationLimits,
    /// Local events that have not been sent to the peers yet.
    unsent_events: Vec<WatcherEvent>,
    too_large: u64,
    digest_schedule: DigestSchedule,
}

impl PresenceReplicator {
    #[must_use]
    pub fn new(me: &NodeKey, limits: ReplicationLimits) -> Self {
        let own = LocalEntries::new(me.incarnation);
        Self {
            local: own,
            channels: ChannelReplicator::new(limits),
            peers: BTreeMap::new(),
            limits,
            unsent_events: Vec::new(),
            too_large: 0,
            digest_schedule: DigestSchedule::default(),
        }
    }

    /// Returns whether local entries are being recorded for replication. A node that has never had
    /// a peer skips this work.
    #[must_use]
    pub fn is_recording(&self) -> bool {
        self.local.is_recording()
    }

    /// Starts recording local entries, beginning with the entries that already exist.
    pub fn start_recording(
        &mut self,
        entries: impl Iterator<Item = (PresenceEntryId, Arc<PresenceMeta>)>,
    ) {
        self.local.start_recording();
        for (id, meta) in entries {
            self.put(id, meta);
        }
    }

    /// Adds or updates a local entry.
    pub fn put(&mut self, id: PresenceEntryId, meta: Arc<PresenceMeta>) {
        if !self.is_recording() {
            return;
        }
        let fits = if is_channel(&id.topic) {
            self.channels.put(id, meta)
        } else {
            self.local.put(id, meta, &self.limits)
        };
        self.too_large += u64::from(!fits);
    }

    /// Removes a local entry.
    pub fn remove(&mut self, id: PresenceEntryId) {
        if is_channel(&id.topic) {
            self.channels.remove(&id);
        } else {
            self.local.remove(id, &self.limits);
        }
    }

    /// Sets whether this node needs the remote entries of a realtime channel. The entries of all
    /// other topics are always replicated.
    pub fn watch(&mut self, topic: &SmolStr, is_watching: bool) {
        if self.is_recording() && is_channel(topic) {
            self.channels.watch(topic, is_watching);
        }
    }

    /// Returns how many entries a topic has in the whole cluster. `known_track_ids` are the ids of
    /// the topic's entries that this node has, whether local or replicated.
    pub fn count(&self, topic: &SmolStr, known_track_ids: impl Iterator<Item = TrackId>) -> usize {
        // This node may have only some of a peer's entries. If a peer has reported its own count
        // for the topic, that count is used. For all other nodes, the entries in `known_track_ids`
        // are counted.
        //
        // The map must be searchable by an entry's `TrackId`, which consists of a peer's number and
        // an entry's number. So each peer's key is a `TrackId` too, with the entry's number set
        // to 0.
        let mut reported_counts: BTreeMap<TrackId, usize> = BTreeMap::new();
        for peer in self.peers.values() {
            if let Some(count) = channels::reported_count(peer, topic) {
                reported_counts.insert(track_id(peer.origin(), 0), count);
            }
        }

        let unreported_count = known_track_ids
            .filter(|id| !reported_counts.contains_key(&(id - track_number(*id))))
            .count();
        reported_counts
            .into_values()
            .fold(unreported_count, usize::saturating_add)
    }

    /// Queues an event for the clients on other nodes that watch `key`. The event is delivered
    /// after all presence changes that were made before this call.
    pub fn queue_event(&mut self, topic: &SmolStr, key: &SmolStr, event: &str, payload: &Json) {
        if !self.peers.is_empty() {
            let topic = topic.clone();
            let key = key.clone();
            let payload = payload.clone();
            self.unsent_events.push(WatcherEvent {
                after_version: self.local.version(),
                topic,
                key,
                event: event.into(),
                payload,
            });
        }
    }

    /// Whether there is something to [`Self::push`].
    #[must_use]
    pub fn has_unsent_changes(&self) -> bool {
        !self.unsent_events.is_empty()
            || self.channels.has_unsent_changes()
            || (self.local.has_unsent_changes() && !self.peers.is_empty())
    }

    /// Returns the minimum time between two pushes. Each push sends a message to every peer, so
    /// pushes cost more in a larger cluster. A larger cluster therefore waits longer, and collects
    /// more changes into one push.
    #[must_use]
    pub fn push_interval_ms(&self) -> u64 {
        const PER_PEER_MS: u64 = 6;
        const MAX_MS: u64 = 140;
        MAX_MS.min(PER_PEER_MS * self.peers.len() as u64)
    }

    /// Sends all peers the local changes since the last call.
    pub fn push(&mut self, out: &mut ReplicationEffects) {
        let earlier_message_count = out.messages.len();
        out.counts.too_large += std::mem::take(&mut self.too_large);
        self.channels.summarize(&mut self.local);
        let mut messages = self
            .local
            .take_unsent_changes(&self.limits, !self.peers.is_empty());
        messages.extend(
            self.unsent_events
                .drain(..)
                .map(PresenceMessage::WatcherEvent),
        );

        for peer in self.peers.values() {
            out.messages.extend(
                messages
                    .iter()
                    .map(|message| (peer.node().clone(), message.clone())),
            );
        }

        self.channels.push(out);
        if out.messages.len() > earlier_message_count {
            self.digest_schedule.record_activity();
        }
    }

    /// Sends a digest to the peers that are due one, and expires abandoned snapshot transfers. Call
    /// this every second.
    pub fn send_digests(&mut self, out: &mut ReplicationEffects) {
        self.push(out);
        self.local.expire_snapshot();
        self.channels.tick_second();

        let peer_count = self.peers.len();
        for (position, peer) in self.peers.values_mut().enumerate() {
            peer.tick_second();
            if self.digest_schedule.is_due(position, peer_count) {
                self.channels.send_digest(peer.node(), out);
                out.messages
                    .push((peer.node().clone(), self.local.digest()));
            }
        }
        self.digest_schedule.tick_second();
    }

    /// Adds a peer. Call [`Self::start_recording`] first.
    pub fn add_peer(&mut self, node: &NodeKey, out: &mut ReplicationEffects) {
        match self.peers.get(&node.name) {
            Some(existing) if existing.node().incarnation >= node.incarnation => {}
            existing => {
                let older = existing.map(|existing| existing.node().clone());
                if let Some(older) = older {
                    self.remove_peer(&older, out);
                }
                if self.peers.is_empty() {
                    // Discard the changes that were never sent, because the new peer will request
                    // the current state.
                    self.local.take_unsent_changes(&self.limits, false);
                }

                let is_taken =
                    |origin: &u16| self.peers.values().any(|peer| peer.origin() == *origin);
                let Some(origin) = (1..=u16::MAX).find(|origin| !is_taken(origin)) else {
                    return;
                };

                self.peers
                    .insert(node.name.clone(), PeerReplica::new(node.clone(), origin));
                self.channels.add_peer(node, origin);
            }
        }

        self.reset(node, out);
    }

    /// Removes a peer and its entries.
    pub fn remove_peer(&mut self, node: &NodeKey, out: &mut ReplicationEffects) {
        if self
            .peers
            .get(&node.name)
            .is_some_and(|peer| peer.node() == node)
            && let Some(peer) = self.peers.remove(&node.name)
        {
            out.changes.extend(
                peer.into_removals()
                    .filter(|change| change.id.topic != SUMMARIES_TOPIC),
            );
            self.channels.remove_peer(node, out);
        }
    }

    /// Resynchronises with a peer after messages may have been lost. This node sends its digest
    /// (its version and a hash of its entries), and also requests the peer's changes. It does both
    /// because the peer may not be ready yet, and may therefore miss one of the two messages.
    pub fn reset(&mut self, node: &NodeKey, out: &mut ReplicationEffects) {
        if let Some(peer) = self
            .peers
            .get_mut(&node.name)
            .filter(|peer| peer.node() == node)
        {
            out.messages.push((node.clone(), self.local.digest()));
            peer.request_missing(out);
            self.channels.send_digest(node, out);
            self.digest_schedule.record_activity();
        }
    }

    /// Handles a peer's message. The message is ignored unless the peer is up.
    pub fn receive(
        &mut self,
        from: &NodeKey,
        message: PresenceMessage,
        out: &mut ReplicationEffects,
    ) {
        let Some(peer) = self
            .peers
            .get_mut(&from.name)
            .filter(|peer| peer.node() == from)
        else {
            return;
        };

        // The peer repeats a request only after a digest, so it needs one if the answer is lost.
        if matches!(
            message,
            PresenceMessage::RequestChanges { .. } | PresenceMessage::RequestSnapshot { .. }
        ) {
            self.digest_schedule.record_activity();
        }

        if let PresenceMessage::Channels(run) = message {
            return match wire::decode_channel_message(&run) {
                Ok(message) => self.channels.receive(from, message, out),
                Err(wire::MalformedBatch) => out.counts.malformed += 1,
            };
        }

        let first_new_change = out.changes.len();
        handle_message(message, &mut self.local, peer, &self.limits, out);
        // A summary says how many entries the peer has in a realtime channel, and whether the peer
        // watches that channel. Summaries are internal, so they are removed from the changes that
        // the caller sees.
        for summary in out.changes.extract_if(first_new_change.., |change| {
            change.id.topic == SUMMARIES_TOPIC
        }) {
            self.channels.apply_summary(from, summary);
        }
    }

    /// Returns this node's entries. They are empty until recording has started.
    #[must_use]
    pub fn local(&self) -> &PresenceState {
        self.local.state()
    }

    /// The replica of a peer's entries.
    #[must_use]
    pub fn replica_of(&self, node: &NodeKey) -> Option<&PresenceState> {
        self.peers
            .get(&node.name)
            .filter(|peer| peer.node() == node)
            .map(PeerReplica::state)
    }

    /// Returns the total number of entries that are replicated from peers.
    #[must_use]
    pub fn remote_entries(&self) -> usize {
        self.peers
            .values()
            .map(|peer| peer.state().len())
            .sum::<usize>()
            + self.channels.remote_entries()
    }
}

/// Handles a presence message from a peer. A request is answered from this node's own entries. Any
/// other message is applied to this node's copy of the peer's entries.
fn handle_message(
    message: PresenceMessage,
    local: &mut LocalEntries,
    peer: &mut PeerReplica,
    limits: &ReplicationLimits,
    out: &mut ReplicationEffects,
) {
    let response = match message {
        PresenceMessage::RequestChanges { after } => local.changes_after(after, limits),
        PresenceMessage::RequestSnapshot { version, at } => {
            local.snapshot_pieces(version, at, limits)
        }
        other => return peer.receive(other, limits, out),
    };
    out.messages.extend(
        response
            .into_iter()
            .map(|message| (peer.node().clone(), message)),
    );
}

#[cfg(test)]
mod tests;
