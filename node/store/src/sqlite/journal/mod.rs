//! The embedded store's journal for stream chunks. Each chunk is written twice. First, all new
//! chunks of a transaction go into one row of the journal table. Later, they are moved to their
//! permanent tables, grouped by task. Writing twice is cheaper than inserting the chunks directly,
//! because they belong to many different streams. Each direct insert would dirty a page or two,
//! about 8 KiB for a 150-byte chunk. Moving many chunks together writes each page only once.
//!
//! The writer thread owns the [`ChunkJournal`]. Readers use the [`Memtable`], an in-memory copy of
//! the journal. During a transaction, the journal only collects its changes, which is called
//! *staging*. After the commit, [`ChunkJournal::apply_committed`] applies the staged changes to the
//! memtable. After a failed transaction, the memtable is rebuilt from the journal table, as it is
//! at startup ([`ChunkJournal::load`]).
//!
//! Moving the chunks to the permanent tables is called *compaction*. A compaction goes through the
//! memtable's tasks in the order of the tables' key, and is spread over many transactions. Each
//! transaction moves at least twice as many bytes as it appends. The memtable therefore shrinks
//! under any load. Once all chunks have been moved, the old journal rows are deleted, a few in each
//! transaction and faster than new rows arrive.
//!
//! A compaction starts when the memtable reaches `limits.store_journal_bytes_max`, or after a
//! minute if the writer is idle. Some operations, such as opening a stream or ending a task, need
//! all of a task's chunks in the permanent tables. They first have the writer move that task's
//! chunks, which is called a *flush*.

mod codec;
mod memtable;
mod replay;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use foldhash::fast::RandomState;
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use parking_lot::Mutex;
use rusqlite::{Connection, params};

use self::memtable::MemtableTail;
pub use self::memtable::{Memtable, concat_chunks, newest};
use self::replay::ReplayedJournal;
pub(crate) use self::replay::replay;
use super::streams;
use crate::append::checkpoints;
use crate::append::head::StoredStreamHead;
use crate::sql::sqlite::{SqliteConnection, sql_error};
use crate::sql::{Sql, ready};
use crate::types::StreamAppend;
use crate::{StoreError, StoreResult};

/// Minimum size of a compaction slice, measured by [`Chunk::memory_bytes`].
const SLICE_BYTES_MIN: usize = 64 * 1024;
/// The capacity that the row buffer retains between transactions.
const ROW_BUFFER_RETAINED_BYTES: usize = 1024 * 1024;
/// The size of the journal rows that one transaction deletes. SQLite overwrites deleted rows, so a
/// large deletion would delay other writes as much as a large insertion.
const DELETE_BYTES_MIN: usize = 512 * 1024;
/// A transaction deletes at least this many times as many bytes as it appends. The next compaction
/// cannot start until the rows are gone, so this limits how far the memtable grows meanwhile.
const DELETED_PER_APPENDED_BYTE: usize = 4;
/// An append of at least this size ([`StreamAppend::weight`]) fills entire table pages, so it
/// bypasses the journal.
const BYPASS_JOURNAL_BYTES: usize = 16 * 1024;

/// The writer's journal state.
pub struct ChunkJournal {
    memtable: Arc<Mutex<Memtable>>,
    /// The memtable size above which a compaction begins.
    bytes_max: usize,
    staged: StagedChanges,
    compaction: Option<Compaction>,
    /// The id of the oldest journal row.
    first_row: i64,
    /// The id of the next journal row.
    next_row: i64,
    /// Bytes of the rows written since the last compaction began.
    bytes_since_compaction: usize,
}

/// Changes to apply to the memtable when the transaction commits.
#[derive(Default)]
struct StagedChanges {
    /// The chunks that this transaction has appended, by task. They continue from the task's
    /// earlier chunks, which are either in the memtable or in the permanent tables.
    tails: HashMap<TaskId, MemtableTail, RandomState>,
    /// Tasks whose earlier chunks have all been moved to the permanent tables.
    flushed: HashSet<TaskId, RandomState>,
    /// Tasks with a large append that was not written to `row`. Their chunks must be moved to the
    /// permanent tables before the commit.
    with_large_appends: HashSet<TaskId>,
    /// The tasks whose chunks the compaction has moved in this transaction, each with the sequence
    /// number of the last moved chunk.
    compacted: Vec<(TaskId, u64)>,
    /// The encoded journal row that this transaction will insert.
    row: Vec<u8>,
}

/// A compaction in progress.
struct Compaction {
    /// The tasks whose chunks still have to be moved. The next task is at the end.
    tasks: Vec<TaskId>,
    /// Once the compaction has moved all its chunks, it deletes the journal rows with ids below
    /// this value.
    rows_end: i64,
    /// The average size of those rows, which is at least 1.
    row_bytes: usize,
}

impl ChunkJournal {
    /// Recovers the journal left by the previous run.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub fn load(connection: &Connection, bytes_max: usize) -> StoreResult<Self> {
        let mut journal = Self {
            memtable: Arc::default(),
            bytes_max,
            staged: StagedChanges::default(),
            compaction: None,
            first_row: 1,
            next_row: 1,
            bytes_since_compaction: 0,
        };
        journal.reload(connection)?;
        Ok(journal)
    }

    /// Returns the memtable, which is shared with the readers.
    #[must_use]
    pub fn memtable(&self) -> Arc<Mutex<Memtable>> {
        self.memtable.clone()
    }

    /// Rebuilds the memtable from the journal table. This is needed after a failed commit, whose
    /// outcome is unknown.
    ///
    /// # Errors
    /// Fails if the database cannot be read. The memtable may then be out of date.
    pub fn reload(&mut self, connection: &Connection) -> StoreResult<()> {
        self.staged = StagedChanges::default();
        self.compaction = None;
        let ReplayedJournal {
            memtable,
            rows,
            bytes,
            damage,
        } = replay(connection)?;
        for damaged_rows in damage {
            damaged_rows.report();
        }

        let rows = rows.unwrap_or(1..1);
        self.first_row = rows.start;
        self.next_row = rows.end;
        self.bytes_since_compaction = bytes;
        *self.memtable.lock() = memtable;
        Ok(())
    }

    /// Appends chunks, unless a newer owner has written to the stream or the task has ended.
    ///
    /// # Errors
    /// Fails if the append is rejected, in which case nothing has changed.
    pub fn append(&mut self, database: &SqliteConnection, append: StreamAppend) -> StoreResult<()> {
        let Some(first) = append.chunks.first() else {
            return Ok(());
        };

        let connection = &*database.lock();
        let head = self.head(connection, append.task)?;
        let empty_head = StoredStreamHead {
            epoch: append.epoch,
            last_seq: 0,
            closed: false,
        };
        let current_head = head.unwrap_or(empty_head);
        // The epoch increases whenever the stream gets a new owner, so a lower epoch belongs to a
        // former owner. `admits` checks that the stream is open and that the chunks continue it
        // without a gap.
        if append.epoch < current_head.epoch || !current_head.admits(&append) {
            return Err(StoreError::Fenced);
        }
        // A stream without a row was not closed when its task ended.
        if head.is_none() && !streams::is_task_open(connection, append.task)? {
            return Err(StoreError::Fenced);
        }

        self.check_keys(database, &append)?;
        let sql = Sql::Sqlite(database);
        // Reject step records and checkpoints from a worker that no longer holds the task.
        if append.step_data.is_some()
            && !ready(checkpoints::tasks_with_ended_claims(
                &sql,
                std::slice::from_ref(&append),
            ))?
            .is_empty()
        {
            return Err(StoreError::Fenced);
        }

        if current_head.last_seq == 0 {
            streams::create_stream(connection, append.task, append.epoch)?;
        }
        if append.step_data.is_some() {
            ready(checkpoints::save_appended(&sql, &[&append]))?;
        }

        if append.weight() < BYPASS_JOURNAL_BYTES {
            codec::encode(
                &mut self.staged.row,
                append.task,
                append.epoch,
                first.seq,
                &append.chunks,
            );
        } else {
            self.staged.with_large_appends.insert(append.task);
        }

        let tail = self.staged.tails.entry(append.task);
        tail.or_insert_with(|| MemtableTail::starting_after(current_head))
            .extend(append.epoch, append.chunks);
        Ok(())
    }

    /// Returns the end of a task's stream, including staged appends, or `None` if the stream does
    /// not exist.
    fn head(&self, connection: &Connection, task: TaskId) -> StoreResult<Option<StoredStreamHead>> {
        if let Some(tail) = self.staged.tails.get(&task) {
            return Ok(Some(tail.head()));
        }
        if !self.staged.flushed.contains(&task)
            && let Some(tail) = self.memtable.lock().tail(task)
        {
            return Ok(Some(tail.head()));
        }
        streams::read_head(connection, task)
    }

    /// Rejects an append that reuses one of the stream's idempotency keys. Such a duplicate means
    /// that another writer has taken over the stream.
    fn check_keys(&self, database: &SqliteConnection, append: &StreamAppend) -> StoreResult<()> {
        let mut keys = HashSet::new();
        for key in append
            .chunks
            .iter()
            .filter_map(|chunk| chunk.idempotency_key.as_ref())
        {
            let in_memory = |tail: &MemtableTail| tail.seq_of_key(key).is_some();
            if !keys.insert(key)
                || self.staged.tails.get(&append.task).is_some_and(in_memory)
                || self
                    .memtable
                    .lock()
                    .tail(append.task)
                    .is_some_and(in_memory)
            {
                return Err(StoreError::Fenced);
            }
        }

        let is_all_in_memory = || {
            self.memtable
                .lock()
                .tail(append.task)
                .and_then(|tail| tail.chunks().next())
                .is_some_and(|first| first.seq == 1)
                && !self.staged.flushed.contains(&append.task)
        };
        if keys.is_empty() || is_all_in_memory() {
            return Ok(());
        }

        let keys: Vec<&str> = keys.into_iter().map(|key| key.as_str()).collect();
        if streams::has_any_key(database, append.task, &keys)? {
            Err(StoreError::Fenced)
        } else {
            Ok(())
        }
    }

    /// Moves all of a task's chunks to the permanent tables, including staged chunks. After an
    /// error, the transaction must be rolled back.
    pub fn flush_task(&mut self, database: &SqliteConnection, task: TaskId) -> StoreResult<()> {
        let mut chunks = Vec::new();
        let mut head = None;
        if !self.staged.flushed.contains(&task)
            && let Some(tail) = self.memtable.lock().tail(task)
        {
            head = Some(tail.head());
            chunks.extend(tail.chunks().cloned());
        }

        if let Some(tail) = self.staged.tails.remove(&task) {
            head = Some(tail.head());
            chunks.extend(tail.into_chunks());
        }

        self.staged.flushed.insert(task);
        let Some(head) = head else { return Ok(()) };

        // A compaction in this transaction may already have moved some of the chunks.
        let stored_seq =
            streams::read_head(&database.lock(), task)?.map_or(0, |head| head.last_seq);
        chunks.retain(|chunk| chunk.seq > stored_seq);
        streams::store_chunks(database, task, head, &chunks)
    }

    /// Starts a compaction if the memtable exceeds its limit, or if the journal table exceeds twice
    /// that limit. With `is_due`, any journal that is not empty is compacted.
    ///
    /// The table needs its own check, because it can outgrow the memtable. When a task ends, its
    /// chunks are removed from the memtable at once, but they stay in the table until the next
    /// compaction.
    pub fn begin_compaction(&mut self, is_due: bool) {
        if self.compaction.is_some() {
            return;
        }

        let rows = self.next_row - self.first_row;
        let mut tasks = {
            let memtable = self.memtable.lock();
            let is_due = is_due && (rows > 0 || !memtable.is_empty());
            let is_full = memtable.bytes() > self.bytes_max
                || self.bytes_since_compaction > self.bytes_max.saturating_mul(2);
            if !is_full && !is_due {
                return;
            }
            memtable.tasks()
        };

        // Sort in descending order. Tasks are popped from the end, so they are then compacted in
        // the order of the table's key.
        tasks.sort_unstable_by(|a, b| b.cmp(a));

        let journal_bytes = std::mem::take(&mut self.bytes_since_compaction);
        let row_count = usize::try_from(rows).unwrap_or(usize::MAX);
        self.compaction = Some(Compaction {
            tasks,
            rows_end: self.next_row,
            row_bytes: journal_bytes / row_count.max(1) + 1,
        });
    }

    /// Returns the ids of the journal's rows.
    #[must_use]
    pub const fn row_ids(&self) -> std::ops::Range<i64> {
        self.first_row..self.next_row
    }

    #[must_use]
    pub fn is_compacting(&self) -> bool {
        self.compaction.is_some()
    }

    /// Moves the next batch of chunks from the journal to the permanent tables. To keep up with new
    /// chunks, it moves twice as many bytes as this transaction has appended (`appended_bytes`),
    /// and at least `SLICE_BYTES_MIN`. After an error, the transaction must be rolled back.
    pub fn compact(
        &mut self,
        database: &SqliteConnection,
        appended_bytes: usize,
    ) -> StoreResult<()> {
        let Some(compaction) = &mut self.compaction else {
            return Ok(());
        };

        if compaction.tasks.is_empty() {
            let bytes =
                DELETE_BYTES_MIN.max(appended_bytes.saturating_mul(DELETED_PER_APPENDED_BYTE));
            let rows = i64::try_from(bytes.div_ceil(compaction.row_bytes)).unwrap_or(i64::MAX);
            let end = compaction.rows_end.min(self.first_row.saturating_add(rows));
            database
                .lock()
                .prepare_cached("DELETE FROM chunk_journal WHERE id < ?1")
                .and_then(|mut statement| statement.execute([end]))
                .map_err(sql_error)?;

            // `first_row` can be updated before the commit, because it is reloaded from the
            // database if the transaction fails.
            self.first_row = end;
            if end == compaction.rows_end {
                self.compaction = None;
            }
            return Ok(());
        }

        let slice = take_slice(
            compaction,
            &self.memtable.lock(),
            SLICE_BYTES_MIN.max(appended_bytes * 2),
        );

        for (task, head, chunks) in slice {
            streams::store_chunks(database, task, head, &chunks)?;
            self.staged.compacted.push((task, head.last_seq));
        }
        Ok(())
    }

    /// Writes this transaction's journal row, just before the commit. After an error, the
    /// transaction must be rolled back.
    pub fn write_row(&mut self, database: &SqliteConnection) -> StoreResult<()> {
        let connection = &*database.lock();
        for task in std::mem::take(&mut self.staged.with_large_appends) {
            self.flush_task(database, task)?;
        }

        if self.staged.row.is_empty() {
            return Ok(());
        }

        // Check that the transaction is still open, because SQLite rolls back automatically on some
        // errors. The row would otherwise be committed without the rest of the transaction.
        if connection.is_autocommit() {
            return Err(StoreError::Unavailable(
                "the transaction ended unexpectedly".into(),
            ));
        }

        connection
            .prepare_cached("INSERT INTO chunk_journal (id, data) VALUES (?1, ?2)")
            .and_then(|mut statement| statement.execute(params![self.next_row, self.staged.row]))
            .map_err(sql_error)?;
        self.next_row += 1;
        self.bytes_since_compaction += self.staged.row.len();
        self.staged.row.clear();
        self.staged.row.shrink_to(ROW_BUFFER_RETAINED_BYTES);
        Ok(())
    }

    /// Applies the staged changes to the memtable after a commit.
    pub fn apply_committed(&mut self) {
        let mut moved = Vec::new();
        {
            let mut memtable = self.memtable.lock();
            for (task, seq) in self.staged.compacted.drain(..) {
                memtable.take_upto(task, seq, &mut moved);
            }
            for task in self.staged.flushed.drain() {
                memtable.take_upto(task, u64::MAX, &mut moved);
            }
            for (task, tail) in self.staged.tails.drain() {
                memtable.append(task, tail);
            }
        }
        // The chunks are freed only after the lock has been released.
        drop(moved);
    }
}

/// Selects the next chunks that a compaction moves from the journal to the permanent tables. Each
/// entry has a task, the new end of its stored stream, and its chunks. The last entry may have only
/// some of its task's chunks.
fn take_slice(
    compaction: &mut Compaction,
    memtable: &Memtable,
    bytes_min: usize,
) -> Vec<(TaskId, StoredStreamHead, Vec<Chunk>)> {
    let mut slice = Vec::new();
    let mut bytes = 0;
    while bytes < bytes_min
        && let Some(task) = compaction.tasks.pop()
    {
        // The task may have been flushed since the compaction began.
        let Some(tail) = memtable.tail(task) else {
            continue;
        };

        let mut chunks = Vec::new();
        for chunk in tail.chunks() {
            if bytes >= bytes_min {
                compaction.tasks.push(task);
                break;
            }
            bytes += chunk.memory_bytes();
            chunks.push(chunk.clone());
        }

        let last_seq = chunks.last().map_or(0, |chunk| chunk.seq);
        slice.push((
            task,
            StoredStreamHead {
                last_seq,
                ..tail.head()
            },
            chunks,
        ));
    }

    slice
}
