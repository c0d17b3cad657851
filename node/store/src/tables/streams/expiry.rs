//! The sweep that deletes the chunks of ended tasks once their retention period has passed.

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;

use super::answers;
use crate::StoreError;
use crate::sql::{Dialect, Sql, SqlFailure, Value, values};
use crate::tables::conversations::history;
use crate::tables::tasks::chunk_deletion::{
    CHUNK_COUNT, STREAMS, delete_all_chunks, delete_oldest_chunks, prefix_within_limit,
};

/// Returns the maximum number of streams that one transaction deletes. It is lower for SQLite,
/// where all other writes wait for the transaction.
const fn streams_max(dialect: Dialect) -> usize {
    match dialect {
        Dialect::Sqlite => 64,
        Dialect::Postgres => 512,
    }
}

/// Deletes up to about `rows_max` chunks of the tasks that ended before `ended_before`, and returns
/// how many were deleted. `answer_bytes_max` limits the text that a task without a result keeps.
pub async fn purge(
    sql: &Sql<'_>,
    ended_before: Timestamp,
    rows_max: usize,
    answer_bytes_max: usize,
) -> Result<usize, SqlFailure> {
    // Nodes that purge concurrently each take different tasks.
    let lock_expired_tasks = format!(
        "SELECT id, {CHUNK_COUNT} FROM tasks WHERE has_chunks = true AND ended_at IS NOT NULL AND ended_at < ?1
         ORDER BY ended_at LIMIT ?2 FOR NO KEY UPDATE SKIP LOCKED"
    );
    let params = values![ended_before, streams_max(sql.dialect())];
    let mut expired: Vec<(TaskId, usize)> = sql
        .many(&lock_expired_tasks, &params, |row| {
            Ok((row.take()?, row.take()?))
        })
        .await?;

    let locked_streams = STREAMS
        .try_lock(
            sql,
            expired.iter().map(|(task, _)| *task.as_bytes()).collect(),
        )
        .await?;
    if locked_streams.len() == streams_max(sql.dialect()) {
        // Every stream on this page is locked, but more streams may have expired. Fail instead of
        // returning 0, which would tell the caller that the work is done.
        return Err(StoreError::Locked.into());
    }

    expired.retain(|(task, _)| !locked_streams.contains(task.as_bytes()));
    let Some(&(first_task, _)) = expired.first() else {
        return Ok(0);
    };

    // Delete as many whole streams as `rows_max` allows. If the first stream alone exceeds that
    // limit, delete only its oldest chunks.
    let (fitting_tasks, chunk_count) = prefix_within_limit(&expired, rows_max);
    let tasks = if fitting_tasks.is_empty() {
        &[first_task][..]
    } else {
        &fitting_tasks
    };
    // A conversation's history, or a parent task, may still need a task's output. Before the chunks
    // are deleted, save such output as a "fold", which is the chunks combined into complete parts.
    Box::pin(history::save_needed_folds(sql, tasks)).await?;
    Box::pin(answers::save(sql, tasks, answer_bytes_max)).await?;

    // A checkpoint is the state that a worker saved in order to resume the task. These tasks have
    // ended, so they no longer need one. A task that can be retried keeps an empty row, so that its
    // retry needs `from` to repeat the saved work.
    let task_ids = [Value::ids(tasks.iter().copied())];
    let delete = "DELETE FROM worker_checkpoints WHERE task = ANY(?1)
        AND (SELECT t.status FROM tasks t WHERE t.id = worker_checkpoints.task) = 'completed'";
    sql.defer(delete, &task_ids).await?;
    let empty = "UPDATE worker_checkpoints SET state = 'null' WHERE task = ANY(?1)";
    sql.defer(empty, &task_ids).await?;

    if fitting_tasks.is_empty() {
        // The stream may have had no chunk left to delete. Return at least 1 anyway, because 0
        // would stop the caller before it reaches the next stream.
        return Ok(delete_oldest_chunks(sql, first_task, rows_max)
            .await?
            .max(1));
    }

    delete_all_chunks(sql, &fitting_tasks).await?;
    sql.defer(
        "UPDATE tasks SET has_chunks = false WHERE id = ANY(?1)",
        &[Value::ids(fitting_tasks)],
    )
    .await?;
    Ok(chunk_count)
}
