//! Stores schedules, which start tasks at set times. A schedule belongs to an agent (`client`), and
//! optionally to one of that agent's end users (`external_client`). To *declare* a schedule is to
//! create it, or to update the schedule with the same id.
//!
//! To avoid deadlocks, a transaction locks a schedule's row before any conversation or task.

use std::collections::HashMap;
use std::sync::LazyLock;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, ScheduleId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::limits::Limit;
use muster_protocol::schedules::request::ScheduleDefinition;
use muster_protocol::schedules::schedule::{QUIET_DELAY_MS, Schedule};
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::webhooks::WebhookEvent;

use super::{files, idempotency, row_counts, webhooks};
use crate::damage::Damage;
use crate::sql::pages::{build_page, capped_count_query, id_upper_bound, page_rows};
use crate::sql::{Row, Sql, SqlFailure, Value, transaction, values};
use crate::tables::tasks::retries;
use crate::types::{
    DueCursor, PageRequest, ResultPage, ScheduleDeclaration, ScheduleSelection, StoredSchedule,
};
use crate::{Store, StoreError, StoreResult};

/// The columns that [`read_schedule`] expects.
pub const COLUMNS: &str = "id, client, external_client, name, definition, next_at, is_paused, runs, last_task, version, updated_at";

/// [`COLUMNS`], followed by the id of the schedule's last task, or by NULL if that task has ended.
/// If the task was retried, the retry takes its place.
static WITH_OPEN_TASK: LazyLock<String> = LazyLock::new(|| {
    let last_run = retries::current_query("schedules.last_task");
    format!(
        "{COLUMNS}, (SELECT t.id FROM tasks t WHERE t.id = ({last_run}) AND t.ended_at IS NULL)"
    )
});

/// Updates the columns that change over time. [`state_values`] returns the parameters.
const UPDATE_STATE: &str =
    "UPDATE schedules SET next_at = ?2, is_paused = ?3, runs = ?4, last_task = ?5, due_at = ?6,
    updated_at = ?7, version = ?8, failing_until = ?9 WHERE id IN (?1)";

pub fn read_schedule(row: &mut Row<'_>) -> Result<Schedule, SqlFailure> {
    let report = |_: &serde_json::Error| Damage::somewhere_in("schedules").report();
    Ok(Schedule {
        id: row.take()?,
        owner: ConversationOwner {
            client: row.take()?,
            external_client: row.take()?,
        },
        name: row.take()?,
        definition: serde_json::from_slice(row.cell()?.bytes())
            .inspect_err(report)
            .unwrap_or_else(|_| ScheduleDefinition::damaged()),
        next_time: row.take()?,
        is_paused: row.take()?,
        runs: serde_json::from_slice(row.cell()?.bytes())
            .inspect_err(report)
            .unwrap_or_default(),
        last_task: row.take()?,
        version: row.take()?,
        updated_at: row.take()?,
    })
}

fn read_stored(row: &mut Row<'_>) -> Result<StoredSchedule, SqlFailure> {
    Ok(StoredSchedule {
        schedule: read_schedule(row)?,
        open_task: row.take()?,
    })
}

/// Returns the parameters of [`UPDATE_STATE`], with the version incremented.
fn state_values(schedule: &Schedule) -> Vec<Value<'_>> {
    Vec::from(values![
        schedule.id,
        schedule.next_time,
        schedule.is_paused,
        Json::from_value(&schedule.runs),
        schedule.last_task,
        schedule.due_at(),
        schedule.updated_at,
        schedule.version + 1,
        schedule.failing_until(),
    ])
}

async fn lock(sql: &Sql<'_>, id: ScheduleId) -> Result<Option<Schedule>, SqlFailure> {
    sql.optional(
        &format!("SELECT {COLUMNS} FROM schedules WHERE id = ?1 FOR UPDATE"),
        &values![id],
        read_schedule,
    )
    .await
}

/// Locks the schedules that no other transaction has locked, and returns their versions.
pub async fn try_lock(
    sql: &Sql<'_>,
    ids: Vec<ScheduleId>,
) -> Result<HashMap<ScheduleId, i64>, SqlFailure> {
    let query = "SELECT id, version FROM schedules WHERE id = ANY(?1) FOR UPDATE SKIP LOCKED";
    let versions = sql
        .many(query, &[Value::ids(ids)], |row| {
            Ok((row.take()?, row.take()?))
        })
        .await?;
    Ok(versions.into_iter().collect())
}

/// Saves locked schedules after they have fired, and deletes those that have expired.
pub async fn save_fired(
    sql: &Sql<'_>,
    schedules: &[Schedule],
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let (mut expired, active): (Vec<_>, Vec<_>) = schedules
        .iter()
        .partition(|schedule| schedule.has_expired(now));
    sql.execute_for_each(
        UPDATE_STATE,
        &active.into_iter().map(state_values).collect::<Vec<_>>(),
    )
    .await?;

    // Delete in the order of the clients' ids to avoid deadlocks. Each deletion locks the row that
    // counts the client's schedules.
    expired.sort_by_key(|schedule| schedule.owner.client);
    for schedule in expired {
        delete(sql, &ScheduleSelection::One(schedule.id), now).await?;
    }
    Ok(())
}

/// Inserts a schedule. Returns `false` if it already exists.
async fn insert(sql: &Sql<'_>, schedule: &Schedule) -> Result<bool, SqlFailure> {
    let insert =
        "INSERT INTO schedules (id, next_at, is_paused, runs, last_task, due_at, updated_at, version,
            failing_until, owner, client, external_client, name, conversation, definition)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14, ?15) ON CONFLICT DO NOTHING";
    let Schedule {
        owner,
        name,
        definition,
        ..
    } = schedule;

    let mut row = state_values(schedule);
    row.extend(values![
        owner.id(),
        owner.client,
        owner.external_client.as_ref(),
        name,
        schedule.conversation(),
        Json::from_value(definition),
    ]);
    Ok(sql.execute(insert, &row).await? > 0)
}

/// Returns the limit that a newly inserted schedule exceeds, if any. The insert has locked the row
/// that counts the client's schedules, so concurrent inserts cannot change the counts.
async fn exceeded_limit(
    sql: &Sql<'_>,
    declaration: &ScheduleDeclaration,
) -> Result<Option<Limit>, SqlFailure> {
    let ScheduleDeclaration {
        schedule: Schedule { owner, .. },
        per_agent,
        per_end_user,
        ..
    } = declaration;

    let agent_count =
        row_counts::read_count(sql, row_counts::SCHEDULES, owner.client.as_bytes()).await?;
    if agent_count > per_agent.value {
        return Ok(Some(*per_agent));
    }
    if owner.external_client.is_none() {
        return Ok(None);
    }

    let count = sql
        .count(
            "SELECT count(*) FROM schedules WHERE owner = ?1",
            &values![owner.id()],
        )
        .await?;
    let is_exceeded = count > per_end_user.value as u64;
    Ok(is_exceeded.then_some(*per_end_user))
}

/// Creates a schedule, or updates the existing schedule with the same id.
async fn declare(
    sql: &Sql<'_>,
    declaration: &ScheduleDeclaration,
) -> Result<Result<Schedule, Refusal>, SqlFailure> {
    let declared = &declaration.schedule;
    let schedule = if insert(sql, declared).await? {
        if let Some(limit) = exceeded_limit(sql, declaration).await? {
            delete(
                sql,
                &ScheduleSelection::One(declared.id),
                declared.updated_at,
            )
            .await?;
            return Ok(Err(limit.refusal(ErrorCode::LimitReached)));
        }
        declared.clone()
    } else {
        let mut stored = lock(sql, declared.id).await?.ok_or(StoreError::Conflict)?;
        if stored.redeclare(declared) {
            let update = "UPDATE schedules SET conversation = ?2, definition = ?3 WHERE id = ?1";
            sql.execute(
                update,
                &values![
                    stored.id,
                    stored.conversation(),
                    Json::from_value(&stored.definition)
                ],
            )
            .await?;
            sql.execute(UPDATE_STATE, &state_values(&stored)).await?;
        }

        stored
    };

    // If a task declares the schedule, that task must still be open.
    let is_open = "SELECT 1 FROM tasks WHERE id = ?1 AND ended_at IS NULL FOR SHARE";
    if let Some(task) = declaration.declaring_task
        && !sql.exists(is_open, &values![task]).await?
    {
        return Err(StoreError::WrongStatus(TaskStatus::Cancelled).into());
    }

    files::holds::replace(sql, *schedule.id.as_bytes(), &declaration.files).await?;
    Ok(Ok(schedule))
}

async fn pause(
    sql: &Sql<'_>,
    id: ScheduleId,
    is_paused: bool,
    now: Timestamp,
) -> Result<Schedule, SqlFailure> {
    let mut schedule = lock(sql, id).await?.ok_or(StoreError::NotFound)?;
    schedule.set_paused(is_paused, now);
    sql.execute(UPDATE_STATE, &state_values(&schedule)).await?;
    Ok(schedule)
}

async fn delete(
    sql: &Sql<'_>,
    selection: &ScheduleSelection,
    now: Timestamp,
) -> Result<usize, SqlFailure> {
    let (column, value) = match selection {
        ScheduleSelection::One(id) => ("id", *id.as_bytes()),
        ScheduleSelection::InConversation(id) => ("conversation", *id.as_bytes()),
        ScheduleSelection::OfOwner(owner) => ("owner", owner.id()),
    };
    let delete = format!("DELETE FROM schedules WHERE {column} = ?1 RETURNING id, client");
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    let deleted: Vec<(ScheduleId, AgentId)> = sql.many(&delete, &values![value], read).await?;
    if deleted.is_empty() {
        return Ok(0);
    }

    // Also erase the responses that were stored for idempotency keys, because they contain the
    // schedule's input. Once the schedule is gone, a later erasure could no longer find them.
    let ids: Vec<[u8; 16]> = deleted.iter().map(|(id, _)| *id.as_bytes()).collect();
    idempotency::erase_responses(sql, &ids, usize::MAX).await?;
    files::deletion::release(sql, ids).await?;

    // An end user can delete a conversation, so the schedules' client may not know of the deletion.
    if matches!(selection, ScheduleSelection::InConversation(_)) {
        let mut events = Vec::new();
        for (id, client) in &deleted {
            events.push(WebhookEvent::for_deleted_schedule(*id, *client, now));
        }
        webhooks::queue_each(sql, &events).await?;
    }
    Ok(deleted.len())
}

async fn list(
    sql: &Sql<'_>,
    owner: [u8; 16],
    request: &PageRequest,
) -> Result<ResultPage<Schedule>, SqlFailure> {
    let query = format!(
        "SELECT {COLUMNS} FROM schedules WHERE owner = ?1 AND id < ?2 ORDER BY id DESC LIMIT ?3"
    );
    let items = sql
        .many(
            &query,
            &values![owner, id_upper_bound(request), page_rows(request)],
            read_schedule,
        )
        .await?;

    let total = sql
        .count(
            &capped_count_query("schedules WHERE owner = ?1"),
            &values![owner],
        )
        .await?;
    Ok(build_page(items, request.limit, total, |schedule| {
        *schedule.id.as_bytes()
    }))
}

async fn list_named(
    sql: &Sql<'_>,
    owner: [u8; 16],
    name: &str,
) -> Result<Vec<ScheduleId>, SqlFailure> {
    let query = "SELECT id FROM schedules WHERE owner = ?1 AND name = ?2 LIMIT 2";
    sql.many(query, &values![owner, name], |row| row.take())
        .await
}

async fn list_due(
    sql: &Sql<'_>,
    now: Timestamp,
    after: Option<DueCursor>,
    limit: usize,
) -> Result<Vec<(DueCursor, StoredSchedule)>, SqlFailure> {
    let (due_at, client) = after.unwrap_or((Timestamp::default(), AgentId::from_bytes([0; 16])));
    // Select the rows after the cursor with two separate ranges. A single comparison of the pair
    // `(due_at, client)` would be slower, because SQLite would also read all the rows that equal
    // the cursor.
    let range = |condition: &str| {
        format!(
            "SELECT * FROM (SELECT due_at, client, {} FROM schedules WHERE {condition} AND due_at <= ?1
                ORDER BY due_at, client LIMIT ?4) AS due",
            *WITH_OPEN_TASK
        )
    };

    let query = format!(
        "{} UNION ALL {}",
        range("due_at = ?2 AND client > ?3"),
        range("due_at > ?2")
    );
    let read = |row: &mut Row<'_>| Ok(((row.take()?, row.take()?), read_stored(row)?));
    let mut found: Vec<(DueCursor, StoredSchedule)> = sql
        .many(&query, &values![now, due_at, client, limit], read)
        .await?;
    found.sort_by_key(|(cursor, _)| *cursor);
    found.truncate(limit);
    Ok(found)
}

/// A run of a schedule is recorded by the queue transaction that creates the run's task, and not by
/// these methods.
impl Store {
    pub async fn schedule(&self, id: ScheduleId) -> StoreResult<StoredSchedule> {
        let query = format!("SELECT {} FROM schedules WHERE id = ?1", *WITH_OPEN_TASK);
        let found = self
            .read(transaction!(|sql| sql
                .optional(&query, &values![id], read_stored)
                .await))
            .await?;
        found.ok_or(StoreError::NotFound)
    }

    pub async fn schedules(
        &self,
        owner: ConversationOwner,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Schedule>> {
        self.read(transaction!(|sql| list(sql, owner.id(), &page).await))
            .await
    }

    /// Returns the ids of up to two of the owner's schedules that have this name, which is enough
    /// to tell whether the name is ambiguous.
    pub async fn schedules_named(
        &self,
        owner: ConversationOwner,
        name: String,
    ) -> StoreResult<Vec<ScheduleId>> {
        self.read(transaction!(|sql| list_named(sql, owner.id(), &name).await))
            .await
    }

    /// Creates a schedule, or applies the declaration to the existing schedule.
    pub async fn declare_schedule(
        &self,
        declaration: ScheduleDeclaration,
    ) -> StoreResult<Result<Schedule, Refusal>> {
        self.write(transaction!(|sql| declare(sql, &declaration).await))
            .await
    }

    pub async fn pause_schedule(
        &self,
        id: ScheduleId,
        is_paused: bool,
        now: Timestamp,
    ) -> StoreResult<Schedule> {
        self.write(transaction!(|sql| pause(sql, id, is_paused, now).await))
            .await
    }

    /// Deletes schedules, and returns their number.
    pub async fn delete_schedules(
        &self,
        selection: ScheduleSelection,
        now: Timestamp,
    ) -> StoreResult<usize> {
        self.write(transaction!(|sql| delete(sql, &selection, now).await))
            .await
    }

    /// Lists up to `limit` clients with a schedule that has lost a run recently, or has a run that
    /// is long overdue.
    pub async fn clients_with_failing_schedules(
        &self,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<AgentId>> {
        let query = "SELECT client FROM schedules WHERE failing_until > ?1
            UNION SELECT client FROM schedules WHERE due_at < ?2 LIMIT ?3";
        let overdue_before = now.plus_ms(-QUIET_DELAY_MS);
        self.read(transaction!(|sql| sql
            .many(query, &values![now, overdue_before, limit], |row| row
                .take())
            .await))
            .await
    }

    /// Lists the due schedules after the cursor, ordered by due time and client.
    pub async fn due_schedules(
        &self,
        now: Timestamp,
        after: Option<DueCursor>,
        limit: usize,
    ) -> StoreResult<Vec<(DueCursor, StoredSchedule)>> {
        self.read(transaction!(|sql| list_due(sql, now, after, limit).await))
            .await
    }
}
