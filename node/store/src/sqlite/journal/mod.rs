//! The chunk journal. Chunks are written twice: first to one journal row per transaction, and
//! later, batched by task, to the table. Appends are scattered over many streams, so a direct
//! insert would dirty a page or two per chunk.
//!
//! The writer owns the [`Journal`]. Within a transaction it only stages what will change;
//! [`Journal::committed`] makes that true in the [`Memtable`], which readers see too. After a
//! transaction that failed, memory is read from the journal again, as at the start
//! ([`Journal::load`]).
//!
//! **Compaction** moves chunks to the table: the tasks of the memtable, sorted as the table is, a
//! slice in each transaction. A slice is at least twice what the transaction appends, so the
//! memtable shrinks whatever the load, and never holds more than its bound and a few transactions.
//! Then the journal rows of before are dropped, a few in each transaction.
//!
//! The second write pays for itself: a direct insert dirties about 8 KiB for a 150-byte chunk,
//! while a compaction writes each page once. A compaction starts at
//! `limits.store_journal_bytes_max`, or after a minute if the node has time. Anything that needs a
//! whole log in the table (opening a stream, ending a task) has the writer move it first.

mod codec;
mod memtable;
mod replay;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use foldhash::fast::RandomState;
use muster_actors::ports::store::{Append, StoreError, StoreResult};
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use parking_lot::Mutex;
use rusqlite::{Connection, params};

use self::memtable::Tail;
pub use self::memtable::{Memtable, joined, newest};
use self::replay::Replay;
pub(crate) use self::replay::replay;
use super::streams;
use crate::append::head::Head;
use crate::append::{BeginTasks, checkpoints};
use crate::damage::Damage;
use crate::sql::sqlite::{Embedded, execute, sql_error};
use crate::sql::{Sql, ready};

/// Minimum size of a compaction slice, measured by [`Chunk::weight`].
const SLICE_BYTES_MIN: usize = 64 * 1024;
/// Capacity of the row buffer that is kept for reuse.
const ROW_KEPT_BYTES: usize = 1024 * 1024;
/// Journal rows deleted per transaction; raised if needed to finish within
/// [`DROP_TRANSACTIONS_MAX`].
const DROP_ROWS: i64 = 64;
/// Bound on the transactions that delete a compaction's journal rows, because the next compaction
/// must wait for them.
const DROP_TRANSACTIONS_MAX: i64 = 16;
/// Appends of this size ([`Append::weight`]) fill whole table pages, so they bypass the journal.
const DIRECT_BYTES: usize = 16 * 1024;

/// The writer's journal state.
pub struct Journal {
    begin_tasks: BeginTasks,
    memtable: Arc<Mutex<Memtable>>,
    /// Bytes of the memtable above which a compaction begins.
    bytes_max: usize,
    staged: Staged,
    compaction: Option<Compaction>,
    /// Id of the oldest row.
    first_row: i64,
    /// Id of the next row.
    next_row: i64,
    /// Bytes of the rows written since the last compaction began.
    bytes_since_compaction: usize,
}

/// Changes to apply to the memtable when the transaction commits.
#[derive(Default)]
struct Staged {
    /// New chunks, which follow those in the memtable, or in the table if the task is settled.
    tails: HashMap<TaskId, Tail, RandomState>,
    /// Tasks whose earlier chunks are all in the table.
    settled: HashSet<TaskId, RandomState>,
    /// Tasks to be settled before the commit, whose chunks are not all in `row`.
    large: HashSet<TaskId>,
    /// Tasks and the last seq the table now has.
    compacted: Vec<(TaskId, u64)>,
    /// The row to be written.
    row: Vec<u8>,
}

/// A compaction under way.
struct Compaction {
    /// Tasks whose chunks are still to be moved, the next one last.
    tasks: Vec<TaskId>,
    /// Exclusive end of the journal rows that can be deleted once the chunks are moved.
    rows_end: i64,
    /// Rows to be dropped by one transaction.
    drop_rows: i64,
}

impl Journal {
    /// Recovers the journal left by the previous run.
    ///
    /// # Errors
    /// The database cannot be read.
    pub fn load(c: &Connection, bytes_max: usize, begin_tasks: BeginTasks) -> StoreResult<Self> {
        let mut journal = Self {
            begin_tasks,
            memtable: Arc::default(),
            bytes_max,
            staged: Staged::default(),
            compaction: None,
            first_row: 1,
            next_row: 1,
            bytes_since_compaction: 0,
        };
        journal.reload(c)?;
        Ok(journal)
    }

    /// Shared with the readers.
    #[must_use]
    pub fn memtable(&self) -> Arc<Mutex<Memtable>> {
        self.memtable.clone()
    }

    /// Rebuilds memory from the journal, because the outcome of a failed commit is unknown.
    ///
    /// # Errors
    /// As [`Self::load`]; memory is as it was before the transaction, and not to be relied on.
    pub fn reload(&mut self, c: &Connection) -> StoreResult<()> {
        self.staged = Staged::default();
        self.compaction = None;
        let Replay {
            memtable,
            rows,
            bytes,
            damage,
        } = replay(c)?;
        damage.into_iter().for_each(Damage::report);

        let rows = rows.unwrap_or(1..1);
        self.first_row = rows.start;
        self.next_row = rows.end;
        self.bytes_since_compaction = bytes;
        *self.memtable.lock() = memtable;
        Ok(())
    }

    /// Appends chunks, unless a newer owner has written or the task has ended.
    ///
    /// # Errors
    /// The append is refused, and has changed nothing.
    pub fn append(&mut self, database: &Embedded, append: Append) -> StoreResult<()> {
        let Some(first) = append.chunks.first() else {
            return Ok(());
        };

        let c = &*database.lock();
        let head = self.head(c, append.task)?;
        let unwritten = Head {
            epoch: append.epoch,
            last_seq: 0,
            closed: false,
        };
        let behind = head.unwrap_or(unwritten);
        if append.epoch < behind.epoch || !behind.admits(&append) {
            return Err(StoreError::Fenced);
        }
        if head.is_none() && streams::is_deleted(c, append.task)? {
            return Err(StoreError::Fenced);
        }

        self.check_keys(database, &append)?;
        let sql = Sql::Sqlite(database);
        if append.saved.is_some()
            && !ready(checkpoints::too_late(&sql, std::slice::from_ref(&append)))?.is_empty()
        {
            return Err(StoreError::Fenced);
        }

        let is_first = head.is_none_or(|head| head.last_seq == 0);
        if is_first || append.begins_task {
            begin(database, &append, is_first, self.begin_tasks)?;
        }
        if append.saved.is_some() {
            ready(checkpoints::save_appended(&sql, &[&append]))?;
        }

        if append.weight() < DIRECT_BYTES {
            codec::encode(
                &mut self.staged.row,
                append.task,
                append.epoch,
                first.seq,
                &append.chunks,
            );
        } else {
            self.staged.large.insert(append.task);
        }

        let tail = self.staged.tails.entry(append.task);
        tail.or_insert_with(|| Tail::behind(behind))
            .extend(append.epoch, append.chunks);
        Ok(())
    }

    /// The head of a task's log, including staged appends; `None` if the log does not exist.
    fn head(&self, c: &Connection, task: TaskId) -> StoreResult<Option<Head>> {
        if let Some(tail) = self.staged.tails.get(&task) {
            return Ok(Some(tail.head()));
        }
        if !self.staged.settled.contains(&task)
            && let Some(tail) = self.memtable.lock().tail(task)
        {
            return Ok(Some(tail.head()));
        }
        streams::head(c, task)
    }

    /// Rejects duplicate idempotency keys: a duplicate means that another writer has taken over the
    /// stream.
    fn check_keys(&self, database: &Embedded, append: &Append) -> StoreResult<()> {
        let mut keys = HashSet::new();
        for key in append
            .chunks
            .iter()
            .filter_map(|chunk| chunk.idempotency_key.as_ref())
        {
            let in_memory = |tail: &Tail| tail.seq_of_key(key).is_some();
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
                && !self.staged.settled.contains(&append.task)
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

    /// Moves all of a task's chunks to the table, including staged ones. An error fails the
    /// transaction.
    pub fn settle(&mut self, database: &Embedded, task: TaskId) -> StoreResult<()> {
        let mut chunks = Vec::new();
        let mut head = None;
        if !self.staged.settled.contains(&task)
            && let Some(tail) = self.memtable.lock().tail(task)
        {
            head = Some(tail.head());
            chunks.extend(tail.chunks().cloned());
        }

        if let Some(tail) = self.staged.tails.remove(&task) {
            head = Some(tail.head());
            chunks.extend(tail.into_chunks());
        }

        self.staged.settled.insert(task);
        let Some(head) = head else { return Ok(()) };

        // A slice of this transaction may have moved some already.
        let stored = streams::head(&database.lock(), task)?.map_or(0, |stored| stored.last_seq);
        chunks.retain(|chunk| chunk.seq > stored);
        streams::store_chunks(database, task, head, &chunks)
    }

    /// Starts a compaction if the memtable exceeds its bound, the journal twice that, or `is_due`
    /// and it is not empty. The journal's size matters because tasks that end are settled early and
    /// leave rows that only a compaction deletes.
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

        // Reverse table order, because tasks are popped from the end.
        tasks.sort_unstable_by(|a, b| b.cmp(a));
        self.bytes_since_compaction = 0;
        let drop_rows = DROP_ROWS.max(rows / DROP_TRANSACTIONS_MAX);
        self.compaction = Some(Compaction {
            tasks,
            rows_end: self.next_row,
            drop_rows,
        });
    }

    /// The ids of its rows.
    #[must_use]
    pub const fn rows(&self) -> std::ops::Range<i64> {
        self.first_row..self.next_row
    }

    #[must_use]
    pub fn is_compacting(&self) -> bool {
        self.compaction.is_some()
    }

    /// Moves the next slice of a running compaction: twice `appended_bytes`, and at least
    /// `SLICE_BYTES_MIN`. An error fails the transaction.
    pub fn compact(&mut self, database: &Embedded, appended_bytes: usize) -> StoreResult<()> {
        let Some(compaction) = &mut self.compaction else {
            return Ok(());
        };

        if compaction.tasks.is_empty() {
            let end = compaction
                .rows_end
                .min(self.first_row + compaction.drop_rows);
            database
                .lock()
                .prepare_cached("DELETE FROM chunk_journal WHERE id < ?1")
                .and_then(|mut s| s.execute([end]))
                .map_err(sql_error)?;

            // Safe before the commit: a failed transaction reloads the journal.
            self.first_row = end;
            if end == compaction.rows_end {
                self.compaction = None;
            }
            return Ok(());
        }

        let slice = slice_of(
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

    /// Writes this transaction's journal row, just before the commit. An error fails the
    /// transaction.
    pub fn write(&mut self, database: &Embedded) -> StoreResult<()> {
        let c = &*database.lock();
        for task in std::mem::take(&mut self.staged.large) {
            self.settle(database, task)?;
        }

        if self.staged.row.is_empty() {
            return Ok(());
        }

        // SQLite rolls back by itself on some errors; the row would then be committed alone.
        if c.is_autocommit() {
            return Err(StoreError::Unavailable(
                "the transaction ended unexpectedly".into(),
            ));
        }

        c.prepare_cached("INSERT INTO chunk_journal (id, data) VALUES (?1, ?2)")
            .and_then(|mut s| s.execute(params![self.next_row, self.staged.row]))
            .map_err(sql_error)?;
        self.next_row += 1;
        self.bytes_since_compaction += self.staged.row.len();
        self.staged.row.clear();
        self.staged.row.shrink_to(ROW_KEPT_BYTES);
        Ok(())
    }

    /// Applies the staged changes to the memtable after a commit.
    pub fn committed(&mut self) {
        let mut moved = Vec::new();
        {
            let mut memtable = self.memtable.lock();
            for (task, seq) in self.staged.compacted.drain(..) {
                memtable.take_upto(task, seq, &mut moved);
            }
            for task in self.staged.settled.drain() {
                memtable.take_upto(task, u64::MAX, &mut moved);
            }
            for (task, tail) in self.staged.tails.drain() {
                memtable.append(task, tail);
            }
        }
        drop(moved);
    }
}

/// One-time row changes for the first append of a stream or task.
fn begin(
    database: &Embedded,
    append: &Append,
    is_first: bool,
    begin_tasks: BeginTasks,
) -> StoreResult<()> {
    let c = &*database.lock();
    execute(c, "SAVEPOINT beginning")?;
    let mut begun = if is_first {
        streams::begin(c, append.task, append.epoch)
    } else {
        Ok(())
    };
    if begun.is_ok() && append.begins_task {
        begun = ready(begin_tasks(
            &Sql::Sqlite(database),
            &[(append.task, append.now)],
        ))
        .and_then(|wrong| {
            wrong
                .get(&append.task)
                .map_or(Ok(()), |status| Err(StoreError::WrongStatus(*status)))
        });
    }

    if begun.is_err() {
        execute(c, "ROLLBACK TO beginning")?;
    }

    execute(c, "RELEASE beginning")?;
    begun
}

/// Takes the next slice of a compaction, with each task's resulting table head. The last task may
/// be taken only in part.
fn slice_of(
    compaction: &mut Compaction,
    memtable: &Memtable,
    bytes_min: usize,
) -> Vec<(TaskId, Head, Vec<Chunk>)> {
    let mut slice = Vec::new();
    let mut bytes = 0;
    while bytes < bytes_min
        && let Some(task) = compaction.tasks.pop()
    {
        // The task may have been settled since the compaction began.
        let Some(tail) = memtable.tail(task) else {
            continue;
        };

        let mut chunks = Vec::new();
        for chunk in tail.chunks() {
            if bytes >= bytes_min {
                compaction.tasks.push(task);
                break;
            }
            bytes += chunk.weight();
            chunks.push(chunk.clone());
        }

        let last_seq = chunks.last().map_or(0, |chunk| chunk.seq);
        slice.push((
            task,
            Head {
                last_seq,
                ..tail.head()
            },
            chunks,
        ));
    }

    slice
}
