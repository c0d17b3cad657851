//! Reads and writes external events for a batch. The batch reads the events after locking their
//! tasks, so it cannot miss a concurrent event.
//!
//! `batch.events` is something else: it lists all changes that the batch makes to its jobs. The
//! arrival of an external event is one kind of change.

use std::collections::HashMap;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::spelling::is_spelling_variant;
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::Batch;
use muster_protocol::tasks::events::event::{AwaitedEvents, DEAL_PREFIX, EventKey};
use muster_protocol::tasks::events::inbox::{EventArrival, EventDelivery, EventInbox};
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::lifecycle::job::Job;

use super::{IS_RECEIVED, IS_VISIBLE, inheritance};
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::retries;

/// Finds the tasks that receive an event or start to wait for one in this batch, and reads a
/// summary of each one's stored events. Runs no statement if there is no such task.
pub async fn read_inboxes(
    sql: &Sql<'_>,
    batch: &Batch,
    jobs: &[Job],
) -> Result<HashMap<TaskId, EventInbox>, SqlFailure> {
    let mut inboxes: HashMap<TaskId, EventInbox> = HashMap::new();
    let mut recipients = Vec::new();
    let mut idempotency_keys = Vec::new();
    let mut body_bytes_max = 0;
    for (task, event) in &batch.events {
        if let JobEvent::ExternalEvent(new_event) = event {
            recipients.push(*task);
            idempotency_keys.extend(new_event.key);
            body_bytes_max = body_bytes_max.max(new_event.body.len());
        } else if let Some(awaited) = event.awaited_events() {
            if let Some(waiting_task) = jobs.iter().find(|job| job.id == *task).and_then(Job::task)
            {
                Box::pin(inheritance::inherit_awaited(sql, waiting_task, awaited)).await?;
            }
            let newest = newest_by_name(sql, *task, awaited).await?;
            inboxes
                .entry(*task)
                .or_default()
                .last_number_by_name
                .extend(newest);
        }
    }

    if recipients.is_empty() {
        return Ok(inboxes);
    }

    // A stored body that is far longer than the new one is not the same JSON in another layout.
    // Cutting it keeps a small event from loading a large one for each task.
    let compared_bytes = 4 * body_bytes_max + 1024;
    let params = [
        Value::ids(recipients.iter().copied()),
        Value::Ids(idempotency_keys),
        compared_bytes.into(),
    ];
    let last_number_query = "SELECT id, coalesce((SELECT max(number) FROM task_events WHERE task = tasks.id), 0) FROM tasks WHERE id = ANY(?1)";
    let last_numbers: Vec<(TaskId, u32)> = sql
        .many(last_number_query, &params[..1], |row| {
            Ok((row.take()?, row.take()?))
        })
        .await?;

    for (task, last_number) in last_numbers {
        inboxes.entry(task).or_default().last_number = last_number;
    }

    let keys_query = "SELECT task, key, number, substr(body, 1, ?3) FROM task_events
        WHERE task = ANY(?1) AND key = ANY(?2) AND key IS NOT NULL";
    let used_keys: Vec<(TaskId, EventKey, u32, Vec<u8>)> = sql
        .many(keys_query, &params, |row| {
            Ok((
                row.take()?,
                row.take()?,
                row.take()?,
                row.cell()?.bytes().to_vec(),
            ))
        })
        .await?;
    for (task, key, number, body) in used_keys {
        let inbox = inboxes.entry(task).or_default();
        inbox.numbers_by_key.insert(key, number);
        inbox.bodies_by_key.insert(key, body);
    }

    // An event for an ended task is meant for that task's retry, if there is one.
    for job in jobs {
        if job.state.status().is_final() && recipients.contains(&job.id) {
            let retry = retries::current_retry(sql, job.id).await?;
            inboxes.entry(job.id).or_default().retry = retry;
        }
    }

    Ok(inboxes)
}

/// Returns the number of the task's newest event for each awaited name.
async fn newest_by_name(
    sql: &Sql<'_>,
    task: TaskId,
    awaited: &AwaitedEvents,
) -> Result<Vec<(String, u32)>, SqlFailure> {
    let query = "SELECT name, max(number) FROM task_events WHERE task = ?1 AND name = ANY(?2) AND body IS NOT NULL AND withheld_from IS NULL GROUP BY name";
    let params = [
        task.into(),
        Value::Texts(awaited.keys().map(String::as_str).collect()),
    ];
    sql.many(query, &params, |row| Ok((row.take()?, row.take()?)))
        .await
}

pub async fn insert_new_events(
    sql: &Sql<'_>,
    deliveries: &[EventDelivery],
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let mut rows = Vec::new();
    for EventDelivery {
        task,
        event,
        arrival,
        ..
    } in deliveries
    {
        if let EventArrival::New(number) = *arrival {
            let headers = event.headers.as_ref();
            rows.push(Vec::from(values![
                *task,
                number,
                &event.name,
                event.key,
                now,
                headers,
                &event.body,
                event.tags.as_ref().map(Json::from_value)
            ]));
        }
    }

    let insert = "INSERT INTO task_events (task, number, name, key, at, headers, body, tags) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)";
    sql.defer_each(insert, &rows).await
}

/// Warns a task that has just completed of the events that its handler has missed. Call this after
/// the batch has written its step records and events.
///
/// An event counts only if the handler's last wait for its name, or for another spelling of that
/// name, ended without an event. Other unread events are normal: a service may report one result
/// twice, and an event that is addressed by tags also reaches tasks that never wait for it.
pub async fn warn_of_unread_events(
    sql: &Sql<'_>,
    job: &mut Job,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let names_query = format!(
        "SELECT DISTINCT name FROM task_events e WHERE task = ?1 AND {IS_VISIBLE} AND NOT {IS_RECEIVED} ORDER BY name"
    );
    let unread_names: Vec<String> = sql
        .many(&names_query, &values![job.id], |row| row.take())
        .await?;
    if unread_names.is_empty() {
        return Ok(());
    }

    let waits_query =
        "SELECT name, event IS NULL AND status NOT IN ('pending', 'running', 'waiting')
        FROM steps WHERE task = ?1 AND kind = 'event' ORDER BY number";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    let waits: Vec<(String, bool)> = sql.many(waits_query, &values![job.id], read).await?;
    // A later wait replaces an earlier one with the same name.
    let has_given_up_by_name: HashMap<String, bool> = waits.into_iter().collect();

    for name in unread_names {
        if name.starts_with(DEAL_PREFIX) {
            continue;
        }
        match has_given_up_by_name.get(&name) {
            Some(true) => job.warn_of_unread_event(&name, now),
            Some(false) => {}
            None => {
                if let Some(awaited) = other_spelling_given_up(&name, &has_given_up_by_name) {
                    job.warn_of_misspelt_event(&name, awaited, now);
                }
            }
        }
    }
    Ok(())
}

/// Returns another spelling of `name` for which the handler has waited in vain. A name that differs
/// by a letter or two does not count, because "unapproved" is no misspelling of "approved".
fn other_spelling_given_up<'a>(
    name: &str,
    has_given_up_by_name: &'a HashMap<String, bool>,
) -> Option<&'a str> {
    /// Each unread name is compared with each of these names, while the batch holds its locks.
    const COMPARED_NAMES_MAX: usize = 16;

    has_given_up_by_name
        .iter()
        .filter(|(_, has_given_up)| **has_given_up)
        .map(|(awaited, _)| awaited.as_str())
        .take(COMPARED_NAMES_MAX)
        .find(|awaited| is_spelling_variant(name, awaited))
}

/// Warns a child that has just been parked if an event that it waits for has already reached an
/// ancestor of the same owner, which has not received it. The child has already inherited the
/// events that were sent to its tags.
pub async fn warn_of_ancestors_events(
    sql: &Sql<'_>,
    job: &mut Job,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let Some((task, record)) = job.task().zip(job.record()) else {
        return Ok(());
    };
    let links = &record.links;
    let own_ancestors = links.ancestors.iter().skip(links.foreign_ancestor_count);
    let mut names = job.awaited_events();
    names.retain(|name| !name.starts_with(DEAL_PREFIX));

    let query = "SELECT name, task FROM task_events e
        WHERE task = ANY(?1) AND name = ANY(?2) AND at <= ?3 AND body IS NOT NULL AND withheld_from IS NULL
            AND NOT EXISTS (SELECT 1 FROM steps s WHERE s.task = e.task AND s.event = e.number)
        ORDER BY task, number LIMIT 1";
    let parameters = [
        Value::ids(own_ancestors.copied()),
        Value::Texts(names.iter().map(String::as_str).collect()),
        task.created_at.into(),
    ];
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    let missed: Option<(String, TaskId)> = sql.optional(query, &parameters, read).await?;

    if let Some((name, ancestor)) = missed
        && !has_recent_child_received(sql, ancestor, &name).await?
    {
        job.warn_of_ancestors_event(&name, ancestor, now);
    }
    Ok(())
}

/// Returns whether one of the newest children of `parent` has received an event with this name. Tags
/// address a parent together with its children, so the parent then holds only a copy of that event.
async fn has_recent_child_received(
    sql: &Sql<'_>,
    parent: TaskId,
    name: &str,
) -> Result<bool, SqlFailure> {
    const CHILDREN_MAX: usize = 32;

    let query = format!(
        "SELECT EXISTS (SELECT 1 FROM steps WHERE kind = 'event' AND name = ?2 AND event IS NOT NULL
            AND task = ANY(ARRAY(SELECT id FROM tasks WHERE parent = ?1 ORDER BY parent DESC, id DESC LIMIT {CHILDREN_MAX})))"
    );
    sql.one(&query, &values![parent, name], |row| row.take())
        .await
}
