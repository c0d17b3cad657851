//! The identity that a task shares with its retries. `retried_tasks` links them into a *chain*.
//!
//! Events and callback URLs belong to the chain, and are stored once, under its newest task. Whatever names an earlier task
//! finds that one through [`newest_query`]: an event, another retry, a parent's retry, or a schedule's check of its last run.

use std::collections::BTreeSet;

use muster_protocol::base::ids::TaskId;
use muster_protocol::cluster::feature::Feature;
use muster_protocol::step_records::record::{StepKind, StepRecord, StepStatus};
use muster_protocol::tasks::events::redelivery::{self, EventOutline};
use muster_protocol::tasks::record::TaskStatus;

use crate::postgres::clocks::any_node_without;
use crate::sql::{Dialect, Failure, Row, Sql, Value, values};

/// Defines `later`: the task in the SQL expression `task`, and those that follow it in its chain.
fn chain_from(task: &str) -> String {
    format!(
        "WITH RECURSIVE later (id, depth) AS (SELECT {task}, 0
            UNION ALL SELECT r.retry, later.depth + 1 FROM later JOIN retried_tasks r ON r.task = later.id WHERE r.retry IS NOT NULL)"
    )
}

/// A query for the newest task of a chain, given an SQL expression for any of its tasks.
pub fn newest_query(task: &str) -> String {
    format!("{} SELECT id FROM later ORDER BY depth DESC LIMIT 1", chain_from(task))
}

/// The newest retry of a task. It may have been deleted since.
pub async fn newest(sql: &Sql<'_>, task: TaskId) -> Result<Option<TaskId>, Failure> {
    let newest: TaskId = sql.one(&newest_query("?1::uuid"), &values![task], |row| row.take()).await?;
    Ok(Some(newest).filter(|newest| *newest != task))
}

/// The last task of the chain that still exists, and so has its events, with its status.
async fn holder(sql: &Sql<'_>, task: TaskId) -> Result<(TaskId, TaskStatus), Failure> {
    let query = format!(
        "{} SELECT * FROM (SELECT id, (SELECT status FROM tasks WHERE tasks.id = later.id) AS status, depth FROM later) AS chain
        WHERE status IS NOT NULL ORDER BY depth DESC LIMIT 1",
        chain_from("?1::uuid")
    );
    sql.one(&query, &values![task], |row| Ok((row.take()?, row.named(TaskStatus::parse)?))).await
}

/// With this lock, an event is either stored before the chain grows, or finds the new retry.
async fn lock_holder(sql: &Sql<'_>, task: TaskId) -> Result<(TaskId, TaskStatus), Failure> {
    let mut locked = task;
    loop {
        sql.lock("SELECT 1 FROM tasks WHERE id = ?1 FOR NO KEY UPDATE", &values![locked]).await?;
        let found = holder(sql, task).await?;
        if found.0 == locked {
            return Ok(found);
        }
        locked = found.0;
    }
}

/// The task under which an ended task's events are stored, and the number of the last one that came before its retry.
pub async fn events_of(sql: &Sql<'_>, task: TaskId) -> Result<(TaskId, u32), Failure> {
    let query = "SELECT last_event FROM retried_tasks WHERE task = ?1 AND last_event IS NOT NULL";
    match sql.optional(query, &values![task], |row| row.take()).await? {
        Some(last) => Ok((holder(sql, task).await?.0, last)),
        None => Ok((task, u32::MAX)),
    }
}

/// An older node looks for a task's events only under that task.
async fn has_older_nodes(sql: &Sql<'_>) -> Result<bool, Failure> {
    let query = format!("SELECT 1 WHERE {}", any_node_without(Feature::RetryChains));
    Ok(sql.dialect() == Dialect::Postgres && sql.exists(&query, &[]).await?)
}

/// Adds a new retry of `old` to its chain. The retry's step records must be stored already.
///
/// A retry with `from` beside another that is still open is a second line of work. It starts a chain of its own, with a
/// snapshot of the events. `NotFound` means that `old` was deleted meanwhile.
pub async fn add(sql: &Sql<'_>, old: TaskId, new: TaskId) -> Result<(), Failure> {
    let (holder, status) = lock_holder(sql, old).await?;
    let events = event_outlines(sql, holder).await?;
    let mut last_event = None;
    if let Some(last) = events.last() {
        if status.is_final() && !has_older_nodes(sql).await? {
            sql.execute("UPDATE task_events SET task = ?2 WHERE task = ?1", &values![holder, new]).await?;
            last_event = Some(last.number);
        } else {
            let snapshot = "INSERT INTO task_events (task, number, name, key, at, headers, body)
                SELECT ?2::uuid, number, name, key, at, headers, body FROM task_events WHERE task = ?1";
            sql.execute(snapshot, &values![holder, new]).await?;
        }
        withhold_events(sql, &events, [old, holder].into(), new).await?;
    }
    if status.is_final() {
        sql.execute("UPDATE callbacks SET task = ?2 WHERE task = ?1", &values![holder, new]).await?;
        let link = "INSERT INTO retried_tasks (task, retry, last_event) VALUES (?1, ?2, ?3)
            ON CONFLICT (task) DO UPDATE SET retry = excluded.retry, last_event = excluded.last_event";
        sql.execute(link, &values![holder, new, last_event]).await?;
    }
    Ok(())
}

async fn event_outlines(sql: &Sql<'_>, task: TaskId) -> Result<Vec<EventOutline>, Failure> {
    let query = "SELECT number, name, headers IS NOT NULL, body IS NOT NULL FROM task_events WHERE task = ?1 ORDER BY number";
    let read = |row: &mut Row<'_>| {
        Ok(EventOutline {
            number: row.take()?,
            name: row.take()?,
            is_callback: row.take()?,
            has_body: row.take()?,
        })
    };
    sql.many(query, &values![task], read).await
}

async fn record_outlines(sql: &Sql<'_>, task: TaskId) -> Result<Vec<StepRecord>, Failure> {
    let query = "SELECT number, kind, status, name, began, end_order, event FROM steps WHERE task = ?1";
    let read = |row: &mut Row<'_>| {
        Ok(StepRecord {
            number: row.take()?,
            kind: row.named(StepKind::parse)?,
            status: row.named(StepStatus::parse)?,
            name: row.take()?,
            began: row.take()?,
            order: row.take()?,
            event: row.take()?,
            ..StepRecord::default()
        })
    };
    sql.many(query, &values![task], read).await
}

/// A withheld event keeps its key, so that its sender's repeats are still dropped.
async fn withhold_events(
    sql: &Sql<'_>,
    events: &[EventOutline],
    earlier: BTreeSet<TaskId>,
    new: TaskId,
) -> Result<(), Failure> {
    let kept = record_outlines(sql, new).await?;
    let mut numbers = Vec::new();
    for task in earlier {
        numbers.extend(
            redelivery::withheld(events, &record_outlines(sql, task).await?, &kept)
                .into_iter()
                .map(i64::from),
        );
    }
    if !numbers.is_empty() {
        let blank = "UPDATE task_events SET headers = NULL, body = NULL WHERE task = ?1 AND number = ANY(?2)";
        sql.execute(blank, &[new.into(), Value::Ints(numbers)]).await?;
    }
    Ok(())
}

/// Takes tasks that are about to be deleted out of their chains. When a chain's newest task goes, the one before it gets
/// back the events that came before that retry.
pub async fn remove(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), Failure> {
    let query = "SELECT task FROM retried_tasks WHERE retry = ANY(?1) AND retry IS NOT NULL";
    let before: Vec<TaskId> = sql.many(query, &[Value::ids(tasks.iter().copied())], |row| row.take()).await?;
    let existing = format!(
        "{} SELECT id FROM later WHERE depth > 0 AND EXISTS (SELECT 1 FROM tasks WHERE tasks.id = later.id) ORDER BY depth",
        chain_from("?1::uuid")
    );
    for task in before.into_iter().filter(|task| !tasks.contains(task)) {
        let later: Vec<TaskId> = sql.many(&existing, &values![task], |row| row.take()).await?;
        if let Some(next) = later.iter().find(|later| !tasks.contains(later)) {
            sql.execute("UPDATE retried_tasks SET retry = ?2 WHERE task = ?1", &values![task, *next]).await?;
        } else {
            let restore = "UPDATE task_events SET task = ?1 WHERE task = ?2
                AND number <= (SELECT last_event FROM retried_tasks WHERE task = ?1)";
            sql.execute(restore, &values![task, later.last().copied()]).await?;
        }
    }
    Ok(())
}
