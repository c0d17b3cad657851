//! Deletes the chunks of ended tasks: those of many short streams at once, and a long stream in
//! parts.

use muster_actors::ports::store::StoreError;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;

use super::conversations::history;
use super::tasks::channels;
use crate::logs::{journals, pending};
use crate::sql::locks::Lockable;
use crate::sql::{Dialect, Failure, Row, Sql, Value, values};

pub const STREAMS: Lockable = Lockable {
    table: "streams",
    key: "task",
    strength: "UPDATE",
};

/// How many chunks a row of `tasks` has, in its stream and in its channel.
pub const CHUNK_COUNT: &str = "CASE WHEN has_chunks THEN
        coalesce((SELECT last_seq + 1 - first_seq FROM streams WHERE task = tasks.id), 0)
        + coalesce((SELECT sum(chunks + bytes / 1024)::bigint FROM task_channel_streams WHERE task = tasks.id), 0)
    ELSE 0 END";

/// Streams that one transaction deletes. All writes to the embedded store wait for it.
const fn streams_max(dialect: Dialect) -> usize {
    match dialect {
        Dialect::Sqlite => 64,
        Dialect::Postgres => 512,
    }
}

/// The first of these tasks whose chunks add up to at most `chunks_max`, and that sum. An empty
/// stream counts as one.
pub fn first_within(tasks: &[(TaskId, usize)], chunks_max: usize) -> (Vec<TaskId>, usize) {
    let mut fitting = Vec::new();
    let mut total = 0;
    for (task, chunks) in tasks.iter().map(|(task, chunks)| (*task, *chunks.max(&1))) {
        if total + chunks > chunks_max {
            break;
        }
        total += chunks;
        fitting.push(task);
    }
    (fitting, total)
}

/// Deletes a bounded number of chunks of tasks that ended before the cutoff; returns the count.
pub async fn purge(
    sql: &Sql<'_>,
    ended_before: Timestamp,
    rows_max: usize,
) -> Result<usize, Failure> {
    // Nodes that purge concurrently each take different tasks.
    let due = format!(
        "SELECT id, {CHUNK_COUNT} FROM tasks WHERE has_chunks = true AND ended_at IS NOT NULL AND ended_at < ?1
         ORDER BY ended_at LIMIT ?2 FOR NO KEY UPDATE SKIP LOCKED"
    );
    let asked = values![ended_before, streams_max(sql.dialect())];
    let mut due: Vec<(TaskId, usize)> = sql
        .many(&due, &asked, |row| Ok((row.take()?, row.take()?)))
        .await?;
    let busy = STREAMS
        .try_lock(sql, due.iter().map(|(task, _)| *task.as_bytes()).collect())
        .await?;
    if busy.len() == streams_max(sql.dialect()) {
        // More may be due behind them, so the caller must not take this for the end of the backlog.
        return Err(StoreError::Locked.into());
    }

    due.retain(|(task, _)| !busy.contains(task.as_bytes()));
    let Some(&(first, _)) = due.first() else {
        return Ok(0);
    };

    let (whole, chunks) = first_within(&due, rows_max);
    let tasks = if whole.is_empty() {
        &[first][..]
    } else {
        &whole
    };
    Box::pin(history::preserve(sql, tasks)).await?;
    sql.defer(
        "DELETE FROM worker_checkpoints WHERE task = ANY(?1)",
        &[Value::ids(tasks.iter().copied())],
    )
    .await?;

    if whole.is_empty() {
        // Report progress even if nothing was left, so that the caller continues with the next.
        return Ok(drop_chunks(sql, first, rows_max).await?.max(1));
    }

    drop_streams(sql, &whole).await?;
    sql.defer(
        "UPDATE tasks SET has_chunks = false WHERE id = ANY(?1)",
        &[Value::ids(whole)],
    )
    .await?;
    Ok(chunks)
}

/// Deletes all chunks of these ended tasks. The caller clears `has_chunks`, together with its other
/// changes of their rows.
pub async fn drop_streams(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), Failure> {
    Box::pin(pending::require_deletable(sql, tasks, u64::MAX)).await?;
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
pub async fn drop_chunks(sql: &Sql<'_>, task: TaskId, rows_max: usize) -> Result<usize, Failure> {
    let query = "SELECT first_seq, last_seq, packed_bytes > 0 FROM streams WHERE task = ?1";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?, row.take()?));
    let (first_seq, last_seq, has_segments): (usize, usize, bool) = sql
        .optional(query, &values![task], read)
        .await?
        .unwrap_or((1, 0, false));
    let kept_from = first_seq.saturating_add(rows_max).min(last_seq + 1);
    let range = values![task, kept_from];
    if has_segments {
        Box::pin(pending::require_deletable(sql, &[task], kept_from as u64)).await?;
        sql.execute(
            "DELETE FROM stream_segments WHERE task = ?1 AND last_seq < ?2",
            &range,
        )
        .await?;
    }

    sql.execute("DELETE FROM chunks WHERE task = ?1 AND seq < ?2", &range)
        .await?;
    let is_emptied = kept_from > last_seq;
    if is_emptied {
        Box::pin(journals::erase(sql, &[task])).await?;
    }

    // A concurrent deletion may have gone further.
    let note = "UPDATE streams SET first_seq = ?2, packed_bytes = CASE WHEN ?2 > last_seq THEN 0 ELSE packed_bytes END
        WHERE task = ?1 AND first_seq <= ?2";
    sql.execute(note, &range).await?;
    let of_channel = channels::purge(sql, task).await?;
    let note = "UPDATE tasks SET has_chunks = ?2 OR EXISTS (SELECT 1 FROM task_channel_chunks WHERE task = ?1) WHERE id = ?1";
    sql.execute(note, &values![task, !is_emptied]).await?;
    Ok(kept_from.saturating_sub(first_seq) + of_channel)
}
