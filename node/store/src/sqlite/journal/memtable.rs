//! An in-memory copy of the chunk journal, indexed by task. It contains the stream chunks that are
//! committed, but that have not been moved to their permanent tables yet.
//!
//! Only the writer changes the memtable, and only after a commit. A chunk therefore leaves the
//! memtable only once it is in the permanent tables. Readers look at the memtable before the
//! permanent tables, so they cannot miss a chunk that is being moved. A reader may find a chunk in
//! both places, and recognises the duplicate by its sequence number.

use std::collections::{BTreeMap, HashMap, VecDeque};

use foldhash::fast::RandomState;
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use smol_str::SmolStr;

use crate::append::head::StoredStreamHead;

/// The newest chunks of one task's stream, which are not in the permanent tables yet.
#[derive(Debug)]
pub struct MemtableTail {
    head: StoredStreamHead,
    /// Consecutive chunks that end at `head.last_seq`.
    chunks: VecDeque<Chunk>,
    /// The sequence number for each idempotency key.
    keys: HashMap<SmolStr, u64>,
    bytes: usize,
}

impl MemtableTail {
    /// Creates an empty tail that continues from `head`.
    #[must_use]
    pub fn starting_after(head: StoredStreamHead) -> Self {
        Self {
            head,
            chunks: VecDeque::new(),
            keys: HashMap::new(),
            bytes: 0,
        }
    }

    #[must_use]
    pub fn head(&self) -> StoredStreamHead {
        self.head
    }

    /// Returns the chunks, oldest first.
    pub fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.chunks.iter()
    }

    /// Returns the chunks, oldest first.
    pub fn into_chunks(self) -> impl Iterator<Item = Chunk> {
        self.chunks.into_iter()
    }

    /// Returns the sequence number of the chunk with this idempotency key.
    #[must_use]
    pub fn seq_of_key(&self, key: &str) -> Option<u64> {
        self.keys.get(key).copied()
    }

    /// Adds chunks, whose sequence numbers must continue from the last chunk.
    pub fn extend(&mut self, epoch: u64, chunks: impl IntoIterator<Item = Chunk>) {
        self.head.epoch = epoch;
        for chunk in chunks {
            debug_assert_eq!(chunk.seq, self.head.last_seq + 1);
            self.head.last_seq = chunk.seq;
            self.bytes += chunk.memory_bytes();
            if let Some(key) = &chunk.idempotency_key {
                self.keys.insert(key.clone(), chunk.seq);
            }
            self.chunks.push_back(chunk);
        }
    }

    /// Moves the chunks up to and including `seq` into `taken`.
    fn take_upto(&mut self, seq: u64, taken: &mut Vec<Chunk>) {
        while let Some(chunk) = self.chunks.pop_front_if(|chunk| chunk.seq <= seq) {
            self.bytes -= chunk.memory_bytes();
            if let Some(key) = &chunk.idempotency_key {
                self.keys.remove(key);
            }
            taken.push(chunk);
        }
    }
}

#[derive(Debug, Default)]
pub struct Memtable {
    /// Task ids are chosen by the server, so a fast hash is safe.
    tails: HashMap<TaskId, MemtableTail, RandomState>,
    bytes: usize,
}

impl Memtable {
    /// Returns the total size of all chunks, measured by [`Chunk::memory_bytes`].
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tails.is_empty()
    }

    #[must_use]
    pub fn tail(&self, task: TaskId) -> Option<&MemtableTail> {
        self.tails.get(&task)
    }

    /// Returns the tasks that have chunks in the memtable, in no particular order.
    #[must_use]
    pub fn tasks(&self) -> Vec<TaskId> {
        self.tails.keys().copied().collect()
    }

    /// Extends a task's tail, creating it if needed.
    pub fn append(&mut self, task: TaskId, tail: MemtableTail) {
        self.bytes += tail.bytes;
        match self.tails.entry(task) {
            std::collections::hash_map::Entry::Vacant(vacant) => {
                vacant.insert(tail);
            }
            std::collections::hash_map::Entry::Occupied(mut occupied) => {
                occupied.get_mut().extend(tail.head.epoch, tail.chunks);
            }
        }
    }

    /// Moves a task's chunks up to `seq` into `taken`, after they have been stored permanently. The
    /// caller can then free them outside the lock.
    pub fn take_upto(&mut self, task: TaskId, seq: u64, taken: &mut Vec<Chunk>) {
        let Some(tail) = self.tails.get_mut(&task) else {
            return;
        };
        let before = tail.bytes;
        tail.take_upto(seq, taken);
        self.bytes -= before - tail.bytes;
        if tail.chunks.is_empty() {
            self.tails.remove(&task);
        }
    }

    /// Returns a task's last sequence number and up to `chunks_max` of its newest chunks, oldest
    /// first.
    #[must_use]
    pub fn newest(&self, task: TaskId, chunks_max: usize) -> Option<(u64, Vec<Chunk>)> {
        let tail = self.tails.get(&task)?;
        let skipped = tail.chunks.len().saturating_sub(chunks_max);
        Some((
            tail.head.last_seq,
            tail.chunks.range(skipped..).cloned().collect(),
        ))
    }

    /// Returns the chunks with `after < seq <= upto` that fit into `bytes_max`. The first chunk is
    /// always included.
    #[must_use]
    pub fn read(&self, task: TaskId, after: u64, upto: u64, bytes_max: usize) -> Vec<Chunk> {
        let Some(chunks) = self.tails.get(&task).map(|tail| &tail.chunks) else {
            return Vec::new();
        };

        let begin = chunks.partition_point(|chunk| chunk.seq <= after);
        let mut found = Vec::new();
        extend_within(
            &mut found,
            chunks.range(begin..).take_while(|chunk| chunk.seq <= upto),
            bytes_max,
        );
        found
    }
}

/// Appends chunks from the memtable to chunks from the permanent tables, up to `bytes_max` in
/// total. The first chunk is always included.
#[must_use]
pub fn concat_chunks(mut stored: Vec<Chunk>, in_memory: &[Chunk], bytes_max: usize) -> Vec<Chunk> {
    let last = stored.last().map(|chunk| chunk.seq);
    let next = in_memory.first().map(|chunk| chunk.seq);
    // Add chunks from the memtable only if they directly follow the stored chunks. A gap means that
    // the read from the tables stopped early, because it had reached `bytes_max`.
    if last.is_none_or(|last| next == Some(last + 1)) {
        extend_within(&mut stored, in_memory.iter(), bytes_max);
    }
    stored
}

/// Merges chunks from the permanent tables and from the memtable, and returns the newest ones that
/// fit the limits, oldest first. Because of a concurrent compaction, the two lists may overlap, and
/// `stored` may even be ahead of `in_memory`.
#[must_use]
pub fn newest(
    stored: Vec<Chunk>,
    in_memory: Vec<Chunk>,
    chunks_max: usize,
    bytes_max: usize,
) -> Vec<Chunk> {
    let all: BTreeMap<u64, Chunk> = stored
        .into_iter()
        .chain(in_memory)
        .map(|chunk| (chunk.seq, chunk))
        .collect();
    let mut found: Vec<Chunk> = Vec::new();
    let mut bytes = 0;

    for chunk in all.into_values().rev().take(chunks_max) {
        bytes += chunk.memory_bytes();
        if bytes > bytes_max || found.last().is_some_and(|next| chunk.seq + 1 != next.seq) {
            break;
        }
        found.push(chunk);
    }

    found.reverse();
    found
}

fn extend_within<'a>(
    found: &mut Vec<Chunk>,
    more: impl Iterator<Item = &'a Chunk>,
    bytes_max: usize,
) {
    let mut bytes: usize = found.iter().map(Chunk::memory_bytes).sum();
    for chunk in more {
        bytes += chunk.memory_bytes();
        if bytes > bytes_max && !found.is_empty() {
            break;
        }
        found.push(chunk.clone());
    }
}
