//! The identity that a task shares with its retries. `retry_links` joins them into a *chain*.
//!
//! Events and callback URLs belong to the chain, and are stored once, under its last task. Whatever
//! names an earlier task finds the current one through [`current_query`]: an event, another retry,
//! a parent's retry, or a schedule's check of its last run.
//!
//! A retry with `from` beside another that is still open is a *fork*. It begins a second chain,
//! with a snapshot of the events.
//!
//! `protocol/src/tasks/record/retry.rs` says which fields a retry keeps. A retry keeps its place in
//! the task tree, and inherits the children, steering messages and files of its predecessors. Step
//! records are copied in the transaction that stores the retry, because each task has its own
//! history. Retention keeps a task and its children until its retry has completed.

mod events;

use muster_protocol::base::ids::TaskId;

use self::events::Handover;
use crate::sql::{Failure, Row, Sql, Value, values};
use crate::tables::json_markers::TaskMarker;

/// Defines `later`: the task in the SQL expression `task`, and all that follow it in its chain or
/// in forks.
fn later_query(task: &str) -> String {
    format!(
        "WITH RECURSIVE later (id) AS (SELECT {task} UNION ALL SELECT l.retry FROM later JOIN retry_links l ON l.task = later.id)"
    )
}

/// A query for the task that carries the work of `task` on. Where there are forks, it prefers an
/// open one, then one that has completed, and then the newest.
pub fn current_query(task: &str) -> String {
    format!(
        "{} SELECT id FROM later WHERE NOT EXISTS (SELECT 1 FROM retry_links l WHERE l.task = later.id AND l.is_fork = false)
        ORDER BY coalesce((SELECT CASE WHEN c.ended_at IS NULL THEN 0 WHEN c.status = 'completed' THEN 1 ELSE 2 END
            FROM tasks c WHERE c.id = later.id), 3), id DESC LIMIT 1",
        later_query(task)
    )
}

/// The retry that carries a task's work on. It may have been deleted since.
pub async fn current(sql: &Sql<'_>, task: TaskId) -> Result<Option<TaskId>, Failure> {
    let current: TaskId = sql
        .one(&current_query("?1::uuid"), &values![task], |row| row.take())
        .await?;
    Ok(Some(current).filter(|current| *current != task))
}

/// The stored tasks that follow a task in its own chain, in their order.
async fn successors(sql: &Sql<'_>, task: TaskId) -> Result<Vec<TaskId>, Failure> {
    let query = "WITH RECURSIVE later (id, depth) AS (SELECT ?1::uuid, 0
            UNION ALL SELECT l.retry, later.depth + 1 FROM later JOIN retry_links l ON l.task = later.id WHERE l.is_fork = false)
        SELECT id FROM later WHERE depth > 0 AND (SELECT 1 FROM tasks WHERE tasks.id = later.id) IS NOT NULL ORDER BY depth";
    sql.many(query, &values![task], |row| row.take()).await
}

/// The task under which an ended task's events are stored, and the number of the last one that came
/// before its retry.
pub async fn events_of(sql: &Sql<'_>, task: TaskId) -> Result<(TaskId, u32), Failure> {
    let query = "SELECT last_event FROM retry_links WHERE task = ?1 AND last_event IS NOT NULL";
    match sql
        .optional(query, &values![task], |row| row.take())
        .await?
    {
        Some(last) => Ok((successors(sql, task).await?.pop().unwrap_or(task), last)),
        None => Ok((task, u32::MAX)),
    }
}

/// Locks the last task of the chain. An event is then either stored before the chain grows, or
/// finds the new retry.
async fn lock_chain(sql: &Sql<'_>, old: TaskId, new: TaskId) -> Result<Handover, Failure> {
    let mut locked = old;
    loop {
        let lock = "SELECT ended_at IS NULL FROM tasks WHERE id = ?1 FOR NO KEY UPDATE";
        let is_fork = sql.one(lock, &values![locked], |row| row.take()).await?;
        let handover = Handover {
            old,
            later: successors(sql, old).await?,
            new,
            is_fork,
        };
        if handover.holder() == locked {
            return Ok(handover);
        }
        locked = handover.holder();
    }
}

/// Adds a new retry of `old`, whose step records must be stored already. `NotFound` means that
/// `old` was deleted meanwhile.
pub async fn add(sql: &Sql<'_>, old: TaskId, new: TaskId) -> Result<(), Failure> {
    let handover = lock_chain(sql, old, new).await?;
    let last_event = handover.give_events(sql).await?;
    let link = "INSERT INTO retry_links (retry, task, is_fork, last_event) VALUES (?1, ?2, ?3, ?4)";
    if handover.is_fork {
        return sql
            .execute(link, &values![new, old, true, None::<u32>])
            .await
            .map(drop);
    }

    let holder = handover.holder();
    // A link that is still there leads to a deleted retry.
    sql.execute(
        "DELETE FROM retry_links WHERE task = ?1 AND is_fork = false",
        &values![holder],
    )
    .await?;

    sql.execute(link, &values![new, holder, false, last_event])
        .await?;
    sql.execute(
        "UPDATE callbacks SET task = ?2 WHERE task = ?1",
        &values![holder, new],
    )
    .await?;

    // Lists leave out the tasks in this table, and older nodes follow its column `retry`.
    let mark = "INSERT INTO retried_tasks (task, retry) VALUES (?1, ?2) ON CONFLICT (task) DO UPDATE SET retry = excluded.retry";
    sql.execute(mark, &values![holder, new]).await.map(drop)
}

/// Takes locked tasks that are about to be deleted out of their chains.
pub async fn remove(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), Failure> {
    let query = "SELECT retry FROM retry_links WHERE retry = ANY(?1) ORDER BY retry";
    for retry in sql
        .many(query, &[Value::ids(tasks.iter().copied())], |row| {
            row.take()
        })
        .await?
    {
        unlink(sql, retry).await?;
    }
    Ok(())
}

async fn unlink(sql: &Sql<'_>, retry: TaskId) -> Result<(), Failure> {
    // The lock keeps rows from being handed to a task that another transaction is erasing.
    let query = format!(
        "SELECT id, (SELECT is_fork FROM retry_links WHERE retry = ?1), {}
        FROM tasks WHERE id = (SELECT task FROM retry_links WHERE retry = ?1) FOR NO KEY UPDATE",
        TaskMarker::Erased.select_record_if_marked("queue")
    );
    let read = |row: &mut Row<'_>| {
        Ok((
            row.take::<TaskId>()?,
            row.take::<bool>()?,
            TaskMarker::Erased.holds_in(row.cell()?),
        ))
    };

    let Some((before, is_fork, is_erased)) = sql.optional(&query, &values![retry], read).await?
    else {
        return Ok(());
    };

    let pair = values![before, retry];
    sql.execute(
        "UPDATE retry_links SET task = ?1 WHERE task = ?2 AND is_fork = true",
        &pair,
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
        // The link stays, so that a retry without `from` does not repeat the deleted task's steps.
        let restore = "UPDATE task_events SET task = ?1, withheld_from = nullif(withheld_from, ?2)
            WHERE task = ?2 AND number <= (SELECT last_event FROM retry_links WHERE retry = ?2)";
        sql.execute(restore, &pair).await?;
        sql.execute("UPDATE callbacks SET task = ?1 WHERE task = ?2", &pair)
            .await?;
    }

    Ok(())
}
