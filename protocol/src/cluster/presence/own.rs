//! Replicates this node's presence entries to the others.
//!
//! A peer that missed little gets the changes from a bounded history. Otherwise it requests the
//! full state a few pieces at a time and applies it once complete, so a large fleet neither fills
//! the link's queue nor appears in part.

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
    /// The newest changes, oldest first; the last led to the state's version.
    history: VecDeque<Logged>,
    /// Bytes of all changes ever logged.
    logged_bytes: u64,
    /// The last version broadcast to the peers.
    told: u64,
    frozen: Option<PinnedSnapshot>,
}

#[derive(Debug)]
struct Logged {
    change: Change,
    /// Bytes of all changes before this one.
    bytes_before: u64,
}

/// A snapshot that peers fetch in pieces while the live state changes.
#[derive(Debug)]
struct PinnedSnapshot {
    version: u64,
    hash: u64,
    entries: Vec<(EntryId, Arc<Meta>)>,
    /// Seconds since the snapshot was last asked for.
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

    /// No entries, at a version that has been sent.
    pub fn starting_at(version: u64) -> Self {
        let mut own = Self {
            told: version,
            ..Self::new(0)
        };
        own.state.set_version(version);
        own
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

    /// Adds or updates an entry. If it or its name is too large to replicate, removes it instead,
    /// since the peers' copy is stale, and returns `false`.
    pub fn put(&mut self, id: EntryId, meta: Arc<Meta>, bounds: &Bounds) -> bool {
        let bytes = bytes_max_of(&id, &meta);
        if !bounds.admits(&id, &meta) {
            self.remove(id, bounds);
            return false;
        }

        self.log(
            Change {
                id,
                meta: Some(meta),
            },
            bytes,
            bounds,
        );
        true
    }

    /// Removes an entry. No change is logged for one that was too large to record.
    pub fn remove(&mut self, id: EntryId, bounds: &Bounds) {
        /// Size of a removal, excluding its key and topic.
        const REMOVAL_BYTES: usize = 32;
        if self.state.get(&id).is_some() {
            let bytes = REMOVAL_BYTES + id.key.len() + id.topic.len();
            self.log(Change { id, meta: None }, bytes, bounds);
        }
    }

    fn log(&mut self, change: Change, bytes: usize, bounds: &Bounds) {
        self.history.push_back(Logged {
            change: change.clone(),
            bytes_before: self.logged_bytes,
        });
        self.logged_bytes += u64::try_from(bytes).unwrap_or(u64::MAX);
        self.state.apply(change);
        self.trim_history(bounds.history_bytes_max);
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
        let known = usize::try_from(version - self.history_from()).unwrap_or(usize::MAX);
        self.history.iter().skip(known)
    }

    /// The changes since the last call. If the history no longer reaches that far, peers see a gap
    /// and request the rest.
    pub fn news(&mut self, bounds: &Bounds, wanted: bool) -> Vec<Message> {
        let from = self.told.max(self.history_from());
        self.told = self.version();
        if wanted {
            self.runs(from, bounds, usize::MAX)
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
    pub fn changes_after(&mut self, after: u64, bounds: &Bounds) -> Vec<Message> {
        if after >= self.version() {
            return vec![self.digest()];
        }

        let is_less = |first: &Logged| {
            let bytes = self.logged_bytes - first.bytes_before;
            bytes
                <= u64::try_from(self.state.bytes().max(bounds.piece_bytes_max)).unwrap_or(u64::MAX)
        };
        if after >= self.history_from() && self.logged_after(after).next().is_some_and(is_less) {
            return self.runs(after, bounds, bounds.answer_pieces_max);
        }
        self.whole(after + 1, 0, bounds)
    }

    /// The changes after a version, in at most `runs_max` runs.
    fn runs(&self, mut from: u64, bounds: &Bounds, runs_max: usize) -> Vec<Message> {
        let mut runs = Vec::new();
        let mut writer = Writer::default();
        let mut logged = self.logged_after(from).peekable();
        while logged.peek().is_some() && runs.len() < runs_max {
            while logged
                .next_if(|next| writer.add(&next.change.id, next.change.meta.as_ref(), bounds))
                .is_some()
            {}

            let (count, run) = writer.end();
            if count == 0 {
                break;
            }

            let rest = Rest::of(logged.peek().is_some(), runs.len() + 1 == runs_max);
            runs.push(Message::Changes {
                from,
                count,
                rest,
                run,
            });
            from += count;
        }

        runs
    }

    /// Pieces of a snapshot at `version` or later. Resumes at entry `at` if the version matches.
    pub fn whole(&mut self, version: u64, at: u64, bounds: &Bounds) -> Vec<Message> {
        let history_from = self.history_from();
        let frozen = match self.frozen.take() {
            Some(kept) if kept.version == version => kept,
            // Share a later snapshot that others are fetching, if the history continues from it.
            Some(kept) if kept.unused == 0 && kept.version >= history_from.max(version) => kept,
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

        let at = if frozen.version == version { at } else { 0 };
        let pieces = frozen.pieces(usize::try_from(at).unwrap_or(usize::MAX), bounds);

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
            ..frozen
        });
        pieces
    }

    /// Call every second: expires an unused snapshot.
    pub fn thaw(&mut self) {
        if let Some(frozen) = &mut self.frozen {
            frozen.unused += 1;
            if frozen.unused > FROZEN_SECONDS {
                self.frozen = None;
            }
        }
    }
}

impl PinnedSnapshot {
    fn pieces(&self, mut at: usize, bounds: &Bounds) -> Vec<Message> {
        let mut pieces = Vec::new();
        let mut writer = Writer::default();
        let mut is_last = at > self.entries.len();
        while !is_last && pieces.len() < bounds.answer_pieces_max {
            let taken = |(id, meta): &&(EntryId, Arc<Meta>)| writer.add(id, Some(meta), bounds);
            let taken = self.entries[at..].iter().take_while(taken).count();
            let (count, run) = writer.end();
            is_last = at + taken == self.entries.len();
            if taken == 0 && !is_last {
                break;
            }

            pieces.push(Message::Piece {
                version: self.version,
                hash: self.hash,
                at: u64::try_from(at).unwrap_or(u64::MAX),
                count,
                rest: Rest::of(!is_last, pieces.len() + 1 == bounds.answer_pieces_max),
                run,
            });
            at += taken;
        }

        pieces
    }
}
