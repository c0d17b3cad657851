//! Finds and records stalled tasks. An open task has stalled if its provider has gone offline.

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::{NOBODY, Task};
use muster_protocol::webhooks::WebhookEvent;

use super::flags::TaskFlag;
use super::reads;
use crate::sql::{Row, Sql, SqlFailure, transaction, values};
use crate::tables::webhooks;
use crate::types::UnattendedTask;
use crate::{Store, StoreResult};

fn read_stall(row: &mut Row<'_>) -> Result<UnattendedTask, SqlFailure> {
    let task = row.take()?;
    let provider = row.take()?;
    let since = row.take()?;
    // The next column is the task's number of chunks, or -1 if the task has ended or was
    // reassigned. The -1 becomes `u64::MAX`, which tells the caller that the task is no longer
    // stalled.
    Ok(UnattendedTask {
        task,
        provider,
        last_seen_at: since,
        chunks: u64::try_from(row.take::<i64>()?).unwrap_or(u64::MAX),
    })
}

/// Returns the exclusive lower bound for the task ids of a page.
fn id_lower_bound(after: Option<TaskId>) -> [u8; 16] {
    after.map_or([0; 16], |after| *after.as_bytes())
}

/// Lists the open tasks that may have stalled, and are not marked as stalled yet. A task is listed
/// if it has not changed since `before`, and its provider has not been seen since then either.
pub async fn list_unattended(
    sql: &Sql<'_>,
    before: Timestamp,
    after: Option<TaskId>,
    limit: usize,
) -> Result<Vec<UnattendedTask>, SqlFailure> {
    // The table `work` holds the queue entries. A task is not stalled if it is in a queue (`lane`)
    // that other agents can serve. Nor is it stalled if it is waiting on purpose: it is `delayed`,
    // it is paused, or its handler is waiting for something (`parked`). The provider `NOBODY` means
    // that the task has no provider yet.
    let query = format!(
        "SELECT t.id, t.provider, greatest(t.updated_at, coalesce(a.last_seen_at, 0))
        FROM tasks t JOIN agents a ON a.id = t.provider
        WHERE t.status IN ('pending', 'in_progress') AND t.id > ?1 AND t.updated_at < ?3 AND NOT {}
            AND t.provider <> ?4 AND NOT EXISTS (SELECT 1 FROM work w WHERE w.id = t.id AND (w.lane <> t.provider OR w.phase IN ('delayed', 'parked')))
            AND coalesce(a.last_seen_at, 0) < ?3
            AND NOT EXISTS (SELECT 1 FROM stalls s WHERE s.task = t.id AND s.provider = t.provider)
        ORDER BY t.id LIMIT ?2",
        TaskFlag::Paused.is_set("t")
    );
    let read = |row: &mut Row<'_>| {
        Ok(UnattendedTask {
            task: row.take()?,
            provider: row.take()?,
            last_seen_at: row.take()?,
            chunks: 0,
        })
    };
    sql.many(
        &query,
        &values![id_lower_bound(after), limit, before, NOBODY],
        read,
    )
    .await
}

/// Lists the tasks that are marked as stalled.
pub async fn list_stalled(
    sql: &Sql<'_>,
    after: Option<TaskId>,
    limit: usize,
) -> Result<Vec<UnattendedTask>, SqlFailure> {
    let query = "SELECT s.task, s.provider, s.since,
            CASE WHEN t.status IN ('pending', 'in_progress') AND t.provider = s.provider THEN s.chunks ELSE -1 END
        FROM stalls s JOIN tasks t ON t.id = s.task WHERE s.task > ?1 ORDER BY s.task LIMIT ?2";
    sql.many(query, &values![id_lower_bound(after), limit], read_stall)
        .await
}

/// Marks a task as stalled and returns it. Returns `None` if the task is already marked for this
/// provider, has ended or was reassigned.
pub async fn mark_stalled(
    sql: &Sql<'_>,
    stall: UnattendedTask,
    now: Timestamp,
) -> Result<Option<Task>, SqlFailure> {
    let UnattendedTask {
        task,
        provider,
        last_seen_at: since,
        chunks,
    } = stall;

    // Lock the task, so that a concurrent transaction that ends or reassigns it waits and then sees
    // the new row in `stalls`.
    let lock_if_open = "SELECT 1 FROM tasks WHERE id = ?1 AND provider = ?2 AND status IN ('pending', 'in_progress')
        FOR NO KEY UPDATE";
    if !sql.exists(lock_if_open, &values![task, provider]).await? {
        return Ok(None);
    }

    let insert = "INSERT INTO stalls (task, provider, since, chunks) VALUES (?1, ?2, ?3, ?4)
        ON CONFLICT (task) DO UPDATE SET provider = excluded.provider, since = excluded.since, chunks = excluded.chunks
        WHERE stalls.provider <> excluded.provider";
    let changed_rows = sql
        .execute(insert, &values![task, provider, since, chunks])
        .await?;
    if changed_rows == 0 {
        return Ok(None);
    }

    let task = reads::with_small_input(sql, task).await?;
    webhooks::queue_lazily(sql, || WebhookEvent::for_stalled_task(&task, since, now)).await?;
    Ok(Some(task))
}

/// Removes a task's stall mark. Returns the task if it was marked and is still open.
pub async fn clear_stall(
    sql: &Sql<'_>,
    id: TaskId,
    now: Timestamp,
) -> Result<Option<Task>, SqlFailure> {
    let delete = "DELETE FROM stalls WHERE task = ?1 RETURNING since";
    let Some(since) = sql.optional(delete, &values![id], |row| row.take()).await? else {
        return Ok(None);
    };

    let task = reads::with_small_input(sql, id).await?;
    if task.status.is_final() {
        return Ok(None);
    }

    webhooks::queue_lazily(sql, || WebhookEvent::for_resumed_task(&task, since, now)).await?;
    Ok(Some(task))
}

/// Returns the time at which a task stalled.
pub async fn stall_time(sql: &Sql<'_>, task: TaskId) -> Result<Option<Timestamp>, SqlFailure> {
    sql.optional(
        "SELECT since FROM stalls WHERE task = ?1",
        &values![task],
        |row| row.take(),
    )
    .await
}

impl Store {
    /// Lists the open tasks that may be stalled, paged by id. A task is listed if it has not
    /// changed since `before`, and its provider was last seen before that time. The caller must
    /// still check whether the provider is online. Tasks that are already marked as stalled are
    /// left out.
    pub async fn possibly_stalled_tasks(
        &self,
        before: Timestamp,
        after: Option<TaskId>,
        limit: usize,
    ) -> StoreResult<Vec<UnattendedTask>> {
        self.read(transaction!(|sql| list_unattended(
            sql, before, after, limit
        )
        .await))
            .await
    }

    /// Lists the tasks that are marked as stalled, paged by task id. A listed task may have ended
    /// or been reassigned since it was marked. The entry of such a task has the highest possible
    /// value in `chunks`, which tells the caller that the stall is over.
    pub async fn stalls(
        &self,
        after: Option<TaskId>,
        limit: usize,
    ) -> StoreResult<Vec<UnattendedTask>> {
        self.read(transaction!(|sql| list_stalled(sql, after, limit).await))
            .await
    }

    /// Marks an open task as stalled, and returns the task. A task is marked at most once for each
    /// provider.
    pub async fn mark_stalled(
        &self,
        stall: UnattendedTask,
        now: Timestamp,
    ) -> StoreResult<Option<Task>> {
        self.write(transaction!(|sql| mark_stalled(sql, stall, now).await))
            .await
    }

    /// Clears a stall. Returns the task if it was marked as stalled and is still open.
    pub async fn end_stall(&self, task: TaskId, now: Timestamp) -> StoreResult<Option<Task>> {
        self.write(transaction!(|sql| clear_stall(sql, task, now).await))
            .await
    }

    pub async fn stalled_since(&self, task: TaskId) -> StoreResult<Option<Timestamp>> {
        self.read_shared(transaction!(|sql| stall_time(sql, task).await))
            .await
    }
}
