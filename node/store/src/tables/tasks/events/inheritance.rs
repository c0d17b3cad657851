//! Passes an event that was sent by tags to a descendant that did not exist at that time.
//!
//! The descendant gets a copy when it waits for the event, unless an ancestor or another descendant
//! has received the event by then. All copies of an event have the same key.

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::tasks::events::event::AwaitedEvents;
use muster_protocol::tasks::lifecycle::event::JobEffect;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::tags::Tags;

use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::file_holds;

/// Returns the ancestors that have the same owner as the task.
fn own_ancestors(task: &Task) -> &[TaskId] {
    let links = &task.queue.links;
    let ancestors = links.ancestors.get(links.foreign_ancestor_count..);
    ancestors.unwrap_or_default()
}

/// Copies the oldest event that `task` awaits and may inherit. The task's root must be locked.
pub(super) async fn inherit_awaited(
    sql: &Sql<'_>,
    task: &Task,
    awaited: &AwaitedEvents,
) -> Result<(), SqlFailure> {
    let ancestors = own_ancestors(task);
    if ancestors.is_empty() {
        return Ok(());
    }

    let query = "SELECT task, number, tags FROM task_events e
        WHERE task = ANY(?1) AND name = ANY(?2) AND tags IS NOT NULL AND body IS NOT NULL AND withheld_from IS NULL
            AND NOT EXISTS (SELECT 1 FROM task_events own WHERE own.task = ?3 AND own.key = e.key AND own.key IS NOT NULL)
            AND NOT EXISTS (SELECT 1 FROM task_events copy, steps s WHERE copy.task = ANY(?1) AND copy.key = e.key
                AND copy.key IS NOT NULL AND s.task = copy.task AND s.event = copy.number)
        ORDER BY at, task, number";
    let parameters = [
        Value::ids(ancestors.iter().copied()),
        Value::Texts(awaited.keys().map(String::as_str).collect()),
        task.id.into(),
    ];
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?, row.take()?));
    let unread: Vec<(TaskId, u32, Json)> = sql.many(query, &parameters, read).await?;

    let is_for_task = |tags: &Json| tags.parse::<Tags>().is_ok_and(|tags| task.has_tags(&tags));
    let Some((ancestor, number, _)) = unread.into_iter().find(|(_, _, tags)| is_for_task(tags))
    else {
        return Ok(());
    };

    let copy = "INSERT INTO task_events (task, number, name, key, at, headers, body, tags)
        SELECT ?1::uuid, (SELECT coalesce(max(number), 0) + 1 FROM task_events WHERE task = ?1), name, key, at, headers, body, tags
        FROM task_events WHERE task = ?2 AND number = ?3 RETURNING body";
    let read_body = |row: &mut Row<'_>| Ok(serde_json::from_slice(row.cell()?.bytes()).ok());
    let body: Option<Json> = sql
        .one(copy, &values![task.id, ancestor, number], read_body)
        .await?;
    match body {
        Some(body) => file_holds::copy_mentioned(sql, ancestor, task.id, &body).await,
        None => Ok(()),
    }
}

/// Keeps later descendants from inheriting the events that this job has just received.
pub async fn mark_received(sql: &Sql<'_>, job: &Job) -> Result<(), SqlFailure> {
    let mut numbers: Vec<i64> = Vec::new();
    for effect in &job.effects {
        if let JobEffect::Steps(_, writes) = effect {
            let events = writes.records.iter().filter_map(|record| record.event);
            numbers.extend(events.map(i64::from));
        }
    }
    let ancestors = job.task().map_or(&[][..], own_ancestors);
    if numbers.is_empty() || ancestors.is_empty() {
        return Ok(());
    }

    let update = "UPDATE task_events SET tags = NULL WHERE task = ANY(?1) AND key IS NOT NULL AND key = ANY(ARRAY(
        SELECT own.key FROM task_events own WHERE own.task = ?2 AND own.number = ANY(?3)))";
    let parameters = [
        Value::ids(ancestors.iter().copied()),
        job.id.into(),
        Value::Ints(numbers),
    ];
    sql.defer(update, &parameters).await
}
