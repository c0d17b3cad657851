//! Deletes the output chunks of ended tasks, when the chunks have expired or a user has asked to
//! erase them. To keep transactions short, many small streams are deleted at once, and a long
//! stream is deleted in several transactions.
//!
//! A stream's chunks can be stored in three places: as single rows of `chunks`, packed together in
//! segments (rows of `stream_segments`), or in a journal. A task can also have a *channel*, which
//! carries binary input and output in `task_channel_chunks`.

use muster_protocol::base::ids::TaskId;

use super::channels;
use crate::logs::{journals, pending_segments};
use crate::sql::locks::LockableRows;
use crate::sql::{Row, Sql, SqlFailure, Value, values};

pub const STREAMS: LockableRows = LockableRows {
    table: "streams",
    key: "task",
    strength: "UPDATE",
};

/// An SQL expression for the cost of deleting the chunks of a row of `tasks`. It counts the chunks
/// of the task's stream and of its channel, plus one for each KiB in the channel.
pub const CHUNK_COUNT: &str = "CASE WHEN has_chunks THEN
        coalesce((SELECT last_seq + 1 - first_seq FROM streams WHERE task = tasks.id), 0)
        + coalesce((SELECT sum(chunks + bytes / 1024)::bigint FROM task_channel_streams WHERE task = tasks.id), 0)
    ELSE 0 END";

/// Returns the longest prefix of `tasks` that has at most `chunks_max` chunks in total, and that
/// total. `tasks` pairs each task with its number of chunks. A task without chunks counts as having
/// one.
pub fn prefix_within_limit(tasks: &[(TaskId, usize)], chunks_max: usize) -> (Vec<TaskId>, usize) {
    let mut fitting = Vec::new();
    let mut total = 0;
    for &(task, chunks) in tasks {
        let chunks = chunks.max(1);
        if total + chunks > chunks_max {
            break;
        }
        total += chunks;
        fitting.push(task);
    }
    (fitting, total)
}

/// Deletes all chunks of these ended tasks. The caller must clear `tasks.has_chunks`, which it can
/// do together with its other changes to those rows.
pub async fn delete_all_chunks(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), SqlFailure> {
    Box::pin(pending_segments::require_deletable(sql, tasks, u64::MAX)).await?;
    Box::pin(journals::erase(sql, tasks)).await?;

    let tasks = [Value::ids(tasks.iter().copied())];
    for statement in [
        "DELETE FROM stream_segments WHERE task = ANY(?1)",
        "DELETE FROM chunks WHERE task = ANY(?1)",
        "DELETE FROM task_channel_chunks WHERE task = ANY(?1)",
        "UPDATE streams SET first_seq = last_seq + 1, packed_bytes = 0 WHERE task = ANY(?1)",
    ] {
        sql.defer(statement, &tasks).await?;
    }

    Ok(())
}

/// Deletes a bounded number of an ended task's chunks, oldest first; returns the count.
pub async fn delete_oldest_chunks(
    sql: &Sql<'_>,
    task: TaskId,
    rows_max: usize,
) -> Result<usize, SqlFailure> {
    let query = "SELECT first_seq, last_seq, packed_bytes > 0 FROM streams WHERE task = ?1";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?, row.take()?));
    let (first_seq, last_seq, has_segments): (usize, usize, bool) = sql
        .optional(query, &values![task], read)
        .await?
        .unwrap_or((1, 0, false));
    let new_first_seq = first_seq.saturating_add(rows_max).min(last_seq + 1);
    let range = values![task, new_first_seq];

    if has_segments {
        Box::pin(pending_segments::require_deletable(
            sql,
            &[task],
            new_first_seq as u64,
        ))
        .await?;
        sql.execute(
            "DELETE FROM stream_segments WHERE task = ?1 AND last_seq < ?2",
            &range,
        )
        .await?;
    }

    sql.execute("DELETE FROM chunks WHERE task = ?1 AND seq < ?2", &range)
        .await?;
    let is_emptied = new_first_seq > last_seq;
    if is_emptied {
        Box::pin(journals::erase(sql, &[task])).await?;
    }

    // The condition on `first_seq` keeps that column from moving backwards if a concurrent
    // transaction has already deleted more chunks.
    let update_stream = "UPDATE streams SET first_seq = ?2, packed_bytes = CASE WHEN ?2 > last_seq THEN 0 ELSE packed_bytes END
        WHERE task = ?1 AND first_seq <= ?2";
    sql.execute(update_stream, &range).await?;

    let deleted_channel_chunks = channels::delete_some_chunks(sql, task).await?;
    let update_task = "UPDATE tasks SET has_chunks = ?2 OR EXISTS (SELECT 1 FROM task_channel_chunks WHERE task = ?1) WHERE id = ?1";
    sql.execute(update_task, &values![task, !is_emptied])
        .await?;
    Ok(new_first_seq.saturating_sub(first_seq) + deleted_channel_chunks)
}
