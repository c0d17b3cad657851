//! The statements with which the journal moves chunks into their table. PostgreSQL's counterpart is
//! `postgres::append_transaction`.

use muster_actors::ports::store::{StoreError, StoreResult};
use muster_protocol::base::ids::TaskId;
use muster_protocol::streams::chunk::Chunk;
use rusqlite::{Connection, OptionalExtension, Row, params};

use crate::append::head::Head;
use crate::sql::sqlite::sql_error;

/// The head of a task's log in the tables; `None` if the log does not exist.
pub fn head(c: &Connection, task: TaskId) -> StoreResult<Option<Head>> {
    c.prepare_cached("SELECT epoch, last_seq, closed FROM streams WHERE task = ?1")
        .and_then(|mut s| {
            let read =
                |row: &Row<'_>| Ok(Head { epoch: row.get(0)?, last_seq: row.get(1)?, closed: row.get(2)? });
            s.query_row([task.as_bytes()], read).optional()
        })
        .map_err(sql_error)
}

pub fn is_deleted(c: &Connection, task: TaskId) -> StoreResult<bool> {
    let exists =
        c.prepare_cached("SELECT 1 FROM tasks WHERE id = ?1").and_then(|mut s| s.exists([task.as_bytes()]));
    Ok(!exists.map_err(sql_error)?)
}

/// Creates the stream's row, for its first chunk.
pub fn begin(c: &Connection, task: TaskId, epoch: u64) -> StoreResult<()> {
    c.prepare_cached(
        "INSERT INTO streams (task, epoch, first_seq, last_seq) VALUES (?1, ?2, 1, 0) ON CONFLICT (task) DO NOTHING",
    )
    .and_then(|mut s| s.execute(params![task.as_bytes(), epoch]))
    .map_err(sql_error)?;
    c.prepare_cached("UPDATE tasks SET has_chunks = 1 WHERE id = ?1 AND has_chunks = 0")
        .and_then(|mut s| s.execute([task.as_bytes()]))
        .map_err(sql_error)?;
    Ok(())
}

/// Appends chunks to the table and advances the stream to `head`.
pub fn store_chunks(c: &Connection, task: TaskId, head: Head, chunks: &[Chunk]) -> StoreResult<()> {
    if chunks.is_empty() {
        return Ok(());
    }
    let mut insert = c
        .prepare_cached("INSERT INTO chunks (task, seq, key, body) VALUES (?1, ?2, ?3, ?4)")
        .map_err(sql_error)?;
    for chunk in chunks {
        let key = chunk.idempotency_key.as_deref();
        insert.execute(params![task.as_bytes(), chunk.seq, key, chunk.body.as_bytes()]).map_err(sql_error)?;
    }
    let moved = c
        .prepare_cached("UPDATE streams SET last_seq = ?1, epoch = ?2 WHERE task = ?3 AND last_seq = ?4")
        .and_then(|mut s| s.execute(params![head.last_seq, head.epoch, task.as_bytes(), chunks[0].seq - 1]))
        .map_err(sql_error)?;
    if moved == 1 {
        return Ok(());
    }
    Err(StoreError::Unavailable("chunks do not follow those of the table".into()))
}

/// The seq of the chunk with this idempotency key.
pub fn seq_of_key(c: &Connection, task: TaskId, key: &str) -> StoreResult<Option<u64>> {
    c.prepare_cached("SELECT seq FROM chunks WHERE task = ?1 AND key = ?2")
        .and_then(|mut s| s.query_row(params![task.as_bytes(), key], |row| row.get(0)).optional())
        .map_err(sql_error)
}
