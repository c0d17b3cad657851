//! Links tasks to their retries. The table `retry_links` joins a task and its successive retries
//! into a *chain*.
//!
//! External events and callback URLs belong to the whole chain, and are stored once, under its last
//! task. Some code has only the id of an earlier task, for example when an event arrives or a
//! schedule checks its last run. Such code finds the current task with [`current_query`].
//!
//! A retry that is added while the chain's last task is still open is a *fork*. It begins a second
//! chain, with a copy of the events. A client's request for a fork is rejected, but a replaying parent
//! can create one.
//!
//! `protocol/src/tasks/record/retry.rs` defines which fields a retry keeps. A retry has the same
//! parent as the original task. It inherits the children and files of the earlier tasks, and the
//! messages that users sent to them. Step records are copied in the transaction that stores the
//! retry, because each task has its own history. An expired task and its children are not deleted
//! until the task's retry has completed.

mod events;

use muster_protocol::base::ids::TaskId;

use self::events::RetryTransfer;
use super::file_holds;
use super::flags::TaskFlag;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::types::LISTED_RECORDS_MAX;

/// Returns a `WITH` clause that defines the table `later`. It contains the task given by the SQL
/// expression `task`, and all of its later retries, including forks.
pub fn later_query(task: &str) -> String {
    format!(
        "WITH RECURSIVE later (id) AS (SELECT {task} UNION ALL SELECT l.retry FROM later JOIN retry_links l ON l.task = later.id)"
    )
}

/// Returns a query for the latest retry of `task`, or for `task` itself if it has no retry. Among
/// forks, the query prefers an open task, then a completed task, and then the newest.
pub fn current_query(task: &str) -> String {
    format!(
        "{} SELECT id FROM later WHERE NOT EXISTS (SELECT 1 FROM retry_links l WHERE l.task = later.id AND l.is_fork = false)
        ORDER BY coalesce((SELECT CASE WHEN c.ended_at IS NULL THEN 0 WHEN c.status = 'completed' THEN 1 ELSE 2 END
            FROM tasks c WHERE c.id = later.id), 3), id DESC LIMIT 1",
        later_query(task)
    )
}

/// Returns the retry that currently continues a task, if any. That retry may have been deleted
/// since.
pub async fn current_retry(sql: &Sql<'_>, task: TaskId) -> Result<Option<TaskId>, SqlFailure> {
    let current: TaskId = sql
        .one(&current_query("?1::uuid"), &values![task], |row| row.take())
        .await?;
    Ok(Some(current).filter(|current| *current != task))
}

/// Returns an open retry of `task` other than `known_retry`.
pub async fn other_open_retry(
    sql: &Sql<'_>,
    task: TaskId,
    known_retry: TaskId,
) -> Result<Option<TaskId>, SqlFailure> {
    let query = format!(
        "{} SELECT id FROM later
        WHERE id <> ?1 AND id <> ?2 AND (SELECT c.ended_at IS NULL FROM tasks c WHERE c.id = later.id) LIMIT 1",
        later_query("?1::uuid")
    );
    sql.optional(&query, &values![task, known_retry], |row| row.take())
        .await
}

/// Returns some of the other tasks that are linked to a task by retries, oldest first. These are the
/// earlier tasks, the later retries and the forks.
pub async fn linked_tasks(sql: &Sql<'_>, task: TaskId) -> Result<Vec<TaskId>, SqlFailure> {
    let query = "WITH RECURSIVE earlier (id) AS (SELECT ?1::uuid
            UNION SELECT l.task FROM earlier JOIN retry_links l ON l.retry = earlier.id),
        linked (id) AS (SELECT id FROM earlier
            UNION SELECT l.retry FROM linked JOIN retry_links l ON l.task = linked.id)
        SELECT id FROM linked WHERE id <> ?1 AND (SELECT 1 FROM tasks WHERE tasks.id = linked.id) IS NOT NULL
        ORDER BY id LIMIT ?2";
    sql.many(query, &values![task, LISTED_RECORDS_MAX], |row| row.take())
        .await
}

/// Returns the later tasks of a task's chain that still exist, in order. Forks are excluded.
async fn successors(sql: &Sql<'_>, task: TaskId) -> Result<Vec<TaskId>, SqlFailure> {
    let query = "WITH RECURSIVE later (id, depth) AS (SELECT ?1::uuid, 0
            UNION ALL SELECT l.retry, later.depth + 1 FROM later JOIN retry_links l ON l.task = later.id WHERE l.is_fork = false)
        SELECT id FROM later WHERE depth > 0 AND (SELECT 1 FROM tasks WHERE tasks.id = later.id) IS NOT NULL ORDER BY depth";
    sql.many(query, &values![task], |row| row.take()).await
}

/// Returns the task under which an ended task's events are stored, and the number of the last event
/// that arrived before the task was retried.
pub async fn event_location(sql: &Sql<'_>, task: TaskId) -> Result<(TaskId, u32), SqlFailure> {
    let query = "SELECT last_event FROM retry_links WHERE task = ?1 AND last_event IS NOT NULL";
    match sql
        .optional(query, &values![task], |row| row.take())
        .await?
    {
        Some(last) => Ok((successors(sql, task).await?.pop().unwrap_or(task), last)),
        None => Ok((task, u32::MAX)),
    }
}

/// Locks the latest retry of `old`, or `old` itself if it has no retry. If yet another retry is
/// added while this waits, that retry is locked too.
///
/// The caller is about to move the locked task's external events to the retry `new`. The lock keeps
/// an event that arrives at the same time from being lost. Such an event is either stored before
/// the move, or sent directly to `new`.
async fn lock_chain(sql: &Sql<'_>, old: TaskId, new: TaskId) -> Result<RetryTransfer, SqlFailure> {
    let mut locked = old;
    loop {
        // If the last task is still open, the new retry is a fork.
        let lock = "SELECT ended_at IS NULL FROM tasks WHERE id = ?1 FOR NO KEY UPDATE";
        let is_fork = sql.one(lock, &values![locked], |row| row.take()).await?;
        let handover = RetryTransfer {
            retried_task: old,
            later_retries: successors(sql, old).await?,
            new_retry: new,
            is_fork,
        };
        if handover.last_task() == locked {
            return Ok(handover);
        }
        locked = handover.last_task();
    }
}

/// Adds `new` to the chain as a retry of `old`. The retry's step records must be stored already.
/// Fails with `NotFound` if `old` has been deleted.
pub async fn add(sql: &Sql<'_>, old: TaskId, new: TaskId) -> Result<(), SqlFailure> {
    let handover = lock_chain(sql, old, new).await?;
    let last_event = handover.transfer_events(sql).await?;
    file_holds::copy_to_retry(sql, old, new).await?;
    if handover.last_task() != old {
        file_holds::copy_to_retry(sql, handover.last_task(), new).await?;
    }

    let insert_link =
        "INSERT INTO retry_links (retry, task, is_fork, last_event) VALUES (?1, ?2, ?3, ?4)";
    if handover.is_fork {
        return sql
            .execute(insert_link, &values![new, old, true, None::<u32>])
            .await
            .map(drop);
    }

    let last_task = handover.last_task();
    // The last task may still have a link to a retry that has been deleted. Replace that link.
    sql.execute(
        "DELETE FROM retry_links WHERE task = ?1 AND is_fork = false",
        &values![last_task],
    )
    .await?;

    sql.execute(insert_link, &values![new, last_task, false, last_event])
        .await?;
    sql.execute(
        "UPDATE callbacks SET task = ?2 WHERE task = ?1",
        &values![last_task, new],
    )
    .await?;

    // Record that the last task has been retried, so that lists of retryable tasks omit it.
    let mark_retried = "INSERT INTO retried_tasks (task) VALUES (?1) ON CONFLICT (task) DO NOTHING";
    sql.execute(mark_retried, &values![last_task])
        .await
        .map(drop)
}

/// Removes tasks from their chains. The caller has locked the tasks and is about to delete them.
pub async fn remove(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), SqlFailure> {
    let query = "SELECT retry FROM retry_links WHERE retry = ANY(?1) ORDER BY retry";
    let retry_ids: Vec<TaskId> = sql
        .many(query, &[Value::ids(tasks.iter().copied())], |row| {
            row.take()
        })
        .await?;
    for retry in retry_ids {
        unlink(sql, retry).await?;
    }
    Ok(())
}

async fn unlink(sql: &Sql<'_>, retry: TaskId) -> Result<(), SqlFailure> {
    // Lock the earlier task that `retry` continues. This function may move rows to that task, and
    // must not do so while another transaction erases it. The query's last column shows whether
    // that task's content has already been erased.
    let query = format!(
        "SELECT id, (SELECT is_fork FROM retry_links WHERE retry = ?1), {}
        FROM tasks WHERE id = (SELECT task FROM retry_links WHERE retry = ?1) FOR NO KEY UPDATE",
        TaskFlag::Erased.is_set("tasks")
    );
    let read = |row: &mut Row<'_>| {
        Ok((
            row.take::<TaskId>()?,
            row.take::<bool>()?,
            row.take::<bool>()?,
        ))
    };

    let Some((predecessor, is_fork, is_erased)) =
        sql.optional(&query, &values![retry], read).await?
    else {
        return Ok(());
    };

    let params = values![predecessor, retry];
    sql.execute(
        "UPDATE retry_links SET task = ?1 WHERE task = ?2 AND is_fork = true",
        &params,
    )
    .await?;

    if let Some(next) = successors(sql, retry).await?.first() {
        sql.execute("DELETE FROM retry_links WHERE retry = ?1", &values![*next])
            .await?;
        sql.execute(
            "UPDATE retry_links SET retry = ?2 WHERE retry = ?1",
            &values![retry, *next],
        )
        .await?;
    } else if !is_fork && !is_erased {
        // The deleted retry was the last one, so move its events and callbacks back to the previous
        // task. Keep the row in `retry_links`, because a second retry of that task could repeat
        // steps that the deleted retry ran. The row shows that there was an earlier retry, and so
        // forces whoever asks for a second one to name the starting step (`from`).
        let restore = "UPDATE task_events SET task = ?1, withheld_from = nullif(withheld_from, ?2)
            WHERE task = ?2 AND number <= (SELECT last_event FROM retry_links WHERE retry = ?2)";
        sql.execute(restore, &params).await?;
        sql.execute("UPDATE callbacks SET task = ?1 WHERE task = ?2", &params)
            .await?;
    }

    Ok(())
}
