//! Presence replication between nodes, as a pure state machine.
//!
//! Each node is the only writer of its own connections' entries. Every change increments the
//! version of its [`State`], so incarnation and version identify a state, and merging keeps the
//! later one. A peer's replica is always a complete earlier state of the writer:
//!
//! * Changes are pushed to all peers as runs between two versions. A replica applies those that
//!   continue its version, drops duplicates and requests missing ones.
//! * The writer responds from a bounded history. If that is too short or the response would be
//!   larger, it sends the full state in pieces, which are assembled separately and applied
//!   atomically.
//! * Digests (version and content hash), sent every second and after possible message loss, reveal
//!   gaps and divergence.
//!
//! The transport keeps order and reports loss ([`Replicas::reset`]), but correctness does not
//! depend on that: lost, repeated or late messages only cost time.

mod channels;
mod own;
mod replica;
mod state;
mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use self::channels::{Channels, SUMMARIES, is_channel};
use self::own::Own;
use self::replica::Replica;
pub use self::state::{Change, EntryId, State};
pub use self::wire::Run;
use crate::agents::presence::{Meta, TrackId, track_id, track_number};
use crate::base::json::{Json, as_bytes};
use crate::base::node_key::NodeKey;
use crate::limits::Limits;

/// A presence message between nodes. Versions refer to the sender's entries, except in requests,
/// where they refer to the receiver's.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Message {
    /// A run of consecutive changes.
    Changes {
        /// The version they apply to.
        from: u64,
        /// Each change increments the version.
        count: u64,
        rest: Rest,
        run: Run,
    },
    /// The sender's current version and hash.
    Digest {
        version: u64,
        /// [`State::hash`] at that version.
        hash: u64,
        /// Whether the sender reads [`Message::Channels`].
        #[serde(default)]
        knows_channels: bool,
    },
    Wanted {
        /// From this version on.
        after: u64,
    },
    /// Requests a snapshot.
    WholeWanted {
        /// At this version, or a later one.
        version: u64,
        /// The entry offset to resume at, if the version matches.
        at: u64,
    },
    /// Part of a snapshot.
    Piece {
        version: u64,
        /// [`State::hash`] of the whole snapshot.
        hash: u64,
        at: u64,
        /// Entries in this piece.
        count: u64,
        rest: Rest,
        run: Run,
    },
    /// An event for the watchers of a key.
    Tell(Tell),
    /// One of the others, encoded, about the entries of watched channels.
    Channels(Run),
}

/// Whether more messages of a sequence follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rest {
    /// Nothing: this is the last.
    Nothing,
    Coming,
    /// More is available on request.
    Ask,
}

impl Rest {
    fn of(has_more: bool, is_end: bool) -> Self {
        match (has_more, is_end) {
            (false, _) => Self::Nothing,
            (true, false) => Self::Coming,
            (true, true) => Self::Ask,
        }
    }
}

/// See [`Message::Tell`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Tell {
    /// The version of the sender's entries that it follows.
    pub after: u64,
    pub topic: SmolStr,
    pub key: SmolStr,
    pub event: SmolStr,
    #[serde(with = "as_bytes")]
    pub payload: Json,
}

impl Tell {
    /// Total length of its strings.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.topic.len() + self.key.len() + self.event.len() + self.payload.as_bytes().len()
    }
}

impl Message {
    /// Approximate size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        const HEAD_BYTES: usize = 64;
        HEAD_BYTES
            + match self {
                Self::Changes { run, .. } | Self::Piece { run, .. } | Self::Channels(run) => {
                    run.len()
                }
                Self::Tell(tell) => tell.bytes(),
                Self::Digest { .. } | Self::Wanted { .. } | Self::WholeWanted { .. } => 0,
            }
    }
}

/// The presence limits, taken from [`Limits`].
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Entries of one peer.
    pub entries_max: usize,
    /// Bytes of one peer's entries.
    pub entries_bytes_max: usize,
    /// Bytes of changes kept for peers that missed some.
    pub history_bytes_max: usize,
    /// Bytes of one run or piece.
    pub piece_bytes_max: usize,
    /// Runs or pieces in one answer.
    pub answer_pieces_max: usize,
    /// Bytes of one peer's events buffered until the preceding change arrives.
    pub tells_bytes_max: usize,
    /// Bytes of a topic or a key.
    pub name_bytes_max: usize,
}

impl Bounds {
    /// Whether an entry is small enough to replicate.
    fn admits(&self, id: &EntryId, meta: &Meta) -> bool {
        wire::bytes_max_of(id, meta) <= self.piece_bytes_max
            && id.topic.len().max(id.key.len()) <= self.name_bytes_max
    }
}

impl From<&Limits> for Bounds {
    fn from(limits: &Limits) -> Self {
        Self {
            entries_max: limits.presence_entries_per_peer_max,
            entries_bytes_max: limits.presence_bytes_per_peer_max,
            history_bytes_max: limits.presence_history_bytes_max,
            piece_bytes_max: limits.presence_piece_bytes_max,
            answer_pieces_max: limits.presence_answer_pieces_max,
            tells_bytes_max: limits.presence_tells_bytes_max,
            name_bytes_max: limits.topic_bytes_max,
        }
    }
}

/// The effects of one step.
#[derive(Debug, Default)]
pub struct Outcome {
    /// To be sent, in this order.
    pub messages: Vec<(NodeKey, Message)>,
    /// Changes to remote entries, in order. Track ids are local to this process.
    pub changes: Vec<Change>,
    /// Events for local watchers, to deliver after the changes.
    pub tells: Vec<Tell>,
    pub counts: Counts,
}

/// The metrics of an [`Outcome`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Requests sent for missed changes.
    pub asked_for_changes: u64,
    /// Requests sent for a snapshot.
    pub asked_for_all: u64,
    /// Times a replica was found to differ without a gap.
    pub diverged: u64,
    /// Peer entries rejected by the count or size limit.
    pub entries_refused: u64,
    /// Invalid messages from peers.
    pub malformed: u64,
    /// Peer events that could not be buffered until the preceding change arrived.
    pub tells_refused: u64,
    /// Local entries too large to replicate.
    pub too_large: u64,
}

/// This node's entries and its replicas of the peers' entries.
#[derive(Debug)]
pub struct Replicas {
    own: Own,
    channels: Channels,
    peers: BTreeMap<SmolStr, Replica>,
    bounds: Bounds,
    /// Events of this node that have not been sent.
    tells: Vec<Tell>,
    too_large: u64,
}

impl Replicas {
    #[must_use]
    pub fn new(me: &NodeKey, bounds: Bounds) -> Self {
        let own = Own::new(me.incarnation);
        Self {
            own,
            channels: Channels::new(bounds),
            peers: BTreeMap::new(),
            bounds,
            tells: Vec::new(),
            too_large: 0,
        }
    }

    /// Whether local entries are recorded. A node that never had a peer skips that.
    #[must_use]
    pub fn is_recording(&self) -> bool {
        self.own.is_recording()
    }

    /// Starts recording, with the existing local entries.
    pub fn record(&mut self, entries: impl Iterator<Item = (EntryId, Arc<Meta>)>) {
        self.own.begin();
        for (id, meta) in entries {
            self.put(id, meta);
        }
    }

    /// Adds or updates a local entry.
    pub fn put(&mut self, id: EntryId, meta: Arc<Meta>) {
        if !self.is_recording() {
            return;
        }
        let fits = if is_channel(&id.topic) {
            self.channels.put(id, meta, &mut self.own)
        } else {
            self.own.put(id, meta, &self.bounds)
        };
        self.too_large += u64::from(!fits);
    }

    /// Removes a local entry.
    pub fn remove(&mut self, id: EntryId) {
        if is_channel(&id.topic) {
            self.channels.remove(id, &mut self.own);
        } else {
            self.own.remove(id, &self.bounds);
        }
    }

    /// Sets whether this node wants a channel's remote entries. The entries of other topics arrive
    /// in any case.
    pub fn watch(&mut self, topic: &SmolStr, is_watching: bool) {
        if self.is_recording() && is_channel(topic) {
            self.channels.watch(topic, is_watching);
        }
    }

    /// How many entries a topic has on all nodes, given those that this node holds.
    pub fn count(&self, topic: &SmolStr, held: impl Iterator<Item = TrackId>) -> usize {
        let reported =
            |peer: &Replica| Some((track_id(peer.origin(), 0), channels::count_at(peer, topic)?));
        let by_origin: BTreeMap<TrackId, usize> =
            self.peers.values().filter_map(reported).collect();
        let others = held
            .filter(|id| !by_origin.contains_key(&(id - track_number(*id))))
            .count();
        by_origin.into_values().fold(others, usize::saturating_add)
    }

    /// Queues an event for a key's remote watchers, ordered after all changes so far.
    pub fn tell(&mut self, topic: &SmolStr, key: &SmolStr, event: &str, payload: &Json) {
        if !self.peers.is_empty() {
            let topic = topic.clone();
            let key = key.clone();
            let payload = payload.clone();
            self.tells.push(Tell {
                after: self.own.version(),
                topic,
                key,
                event: event.into(),
                payload,
            });
        }
    }

    /// Whether there is something to [`Self::push`].
    #[must_use]
    pub fn has_news(&self) -> bool {
        !self.tells.is_empty()
            || self.channels.has_news()
            || (self.own.has_news() && !self.peers.is_empty())
    }

    /// The least time between two pushes. Each is a message to every peer, so a larger cluster
    /// gathers more changes.
    #[must_use]
    pub fn push_interval_ms(&self) -> u64 {
        const PER_PEER_MS: u64 = 6;
        const MAX_MS: u64 = 140;
        MAX_MS.min(PER_PEER_MS * self.peers.len() as u64)
    }

    /// Sends all peers the local changes since the last call.
    pub fn push(&mut self, out: &mut Outcome) {
        out.counts.too_large += std::mem::take(&mut self.too_large);
        self.channels.summarize(&mut self.own);
        let mut messages = self.own.news(&self.bounds, !self.peers.is_empty());
        messages.extend(self.tells.drain(..).map(Message::Tell));

        for peer in self.peers.values() {
            out.messages.extend(
                messages
                    .iter()
                    .map(|message| (peer.node().clone(), message.clone())),
            );
        }

        self.channels.push(out);
    }

    /// Call every second: sends a digest to all peers and expires abandoned transfers.
    pub fn digest(&mut self, out: &mut Outcome) {
        self.push(out);
        self.own.thaw();
        self.channels.digest(out);
        let digest = self.own.digest();
        for peer in self.peers.values_mut() {
            peer.second_passed();
            out.messages.push((peer.node().clone(), digest.clone()));
        }
    }

    /// Adds a peer. Call [`Self::record`] first.
    pub fn up(&mut self, node: &NodeKey, out: &mut Outcome) {
        match self.peers.get(&node.name) {
            Some(known) if known.node().incarnation >= node.incarnation => {}
            known => {
                let older = known.map(|known| known.node().clone());
                if let Some(older) = older {
                    self.down(&older, out);
                }
                if self.peers.is_empty() {
                    // Skip the backlog: the new peer will request the current state.
                    self.own.news(&self.bounds, false);
                }

                let taken = |origin: &u16| self.peers.values().any(|peer| peer.origin() == *origin);
                let Some(origin) = (1..=u16::MAX).find(|origin| !taken(origin)) else {
                    return;
                };

                self.peers
                    .insert(node.name.clone(), Replica::new(node.clone(), origin));
                self.channels.up(node, origin);
            }
        }

        self.reset(node, out);
    }

    /// Removes a peer and its entries.
    pub fn down(&mut self, node: &NodeKey, out: &mut Outcome) {
        if self
            .peers
            .get(&node.name)
            .is_some_and(|peer| peer.node() == node)
            && let Some(peer) = self.peers.remove(&node.name)
        {
            out.changes.extend(
                peer.into_removals()
                    .filter(|change| change.id.topic != SUMMARIES),
            );
            self.channels.down(node, out);
        }
    }

    /// Resynchronises after possible message loss. Both sends this node's digest and asks for the
    /// peer's, because either may arrive before the other side is ready.
    pub fn reset(&mut self, node: &NodeKey, out: &mut Outcome) {
        if let Some(peer) = self
            .peers
            .get_mut(&node.name)
            .filter(|peer| peer.node() == node)
        {
            out.messages.push((node.clone(), self.own.digest()));
            peer.ask(out);
            self.channels.reset(node, out);
        }
    }

    /// Handles a peer's message. Ignored unless the peer is up.
    pub fn receive(&mut self, from: &NodeKey, message: Message, out: &mut Outcome) {
        let Some(peer) = self
            .peers
            .get_mut(&from.name)
            .filter(|peer| peer.node() == from)
        else {
            return;
        };

        if let Message::Channels(run) = message {
            return match wire::unwrap(&run) {
                Ok(message) => self.channels.receive(from, message, peer.state(), out),
                Err(wire::Malformed) => out.counts.malformed += 1,
            };
        }

        if matches!(
            message,
            Message::Digest {
                knows_channels: false,
                ..
            }
        ) {
            self.channels.note_older(from, &mut self.own);
        }

        let earlier = out.changes.len();
        handle(message, &mut self.own, peer, &self.bounds, out);
        for summary in out
            .changes
            .extract_if(earlier.., |change| change.id.topic == SUMMARIES)
        {
            self.channels.note_summary(from, summary);
        }
    }

    /// This node's entries, as far as they are recorded.
    #[must_use]
    pub fn own(&self) -> &State {
        self.own.state()
    }

    /// The replica of a peer's entries.
    #[must_use]
    pub fn of(&self, node: &NodeKey) -> Option<&State> {
        self.peers
            .get(&node.name)
            .filter(|peer| peer.node() == node)
            .map(Replica::state)
    }

    /// Entries of all peers together.
    #[must_use]
    pub fn remote_entries(&self) -> usize {
        self.peers
            .values()
            .map(|peer| peer.state().len())
            .sum::<usize>()
            + self.channels.remote_entries()
    }
}

/// Answers a peer's request from `own`, or applies the peer's changes to its replica.
fn handle(message: Message, own: &mut Own, peer: &mut Replica, bounds: &Bounds, out: &mut Outcome) {
    let answer = match message {
        Message::Wanted { after } => own.changes_after(after, bounds),
        Message::WholeWanted { version, at } => own.whole(version, at, bounds),
        other => return peer.receive(other, bounds, out),
    };
    out.messages.extend(
        answer
            .into_iter()
            .map(|message| (peer.node().clone(), message)),
    );
}

#[cfg(test)]
mod tests;
