//! Finds *pending* segments: those that a stream's row counts, but that cannot be read yet.
//!
//! Citus commits the row on its coordinator first, and then the segment on a worker. That takes a
//! moment, or about a minute if one of them fails in between. Meanwhile a lookup would miss the
//! segment's keys, and a deletion would leave it behind.
//!
//! A worker's failover can also lose a segment. Inserting an empty one under the same key tells the
//! two apart: that waits for a pending segment and then does nothing. In the place of a lost one it
//! stays, and is read as damaged.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use muster_protocol::base::ids::TaskId;

use super::segments::CHUNKS_MAX;
use crate::sql::{Dialect, Failure, Row, Sql, Value, values};

/// Only Citus has that table.
const IS_CITUS: &str = "to_regclass('pg_dist_partition') IS NOT NULL";
/// How long an empty segment waits for a pending one, and so keeps a connection.
const WAIT_MS: u32 = 250;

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
    // Plain PostgreSQL is spared the counting.
    let query = format!(
        "SELECT task, first_seq, least(last_seq, ?2),
            (SELECT count(*) FROM chunks c WHERE c.task = s.task AND seq BETWEEN s.first_seq AND ?2)
        FROM streams s WHERE task = ANY(?1) AND {IS_CITUS}"
    );
    let read = |row: &mut Row<'_>| {
        Ok((
            row.take()?,
            Coverage {
                first_seq: row.take()?,
                last_seq: row.take()?,
                found: row.take()?,
            },
        ))
    };
    let asked = values![Value::ids(tasks), upto];
    let mut streams: HashMap<TaskId, Coverage> =
        sql.many(&query, &asked, read).await?.into_iter().collect();
    if streams.is_empty() {
        return Ok(Vec::new());
    }

    let query = "SELECT task, first_seq, last_seq FROM stream_segments WHERE task = ANY(?1) AND last_seq <= ?2";
    let asked = values![
        Value::ids(streams.keys().copied()),
        upto.saturating_add(CHUNKS_MAX)
    ];
    let segments: Vec<(TaskId, u64, u64)> = sql
        .many(query, &asked, |row| {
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

/// Whether a segment can be pending at all.
pub async fn is_possible(sql: &Sql<'_>) -> Result<bool, Failure> {
    Ok(sql.dialect() == Dialect::Postgres
        && sql
            .exists(&format!("SELECT 1 WHERE {IS_CITUS}"), &[])
            .await?)
}

/// The seqs that a stream's row counts, but that no row and no segment has. Empty if the stream
/// changes meanwhile.
pub async fn gaps(sql: &Sql<'_>, task: TaskId) -> Result<Vec<RangeInclusive<u64>>, Failure> {
    fn run(row: &mut Row<'_>) -> Result<(u64, u64), Failure> {
        Ok((row.take()?, row.take()?))
    }
    let of_stream = "SELECT first_seq, last_seq FROM streams WHERE task = ?1";
    let of_segments = "SELECT first_seq, last_seq FROM stream_segments WHERE task = ?1";
    let of_rows = "SELECT min(seq), max(seq)
        FROM (SELECT seq, seq - row_number() OVER (ORDER BY seq) AS run FROM chunks WHERE task = ?1) c GROUP BY run";
    let asked = values![task];
    let Some((first_seq, last_seq)) = sql.optional(of_stream, &asked, run).await? else {
        return Ok(Vec::new());
    };

    let mut runs = sql.many(of_segments, &asked, run).await?;
    runs.extend(sql.many(of_rows, &asked, run).await?);
    if sql.optional(of_stream, &asked, run).await? != Some((first_seq, last_seq)) {
        return Ok(Vec::new());
    }

    runs.retain(|(first, last)| first <= last && *first <= last_seq);
    runs.sort_unstable();
    runs.push((last_seq + 1, last_seq));
    let mut gaps = Vec::new();
    let mut next_seq = first_seq;
    for (first, last) in runs {
        if first > next_seq {
            gaps.push(next_seq..=first - 1);
        }
        next_seq = next_seq.max(last + 1);
    }

    Ok(gaps)
}

/// Asks for a retry, after an empty segment was inserted at the end of each gap in these streams.
pub async fn retry<T>(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<T, Failure> {
    let mut inserts = Vec::new();
    for task in tasks {
        for gap in gaps(sql, *task).await? {
            let (first_seq, last_seq) = gap.into_inner();
            let first_seq = first_seq.max((last_seq + 1).saturating_sub(CHUNKS_MAX));
            inserts.push(format!(
                "SET LOCAL statement_timeout = {WAIT_MS}; INSERT INTO stream_segments (task, first_seq, last_seq, key_hashes, data)
                VALUES ('{task}', {first_seq}, {last_seq}, '', '') ON CONFLICT DO NOTHING"
            ));
        }
    }

    Err(Failure::RetryAfter(inserts))
}

/// Asks for a retry if one of these ended tasks has a pending segment.
pub async fn require_deletable(sql: &Sql<'_>, tasks: &[TaskId], upto: u64) -> Result<(), Failure> {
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
    let pending = find(sql, packed, upto).await?;
    if pending.is_empty() {
        Ok(())
    } else {
        Box::pin(retry(sql, &pending)).await
    }
}
