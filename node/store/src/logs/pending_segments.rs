//! Finds *pending* segments. A segment is pending if the stream's row already includes its sequence
//! numbers, but the segment is not visible yet.
//!
//! This happens on Citus, which commits the stream's row on its coordinator first, and then the
//! segment on a worker. The delay is usually brief, but it is about a minute if either server fails
//! in between. During the delay, a lookup would miss the segment's idempotency keys, and a deletion
//! would leave the segment behind.
//!
//! A segment can also be lost for good, when a Citus worker fails over. To tell a pending segment
//! from a lost one, the store inserts an empty segment with the same primary key. If the real
//! segment is pending, the insert waits for it and then does nothing. If the real segment was lost,
//! the empty one stays and is read as damaged.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use muster_protocol::base::ids::TaskId;

use super::segments::CHUNKS_MAX;
use crate::sql::{Dialect, Row, Sql, SqlFailure, Value, values};

/// An SQL condition that detects Citus by one of its catalog tables.
const IS_CITUS: &str = "to_regclass('pg_dist_partition') IS NOT NULL";
/// How long to wait for a segment that is committed but not visible yet. The wait is short, because
/// it occupies a connection.
const WAIT_MS: u32 = 250;

/// A range of a stream's sequence numbers, and how many chunks were found in that range.
struct SeqCoverage {
    first_seq: u64,
    last_seq: u64,
    found: u64,
}

/// Returns the `tasks` whose streams have a pending segment. Only sequence numbers up to `upto` are
/// checked.
pub async fn find_tasks(
    sql: &Sql<'_>,
    tasks: Vec<TaskId>,
    upto: u64,
) -> Result<Vec<TaskId>, SqlFailure> {
    if sql.dialect() == Dialect::Sqlite || tasks.is_empty() {
        return Ok(Vec::new());
    }

    // Without Citus, the query returns no rows and counts nothing.
    let query = format!(
        "SELECT task, first_seq, least(last_seq, ?2),
            (SELECT count(*) FROM chunks c WHERE c.task = s.task AND seq BETWEEN s.first_seq AND ?2)
        FROM streams s WHERE task = ANY(?1) AND {IS_CITUS}"
    );
    let read = |row: &mut Row<'_>| {
        Ok((
            row.take()?,
            SeqCoverage {
                first_seq: row.take()?,
                last_seq: row.take()?,
                found: row.take()?,
            },
        ))
    };

    let parameters = values![Value::ids(tasks), upto];
    let mut streams: HashMap<TaskId, SeqCoverage> = sql
        .many(&query, &parameters, read)
        .await?
        .into_iter()
        .collect();
    if streams.is_empty() {
        return Ok(Vec::new());
    }

    let query = "SELECT task, first_seq, last_seq FROM stream_segments WHERE task = ANY(?1) AND last_seq <= ?2";
    let parameters = values![
        Value::ids(streams.keys().copied()),
        upto.saturating_add(CHUNKS_MAX)
    ];
    let segments: Vec<(TaskId, u64, u64)> = sql
        .many(query, &parameters, |row| {
            Ok((row.take()?, row.take()?, row.take()?))
        })
        .await?;

    for (task, first_seq, last_seq) in segments {
        if let Some(stream) = streams.get_mut(&task) {
            stream.found +=
                (last_seq.min(stream.last_seq) + 1).saturating_sub(first_seq.max(stream.first_seq));
        }
    }

    streams.retain(|_, stream| stream.first_seq + stream.found <= stream.last_seq);
    Ok(streams.into_keys().collect())
}

/// Returns whether segments can be pending in this database.
pub async fn is_possible(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    Ok(sql.dialect() == Dialect::Postgres
        && sql
            .exists(&format!("SELECT 1 WHERE {IS_CITUS}"), &[])
            .await?)
}

/// Returns the ranges of sequence numbers that the stream should have, but that are in no chunk row
/// or segment. Returns no ranges if the stream changes concurrently.
pub async fn find_gaps(
    sql: &Sql<'_>,
    task: TaskId,
) -> Result<Vec<RangeInclusive<u64>>, SqlFailure> {
    fn run(row: &mut Row<'_>) -> Result<(u64, u64), SqlFailure> {
        Ok((row.take()?, row.take()?))
    }
    let stream_query = "SELECT first_seq, last_seq FROM streams WHERE task = ?1";
    let segments_query = "SELECT first_seq, last_seq FROM stream_segments WHERE task = ?1";
    let rows_query = "SELECT min(seq), max(seq)
        FROM (SELECT seq, seq - row_number() OVER (ORDER BY seq) AS run FROM chunks WHERE task = ?1) c GROUP BY run";

    let parameters = values![task];
    let Some((first_seq, last_seq)) = sql.optional(stream_query, &parameters, run).await? else {
        return Ok(Vec::new());
    };

    let mut stored_ranges = sql.many(segments_query, &parameters, run).await?;
    stored_ranges.extend(sql.many(rows_query, &parameters, run).await?);
    if sql.optional(stream_query, &parameters, run).await? != Some((first_seq, last_seq)) {
        return Ok(Vec::new());
    }

    stored_ranges.retain(|(first, last)| first <= last && *first <= last_seq);
    stored_ranges.sort_unstable();
    stored_ranges.push((last_seq + 1, last_seq));

    let mut gaps = Vec::new();
    let mut next_seq = first_seq;
    for (first, last) in stored_ranges {
        if first > next_seq {
            gaps.push(next_seq..=first - 1);
        }
        next_seq = next_seq.max(last + 1);
    }

    Ok(gaps)
}

/// Arranges for the gaps in these streams to be filled. It does so by always returning an error
/// that asks for the transaction to be retried. Before the retry, the connection pool inserts an
/// empty segment for each range of missing chunks. If the real segment is still being committed,
/// the insert waits for it and then does nothing. If the real segment was lost, the empty one takes
/// its place.
pub async fn retry_after_filling_gaps<T>(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<T, SqlFailure> {
    let mut inserts = Vec::new();
    for task in tasks {
        for gap in find_gaps(sql, *task).await? {
            let (first_seq, last_seq) = gap.into_inner();
            let first_seq = first_seq.max((last_seq + 1).saturating_sub(CHUNKS_MAX));
            inserts.push(format!(
                "SET LOCAL statement_timeout = {WAIT_MS}; INSERT INTO stream_segments (task, first_seq, last_seq, key_hashes, data)
                VALUES ('{task}', {first_seq}, {last_seq}, '', '') ON CONFLICT DO NOTHING"
            ));
        }
    }

    Err(SqlFailure::RetryAfter(inserts))
}

/// Fails with a request to retry if one of these ended tasks has a segment that is not visible yet.
/// A deletion would miss that segment.
pub async fn require_deletable(
    sql: &Sql<'_>,
    tasks: &[TaskId],
    upto: u64,
) -> Result<(), SqlFailure> {
    if sql.dialect() == Dialect::Sqlite {
        return Ok(());
    }

    let query = format!(
        "SELECT task FROM streams WHERE task = ANY(?1) AND packed_bytes > 0 AND {IS_CITUS}"
    );
    let packed = sql
        .many(&query, &[Value::ids(tasks.iter().copied())], |row| {
            row.take()
        })
        .await?;
    let pending = find_tasks(sql, packed, upto).await?;
    if pending.is_empty() {
        Ok(())
    } else {
        Box::pin(retry_after_filling_gaps(sql, &pending)).await
    }
}
