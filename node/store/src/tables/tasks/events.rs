//! Reads the external events that were sent to tasks, and stores the secrets of tasks' callback
//! URLs. An event has a name and a body, and wakes a task that waits for that name.
//!
//! A retry inherits the events of the task that it continues (see [`super::retries`]). An event can
//! be withheld, so that it is not delivered again. Its column `withheld_from` then names the first
//! retry that does not receive it.

pub mod batch;
pub mod inheritance;

use muster_protocol::agents::account::Secret;
use muster_protocol::base::ids::{TaskId, UserId};
use muster_protocol::tasks::damage::PLACEHOLDER;
use muster_protocol::tasks::events::event::StoredEvent;
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::selection::CommonTaskFilters;

use super::flags::TaskFlag;
use super::{retries, selection};
use crate::append::steps::hash_of;
use crate::damage::Damage;
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::types::{EventFilter, EventRecipients};
use crate::{Store, StoreError, StoreResult};

const PAGE_EVENTS_MAX: usize = 100;
/// A page ends as soon as its events exceed this total size. The event that exceeds it is still
/// included.
const PAGE_BYTES: usize = 1024 * 1024;
const PREVIEW_BYTES: usize = 200;

/// An SQL condition: a step of the task `?1` has received the event `e`.
const IS_RECEIVED: &str = "EXISTS (SELECT 1 FROM steps s WHERE s.task = ?1 AND s.event = e.number)";

/// An SQL condition: the event `e` is visible to the task `?1`.
///
/// If `withheld_from` is set, it is the id of a retry. The event is hidden from that retry and from
/// all later retries, but earlier tasks still see it. Task ids increase over time, so comparing the
/// ids tells which task is earlier.
const IS_VISIBLE: &str =
    "body IS NOT NULL AND (withheld_from IS NULL OR e.task <> ?1 AND withheld_from > ?1)";

/// Returns the start of a query whose rows [`read_event`] can read. `body` is an SQL expression.
fn select_events(body: &str) -> String {
    format!("SELECT task, number, name, at, {IS_RECEIVED}, headers, {body} FROM task_events e")
}

fn read_event(row: &mut Row<'_>) -> Result<StoredEvent, SqlFailure> {
    let damage = Damage::for_task("task_events", row.take()?);
    Ok(StoredEvent {
        number: row.take()?,
        name: row.take()?,
        at: row.take()?,
        is_received: row.take()?,
        headers: row.cell()?.json_or(PLACEHOLDER, damage),
        // SQLite returns null for a substring of an empty body, so null is read as empty.
        body: row.cell()?.bytes().to_vec(),
    })
}

/// Finds where this task's events are stored. When a task is retried, its events move to the retry.
/// This returns the id of the task that now holds the events, and the number of the last event that
/// arrived before the retry. An open task cannot have been retried, so it still holds its own
/// events.
async fn event_location(
    sql: &Sql<'_>,
    task: TaskId,
    status: TaskStatus,
) -> Result<(TaskId, u32), SqlFailure> {
    if status.is_final() {
        retries::event_location(sql, task).await
    } else {
        Ok((task, u32::MAX))
    }
}

async fn read_page(
    sql: &Sql<'_>,
    task: TaskId,
    status: TaskStatus,
    filter: &EventFilter,
) -> Result<Vec<StoredEvent>, SqlFailure> {
    let (storing_task, last_number) = event_location(sql, task, status).await?;
    let name_condition = if filter.name.is_some() {
        "name = ?3"
    } else {
        "?3::text IS NULL"
    };

    let unreceived_condition = if filter.only_unconsumed {
        format!("NOT {IS_RECEIVED}")
    } else {
        "?1::uuid IS NOT NULL".into()
    };
    // Read the sizes first, to choose a page without loading too many bodies.
    let sizes_query = format!(
        "SELECT number, octet_length(body) + coalesce(octet_length(headers), 0) FROM task_events e
        WHERE task = ?4 AND number > ?2 AND number <= ?5 AND {name_condition} AND {IS_VISIBLE} AND {unreceived_condition}
        ORDER BY number LIMIT {PAGE_EVENTS_MAX}"
    );

    let params = values![
        task,
        filter.after,
        filter.name.as_ref(),
        storing_task,
        last_number
    ];
    let sizes: Vec<(i64, usize)> = sql
        .many(&sizes_query, &params, |row| Ok((row.take()?, row.take()?)))
        .await?;
    let mut numbers = Vec::new();
    let mut bytes = 0;
    for (number, size) in sizes {
        if bytes >= PAGE_BYTES {
            break;
        }
        bytes += size;
        numbers.push(number);
    }

    if numbers.is_empty() {
        return Ok(Vec::new());
    }

    let query = format!(
        "{} WHERE task = ?3 AND number = ANY(?2) ORDER BY number",
        select_events("body")
    );
    sql.many(
        &query,
        &[task.into(), Value::Ints(numbers), storing_task.into()],
        read_event,
    )
    .await
}

/// Returns a task's newest events in chronological order, with their bodies truncated.
async fn previews(
    sql: &Sql<'_>,
    task: TaskId,
    status: TaskStatus,
    limit: usize,
) -> Result<Vec<StoredEvent>, SqlFailure> {
    let (storing_task, last_number) = event_location(sql, task, status).await?;
    let select = select_events(&format!("substr(body, 1, {PREVIEW_BYTES})"));
    let query = format!(
        "{select} WHERE task = ?3 AND number <= ?4 AND {IS_VISIBLE} ORDER BY number DESC LIMIT ?2"
    );
    let mut events = sql
        .many(
            &query,
            &values![task, limit, storing_task, last_number],
            read_event,
        )
        .await?;
    events.reverse();
    Ok(events)
}

/// Builds the query for the tasks that receive an event which is addressed by tags. Tasks are
/// listed oldest first, so a retry that is created between two pages appears on a later page.
fn recipients_query(
    recipients: EventRecipients,
    after: [u8; 16],
    limit: usize,
) -> (String, Vec<Value<'static>>) {
    let EventRecipients {
        client,
        owner,
        tags,
    } = recipients;
    let mut params: Vec<Value<'static>> = vec![after.into(), limit.into()];
    let mut bind = |value: Value<'static>| {
        params.push(value);
        format!("?{}", params.len())
    };

    let mut conditions = selection::conditions(
        "tasks",
        &CommonTaskFilters {
            tags,
            ..CommonTaskFilters::default()
        },
        &mut bind,
    );

    if let Some(owner) = owner {
        conditions.push(format!("client_owner = {}", bind(owner.into())));
    }

    if let Some(client) = client {
        let client = bind(client.into());
        conditions.push(match owner {
            Some(_) => {
                format!(
                    "{client} IN (client, (SELECT r.client FROM tasks r WHERE r.id = tasks.root))"
                )
            }
            None => format!("client = {client}"),
        });
    }

    // An orphaned task still receives events, because it can continue if its ancestor is retried.
    let is_orphaned = TaskFlag::Orphaned.is_set("tasks");
    let query = format!(
        "SELECT id, client_owner
        FROM tasks WHERE id > ?1 AND status <> 'completed' AND (status <> 'cancelled' OR {is_orphaned})
            AND NOT EXISTS (SELECT 1 FROM retried_tasks r WHERE r.task = tasks.id) AND {} ORDER BY id LIMIT ?2",
        conditions.join(" AND ")
    );
    (query, params)
}

/// Returns the secret of the task's callback URL with this name. If there is none yet, stores and
/// returns `new_secret`.
async fn callback_secret(
    sql: &Sql<'_>,
    task: TaskId,
    name: &str,
    new_secret: &Secret,
    count_max: usize,
) -> Result<String, SqlFailure> {
    let lock = "SELECT 1 FROM tasks WHERE id = ?1 AND ended_at IS NULL FOR NO KEY UPDATE";
    if !sql.exists(lock, &values![task]).await? {
        return Err(StoreError::NotFound.into());
    }

    let query = "SELECT secret FROM callbacks WHERE task = ?1 AND name = ?2";
    let stored_secret: Option<String> = sql
        .optional(query, &values![task, name], |row| row.take())
        .await?;
    if let Some(secret) = stored_secret {
        return Ok(secret);
    }

    let count_query = "SELECT count(*) FROM callbacks WHERE task = ?1";
    if sql.count(count_query, &values![task]).await? >= count_max as u64 {
        return Err(StoreError::LimitReached.into());
    }

    let insert = "INSERT INTO callbacks (id, task, name, secret) VALUES (?1, ?2, ?3, ?4)";
    sql.execute(
        insert,
        &values![
            hash_of(new_secret.reveal()),
            task,
            name,
            new_secret.reveal()
        ],
    )
    .await?;
    Ok(new_secret.reveal().to_owned())
}

/// Deletes the callback URLs of a task that has been reassigned to another provider (the agent that
/// does the work), and the content of the requests that those URLs received. The new provider must
/// not read those requests, and the former provider must not be able to send more.
pub async fn delete_callbacks(sql: &Sql<'_>, task: TaskId) -> Result<(), SqlFailure> {
    sql.execute("DELETE FROM callbacks WHERE task = ?1", &values![task])
        .await?;
    let clear_content = "UPDATE task_events SET key = NULL, headers = NULL, body = NULL WHERE task = ?1 AND headers IS NOT NULL";
    sql.execute(clear_content, &values![task]).await.map(drop)
}

impl Store {
    /// Returns the first matching events, as many as fit in one response. The result is empty only
    /// if no event matches.
    pub async fn task_events(
        &self,
        task: TaskId,
        status: TaskStatus,
        filter: EventFilter,
    ) -> StoreResult<Vec<StoredEvent>> {
        self.read(transaction!(
            |sql| read_page(sql, task, status, &filter).await
        ))
        .await
    }

    /// Returns the number of an open task's newest event, or 0 if there is none. Events that are
    /// erased or withheld count too.
    pub async fn last_event_number(&self, task: TaskId) -> StoreResult<u32> {
        let query = "SELECT coalesce(max(number), 0) FROM task_events WHERE task = ?1";
        let read = |row: &mut Row<'_>| row.take::<u32>();
        self.read(transaction!(|sql| sql
            .one(query, &values![task], read)
            .await))
            .await
    }

    /// Returns the newest events, oldest first, each with only the beginning of its body.
    pub async fn event_previews(
        &self,
        task: TaskId,
        status: TaskStatus,
        limit: usize,
    ) -> StoreResult<Vec<StoredEvent>> {
        self.read(transaction!(|sql| previews(sql, task, status, limit).await))
            .await
    }

    /// Returns the next page of tasks that should receive an event, oldest first. Each task comes
    /// with the owner of the agent that submitted it. The recipients are open tasks, and also tasks
    /// that were stopped by a failure and have not been retried yet.
    pub async fn event_recipients(
        &self,
        recipients: EventRecipients,
        after: [u8; 16],
        limit: usize,
    ) -> StoreResult<Vec<(TaskId, Option<UserId>)>> {
        let (query, parameters) = recipients_query(recipients, after, limit);
        let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
        self.read(transaction!(|sql| sql
            .many(&query, &parameters, read)
            .await))
            .await
    }

    /// Returns the secret of a task's callback URL for one event name. If there is no such URL yet,
    /// one is created with the secret `new`. Fails with `NotFound` if the task has ended, and with
    /// `LimitReached` if the task already has `count_max` URLs.
    pub async fn callback_secret(
        &self,
        task: TaskId,
        name: String,
        new: Secret,
        count_max: usize,
    ) -> StoreResult<String> {
        self.write(transaction!(|sql| callback_secret(
            sql, task, &name, &new, count_max
        )
        .await))
            .await
    }

    /// Returns the task and the event name of a callback URL.
    pub async fn callback_target(&self, secret: String) -> StoreResult<(TaskId, String)> {
        let query = "SELECT task, name FROM callbacks WHERE id = ?1";
        let id = hash_of(&secret);
        let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
        self.read(transaction!(|sql| sql.one(query, &values![id], read).await))
            .await
    }
}
