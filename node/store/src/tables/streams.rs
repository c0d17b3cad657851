//! Task streams: claims and reads. Appends are specific to the engine: see
//! [`crate::sqlite::journal`] and [`crate::postgres::appends`].

use async_trait::async_trait;
use muster_actors::ports::store::{
    Append, AppendDone, StoreResult, StreamHead, StreamStore, TaskStore,
};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::streams::chunk::Chunk;
use muster_protocol::streams::fold::Fold;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::tasks::reads;
use crate::append::AppendReply;
use crate::append::head::Head;
use crate::logs::reading::{Log, read_chunks};
use crate::logs::{FORMAT, journals};
use crate::postgres::clocks::any_writer_before;
use crate::sql::{Dialect, Failure, Row, Sql, transaction, values};
use crate::sqlite::journal::{self, Memtable};
use crate::{Database, SqlStore};

/// Locks a stream, detaches it from its journal and returns its head; `None` if it was never
/// claimed.
pub async fn lock(sql: &Sql<'_>, task: TaskId) -> Result<Option<Head>, Failure> {
    let query = "SELECT epoch, last_seq, closed, journal IS NOT NULL FROM streams WHERE task = ?1 FOR NO KEY UPDATE";
    let read = |row: &mut Row<'_>| {
        Ok((
            Head {
                epoch: row.take()?,
                last_seq: row.take()?,
                closed: row.take()?,
            },
            row.take()?,
        ))
    };

    loop {
        match sql.optional(query, &values![task], read).await? {
            Some((_, true)) => Box::pin(journals::detach(sql, vec![task])).await?,
            found => return Ok(found.map(|(head, _)| head)),
        }
    }
}

/// Claims a stream, unless its task has ended. Its epoch is higher than any before.
pub async fn claim(
    sql: &Sql<'_>,
    id: TaskId,
    chunks_max: usize,
    bytes_max: usize,
) -> Result<StreamHead, Failure> {
    if reads::without_input(sql, id).await?.status.is_final() {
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
            let last = sql
                .optional(last, &[], |row| row.take::<[u8; 8]>())
                .await?
                .map_or(0, u64::from_be_bytes);
            save_epoch(sql, last + 1).await?;
            sql.execute(&(claim("?2") + "excluded.epoch"), &values![id, last + 1])
                .await?;
        }
        // On conflict the row is locked before the epoch is drawn, so the later claim gets the
        // higher epoch.
        Dialect::Postgres => {
            let next = "nextval('stream_epochs')";
            let unless_attached = format!("{}{next} WHERE streams.journal IS NULL", claim(next));
            while sql.execute(&unless_attached, &values![id]).await? == 0 {
                Box::pin(journals::detach(sql, vec![id])).await?;
            }
            // A batch that is ending the task cannot close a row that is new. Wait for it, so that
            // the head shows the end.
            sql.lock("SELECT 1 FROM tasks WHERE id = ?1 FOR SHARE", &values![id])
                .await?;
        }
    }

    head(sql, id, chunks_max, bytes_max).await
}

async fn set_producer_node(
    sql: &Sql<'_>,
    task: TaskId,
    epoch: u64,
    node: &str,
) -> Result<bool, Failure> {
    let has_older_nodes = match sql.dialect() {
        Dialect::Sqlite => "false".into(),
        Dialect::Postgres => any_writer_before(FORMAT),
    };
    let set = format!(
        "UPDATE streams SET producer_node = ?3 WHERE task = ?1 AND epoch = ?2 AND NOT closed AND NOT {has_older_nodes}"
    );
    Ok(sql.execute(&set, &values![task, epoch, node]).await? > 0)
}

/// Notes the embedded store's highest epoch.
pub async fn save_epoch(sql: &Sql<'_>, epoch: u64) -> Result<(), Failure> {
    let note = "INSERT INTO meta (key, value) VALUES ('epoch', ?1) ON CONFLICT (key) DO UPDATE SET value = ?1";
    sql.execute(note, &values![&epoch.to_be_bytes()])
        .await
        .map(drop)
}

/// A stream's head and newest chunks, without the embedded store's tail.
pub async fn head(
    sql: &Sql<'_>,
    id: TaskId,
    chunks_max: usize,
    bytes_max: usize,
) -> Result<StreamHead, Failure> {
    let task = reads::without_input(sql, id).await?;
    let log = Log::open(sql, id).await?;
    let epoch = if task.status.is_final() {
        0
    } else {
        log.epoch()
    };

    let newest = Box::pin(log.newest(sql, chunks_max, bytes_max)).await?;
    Ok(StreamHead {
        epoch,
        task,
        last_seq: log.last_seq(),
        newest,
        first_seq: log.first_seq(),
        producer_node: log.producer_node(),
    })
}

/// Visits all chunks, a few in memory at a time.
pub async fn each_chunk(
    sql: &Sql<'_>,
    task: TaskId,
    mut visit: impl FnMut(&Chunk),
) -> Result<(), Failure> {
    const BYTES_AT_ONCE: usize = 1024 * 1024;
    let mut after = 0;
    loop {
        let chunks = read_chunks(sql, task, after, u64::MAX, BYTES_AT_ONCE).await?;
        let Some(last) = chunks.last() else {
            return Ok(());
        };
        after = last.seq;
        chunks.iter().for_each(&mut visit);
    }
}

pub async fn fold(sql: &Sql<'_>, task: TaskId) -> Result<Fold, Failure> {
    let mut fold = Fold::default();
    each_chunk(sql, task, |chunk| fold.add(chunk)).await?;
    Ok(fold)
}

/// The seq of each of these idempotency keys that a chunk has.
pub async fn seqs_of_keys(
    sql: &Sql<'_>,
    task: TaskId,
    keys: &[SmolStr],
) -> Result<Vec<(SmolStr, u64)>, Failure> {
    Log::open(sql, task).await?.seqs_of_keys(sql, keys).await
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
        // Ordered after queued appends, so that those of a stream actor that just crashed are
        // included.
        self.write_stream(
            task,
            transaction!(|sql| claim(sql, task, chunks_max, bytes_max).await),
        )
        .await
    }

    async fn stream_head(
        &self,
        task: TaskId,
        chunks_max: usize,
        bytes_max: usize,
    ) -> StoreResult<StreamHead> {
        // Read the memtable first, as in `read_chunks`.
        let fresh = self
            .memtable()
            .and_then(|memtable| memtable.lock().newest(task, chunks_max));
        let mut found = self
            .read_shared(transaction!(
                |sql| head(sql, task, chunks_max, bytes_max).await
            ))
            .await?;

        if let Some((last_seq, fresh)) = fresh {
            found.last_seq = found.last_seq.max(last_seq);
            found.newest = journal::newest(found.newest, fresh, chunks_max, bytes_max);
        }
        Ok(found)
    }

    async fn set_producer_node(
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

    async fn producer_node(&self, task: TaskId) -> StoreResult<Option<SmolStr>> {
        const QUERY: &str =
            "SELECT producer_node FROM streams WHERE task = ?1 AND producer_node IS NOT NULL";
        self.read_shared(transaction!(|sql| sql
            .optional(QUERY, &values![task], |row| row.take())
            .await))
            .await
    }

    async fn append_chunks(&self, append: Append, done: AppendDone) {
        let counted: AppendDone = Box::new(move |result: StoreResult<()>| {
            done(result.inspect_err(crate::metrics::count_failure))
        });
        let done = AppendReply::to(counted);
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
        // Read the memtable before the table, so that a concurrent compaction cannot hide a chunk.
        let fresh = self
            .memtable()
            .map(|memtable| memtable.lock().read(task, after, upto, bytes_max));
        let fresh = fresh.unwrap_or_default();
        let before = match fresh.first() {
            Some(first) if first.seq == after + 1 => return Ok(fresh),
            Some(first) => first.seq - 1,
            None => upto,
        };

        let stored = self
            .read(transaction!(|sql| read_chunks(
                sql, task, after, before, bytes_max
            )
            .await))
            .await?;
        Ok(journal::joined(stored, &fresh, bytes_max))
    }

    async fn seqs_of_keys(
        &self,
        task: TaskId,
        keys: &[SmolStr],
    ) -> StoreResult<Vec<(SmolStr, u64)>> {
        if let Database::Postgres(database) = &self.database
            && database.appends.lacks_keys(task, keys)
        {
            return Ok(Vec::new());
        }

        let mut found: Vec<(SmolStr, u64)> = self.memtable().map_or_else(Vec::new, |memtable| {
            let memtable = memtable.lock();
            let tail = memtable.tail(task);
            keys.iter()
                .filter_map(|key| Some((key.clone(), tail?.seq_of_key(key)?)))
                .collect()
        });
        let is_fresh = |key: &&SmolStr| found.iter().any(|(fresh, _)| fresh == *key);
        let others: Vec<SmolStr> = keys.iter().filter(|key| !is_fresh(key)).cloned().collect();
        if !others.is_empty() {
            found.extend(
                self.read_shared(transaction!(|sql| seqs_of_keys(sql, task, &others).await))
                    .await?,
            );
        }

        found.sort_by_key(|(found, _)| keys.iter().position(|key| key == found));
        Ok(found)
    }

    async fn purge_streams(&self, ended_before: Timestamp, rows_max: usize) -> StoreResult<usize> {
        self.write(transaction!(|sql| super::stream_expiry::purge(
            sql,
            ended_before,
            rows_max
        )
        .await))
            .await
    }
}
