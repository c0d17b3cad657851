//! Task streams: claims, reads and purging. Appends are specific to the engine: see [`crate::sqlite::journal`] and
//! [`crate::postgres::appends`].

use async_trait::async_trait;
use muster_actors::ports::store::{Append, AppendDone, StoreResult, StreamHead, StreamStore, TaskStore};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::streams::fold::Fold;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::task_channels;
use crate::append::AppendReply;
use crate::append::head::Head;
use crate::sql::pages::whole;
use crate::sql::{Dialect, Failure, Row, Sql, Value, values};
use crate::sqlite::journal;
use crate::sqlite::journal::Memtable;
use crate::{Database, SqlStore};

/// Locks a stream's row and returns its head; `None` if it was never claimed.
pub async fn lock(sql: &Sql<'_>, task: TaskId) -> Result<Option<Head>, Failure> {
    let query = "SELECT epoch, last_seq, closed FROM streams WHERE task = ?1 FOR NO KEY UPDATE";
    let read =
        |row: &mut Row<'_>| Ok(Head { epoch: row.take()?, last_seq: row.take()?, closed: row.take()? });
    sql.optional(query, &values![task], read).await
}

/// Claims a stream, unless its task has ended. Its epoch is higher than any before.
pub async fn claim(
    sql: &Sql<'_>,
    id: TaskId,
    chunks_max: usize,
    bytes_max: usize,
) -> Result<StreamHead, Failure> {
    if super::task_sizes::without_input(sql, id).await?.status.is_final() {
        return head(sql, id, chunks_max, bytes_max).await;
    }
    let claim = |epoch: &str| {
        format!(
            "INSERT INTO streams (task, epoch, first_seq, last_seq) VALUES (?1, {epoch}, 1, 0)
             ON CONFLICT (task) DO UPDATE SET epoch = "
        )
    };
    match sql.dialect() {
        Dialect::Sqlite => {
            let last = "SELECT value FROM meta WHERE key = 'epoch'";
            let last =
                sql.optional(last, &[], |row| row.take::<[u8; 8]>()).await?.map_or(0, u64::from_be_bytes);
            save_epoch(sql, last + 1).await?;
            sql.execute(&(claim("?2") + "excluded.epoch"), &values![id, last + 1]).await?;
        }
        // On conflict the row is locked before the epoch is drawn, so the later claim gets the higher epoch.
        Dialect::Postgres => {
            let next = "nextval('stream_epochs')";
            sql.execute(&(claim(next) + next), &values![id]).await?;
            // A batch that is ending the task cannot close a row that is new. Wait for it, so that the head shows the end.
            sql.exists("SELECT 1 FROM tasks WHERE id = ?1 FOR SHARE", &values![id]).await?;
        }
    }
    head(sql, id, chunks_max, bytes_max).await
}

/// Notes the embedded store's highest epoch.
pub async fn save_epoch(sql: &Sql<'_>, epoch: u64) -> Result<(), Failure> {
    let note =
        "INSERT INTO meta (key, value) VALUES ('epoch', ?1) ON CONFLICT (key) DO UPDATE SET value = ?1";
    sql.execute(note, &values![&epoch.to_be_bytes()]).await.map(drop)
}

/// A stream's head and newest chunks, from the tables only.
pub async fn head(
    sql: &Sql<'_>,
    id: TaskId,
    chunks_max: usize,
    bytes_max: usize,
) -> Result<StreamHead, Failure> {
    let task = super::task_sizes::without_input(sql, id).await?;
    let query = "SELECT epoch, first_seq, last_seq FROM streams WHERE task = ?1";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?, row.take()?));
    let (epoch, first_seq, last_seq) = sql.optional(query, &values![id], read).await?.unwrap_or((0, 1, 0));
    let epoch = if task.status.is_final() { 0 } else { epoch };
    let mut newest = Vec::new();
    if chunks_max > 0 && bytes_max > 0 {
        // Bounded by the seq just read, because more may have been appended since.
        let condition = "seq <= ?2 ORDER BY seq DESC LIMIT ?3";
        newest = chunks(sql, condition, Vec::from(values![id, last_seq, chunks_max]), bytes_max).await?;
        if newest.first().is_some_and(|chunk| chunk.weight() > bytes_max) {
            newest.clear();
        }
        newest.reverse();
    }
    Ok(StreamHead { epoch, task, last_seq, newest, first_seq })
}

/// [`Chunk::weight`] in SQL. `octet_length` does not need to read the values.
const WEIGHT: &str = "octet_length(body) + coalesce(octet_length(key), 0) + 128";

/// A task's chunks up to `bytes_max`, but at least one. The task id is the first of `values`.
async fn chunks(
    sql: &Sql<'_>,
    condition: &str,
    mut values: Vec<Value<'_>>,
    bytes_max: usize,
) -> Result<Vec<Chunk>, Failure> {
    let wanted = format!("FROM chunks WHERE task = ?1 AND {condition}");
    let query = match sql.dialect() {
        // SQLite reads rows lazily, so the query needs no byte limit.
        Dialect::Sqlite => format!("SELECT seq, body, key {wanted}"),
        Dialect::Postgres => {
            values.push(bytes_max.into());
            let order = if condition.contains("DESC") { "seq DESC" } else { "seq" };
            format!(
                "SELECT seq, body, key FROM (
                    SELECT seq, body, key, {WEIGHT} AS weight, sum({WEIGHT}) OVER (ORDER BY {order}) AS bytes
                    FROM (SELECT seq, body, key {wanted}) x) y
                 WHERE bytes <= ?{} OR bytes = weight ORDER BY {order}",
                values.len()
            )
        }
    };
    let read =
        |row: &mut Row<'_>| Ok(Chunk { seq: row.take()?, body: row.take()?, idempotency_key: row.take()? });
    sql.within(&query, &values, read, Chunk::weight, bytes_max).await
}

/// Chunks of the table with `after < seq <= upto`.
pub async fn read_chunks(
    sql: &Sql<'_>,
    task: TaskId,
    after: u64,
    upto: u64,
    bytes_max: usize,
) -> Result<Vec<Chunk>, Failure> {
    // Every chunk weighs at least 128 bytes.
    let rows_max = whole(bytes_max / 128).saturating_add(1);
    let condition = "seq > ?2 AND seq <= ?3 ORDER BY seq LIMIT ?4";
    chunks(sql, condition, Vec::from(values![task, after, upto, rows_max]), bytes_max).await
}

/// Visits all chunks of the table, a few in memory at a time.
pub async fn each_chunk(sql: &Sql<'_>, task: TaskId, mut visit: impl FnMut(&Chunk)) -> Result<(), Failure> {
    const BYTES_AT_ONCE: usize = 1024 * 1024;
    let mut after = 0;
    loop {
        let chunks = read_chunks(sql, task, after, u64::MAX, BYTES_AT_ONCE).await?;
        let Some(last) = chunks.last() else { return Ok(()) };
        after = last.seq;
        chunks.iter().for_each(&mut visit);
    }
}

pub async fn fold(sql: &Sql<'_>, task: TaskId) -> Result<Fold, Failure> {
    let mut fold = Fold::default();
    each_chunk(sql, task, |chunk| fold.add(chunk)).await?;
    Ok(fold)
}

/// The seq of each idempotency key's chunk, in the order of `keys`.
pub async fn seqs_of_keys(
    sql: &Sql<'_>,
    task: TaskId,
    keys: &[SmolStr],
) -> Result<Vec<(SmolStr, u64)>, Failure> {
    let asked = [task.into(), Value::Texts(keys.iter().map(SmolStr::as_str).collect())];
    let query = "SELECT key, seq FROM chunks WHERE task = ?1 AND key = ANY(?2) AND key IS NOT NULL";
    let mut found = sql.many(query, &asked, |row| Ok((row.take()?, row.take()?))).await?;
    found.sort_by_key(|(found, _): &(SmolStr, u64)| keys.iter().position(|key| key == found));
    Ok(found)
}

/// Deletes a bounded number of chunks of one task that ended before the cutoff; returns the count.
pub async fn purge(sql: &Sql<'_>, ended_before: Timestamp, rows_max: usize) -> Result<usize, Failure> {
    // Nodes that purge concurrently each take a different task.
    let due =
        "SELECT id FROM tasks WHERE has_chunks = true AND ended_at IS NOT NULL AND ended_at < ?1 LIMIT 1
        FOR NO KEY UPDATE SKIP LOCKED";
    let Some(task) = sql.optional(due, &values![ended_before], |row| row.take::<TaskId>()).await? else {
        return Ok(0);
    };
    super::conversations::history::preserve(sql, task).await?;
    sql.execute("DELETE FROM worker_checkpoints WHERE task = ?1", &values![task]).await?;
    // Report progress even for an empty stream, so that the caller continues with the next.
    Ok(drop_chunks(sql, task, rows_max).await?.max(1))
}

/// Deletes a bounded number of an ended task's chunks, oldest first; returns the count.
pub async fn drop_chunks(sql: &Sql<'_>, task: TaskId, rows_max: usize) -> Result<usize, Failure> {
    let drop = "DELETE FROM chunks WHERE task = ?1 AND seq < coalesce(
        (SELECT seq FROM chunks WHERE task = ?1 ORDER BY seq LIMIT 1 OFFSET ?2), 9223372036854775807)";
    let dropped = sql.execute(drop, &values![task, rows_max]).await?;
    let dropped = dropped + task_channels::purge(sql, task).await?;
    for note in [
        "UPDATE streams SET first_seq = coalesce((SELECT min(seq) FROM chunks WHERE task = ?1), last_seq + 1)
         WHERE task = ?1",
        "UPDATE tasks SET has_chunks = EXISTS (SELECT 1 FROM chunks WHERE task = ?1)
            OR EXISTS (SELECT 1 FROM task_channel_chunks WHERE task = ?1) WHERE id = ?1",
    ] {
        sql.execute(note, &values![task]).await?;
    }
    Ok(dropped)
}

impl SqlStore {
    /// Chunks of the embedded store that are durable but not in their table yet.
    fn memtable(&self) -> Option<&Mutex<Memtable>> {
        match &self.database {
            Database::Embedded(database) => Some(&*database.memtable),
            Database::Postgres(_) => None,
        }
    }
}

#[async_trait]
impl StreamStore for SqlStore {
    async fn claim_stream(
        &self,
        task: TaskId,
        chunks_max: usize,
        bytes_max: usize,
    ) -> StoreResult<StreamHead> {
        // Avoid a write for unknown or finished tasks.
        if self.task_without_input(task).await?.status.is_final() {
            return self.stream_head(task, chunks_max, bytes_max).await;
        }
        // Ordered after queued appends, so that those of a stream actor that just crashed are included.
        self.write_settled(task, async move |sql| claim(sql, task, chunks_max, bytes_max).await).await
    }

    async fn stream_head(
        &self,
        task: TaskId,
        chunks_max: usize,
        bytes_max: usize,
    ) -> StoreResult<StreamHead> {
        // Read the memtable first, as in `read_chunks`.
        let fresh = self.memtable().and_then(|memtable| memtable.lock().newest(task, chunks_max));
        let mut found = self.read(async move |sql| head(sql, task, chunks_max, bytes_max).await).await?;
        if let Some((last_seq, fresh)) = fresh {
            found.last_seq = found.last_seq.max(last_seq);
            found.newest = journal::newest(found.newest, fresh, chunks_max, bytes_max);
        }
        Ok(found)
    }

    async fn append_chunks(&self, append: Append, done: AppendDone) {
        let done = AppendReply::to(done);
        match &self.database {
            Database::Embedded(database) => database.append(append, done).await,
            Database::Postgres(database) => database.appends.append(append, done).await,
        }
    }

    async fn read_chunks(
        &self,
        task: TaskId,
        after: u64,
        upto: u64,
        bytes_max: usize,
    ) -> StoreResult<Vec<Chunk>> {
        // Read the memtable before the table, so that a concurrent fold cannot hide a chunk.
        let fresh = self.memtable().map(|memtable| memtable.lock().read(task, after, upto, bytes_max));
        let fresh = fresh.unwrap_or_default();
        let before = match fresh.first() {
            Some(first) if first.seq == after + 1 => return Ok(fresh),
            Some(first) => first.seq - 1,
            None => upto,
        };
        let stored =
            self.read(async move |sql| read_chunks(sql, task, after, before, bytes_max).await).await?;
        Ok(journal::joined(stored, &fresh, bytes_max))
    }

    async fn seqs_of_keys(&self, task: TaskId, keys: &[SmolStr]) -> StoreResult<Vec<(SmolStr, u64)>> {
        let mut found: Vec<(SmolStr, u64)> = self.memtable().map_or_else(Vec::new, |memtable| {
            let memtable = memtable.lock();
            let tail = memtable.tail(task);
            keys.iter().filter_map(|key| Some((key.clone(), tail?.seq_of_key(key)?))).collect()
        });
        let is_fresh = |key: &&SmolStr| found.iter().any(|(fresh, _)| fresh == *key);
        let others: Vec<SmolStr> = keys.iter().filter(|key| !is_fresh(key)).cloned().collect();
        if !others.is_empty() {
            found.extend(self.read(async move |sql| seqs_of_keys(sql, task, &others).await).await?);
        }
        found.sort_by_key(|(found, _)| keys.iter().position(|key| key == found));
        Ok(found)
    }

    async fn purge_streams(&self, ended_before: Timestamp, rows_max: usize) -> StoreResult<usize> {
        self.write(async move |sql| purge(sql, ended_before, rows_max).await).await
    }
}
