//! The SQLite statements that move stream chunks from the temporary journal into their permanent
//! tables. The PostgreSQL counterpart is `postgres::append_transaction`.
//!
//! A stream's *head* consists of two numbers: the stream's last sequence number and its epoch.

use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use rusqlite::{Connection, OptionalExtension, Row, params};

use crate::append::head::StoredStreamHead;
use crate::logs::segments::{self, PackedChunks};
use crate::sql::sqlite::{SqliteConnection, sql_error};
use crate::sql::{Sql, ready, values};
use crate::{StoreError, StoreResult};

/// Returns the end of a task's stream in the permanent tables, or `None` if the stream does not
/// exist.
pub fn read_head(connection: &Connection, task: TaskId) -> StoreResult<Option<StoredStreamHead>> {
    connection
        .prepare_cached("SELECT epoch, last_seq, closed FROM streams WHERE task = ?1")
        .and_then(|mut statement| {
            let read = |row: &Row<'_>| {
                Ok(StoredStreamHead {
                    epoch: row.get(0)?,
                    last_seq: row.get(1)?,
                    closed: row.get(2)?,
                })
            };
            statement.query_row([task.as_bytes()], read).optional()
        })
        .map_err(sql_error)
}

pub fn is_task_deleted(connection: &Connection, task: TaskId) -> StoreResult<bool> {
    let exists = connection
        .prepare_cached("SELECT 1 FROM tasks WHERE id = ?1")
        .and_then(|mut statement| statement.exists([task.as_bytes()]));
    Ok(!exists.map_err(sql_error)?)
}

/// Returns `false` if the task has ended or was deleted.
pub fn is_task_open(connection: &Connection, task: TaskId) -> StoreResult<bool> {
    connection
        .prepare_cached("SELECT 1 FROM tasks WHERE id = ?1 AND ended_at IS NULL")
        .and_then(|mut statement| statement.exists([task.as_bytes()]))
        .map_err(sql_error)
}

/// Creates the stream's row when its first chunk arrives.
pub fn create_stream(connection: &Connection, task: TaskId, epoch: u64) -> StoreResult<()> {
    connection.prepare_cached(
        "INSERT INTO streams (task, epoch, first_seq, last_seq) VALUES (?1, ?2, 1, 0) ON CONFLICT (task) DO NOTHING",
    )
    .and_then(|mut statement| statement.execute(params![task.as_bytes(), epoch]))
    .map_err(sql_error)?;
    connection
        .prepare_cached("UPDATE tasks SET has_chunks = 1 WHERE id = ?1 AND has_chunks = 0")
        .and_then(|mut statement| statement.execute([task.as_bytes()]))
        .map_err(sql_error)?;
    Ok(())
}

/// Stores chunks as compressed segments or individual rows, and advances the stream's end to
/// `head`.
pub fn store_chunks(
    database: &SqliteConnection,
    task: TaskId,
    head: StoredStreamHead,
    chunks: &[Chunk],
) -> StoreResult<()> {
    let Some(first) = chunks.first() else {
        return Ok(());
    };

    let sql = Sql::Sqlite(database);
    let mut packed = PackedChunks::default();
    let packed_bytes = packed.add(task, chunks);
    ready(packed.insert(&sql))?;
    let advance = "UPDATE streams SET last_seq = ?1, epoch = ?2, packed_bytes = packed_bytes + ?3 WHERE task = ?4 AND last_seq = ?5";
    let updated_rows = ready(sql.execute(
        advance,
        &values![head.last_seq, head.epoch, packed_bytes, task, first.seq - 1],
    ))?;
    if updated_rows == 1 {
        return Ok(());
    }

    Err(StoreError::Unavailable(
        "the new chunks were not stored, because their sequence numbers do not continue from the last \
         stored chunk"
            .into(),
    ))
}

/// Returns whether a permanently stored chunk of the task has one of these idempotency keys.
pub fn has_any_key(database: &SqliteConnection, task: TaskId, keys: &[&str]) -> StoreResult<bool> {
    let connection = database.lock();
    let mut key_query = connection
        .prepare_cached("SELECT 1 FROM chunks WHERE task = ?1 AND key = ?2")
        .map_err(sql_error)?;

    for key in keys {
        if key_query
            .exists(params![task.as_bytes(), key])
            .map_err(sql_error)?
        {
            return Ok(true);
        }
    }

    Ok(!ready(segments::seqs_of_keys(&Sql::Sqlite(database), task, keys))?.is_empty())
}
