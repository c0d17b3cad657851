//! Claims and reads the output streams of tasks. Appending chunks is specific to each database: see
//! [`crate::sqlite::journal`] and [`crate::postgres::appends`].
//!
//! A node *claims* a stream to become its only writer. Each claim gets a higher epoch than the
//! last, so the store can recognise and reject the writes of a former writer.
//!
//! New chunks are first written to a journal, and are later moved to each stream's own rows. With
//! SQLite, the chunks that are still in the journal are read from a copy in memory, the *memtable*.

mod answers;
pub(crate) mod expiry;
pub(crate) mod tickets;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::streams::chunk::Chunk;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::tasks::{reads, stream_output};
use crate::append::AppendReply;
use crate::logs::journals;
use crate::logs::reading::{StreamSnapshot, read_chunks};
use crate::sql::{Dialect, Sql, SqlFailure, transaction, values};
use crate::sqlite::journal::{self, Memtable};
use crate::types::{AppendDone, StreamAppend, StreamHead};
use crate::{Backend, Store, StoreError, StoreResult};

/// Claims a stream with a new epoch, unless its task has ended. Returns the stream's current state.
pub async fn claim(
    sql: &Sql<'_>,
    id: TaskId,
    chunks_max: usize,
    bytes_max: usize,
) -> Result<StreamHead, SqlFailure> {
    if reads::without_input(sql, id).await?.status.is_final() {
        return read_head(sql, id, chunks_max, bytes_max).await;
    }

    let upsert_prefix = |epoch: &str| {
        format!(
            "INSERT INTO streams (task, epoch, first_seq, last_seq) VALUES (?1, {epoch}, 1, 0)
             ON CONFLICT (task) DO UPDATE SET epoch = "
        )
    };

    match sql.dialect() {
        Dialect::Sqlite => {
            let select_epoch = "SELECT value FROM meta WHERE key = 'epoch'";
            let last_epoch = sql
                .optional(select_epoch, &[], |row| row.take::<[u8; 8]>())
                .await?
                .map_or(0, u64::from_be_bytes);
            save_epoch(sql, last_epoch + 1).await?;
            sql.execute(
                &(upsert_prefix("?2") + "excluded.epoch"),
                &values![id, last_epoch + 1],
            )
            .await?;
        }
        // If the stream's row already exists, PostgreSQL locks it before it takes the next epoch
        // from the sequence. Of two concurrent claims, the later one therefore gets the higher
        // epoch.
        Dialect::Postgres => {
            let next_epoch = "nextval('stream_epochs')";
            let claim_unless_in_journal = format!(
                "{}{next_epoch} WHERE streams.journal IS NULL",
                upsert_prefix(next_epoch)
            );
            // A stream is attached to a journal while its new chunks are written there. It must be
            // detached, which moves those chunks to its own rows, before it can be claimed.
            while sql.execute(&claim_unless_in_journal, &values![id]).await? == 0 {
                Box::pin(journals::detach(sql, vec![id])).await?;
            }

            // Another transaction may be ending the task right now. Locking the task's row waits
            // for that transaction, so that `read_head` below sees that the task has ended. The
            // stream's `closed` flag would not be enough: if the stream's row was only just
            // inserted above, the other transaction cannot see that row and will not set the flag.
            sql.lock("SELECT 1 FROM tasks WHERE id = ?1 FOR SHARE", &values![id])
                .await?;
        }
    }

    read_head(sql, id, chunks_max, bytes_max).await
}

/// Records the node to which the stream's producer (the worker that writes it) is connected, so
/// that the stream can move to that node. Returns `false` if the epoch is outdated or the stream is
/// closed.
async fn set_producer_node(
    sql: &Sql<'_>,
    task: TaskId,
    epoch: u64,
    node: &str,
) -> Result<bool, SqlFailure> {
    let update =
        "UPDATE streams SET producer_node = ?3 WHERE task = ?1 AND epoch = ?2 AND NOT closed";
    Ok(sql.execute(update, &values![task, epoch, node]).await? > 0)
}

/// Stores the highest epoch that has been assigned. Only SQLite needs this, because PostgreSQL uses
/// a sequence.
pub async fn save_epoch(sql: &Sql<'_>, epoch: u64) -> Result<(), SqlFailure> {
    let upsert = "INSERT INTO meta (key, value) VALUES ('epoch', ?1) ON CONFLICT (key) DO UPDATE SET value = ?1";
    sql.execute(upsert, &values![&epoch.to_be_bytes()])
        .await
        .map(drop)
}

/// Returns a stream's current state and its newest chunks. With SQLite, the result lacks the chunks
/// that are only in the memtable.
pub async fn read_head(
    sql: &Sql<'_>,
    id: TaskId,
    chunks_max: usize,
    bytes_max: usize,
) -> Result<StreamHead, SqlFailure> {
    let task = reads::without_input(sql, id).await?;
    let log = StreamSnapshot::open(sql, id).await?;
    let epoch = if task.status.is_final() {
        0
    } else {
        log.epoch()
    };

    let newest = Box::pin(log.read_newest(sql, chunks_max, bytes_max)).await?;
    Ok(StreamHead {
        epoch,
        task,
        last_seq: log.last_seq(),
        newest_chunks: newest,
        first_seq: log.first_seq(),
        producer_node: log.producer_node(),
    })
}

impl Store {
    /// Returns the in-memory copy of the chunks that are in SQLite's journal, but have not yet been
    /// moved to their permanent tables. Returns `None` on PostgreSQL.
    fn memtable(&self) -> Option<&Mutex<Memtable>> {
        match &self.database {
            Backend::Embedded(database) => Some(&*database.memtable),
            Backend::Postgres(_) => None,
        }
    }

    /// Makes the caller the stream's owner. The claim takes effect after all appends that were
    /// already submitted to this store. Returns the stream's head, with the newest chunks that fit
    /// the limits.
    ///
    /// The new epoch is higher than all earlier epochs in the database. From now on, writes with
    /// older epochs are rejected, even if the new owner never writes. The stream of an ended task
    /// is read-only, so it is not claimed and its epoch is 0.
    pub async fn claim_stream(
        &self,
        task: TaskId,
        chunks_max: usize,
        bytes_max: usize,
    ) -> StoreResult<StreamHead> {
        // Avoid a write for unknown or finished tasks.
        if self.task_without_input(task).await?.status.is_final() {
            return self.stream_head(task, chunks_max, bytes_max).await;
        }

        // The stream's previous writer may have just crashed and left appends in the queue. This
        // write runs after those appends, so the result includes their chunks.
        self.write_stream(
            task,
            transaction!(|sql| claim(sql, task, chunks_max, bytes_max).await),
        )
        .await
    }

    /// Reads a stream's head without claiming it.
    pub async fn stream_head(
        &self,
        task: TaskId,
        chunks_max: usize,
        bytes_max: usize,
    ) -> StoreResult<StreamHead> {
        // Read the memtable before the table, so that a chunk which moves to the table in between
        // is not missed.
        let memtable_chunks = self
            .memtable()
            .and_then(|memtable| memtable.lock().newest(task, chunks_max));
        let mut stream_head = self
            .read_shared(transaction!(|sql| read_head(
                sql, task, chunks_max, bytes_max
            )
            .await))
            .await?;

        if let Some((last_seq, memtable_chunks)) = memtable_chunks {
            stream_head.last_seq = stream_head.last_seq.max(last_seq);
            stream_head.newest_chunks = journal::newest(
                stream_head.newest_chunks,
                memtable_chunks,
                chunks_max,
                bytes_max,
            );
        }
        Ok(stream_head)
    }

    /// Records which node should own a stream. The record is written after the current owner's
    /// pending appends. Returns `false` and changes nothing if the epoch is outdated or the stream
    /// is closed.
    pub async fn set_producer_node(
        &self,
        task: TaskId,
        epoch: u64,
        node: SmolStr,
    ) -> StoreResult<bool> {
        self.write_stream(
            task,
            transaction!(|sql| set_producer_node(sql, task, epoch, &node).await),
        )
        .await
    }

    pub async fn producer_node(&self, task: TaskId) -> StoreResult<Option<SmolStr>> {
        const QUERY: &str =
            "SELECT producer_node FROM streams WHERE task = ?1 AND producer_node IS NOT NULL";
        self.read_shared(transaction!(|sql| sql
            .optional(QUERY, &values![task], |row| row.take())
            .await))
            .await
    }

    /// Queues an append, and waits only for capacity in the queue. `done` is called once the chunks
    /// are durable. For each task, the `done` callbacks run in the order in which the appends were
    /// submitted.
    pub async fn append_chunks(&self, append: StreamAppend, done: AppendDone) {
        let done_with_metrics: AppendDone =
            Box::new(move |result: StoreResult<()>| done(result.inspect_err(StoreError::count)));
        let done = AppendReply::to(done_with_metrics);
        match &self.database {
            Backend::Embedded(database) => database.append(append, done).await,
            Backend::Postgres(database) => database.appends.append(append, done).await,
        }
    }

    /// Returns the chunks with `after < seq <= upto`, oldest first, up to about `bytes_max` bytes.
    /// Returns at least one chunk if any exists.
    pub async fn read_chunks(
        &self,
        task: TaskId,
        after: u64,
        upto: u64,
        bytes_max: usize,
    ) -> StoreResult<Vec<Chunk>> {
        // Read the memtable before the table. In the other order, a chunk that moves to the table
        // between the two reads would be missed.
        let memtable_chunks = self
            .memtable()
            .map(|memtable| memtable.lock().read(task, after, upto, bytes_max));
        let memtable_chunks = memtable_chunks.unwrap_or_default();
        let last_seq_from_table = match memtable_chunks.first() {
            Some(first) if first.seq == after + 1 => return Ok(memtable_chunks),
            Some(first) => first.seq - 1,
            None => upto,
        };

        let stored = self
            .read(transaction!(|sql| read_chunks(
                sql,
                task,
                after,
                last_seq_from_table,
                bytes_max
            )
            .await))
            .await?;
        Ok(journal::concat_chunks(stored, &memtable_chunks, bytes_max))
    }

    /// Looks up the sequence numbers of chunks by idempotency key. Unknown keys are omitted.
    pub async fn seqs_of_keys(
        &self,
        task: TaskId,
        keys: &[SmolStr],
    ) -> StoreResult<Vec<(SmolStr, u64)>> {
        if let Backend::Postgres(database) = &self.database
            && database.appends.lacks_keys(task, keys)
        {
            return Ok(Vec::new());
        }

        let mut found: Vec<(SmolStr, u64)> = Vec::new();
        if let Some(memtable) = self.memtable() {
            let memtable = memtable.lock();
            if let Some(tail) = memtable.tail(task) {
                for key in keys {
                    if let Some(seq) = tail.seq_of_key(key) {
                        found.push((key.clone(), seq));
                    }
                }
            }
        }

        let is_found = |key: &&SmolStr| found.iter().any(|(found_key, _)| found_key == *key);
        let missing_keys: Vec<SmolStr> =
            keys.iter().filter(|key| !is_found(key)).cloned().collect();
        if !missing_keys.is_empty() {
            found.extend(
                self.read_shared(transaction!(|sql| stream_output::seqs_of_keys(
                    sql,
                    task,
                    &missing_keys
                )
                .await))
                    .await?,
            );
        }

        found.sort_by_key(|(found, _)| keys.iter().position(|key| key == found));
        Ok(found)
    }

    /// Deletes about `rows_max` chunks of tasks that ended before `ended_before`, starting with
    /// each task's oldest chunks. Returns the number deleted, which is 0 when none is left.
    ///
    /// If a task has completed without a result, up to `answer_bytes_max` of its text becomes its
    /// result.
    pub async fn purge_streams(
        &self,
        ended_before: Timestamp,
        rows_max: usize,
        answer_bytes_max: usize,
    ) -> StoreResult<usize> {
        self.write(transaction!(|sql| expiry::purge(
            sql,
            ended_before,
            rows_max,
            answer_bytes_max
        )
        .await))
            .await
    }
}
