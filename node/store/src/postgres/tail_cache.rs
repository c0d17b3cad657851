//! A node's cache of its own journals and of the streams that write to them. Any entry may be
//! dropped at any time, because the same data can be read from the database.
//!
//! Another node can stop a stream's writes by adding the stream to the journal's fence.

use std::collections::{BTreeMap, HashMap, HashSet};

use foldhash::fast::RandomState;
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use smol_str::SmolStr;

use crate::logs::journals::{AttachedStream, COMPACTION_BATCH_MAX, RecordCodec, TAIL_BYTES_MAX};
use crate::logs::segments::{self, KeyHash};
use crate::types::StreamAppend;

/// A compaction takes on more streams until their chunks reach this total size. The size is small,
/// because appends to those streams must wait until the compaction is done.
const COMPACTION_BYTES: usize = 512 * 1024;

pub type KeyHashes = HashSet<KeyHash, RandomState>;

/// The cached state of a stream that is attached to a journal.
pub struct CachedTail {
    attachment: AttachedStream,
    epoch: u64,
    /// The hashes of all the stream's idempotency keys, or `None` if the keys were not loaded.
    key_hashes: Option<KeyHashes>,
    chunks: Vec<Chunk>,
    /// How many of the tail's chunks are committed.
    committed_count: usize,
    bytes: usize,
    codec: RecordCodec,
}

impl CachedTail {
    pub fn new(attachment: AttachedStream, epoch: u64, key_hashes: Option<KeyHashes>) -> Self {
        Self {
            attachment,
            epoch,
            key_hashes,
            chunks: Vec::new(),
            committed_count: 0,
            bytes: 0,
            codec: RecordCodec::default(),
        }
    }

    /// Adds an append to the tail, and returns whether the append may be written to the journal.
    /// After a result of `false`, the tail must be compacted before it is used again.
    fn stage(&mut self, append: &StreamAppend) -> bool {
        let expected_seqs = self.attachment.last_seq + self.chunks.len() as u64 + 1..;
        self.bytes += append.weight();
        self.chunks.extend_from_slice(&append.chunks);

        // The chunks must come from the stream's current owner (`epoch`), fit into the tail,
        // continue it without a gap, and use only new idempotency keys.
        is_journalable(append)
            && append.epoch == self.epoch
            && self.bytes <= TAIL_BYTES_MAX
            && append
                .chunks
                .iter()
                .zip(expected_seqs)
                .all(|(chunk, seq)| chunk.seq == seq)
            && segments::keys_of(&append.chunks).all(|key| {
                self.key_hashes
                    .as_mut()
                    .is_some_and(|key_hashes| key_hashes.insert(segments::hash_key(key)))
            })
    }
}

/// Returns whether an append may be written to a journal. It must contain only small chunks, and
/// must not save step data.
pub fn is_journalable(append: &StreamAppend) -> bool {
    append.step_data.is_none()
        && !append.chunks.is_empty()
        && append.chunks.iter().all(segments::is_packable)
}

#[derive(Default)]
struct CachedJournal {
    /// When the database server started, as text.
    server: String,
    rows: i64,
    bytes: usize,
    is_closed: bool,
    fenced: Vec<TaskId>,
}

/// The journal row of one commit.
pub struct JournalRow {
    pub journal: i64,
    pub number: i64,
    pub server: String,
    /// The number of streams in the journal's fence, as far as this node knows. The database
    /// inserts this row only if it has the same number. A different number means that another
    /// stream has been blocked in the meantime.
    pub fenced_count: usize,
    pub tasks: Vec<TaskId>,
    pub records: Vec<Vec<u8>>,
}

#[derive(Default)]
pub struct TailCache {
    tails: HashMap<TaskId, CachedTail, RandomState>,
    journals: BTreeMap<i64, CachedJournal>,
    /// The journal to which new streams are attached. The tails in all other journals are waiting
    /// to be compacted.
    current: Option<i64>,
    bytes_max: usize,
}

impl TailCache {
    pub fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            ..Self::default()
        }
    }

    pub const fn current(&self) -> Option<i64> {
        self.current
    }

    pub fn record_opened(&mut self, journal: i64, server: String) {
        self.journals.insert(
            journal,
            CachedJournal {
                server,
                ..CachedJournal::default()
            },
        );
        self.current = Some(journal);
    }

    /// Stops attaching streams to the current journal. Its tails are then compacted, and the next
    /// stream that is attached opens a new journal.
    pub const fn rotate(&mut self) {
        self.current = None;
    }

    pub fn is_rotating(&self) -> bool {
        self.journals.len() > usize::from(self.current.is_some())
    }

    pub fn is_attached(&self, task: TaskId) -> bool {
        self.tails.contains_key(&task)
    }

    /// Returns whether the cache proves that the stream has none of these idempotency keys.
    pub fn lacks_keys(&self, task: TaskId, keys: &[SmolStr]) -> bool {
        let key_hashes = self
            .tails
            .get(&task)
            .and_then(|tail| tail.key_hashes.as_ref());
        key_hashes.is_some_and(|key_hashes| {
            keys.iter()
                .all(|key| !key_hashes.contains(&segments::hash_key(key)))
        })
    }

    /// Returns whether a journal still accepts this stream's chunks.
    pub fn accepts(&self, journal: i64, task: TaskId) -> bool {
        self.journals
            .get(&journal)
            .is_some_and(|journal| !journal.is_closed && !journal.fenced.contains(&task))
    }

    pub fn attach(&mut self, tail: CachedTail) {
        if self.journals.contains_key(&tail.attachment.journal) {
            self.tails.insert(tail.attachment.task, tail);
        }
    }

    pub fn forget(&mut self, task: TaskId) {
        self.tails.remove(&task);
    }

    /// Drops every tail, and stops using the existing journals.
    pub fn forget_all(&mut self) {
        self.tails.clear();
        self.current = None;
        for journal in self.journals.values_mut() {
            journal.is_closed = true;
        }
    }

    pub fn committed_tail(&self, task: TaskId) -> Option<(AttachedStream, Vec<Chunk>)> {
        self.tails.get(&task).map(|tail| {
            (
                tail.attachment,
                tail.chunks[..tail.committed_count].to_vec(),
            )
        })
    }

    /// Adds an append to the cache, and returns whether it may be written to the journal. If it may
    /// not, the stream's chunks must first be moved from the journal to permanent storage.
    pub fn stage(&mut self, append: &StreamAppend) -> bool {
        let Some(journal_id) = self
            .tails
            .get(&append.task)
            .map(|tail| tail.attachment.journal)
        else {
            return false;
        };

        let total_bytes: usize = self.journals.values().map(|journal| journal.bytes).sum();
        let has_capacity = total_bytes <= self.bytes_max;
        let is_staged = has_capacity
            && self.accepts(journal_id, append.task)
            && self
                .tails
                .get_mut(&append.task)
                .is_some_and(|tail| tail.stage(append));

        if is_staged && let Some(journal) = self.journals.get_mut(&journal_id) {
            journal.bytes += append.weight();
            // Switch to a new journal once this one has reached half of the memory limit. The new
            // journal can use the other half while this one is being compacted.
            if self.current == Some(journal_id) && journal.bytes > self.bytes_max / 2 {
                self.current = None;
            }
        }

        is_staged
    }

    /// Encodes the staged chunks of these streams, as one row for each journal.
    pub fn encode_rows(&mut self, tasks: impl Iterator<Item = TaskId>) -> Vec<JournalRow> {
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
                    fenced_count: journal.fenced.len(),
                    tasks: Vec::new(),
                    records: Vec::new(),
                }
            });
            row.tasks.push(task);
            row.records
                .push(tail.codec.encode(&tail.chunks[tail.committed_count..]));
        }

        rows.into_values().collect()
    }

    pub fn record_commit(&mut self, row: &JournalRow) {
        for task in &row.tasks {
            if let Some(tail) = self.tails.get_mut(task) {
                tail.committed_count = tail.chunks.len();
            }
        }
    }

    /// Updates the cache after the journal has rejected `row`. `fenced` lists the streams that may
    /// no longer be written to the journal, or is `None` if the whole journal is closed. The
    /// affected streams are removed from `row`.
    pub fn record_rejection(&mut self, row: &mut JournalRow, fenced: Option<Vec<TaskId>>) {
        if let Some(journal) = self.journals.get_mut(&row.journal) {
            journal.is_closed = fenced.is_none();
            journal.fenced = fenced.unwrap_or_default();
            row.fenced_count = journal.fenced.len();
            if self.current == Some(row.journal) && journal.is_closed {
                self.current = None;
            }
        }

        let entries = std::mem::take(&mut row.tasks)
            .into_iter()
            .zip(std::mem::take(&mut row.records));
        (row.tasks, row.records) = entries
            .filter(|(task, _)| self.accepts(row.journal, *task))
            .unzip();
    }

    /// Returns the next streams to compact out of the earlier journals.
    pub fn next_to_compact(&self, is_free: impl Fn(TaskId) -> bool) -> Vec<TaskId> {
        let mut tasks = Vec::new();
        let mut bytes = 0;
        for (&task, tail) in &self.tails {
            if bytes >= COMPACTION_BYTES || tasks.len() >= COMPACTION_BATCH_MAX {
                break;
            }
            if Some(tail.attachment.journal) != self.current && is_free(task) {
                tasks.push(task);
                bytes += tail.bytes;
            }
        }

        tasks
    }

    /// Removes and returns the earlier journals that no longer contain any tail.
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
