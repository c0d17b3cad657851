//! The sending side of presence replication. It records this node's presence entries (who is online
//! in which topic), and builds the messages that carry them to the other nodes.
//!
//! A peer that has missed a few changes gets them from a bounded history. Otherwise, the peer
//! requests a snapshot, a few pieces at a time, and applies it once it is complete. A large
//! snapshot therefore neither fills the connection's queue nor becomes visible in part.

use std::collections::VecDeque;
use std::sync::Arc;

use super::state::{Change, EntryId, State};
use super::wire::{Writer, bytes_max_of};
use super::{Bounds, Message, Rest};
use crate::agents::presence::Meta;

/// How long a snapshot is kept after the last request for a piece.
const FROZEN_SECONDS: u32 = 5;

/// The local entries and their replication history.
#[derive(Debug)]
pub(super) struct Own {
    state: State,
    recording: bool,
    /// The newest changes, oldest first. The last change produced the current version.
    history: VecDeque<Logged>,
    /// The total size of all changes that have ever been added to the history.
    logged_bytes: u64,
    /// The last version broadcast to the peers.
    told: u64,
    frozen: Option<PinnedSnapshot>,
}

#[derive(Debug)]
struct Logged {
    change: Change,
    /// The total size of all changes before this one.
    bytes_before: u64,
}

/// A snapshot that peers fetch in pieces while the live state changes.
#[derive(Debug)]
struct PinnedSnapshot {
    version: u64,
    hash: u64,
    entries: Vec<(EntryId, Arc<Meta>)>,
    /// The seconds since a peer last requested a piece of the snapshot.
    unused: u32,
}

impl Own {
    pub fn new(incarnation: u64) -> Self {
        Self {
            state: State::new(incarnation),
            recording: false,
            history: VecDeque::new(),
            logged_bytes: 0,
            told: 0,
            frozen: None,
        }
    }

    /// Creates an empty state at `version`, and treats that version as already sent.
    pub fn starting_at(version: u64) -> Self {
        let mut entries = Self {
            told: version,
            ..Self::new(0)
        };
        entries.state.set_version(version);
        entries
    }

    pub fn is_recording(&self) -> bool {
        self.recording
    }

    pub fn begin(&mut self) {
        self.recording = true;
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn version(&self) -> u64 {
        self.state.version()
    }

    pub fn has_news(&self) -> bool {
        self.told < self.version()
    }

    /// Adds or updates an entry. If the entry or its name is too large to replicate, this returns
    /// `false` and removes the entry instead, because the peers' copy would be stale.
    pub fn put(&mut self, id: EntryId, meta: Arc<Meta>, limits: &Bounds) -> bool {
        let bytes = bytes_max_of(&id, &meta);
        if !limits.admits(&id, &meta) {
            self.remove(id, limits);
            return false;
        }

        self.log(
            Change {
                id,
                meta: Some(meta),
            },
            bytes,
            limits,
        );
        true
    }

    /// Removes an entry. Nothing is logged for an entry that was never recorded because it was too
    /// large.
    pub fn remove(&mut self, id: EntryId, limits: &Bounds) {
        /// Size of a removal, excluding its key and topic.
        const REMOVAL_BYTES: usize = 32;
        if self.state.get(&id).is_some() {
            let bytes = REMOVAL_BYTES + id.key.len() + id.topic.len();
            self.log(Change { id, meta: None }, bytes, limits);
        }
    }

    fn log(&mut self, change: Change, bytes: usize, limits: &Bounds) {
        self.history.push_back(Logged {
            change: change.clone(),
            bytes_before: self.logged_bytes,
        });
        self.logged_bytes += u64::try_from(bytes).unwrap_or(u64::MAX);
        self.state.apply(change);
        self.trim_history(limits.history_bytes_max);
    }

    pub fn trim_history(&mut self, bytes_max: usize) {
        while self.history_bytes() > u64::try_from(bytes_max).unwrap_or(u64::MAX) {
            self.history.pop_front();
        }
    }

    fn history_bytes(&self) -> u64 {
        self.history
            .front()
            .map_or(0, |oldest| self.logged_bytes - oldest.bytes_before)
    }

    /// The version before the oldest change in the history.
    fn history_from(&self) -> u64 {
        self.version() - u64::try_from(self.history.len()).unwrap_or(u64::MAX)
    }

    fn logged_after(&self, version: u64) -> impl Iterator<Item = &Logged> {
        let skipped = usize::try_from(version - self.history_from()).unwrap_or(usize::MAX);
        self.history.iter().skip(skipped)
    }

    /// Marks the changes since the last call as sent, and returns them if `build_messages` is true.
    /// If some have already left the history, the peers see a gap and request what is missing.
    pub fn news(&mut self, limits: &Bounds, build_messages: bool) -> Vec<Message> {
        let from = self.told.max(self.history_from());
        self.told = self.version();
        if build_messages {
            self.runs(from, limits, usize::MAX)
        } else {
            Vec::new()
        }
    }

    pub fn digest(&self) -> Message {
        Message::Digest {
            version: self.state.version(),
            hash: self.state.hash(),
            knows_channels: true,
        }
    }

    /// Responds to a request for the changes after a version.
    pub fn changes_after(&mut self, after: u64, limits: &Bounds) -> Vec<Message> {
        if after >= self.version() {
            return vec![self.digest()];
        }

        // Changes are sent only if they are no larger than a snapshot, or fit in a single piece.
        let is_cheaper_than_snapshot = |first: &Logged| {
            let bytes = self.logged_bytes - first.bytes_before;
            bytes
                <= u64::try_from(self.state.bytes().max(limits.piece_bytes_max)).unwrap_or(u64::MAX)
        };
        if after >= self.history_from()
            && self
                .logged_after(after)
                .next()
                .is_some_and(is_cheaper_than_snapshot)
        {
            return self.runs(after, limits, limits.answer_pieces_max);
        }
        self.whole(after + 1, 0, limits)
    }

    /// Encodes the changes after version `from` in at most `batches_max` messages.
    fn runs(&self, mut from: u64, limits: &Bounds, batches_max: usize) -> Vec<Message> {
        let mut batches = Vec::new();
        let mut writer = Writer::default();
        let mut logged = self.logged_after(from).peekable();
        while logged.peek().is_some() && batches.len() < batches_max {
            while logged
                .next_if(|next| writer.add(&next.change.id, next.change.meta.as_ref(), limits))
                .is_some()
            {}

            let (count, run) = writer.end();
            if count == 0 {
                break;
            }

            let rest = Rest::of(logged.peek().is_some(), batches.len() + 1 == batches_max);
            batches.push(Message::Changes {
                from,
                count,
                rest,
                run,
            });
            from += count;
        }

        batches
    }

    /// Returns pieces of a snapshot that has `version` or a later version. If the version matches
    /// exactly, the transfer resumes at the entry with index `offset`.
    pub fn whole(&mut self, version: u64, offset: u64, limits: &Bounds) -> Vec<Message> {
        let history_from = self.history_from();
        let snapshot = match self.frozen.take() {
            Some(pinned) if pinned.version == version => pinned,
            // Share a later snapshot that others are fetching, if the history continues from it.
            Some(pinned) if pinned.unused == 0 && pinned.version >= history_from.max(version) => {
                pinned
            }
            _ => PinnedSnapshot {
                version: self.version(),
                hash: self.state.hash(),
                entries: self
                    .state
                    .iter()
                    .map(|(id, meta)| (id.clone(), meta.clone()))
                    .collect(),
                unused: 0,
            },
        };

        let offset = if snapshot.version == version {
            offset
        } else {
            0
        };
        let pieces = snapshot.pieces(usize::try_from(offset).unwrap_or(usize::MAX), limits);

        // Drop the snapshot after its last piece, so the next peer gets a fresh one. A peer in
        // mid-transfer can continue if nothing has changed.
        let is_done = matches!(
            pieces.last(),
            None | Some(Message::Piece {
                rest: Rest::Nothing,
                ..
            })
        );
        self.frozen = (!is_done).then_some(PinnedSnapshot {
            unused: 0,
            ..snapshot
        });
        pieces
    }

    /// Drops the snapshot if no peer has requested it for a while. Call this every second.
    pub fn thaw(&mut self) {
        if let Some(snapshot) = &mut self.frozen {
            snapshot.unused += 1;
            if snapshot.unused > FROZEN_SECONDS {
                self.frozen = None;
            }
        }
    }
}

impl PinnedSnapshot {
    fn pieces(&self, mut offset: usize, limits: &Bounds) -> Vec<Message> {
        let mut pieces = Vec::new();
        let mut writer = Writer::default();
        let mut is_last = offset > self.entries.len();
        while !is_last && pieces.len() < limits.answer_pieces_max {
            let try_add = |(id, meta): &&(EntryId, Arc<Meta>)| writer.add(id, Some(meta), limits);
            let added = self.entries[offset..].iter().take_while(try_add).count();
            let (count, run) = writer.end();
            is_last = offset + added == self.entries.len();
            if added == 0 && !is_last {
                break;
            }

            pieces.push(Message::Piece {
                version: self.version,
                hash: self.hash,
                at: u64::try_from(offset).unwrap_or(u64::MAX),
                count,
                rest: Rest::of(!is_last, pieces.len() + 1 == limits.answer_pieces_max),
                run,
            });
            offset += added;
        }

        pieces
    }
}
