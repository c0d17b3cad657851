//! Finds *pending* segments: those that a stream's row counts, but that cannot be read yet.
//!
//! Citus commits the row on its coordinator first, and then the segment on a worker. That takes a moment, or about a minute
//! if one of them fails in between. Meanwhile a lookup would miss the segment's keys, and a deletion would leave it behind.

use std::collections::HashMap;

use muster_protocol::base::ids::TaskId;

use super::segments::CHUNKS_MAX;
use crate::sql::{Dialect, Failure, Row, Sql, Value, values};

/// A segment that is missing this long after its task ended was lost, as in a worker's failover. It must not keep the task
/// from being deleted.
const LOST_AFTER_MS: i64 = 3_600_000;

/// The seqs of a stream that are checked, and how many of them were found.
struct Coverage {
    first_seq: u64,
    last_seq: u64,
    found: u64,
}

/// The `tasks` whose streams have a pending segment with chunks up to the seq `upto`.
pub async fn find(sql: &Sql<'_>, tasks: Vec<TaskId>, upto: u64) -> Result<Vec<TaskId>, Failure> {
    if sql.dialect() == Dialect::Sqlite || tasks.is_empty() {
        return Ok(Vec::new());
    }
    // Only Citus has that table. Plain PostgreSQL is spared the counting.
    let query = "SELECT task, first_seq, least(last_seq, ?2),
            (SELECT count(*) FROM chunks c WHERE c.task = s.task AND seq BETWEEN s.first_seq AND ?2)
        FROM streams s WHERE task = ANY(?1) AND to_regclass('pg_dist_partition') IS NOT NULL";
    let read = |row: &mut Row<'_>| {
        Ok((row.take()?, Coverage { first_seq: row.take()?, last_seq: row.take()?, found: row.take()? }))
    };
    let asked = values![Value::ids(tasks), upto];
    let mut streams: HashMap<TaskId, Coverage> = sql.many(query, &asked, read).await?.into_iter().collect();
    if streams.is_empty() {
        return Ok(Vec::new());
    }

    let query =
        "SELECT task, first_seq, last_seq FROM stream_segments WHERE task = ANY(?1) AND last_seq <= ?2";
    let asked = values![Value::ids(streams.keys().copied()), upto.saturating_add(CHUNKS_MAX)];
    let segments: Vec<(TaskId, u64, u64)> =
        sql.many(query, &asked, |row| Ok((row.take()?, row.take()?, row.take()?))).await?;
    for (task, first_seq, last_seq) in segments {
        if let Some(stream) = streams.get_mut(&task) {
            stream.found +=
                (last_seq.min(stream.last_seq) + 1).saturating_sub(first_seq.max(stream.first_seq));
        }
    }
    streams.retain(|_, stream| stream.first_seq + stream.found <= stream.last_seq);
    Ok(streams.into_keys().collect())
}

/// Asks for a retry if one of these ended tasks has a pending segment that is not taken for lost.
pub async fn require_deletable(sql: &Sql<'_>, tasks: &[TaskId], upto: u64) -> Result<(), Failure> {
    if sql.dialect() == Dialect::Sqlite {
        return Ok(());
    }
    let query = "SELECT task FROM streams WHERE task = ANY(?1) AND packed_bytes > 0
        AND (SELECT ended_at FROM tasks WHERE id = streams.task) > extract(epoch FROM now())::bigint * 1000 - ?2";
    let asked = values![Value::ids(tasks.iter().copied()), LOST_AFTER_MS];
    let just_ended = sql.many(query, &asked, |row| row.take()).await?;
    if find(sql, just_ended, upto).await?.is_empty() { Ok(()) } else { Err(Failure::RetryAfter(Vec::new())) }
}
