//! Reads and writes the stream chunks that have their own row in the table `chunks`. A chunk has
//! its own row if it is large, if it is part of a group of chunks that is too short to compress, or
//! if an older release wrote it.

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::streams::chunk::Chunk;
use smol_str::SmolStr;

use super::codec;
use crate::damage::{Damage, is_json};
use crate::sql::{Dialect, FromCell, Row, Sql, SqlFailure, Value, values};

/// The columns that [`decode`] expects.
pub const COLUMNS: &str = "task, seq, body, key, checksum";

pub fn checksum(chunk: &Chunk) -> i64 {
    checksum_of(
        chunk.seq,
        chunk
            .idempotency_key
            .as_deref()
            .unwrap_or_default()
            .as_bytes(),
        chunk.body.as_bytes(),
    )
}

fn checksum_of(seq: u64, key: &[u8], body: &[u8]) -> i64 {
    codec::checksum(&[&seq.to_le_bytes(), key, body]).into()
}

/// Decodes a row. A damaged row becomes a placeholder for a lost chunk. The placeholder retains the
/// idempotency key, because the table's index still contains that key.
pub fn decode(row: &mut Row<'_>) -> Result<(TaskId, Chunk), SqlFailure> {
    let task = row.take()?;
    let seq = row.take()?;
    let body = row.cell()?.bytes();
    let key = row.cell()?;
    let is_intact = match row.take::<Option<i64>>()? {
        Some(stored) => stored == checksum_of(seq, key.bytes(), body),
        None => is_json(body),
    };
    let body = if is_intact {
        Json::from_trusted_bytes(body.to_vec().into())
    } else {
        Damage::for_task("chunks", task).report();
        Chunk::lost(seq).body
    };

    Ok((
        task,
        Chunk {
            seq,
            body,
            idempotency_key: SmolStr::from_cell(key),
        },
    ))
}

pub async fn insert(sql: &Sql<'_>, chunks: &[(TaskId, &Chunk)]) -> Result<(), SqlFailure> {
    let rows: Vec<_> = chunks
        .iter()
        .map(|(task, chunk)| {
            Vec::from(values![
                *task,
                chunk.seq,
                chunk.idempotency_key.as_deref(),
                chunk.body.as_bytes(),
                checksum(chunk)
            ])
        })
        .collect();

    sql.execute_for_each(
        "INSERT INTO chunks (task, seq, key, body, checksum) VALUES (?1, ?2, ?3, ?4, ?5)",
        &rows,
    )
    .await
    .map(drop)
}

/// Returns the chunks up to the sequence number `upto`, newest first.
pub async fn read_newest(
    sql: &Sql<'_>,
    task: TaskId,
    upto: u64,
    chunks_max: usize,
    bytes_max: usize,
) -> Result<Vec<Chunk>, SqlFailure> {
    query_chunks(
        sql,
        "seq <= ?2 ORDER BY seq DESC LIMIT ?3",
        Vec::from(values![task, upto, chunks_max]),
        bytes_max,
    )
    .await
}

pub async fn seqs_of_keys(
    sql: &Sql<'_>,
    task: TaskId,
    keys: &[&str],
) -> Result<Vec<(SmolStr, u64)>, SqlFailure> {
    let query = "SELECT key, seq FROM chunks WHERE task = ?1 AND key = ANY(?2) AND key IS NOT NULL";
    sql.many(query, &[task.into(), Value::Texts(keys.to_vec())], |row| {
        Ok((row.take()?, row.take()?))
    })
    .await
}

/// An SQL expression that computes [`Chunk::memory_bytes`]. `octet_length` is cheap, because it
/// does not load the values.
const WEIGHT: &str = "octet_length(body) + coalesce(octet_length(key), 0) + 128";

/// Reads a task's chunks that match `condition` and fit into `bytes_max`. The first chunk is always
/// included. The task id must be the first of `values`.
async fn query_chunks(
    sql: &Sql<'_>,
    condition: &str,
    mut values: Vec<Value<'_>>,
    bytes_max: usize,
) -> Result<Vec<Chunk>, SqlFailure> {
    let selection = format!("FROM chunks WHERE task = ?1 AND {condition}");
    let query = match sql.dialect() {
        // SQLite reads rows lazily, so the query needs no byte limit.
        Dialect::Sqlite => format!("SELECT {COLUMNS} {selection}"),
        Dialect::Postgres => {
            values.push(bytes_max.into());
            let order = if condition.contains("DESC") {
                "seq DESC"
            } else {
                "seq"
            };

            format!(
                "SELECT {COLUMNS} FROM (
                    SELECT {COLUMNS}, {WEIGHT} AS weight, sum({WEIGHT}) OVER (ORDER BY {order}) AS bytes
                    FROM (SELECT {COLUMNS} {selection}) x) y
                 WHERE bytes <= ?{} OR bytes = weight ORDER BY {order}",
                values.len()
            )
        }
    };

    sql.many_within_bytes(
        &query,
        &values,
        |row| Ok(decode(row)?.1),
        Chunk::memory_bytes,
        bytes_max,
    )
    .await
}

/// Returns the chunks with `after < seq <= upto`.
pub async fn read(
    sql: &Sql<'_>,
    task: TaskId,
    after: u64,
    upto: u64,
    bytes_max: usize,
) -> Result<Vec<Chunk>, SqlFailure> {
    let rows_max = max_chunks_within(bytes_max);
    let condition = "seq > ?2 AND seq <= ?3 ORDER BY seq LIMIT ?4";
    query_chunks(
        sql,
        condition,
        Vec::from(values![task, after, upto, rows_max]),
        bytes_max,
    )
    .await
}

/// Returns the maximum number of chunks that a read of `bytes_max` can return. Each chunk counts as
/// at least 128 bytes.
pub const fn max_chunks_within(bytes_max: usize) -> u64 {
    bytes_max as u64 / 128 + 1
}
