//! What becomes of a task's events and callback URLs when it is retried or reassigned.

use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::TaskStatus;

use crate::sql::{Failure, Sql, values};

/// The task that gets the events of one which was retried, perhaps several times over.
pub async fn last_retry(sql: &Sql<'_>, task: TaskId) -> Result<Option<TaskId>, Failure> {
    let query = "WITH RECURSIVE later (id, depth) AS (SELECT retry, 1 FROM retried_tasks WHERE task = ?1 AND retry IS NOT NULL
            UNION ALL SELECT r.retry, later.depth + 1 FROM later JOIN retried_tasks r ON r.task = later.id WHERE r.retry IS NOT NULL)
        SELECT id FROM later ORDER BY depth DESC LIMIT 1";
    sql.optional(query, &values![task], |row| row.take()).await
}

/// The task whose events a new retry of `old` takes over: `old`, or its last retry. `None` if that one is open or has
/// completed, and so keeps them. The lock makes an event either come before the copy, or find the new retry.
async fn lock_holder(sql: &Sql<'_>, old: TaskId) -> Result<Option<TaskId>, Failure> {
    let lock = "SELECT status FROM tasks WHERE id = ?1 FOR NO KEY UPDATE";
    let mut holder = old;
    loop {
        let status = sql.optional(lock, &values![holder], |row| row.named(TaskStatus::parse)).await?;
        match (last_retry(sql, holder).await?, status) {
            (Some(retry), _) => holder = retry,
            (None, Some(TaskStatus::Failed | TaskStatus::Cancelled)) => return Ok(Some(holder)),
            (None, Some(_)) => return Ok(None),
            // The last retry was deleted.
            (None, None) => return Ok(Some(old)),
        }
    }
}

/// A callback that the task `?2` took after work which its retry `?1` repeats, and on which the callback may report. A retry
/// without records repeats everything. A reopened step does not count: it keeps its idempotency key, so no new callback comes.
const IS_STALE_CALLBACK: &str = "headers IS NOT NULL AND number IN (SELECT event FROM steps WHERE task = ?2
    AND (NOT EXISTS (SELECT 1 FROM steps WHERE task = ?1)
        OR end_order > (SELECT min(began) FROM steps repeated WHERE task = ?2 AND kind IN ('step', 'call')
            AND NOT EXISTS (SELECT 1 FROM steps kept WHERE kept.task = ?1 AND kept.number = repeated.number))))";

/// Older nodes gave a retry no body for the events that were already taken. If the retry `?1` needs such an event again, the
/// later ones of that name which `?2` took must not come either, or they would reach the wrong `receive`.
const FOLLOWS_LOST_EVENT: &str = "number IN (SELECT event FROM steps WHERE task = ?2)
    AND name IN (SELECT lost.name FROM task_events lost WHERE lost.task = ?1 AND lost.body IS NULL
        AND lost.number IN (SELECT event FROM steps WHERE task = ?2 EXCEPT SELECT event FROM steps WHERE task = ?1))";

/// Gives a new retry the URLs and events of `old`. An event comes again unless a kept record has taken it, so the step
/// records must be copied first.
pub async fn to_retry(sql: &Sql<'_>, old: TaskId, new: TaskId) -> Result<(), Failure> {
    let holder = lock_holder(sql, old).await?;
    let copy = "INSERT INTO task_events (task, number, name, key, at, headers, body)
        SELECT ?1::uuid, number, name, key, at, headers, body FROM task_events WHERE task = ?2";
    if sql.execute(copy, &values![new, holder.unwrap_or(old)]).await? > 0 {
        for condition in [FOLLOWS_LOST_EVENT, IS_STALE_CALLBACK] {
            let keep_only_key =
                format!("UPDATE task_events SET headers = NULL, body = NULL WHERE task = ?1 AND {condition}");
            sql.execute(&keep_only_key, &values![new, old]).await?;
        }
    }
    let Some(holder) = holder else { return Ok(()) };
    sql.execute("UPDATE callbacks SET task = ?2 WHERE task = ?1", &values![holder, new]).await?;
    let point = "INSERT INTO retried_tasks (task, retry) VALUES (?1, ?2) ON CONFLICT (task) DO UPDATE SET retry = excluded.retry";
    sql.execute(point, &values![holder, new]).await.map(drop)
}

/// A task's next provider must not read what has come for the one before, nor that one keep a way into the task.
pub async fn drop_callbacks(sql: &Sql<'_>, task: TaskId) -> Result<(), Failure> {
    sql.execute("DELETE FROM callbacks WHERE task = ?1", &values![task]).await?;
    let blank = "UPDATE task_events SET key = NULL, headers = NULL, body = NULL WHERE task = ?1 AND headers IS NOT NULL";
    sql.execute(blank, &values![task]).await.map(drop)
}
