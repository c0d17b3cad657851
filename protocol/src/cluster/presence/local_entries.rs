//! The sending side of presence replication. It records this node's presence entries, and builds
//! the messages that carry them to the other nodes.
//!
//! If a peer has missed a few changes, it gets them from a bounded history. If it has missed too
//! many, it needs a snapshot. The peer requests the snapshot a few pieces at a time, so that the
//! snapshot does not fill the connection's queue. The peer applies the snapshot only once it is
//! complete, so clients never see half of it.

use std::collections::VecDeque;
use std::sync::Arc;

use super::state::{EntryChange, PresenceEntryId, PresenceState};
use super::wire::{BatchWriter, encoded_bytes_max};
use super::{Continuation, PresenceMessage, ReplicationLimits};
use crate::agents::presence::PresenceMeta;

/// How long a snapshot is kept after the last request for a piece.
const SNAPSHOT_RETENTION_SECONDS: u32 = 5;

/// The local entries and their replication history.
#[derive(Debug)]
pub(super) struct LocalEntries {
    state: PresenceState,
    is_recording: bool,
    /// The newest changes, oldest first. The last change produced the current version.
    history: VecDeque<LoggedChange>,
    /// The total size of all changes that have ever been added to the history.
    logged_bytes: u64,
    /// The last version broadcast to the peers.
    sent_version: u64,
    snapshot: Option<PinnedSnapshot>,
}

#[derive(Debug)]
struct LoggedChange {
    change: EntryChange,
    /// The total size of all changes before this one.
    bytes_before: u64,
}

/// A snapshot that peers fetch in pieces while the live state changes.
#[derive(Debug)]
struct PinnedSnapshot {
    version: u64,
    hash: u64,
    entries: Vec<(PresenceEntryId, Arc<PresenceMeta>)>,
    /// The seconds since a peer last requested a piece of the snapshot.
    idle_seconds: u32,
}

impl LocalEntries {
    pub fn new(incarnation: u64) -> Self {
        Self {
            state: PresenceState::new(incarnation),
            is_recording: false,
            history: VecDeque::new(),
            logged_bytes: 0,
            sent_version: 0,
            snapshot: None,
        }
    }

    /// Creates an empty state at `version`, and treats that version as already sent.
    pub fn starting_at(version: u64) -> Self {
        let mut entries = Self {
            sent_version: version,
            ..Self::new(0)
        };
        entries.state.set_version(version);
        entries
    }

    pub fn is_recording(&self) -> bool {
        self.is_recording
    }

    pub fn start_recording(&mut self) {
        self.is_recording = true;
    }

    pub fn state(&self) -> &PresenceState {
        &self.state
    }

    pub fn version(&self) -> u64 {
        self.state.version()
    }

    pub fn has_unsent_changes(&self) -> bool {
        self.sent_version < self.version()
    }

    /// Adds or updates an entry. Returns `false` if the entry or its name is too large to
    /// replicate. In that case, any earlier version of the entry is removed, so that the peers do
    /// not keep outdated data.
    pub fn put(
        &mut self,
        id: PresenceEntryId,
        meta: Arc<PresenceMeta>,
        limits: &ReplicationLimits,
    ) -> bool {
        let bytes = encoded_bytes_max(&id, &meta);
        if !limits.allows_entry(&id, &meta) {
            self.remove(id, limits);
            return false;
        }

        self.log(
            EntryChange {
                id,
                meta: Some(meta),
            },
            bytes,
            limits,
        );
        true
    }

    /// Removes an entry, and logs the removal for the peers. Does nothing if the entry is unknown,
    /// which is the case if it was too large to replicate.
    pub fn remove(&mut self, id: PresenceEntryId, limits: &ReplicationLimits) {
        /// Size of a removal, excluding its key and topic.
        const REMOVAL_BYTES: usize = 32;
        if self.state.get(&id).is_some() {
            let bytes = REMOVAL_BYTES + id.key.len() + id.topic.len();
            self.log(EntryChange { id, meta: None }, bytes, limits);
        }
    }

    fn log(&mut self, change: EntryChange, bytes: usize, limits: &ReplicationLimits) {
        self.history.push_back(LoggedChange {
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

    /// Returns the version that the state had just before the oldest change in the history. A peer
    /// with an older version cannot catch up from the history.
    fn version_before_history(&self) -> u64 {
        self.version() - u64::try_from(self.history.len()).unwrap_or(u64::MAX)
    }

    fn logged_after(&self, version: u64) -> impl Iterator<Item = &LoggedChange> {
        let skipped =
            usize::try_from(version - self.version_before_history()).unwrap_or(usize::MAX);
        self.history.iter().skip(skipped)
    }

    /// Marks the changes since the last call as sent, and returns them as messages if
    /// `build_messages` is true. Changes that have already been trimmed from the history are
    /// skipped. The peers then see a gap, and request what is missing.
    pub fn take_unsent_changes(
        &mut self,
        limits: &ReplicationLimits,
        build_messages: bool,
    ) -> Vec<PresenceMessage> {
        let from = self.sent_version.max(self.version_before_history());
        self.sent_version = self.version();
        if build_messages {
            self.encode_changes(from, limits, usize::MAX)
        } else {
            Vec::new()
        }
    }

    pub fn digest(&self) -> PresenceMessage {
        PresenceMessage::Digest {
            version: self.state.version(),
            hash: self.state.hash(),
        }
    }

    /// Responds to a request for the changes after a version.
    pub fn changes_after(
        &mut self,
        after: u64,
        limits: &ReplicationLimits,
    ) -> Vec<PresenceMessage> {
        if after >= self.version() {
            return vec![self.digest()];
        }

        // Send a snapshot instead of the changes if the snapshot is smaller. Changes that fit in a
        // single piece are always small enough to send.
        let is_cheaper_than_snapshot = |first: &LoggedChange| {
            let bytes = self.logged_bytes - first.bytes_before;
            bytes
                <= u64::try_from(self.state.bytes().max(limits.piece_bytes_max)).unwrap_or(u64::MAX)
        };
        if after >= self.version_before_history()
            && self
                .logged_after(after)
                .next()
                .is_some_and(is_cheaper_than_snapshot)
        {
            return self.encode_changes(after, limits, limits.response_pieces_max);
        }
        self.snapshot_pieces(after + 1, 0, limits)
    }

    /// Encodes the changes after version `from` in at most `batches_max` messages.
    fn encode_changes(
        &self,
        mut from: u64,
        limits: &ReplicationLimits,
        batches_max: usize,
    ) -> Vec<PresenceMessage> {
        let mut batches = Vec::new();
        let mut writer = BatchWriter::default();
        let mut logged = self.logged_after(from).peekable();
        while logged.peek().is_some() && batches.len() < batches_max {
            while logged
                .next_if(|next| writer.add(&next.change.id, next.change.meta.as_ref(), limits))
                .is_some()
            {}

            let (count, run) = writer.finish();
            if count == 0 {
                break;
            }

            let rest = Continuation::new(logged.peek().is_some(), batches.len() + 1 == batches_max);
            batches.push(PresenceMessage::Changes {
                from,
                count,
                rest,
                run,
            });
            from += count;
        }

        batches
    }

    /// Answers a peer's request for a snapshot by returning the snapshot's next few pieces. The
    /// snapshot has the requested `version` or a later one.
    ///
    /// If the snapshot has exactly the requested version, the peer can resume its transfer, so the
    /// pieces start at entry `offset`. If the snapshot is later, the pieces start at the first
    /// entry.
    pub fn snapshot_pieces(
        &mut self,
        version: u64,
        offset: u64,
        limits: &ReplicationLimits,
    ) -> Vec<PresenceMessage> {
        let history_from = self.version_before_history();
        let snapshot = match self.snapshot.take() {
            Some(pinned) if pinned.version == version => pinned,
            // Reuse a later snapshot that other peers are fetching. This works only if the history
            // still has all changes since that snapshot.
            Some(pinned)
                if pinned.idle_seconds == 0 && pinned.version >= history_from.max(version) =>
            {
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
                idle_seconds: 0,
            },
        };

        let offset = if snapshot.version == version {
            offset
        } else {
            0
        };
        let pieces = snapshot.pieces(usize::try_from(offset).unwrap_or(usize::MAX), limits);

        // Drop the snapshot after sending its last piece, so that the next peer gets a fresh one.
        // Another peer may still be fetching the dropped snapshot. That peer can continue where it
        // stopped if no entry has changed, because the fresh snapshot is then identical.
        let is_done = matches!(
            pieces.last(),
            None | Some(PresenceMessage::SnapshotPiece {
                rest: Continuation::Last,
                ..
            })
        );
        self.snapshot = (!is_done).then_some(PinnedSnapshot {
            idle_seconds: 0,
            ..snapshot
        });
        pieces
    }

    /// Drops the snapshot if no peer has requested it for a while. Call this every second.
    pub fn expire_snapshot(&mut self) {
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.idle_seconds += 1;
            if snapshot.idle_seconds > SNAPSHOT_RETENTION_SECONDS {
                self.snapshot = None;
            }
        }
    }
}

impl PinnedSnapshot {
    fn pieces(&self, mut offset: usize, limits: &ReplicationLimits) -> Vec<PresenceMessage> {
        let mut pieces = Vec::new();
        let mut writer = BatchWriter::default();
        let mut is_last = offset > self.entries.len();
        while !is_last && pieces.len() < limits.response_pieces_max {
            let try_add = |(id, meta): &&(PresenceEntryId, Arc<PresenceMeta>)| {
                writer.add(id, Some(meta), limits)
            };
            let added = self.entries[offset..].iter().take_while(try_add).count();
            let (count, run) = writer.finish();
            is_last = offset + added == self.entries.len();
            if added == 0 && !is_last {
                break;
            }

            pieces.push(PresenceMessage::SnapshotPiece {
                version: self.version,
                hash: self.hash,
                at: u64::try_from(offset).unwrap_or(u64::MAX),
                count,
                rest: Continuation::new(!is_last, pieces.len() + 1 == limits.response_pieces_max),
                run,
            });
            offset += added;
        }

        pieces
    }
}
