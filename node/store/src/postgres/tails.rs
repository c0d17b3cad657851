//! What a node knows of its own journals and of the streams attached to them. It may forget any of
//! it at any time: a tail is then read from the database.

use std::collections::{BTreeMap, HashMap, HashSet};

use foldhash::fast::RandomState;
use muster_actors::ports::store::Append;
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use smol_str::SmolStr;

use crate::logs::journals::{Attachment, COMPACTED_MAX, RecordCodec, TAIL_BYTES_MAX};
use crate::logs::segments::{self, KeyHash};

/// The bytes that one transaction compacts, unless a single tail is larger. Its streams wait
/// meanwhile.
const COMPACTION_BYTES: usize = 512 * 1024;

pub type KeyHashes = HashSet<KeyHash, RandomState>;

/// An attached stream.
pub struct Tail {
    attachment: Attachment,
    epoch: u64,
    /// The hashes of all the stream's keys; `None` if the keys were not read.
    key_hashes: Option<KeyHashes>,
    chunks: Vec<Chunk>,
    /// How many of the tail's chunks are committed.
    committed: usize,
    bytes: usize,
    codec: RecordCodec,
}

impl Tail {
    pub fn new(attachment: Attachment, epoch: u64, key_hashes: Option<KeyHashes>) -> Self {
        Self {
            attachment,
            epoch,
            key_hashes,
            chunks: Vec::new(),
            committed: 0,
            bytes: 0,
            codec: RecordCodec::default(),
        }
    }

    /// Returns whether the journal can take the append. If not, the tail is only good for being
    /// compacted.
    fn stage(&mut self, append: &Append) -> bool {
        let seqs = self.attachment.last_seq + self.chunks.len() as u64 + 1..;
        self.bytes += append.weight();
        self.chunks.extend_from_slice(&append.chunks);
        is_plain(append)
            && append.epoch == self.epoch
            && self.bytes <= TAIL_BYTES_MAX
            && append
                .chunks
                .iter()
                .zip(seqs)
                .all(|(chunk, seq)| chunk.seq == seq)
            && segments::keys_of(&append.chunks).all(|key| {
                self.key_hashes
                    .as_mut()
                    .is_some_and(|known| known.insert(segments::hash(key)))
            })
    }
}

/// Whether an append has small chunks, and changes nothing else.
pub fn is_plain(append: &Append) -> bool {
    !append.begins_task
        && append.saved.is_none()
        && !append.chunks.is_empty()
        && append.chunks.iter().all(segments::is_packable)
}

#[derive(Default)]
struct Journal {
    /// When the database server started, as text.
    server: String,
    rows: i64,
    bytes: usize,
    is_closed: bool,
    fenced: Vec<TaskId>,
}

/// One commit's row, and the fence that it expects.
pub struct JournalRow {
    pub journal: i64,
    pub number: i64,
    pub server: String,
    pub fenced: usize,
    pub tasks: Vec<TaskId>,
    pub records: Vec<Vec<u8>>,
}

#[derive(Default)]
pub struct Tails {
    tails: HashMap<TaskId, Tail, RandomState>,
    journals: BTreeMap<i64, Journal>,
    /// The journal that streams are attached to. The tails in the others are due to be compacted.
    current: Option<i64>,
    bytes_max: usize,
}

impl Tails {
    pub fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            ..Self::default()
        }
    }

    pub const fn current(&self) -> Option<i64> {
        self.current
    }

    pub fn opened(&mut self, journal: i64, server: String) {
        self.journals.insert(
            journal,
            Journal {
                server,
                ..Journal::default()
            },
        );
        self.current = Some(journal);
    }

    pub const fn rotate(&mut self) {
        self.current = None;
    }

    pub fn is_rotating(&self) -> bool {
        self.journals.len() > usize::from(self.current.is_some())
    }

    pub fn is_attached(&self, task: TaskId) -> bool {
        self.tails.contains_key(&task)
    }

    /// Whether the stream is sure to have none of these keys.
    pub fn lacks_keys(&self, task: TaskId, keys: &[SmolStr]) -> bool {
        let known = self
            .tails
            .get(&task)
            .and_then(|tail| tail.key_hashes.as_ref());
        known.is_some_and(|known| keys.iter().all(|key| !known.contains(&segments::hash(key))))
    }

    /// Whether a journal takes this stream's records.
    pub fn takes(&self, journal: i64, task: TaskId) -> bool {
        self.journals
            .get(&journal)
            .is_some_and(|journal| !journal.is_closed && !journal.fenced.contains(&task))
    }

    pub fn attach(&mut self, tail: Tail) {
        if self.journals.contains_key(&tail.attachment.journal) {
            self.tails.insert(tail.attachment.task, tail);
        }
    }

    pub fn forget(&mut self, task: TaskId) {
        self.tails.remove(&task);
    }

    pub fn committed_tail(&self, task: TaskId) -> Option<(Attachment, Vec<Chunk>)> {
        self.tails
            .get(&task)
            .map(|tail| (tail.attachment, tail.chunks[..tail.committed].to_vec()))
    }

    /// Returns whether the append can be journaled. If not, its stream must be compacted before
    /// anything else.
    pub fn stage(&mut self, append: &Append) -> bool {
        let Some(id) = self
            .tails
            .get(&append.task)
            .map(|tail| tail.attachment.journal)
        else {
            return false;
        };

        let has_room = self
            .journals
            .values()
            .map(|journal| journal.bytes)
            .sum::<usize>()
            <= self.bytes_max;
        let is_staged = has_room
            && self.takes(id, append.task)
            && self
                .tails
                .get_mut(&append.task)
                .is_some_and(|tail| tail.stage(append));

        if is_staged && let Some(journal) = self.journals.get_mut(&id) {
            journal.bytes += append.weight();
            // The other half is for the next journal, while this one is compacted.
            self.current
                .take_if(|current| *current == id && journal.bytes > self.bytes_max / 2);
        }

        is_staged
    }

    /// Encodes what these streams have staged, as one row for each journal.
    pub fn rows(&mut self, tasks: impl Iterator<Item = TaskId>) -> Vec<JournalRow> {
        let mut rows = BTreeMap::new();
        for task in tasks {
            let Some(tail) = self.tails.get_mut(&task) else {
                continue;
            };

            let id = tail.attachment.journal;
            let Some(journal) = self.journals.get_mut(&id) else {
                continue;
            };

            let row = rows.entry(id).or_insert_with(|| {
                journal.rows += 1;
                let server = journal.server.clone();
                JournalRow {
                    journal: id,
                    number: journal.rows,
                    server,
                    fenced: journal.fenced.len(),
                    tasks: Vec::new(),
                    records: Vec::new(),
                }
            });
            row.tasks.push(task);
            row.records
                .push(tail.codec.encode(&tail.chunks[tail.committed..]));
        }

        rows.into_values().collect()
    }

    pub fn committed(&mut self, row: &JournalRow) {
        for task in &row.tasks {
            if let Some(tail) = self.tails.get_mut(task) {
                tail.committed = tail.chunks.len();
            }
        }
    }

    /// Takes note of a fence that has changed; `None` if the journal is closed. Leaves in the row
    /// what may still be written.
    pub fn refused(&mut self, row: &mut JournalRow, fenced: Option<Vec<TaskId>>) {
        if let Some(journal) = self.journals.get_mut(&row.journal) {
            journal.is_closed = fenced.is_none();
            journal.fenced = fenced.unwrap_or_default();
            row.fenced = journal.fenced.len();
            self.current
                .take_if(|current| *current == row.journal && journal.is_closed);
        }

        let entries = std::mem::take(&mut row.tasks)
            .into_iter()
            .zip(std::mem::take(&mut row.records));
        (row.tasks, row.records) = entries
            .filter(|(task, _)| self.takes(row.journal, *task))
            .unzip();
    }

    /// The next streams to compact out of the earlier journals.
    pub fn due(&self, is_free: impl Fn(TaskId) -> bool) -> Vec<TaskId> {
        let due = self.tails.iter().filter(|(task, tail)| {
            Some(tail.attachment.journal) != self.current && is_free(**task)
        });
        let fitting = due.scan(0, |bytes, (task, tail)| {
            (std::mem::replace(bytes, *bytes + tail.bytes) < COMPACTION_BYTES).then_some(*task)
        });
        fitting.take(COMPACTED_MAX).collect()
    }

    /// Forgets and returns the earlier journals that have no tail any more.
    pub fn take_emptied(&mut self) -> Vec<i64> {
        let is_used = |id: i64| {
            Some(id) == self.current
                || self
                    .tails
                    .values()
                    .any(|tail| tail.attachment.journal == id)
        };
        self.journals
            .extract_if(.., |id, _| !is_used(*id))
            .map(|(id, _)| id)
            .collect()
    }
}
