//! Deletes ended tasks, either because their retention period has passed or because their erasure
//! was requested. Children are deleted before their parents. An erasure keeps the children that
//! another owner's worker has created.

use futures_util::future::try_join;
use muster_protocol::base::idempotency::KEY_RETENTION_MS;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::webhooks::{WebhookEventKind, without_content};

use super::selection::OF_END_USER;
use super::{id_list_parameter, undos};
use crate::catalog::{self, ErasureRule};
use crate::damage::Damage;
use crate::logs::{journals, pending_segments};
use crate::sql::locks::LockableRows;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::chunk_deletion::{self, CHUNK_COUNT};
use crate::tables::tasks::flags::TaskFlag;
use crate::tables::tasks::selection::creation_time;
use crate::tables::tasks::{boundary, cleanups, erased_keys, reads, retries};
use crate::tables::{files, idempotency, losses, messages, usage};
use crate::types::{
    AccountId, DeletedTask, ExpiryCursor, LISTED_RECORDS_MAX, TaskErasureStep, TaskSelection,
};

/// The maximum number of tasks that one transaction erases.
const TASKS_MAX: usize = 32;
/// Limits the size of a transaction that deletes tasks. The size is measured as *weight*: a task
/// weighs its number of chunks plus the size of its documents in KiB. A transaction is allowed this
/// much weight for each of its tasks, and at least `WEIGHT_MIN` in total.
const WEIGHT_PER_TASK: usize = 64;
const WEIGHT_MIN: usize = 1_000;
/// An SQL expression on a row of `tasks`. It gives the total size of the task's input, output, step
/// records and events, in KiB.
pub const DOCUMENT_KIB: &str = "(octet_length(input) + coalesce(octet_length(output), 0)) / 1024
    + coalesce((SELECT sum(1 + bytes / 1024)::bigint FROM steps WHERE task = tasks.id), 0)
    + coalesce((SELECT sum(1 + coalesce(octet_length(body), 0) / 1024)::bigint FROM task_events WHERE task = tasks.id), 0)";

/// A task whose retention period has passed.
pub struct ExpiredTask {
    /// The task's end time and id.
    pub cursor: ExpiryCursor,
    /// Whether nothing needs the task any longer.
    pub is_deletable: bool,
}

/// Returns the next tasks that ended before `ended_before`, and says for each whether it can be
/// deleted. A task cannot be deleted yet if:
///
/// * It has children or pending webhook deliveries.
/// * Its price is still in escrow, because the payment is in review or disputed.
/// * One of its cleanups may still run. A cleanup is a task that runs after this task has ended,
///   and reads its outcome.
/// * One of its ancestors, or a retry of the task or of an ancestor, is open or can still be
///   retried.
pub async fn find_expired_tasks(
    sql: &Sql<'_>,
    ended_before: Timestamp,
    after: ExpiryCursor,
    limit: usize,
) -> Result<Vec<ExpiredTask>, SqlFailure> {
    let needs_its_task = cleanups::needs_its_task("?1");
    // In the query, `above` is the task and its ancestors, and `later` adds all their retries.
    let query = format!("SELECT ended_at, id,
            escrow <> 'held'
            AND (SELECT 1 FROM tasks c WHERE c.parent = t.id ORDER BY c.parent, c.id LIMIT 1) IS NULL
            AND (SELECT 1 FROM deliveries WHERE subject = t.id LIMIT 1) IS NULL
            AND (SELECT 1 FROM cleanups WHERE task = t.id AND {needs_its_task} LIMIT 1) IS NULL
            AND (parent IS NULL AND (SELECT 1 FROM retry_links WHERE task = t.id LIMIT 1) IS NULL OR NOT EXISTS (
                WITH RECURSIVE above (id) AS (SELECT t.id
                        UNION ALL SELECT (SELECT parent FROM tasks WHERE tasks.id = above.id) FROM above WHERE above.id IS NOT NULL),
                    later (id) AS (SELECT id FROM above UNION ALL SELECT l.retry FROM later JOIN retry_links l ON l.task = later.id)
                SELECT 1 FROM later
                WHERE (SELECT a.ended_at IS NULL OR a.status <> 'completed' AND a.ended_at >= ?1 FROM tasks a WHERE a.id = later.id)))
        FROM tasks t INDEXED BY tasks_to_expire WHERE ended_at IS NOT NULL AND (conversation IS NULL OR parent IS NOT NULL)
            AND ended_at < ?1 AND (ended_at, id) > (?2, ?3) ORDER BY ended_at, id LIMIT ?4");

    let read = |row: &mut Row<'_>| {
        Ok(ExpiredTask {
            cursor: (row.take()?, row.take()?),
            is_deletable: row.take()?,
        })
    };
    sql.many(
        &query,
        &values![ended_before, after.0, after.1, limit],
        read,
    )
    .await
}

/// Returns the open tasks among a task, its ancestors and the descendants that would be erased with it.
pub async fn open_relatives(sql: &Sql<'_>, id: TaskId) -> Result<Vec<TaskId>, SqlFailure> {
    let record = reads::without_input(sql, id).await?.queue;
    let ancestors = record.links.ancestors;

    let side = boundary::side("c");
    let query = format!(
        "WITH RECURSIVE tree (id, ended_at, side) AS (SELECT id, ended_at, {side} FROM tasks c WHERE id = ?1
            UNION ALL SELECT c.id, c.ended_at, tree.side FROM tree JOIN tasks c ON c.parent = tree.id WHERE {side} = tree.side)
        SELECT id FROM tree WHERE ended_at IS NULL
        UNION ALL SELECT id FROM tasks WHERE id = ANY(?2) AND ended_at IS NULL LIMIT ?3"
    );
    sql.many(
        &query,
        &values![id, Value::ids(ancestors), LISTED_RECORDS_MAX],
        |row| row.take(),
    )
    .await
}

struct SelectedTask {
    id: TaskId,
    is_open: bool,
    has_money_in_escrow: bool,
    /// The task's conversation, if the task is a turn (a task that answers a message).
    conversation_id: Option<ConversationId>,
}

async fn find_tasks(
    sql: &Sql<'_>,
    condition: &str,
    values: &[Value<'_>],
) -> Result<Vec<SelectedTask>, SqlFailure> {
    // If a conversation is returned, the caller has to delete it before the task. In a damaged
    // store the conversation may already be gone, and the caller would retry forever. So return a
    // task's conversation only if it still exists.
    let query = format!(
        "SELECT id, ended_at IS NULL, escrow = 'held', (SELECT c.id FROM conversations c WHERE c.id = tasks.conversation AND tasks.parent IS NULL) AS turn_of
        FROM tasks WHERE {condition} LIMIT {TASKS_MAX}"
    );
    sql.many(&query, values, |row| {
        Ok(SelectedTask {
            id: row.take()?,
            is_open: row.take()?,
            has_money_in_escrow: row.take()?,
            conversation_id: row.take()?,
        })
    })
    .await
}

async fn find_selected_tasks(
    sql: &Sql<'_>,
    selection: &TaskSelection,
) -> Result<Vec<SelectedTask>, SqlFailure> {
    match selection {
        // A hiring (a request to hire an agent) may have created several tasks, one after another.
        // The earlier tasks have the same input as this one, so they are erased first.
        TaskSelection::One(id) => {
            let is_earlier_try = "hiring = (SELECT id FROM hirings WHERE task = ?1) AND id <> ?1";
            let earlier_tries = find_tasks(sql, is_earlier_try, &values![*id]).await?;
            if earlier_tries.is_empty() {
                find_tasks(sql, "id = ?1", &values![*id]).await
            } else {
                Ok(earlier_tries)
            }
        }
        TaskSelection::OfClients(clients) => {
            find_tasks(
                sql,
                "client = ANY(?1) ORDER BY client, id",
                &id_list_parameter(clients),
            )
            .await
        }
        TaskSelection::OfEndUser(client, name) => {
            find_tasks(sql, OF_END_USER, &values![*client, name]).await
        }
    }
}

/// Erases some of the selected tasks or their descendants. Returns `None` when no task is left.
///
/// The erasure may have to wait until a conversation is deleted, until open tasks or their undos
/// end, or until payments are settled. In that case nothing is erased, and the result names the
/// conversation or the tasks.
pub async fn erase_next_tasks(
    sql: &Sql<'_>,
    selection: &TaskSelection,
) -> Result<Option<TaskErasureStep>, SqlFailure> {
    let mut generation = find_selected_tasks(sql, selection).await?;
    if generation.is_empty() {
        return Ok(None);
    }
    if let Some(conversation) = generation.iter().find_map(|task| task.conversation_id) {
        let awaited_ids = undos::awaited_in_deleted_conversation(sql, conversation).await?;
        if !awaited_ids.is_empty() {
            return Ok(Some(TaskErasureStep::Undoing(awaited_ids)));
        }
        return Ok(Some(TaskErasureStep::InConversation(conversation)));
    }

    if let TaskSelection::OfClients(clients) = selection
        && transfer_children(sql, &generation, clients).await? > 0
    {
        return Ok(Some(TaskErasureStep::Deleted(Vec::new())));
    }

    // Descend to the deepest generation, because children are deleted before their parents.
    let mut leaves = Vec::new();
    while !generation.is_empty() {
        let open_task_ids: Vec<TaskId> = generation
            .iter()
            .filter(|task| task.is_open)
            .map(|task| task.id)
            .collect();
        if !open_task_ids.is_empty() {
            return Ok(Some(TaskErasureStep::Open(open_task_ids)));
        }

        let unsettled_task_ids: Vec<TaskId> = generation
            .iter()
            .filter(|task| task.has_money_in_escrow)
            .map(|task| task.id)
            .collect();
        if !unsettled_task_ids.is_empty() {
            return Ok(Some(TaskErasureStep::Unsettled(unsettled_task_ids)));
        }

        leaves = generation.iter().map(|task| task.id).collect();
        let awaited_ids = undos::awaited_among(sql, &leaves).await?;
        if !awaited_ids.is_empty() {
            return Ok(Some(TaskErasureStep::Undoing(awaited_ids)));
        }

        if Box::pin(boundary::detach_foreign_children(sql, &leaves)).await? {
            return Ok(Some(TaskErasureStep::Deleted(Vec::new())));
        }
        generation = find_tasks(
            sql,
            "parent = ANY(?1) ORDER BY parent, id",
            &id_list_parameter(&leaves),
        )
        .await?;
    }

    sql.execute(
        "DELETE FROM turns WHERE task = ANY(?1)",
        &id_list_parameter(&leaves),
    )
    .await?;

    // An erased account cannot submit another task, so its keys are not needed.
    if !matches!(selection, TaskSelection::OfClients(_)) {
        lock(sql, &leaves).await?;
        erased_keys::remember(sql, &leaves).await?;
    }

    let (deleted, _) = Box::pin(delete(sql, &leaves)).await?;
    Ok(Some(TaskErasureStep::Deleted(deleted)))
}

/// Keeps the ended child tasks that belong to another client's work, instead of erasing them. The
/// client of the root task becomes their client. For example, client A gives a task to agent B, and
/// B creates a child task to help with it. When B is erased (B is in `workers`), A becomes the
/// child's client. This applies only if A and B have the same owner, because a buyer must not gain
/// access to a seller's children. Returns how many children were transferred.
async fn transfer_children(
    sql: &Sql<'_>,
    tasks: &[SelectedTask],
    workers: &[AccountId],
) -> Result<usize, SqlFailure> {
    let transfer = format!("UPDATE tasks SET (client, client_owner) = (SELECT r.client, r.client_owner FROM tasks r WHERE r.id = tasks.root)
        WHERE id = ANY(?1) AND ended_at IS NOT NULL AND escrow <> 'held' AND (SELECT r.client FROM tasks r WHERE r.id = tasks.root) <> ALL(?2)
            AND NOT {}", boundary::has_foreign_root());
    sql.execute(
        &transfer,
        &[
            Value::ids(tasks.iter().map(|task| task.id)),
            Value::Ids(workers.to_vec()),
        ],
    )
    .await
}

/// Erases the messages, stored responses and webhook deliveries that repeat the content of these
/// tasks, and releases the tasks' files. This must happen before the tasks are deleted, because the
/// copies can only be found through the tasks. The tasks must be locked.
pub async fn erase_copies(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), SqlFailure> {
    files::deletion::detach_from_tasks(sql, tasks).await?;

    // The cleanups still need their input, so they are erased later.
    let ids = id_list_parameter(tasks);
    let record_cleanups = "INSERT INTO orphaned_cleanups (task)
        SELECT submitted FROM cleanups WHERE task = ANY(?1) AND submitted IS NOT NULL
            AND EXISTS (SELECT 1 FROM tasks t WHERE t.id = cleanups.submitted)
        ON CONFLICT DO NOTHING";
    sql.defer(record_cleanups, &ids).await?;

    // A handoff is a message that offered the task to another agent.
    let handoffs: Vec<[u8; 16]> = sql
        .many(
            "SELECT message FROM handoffs WHERE task = ANY(?1)",
            &ids,
            |row| row.take(),
        )
        .await?;
    if !handoffs.is_empty() {
        messages::preserve_last_seq(sql).await?;
        sql.execute(
            "DELETE FROM messages WHERE id = ANY(?1)",
            &id_list_parameter(&handoffs),
        )
        .await?;
    }

    let mut subjects: Vec<[u8; 16]> = sql
        .many("SELECT id FROM hirings WHERE task = ANY(?1)", &ids, |row| {
            row.take()
        })
        .await?;
    subjects.extend(handoffs);
    subjects.extend(tasks.iter().map(TaskId::as_bytes));
    idempotency::erase_responses(sql, &subjects, usize::MAX).await?;
    erase_deliveries(sql, tasks).await
}

/// Deletes the pending webhook deliveries about these tasks, and counts them as lost. A
/// cancellation is still delivered, without its content, because the receiver may need it to release
/// resources that the task reserved.
async fn erase_deliveries(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), SqlFailure> {
    let values = values![
        Value::ids(tasks.iter().copied()),
        WebhookEventKind::TaskCancelled.as_str()
    ];
    let select_any = "SELECT 1 FROM deliveries WHERE subject = ANY(?1) LIMIT 1";
    if !sql.exists(select_any, &values[..1]).await? {
        return Ok(());
    }
    losses::discard_deliveries(sql, "subject = ANY(?1) AND event <> ?2", &values).await?;

    let read = |row: &mut Row<'_>| {
        let id: [u8; 16] = row.take()?;
        let data = row
            .cell()?
            .json_or("{}", Damage::somewhere_in("deliveries"))
            .unwrap_or_else(Json::null);
        Ok(Vec::from(values![id, without_content(&data)]))
    };
    let blanked = sql
        .many(
            "SELECT id, data FROM deliveries WHERE subject = ANY(?1)",
            &values[..1],
            read,
        )
        .await?;
    sql.execute_for_each("UPDATE deliveries SET data = ?2 WHERE id IN (?1)", &blanked)
        .await
        .map(drop)
}

/// Locks tasks and their streams. If another transaction is saving an API response about one of the
/// tasks (for an idempotency key), this waits until that transaction ends.
pub async fn lock(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<(), SqlFailure> {
    sql.lock(
        "SELECT 1 FROM streams WHERE task = ANY(?1) ORDER BY task FOR UPDATE",
        &id_list_parameter(tasks),
    )
    .await?;
    sql.lock(
        "SELECT 1 FROM tasks WHERE id = ANY(?1) ORDER BY id FOR UPDATE",
        &id_list_parameter(tasks),
    )
    .await
}

/// Like [`lock`], but skips the tasks that another transaction has locked. Returns the tasks that
/// are now locked by this transaction.
pub async fn try_lock(sql: &Sql<'_>, mut tasks: Vec<TaskId>) -> Result<Vec<TaskId>, SqlFailure> {
    const TASKS: LockableRows = LockableRows {
        table: "tasks",
        key: "id",
        strength: "UPDATE",
    };

    let ids: Vec<_> = tasks.iter().map(|id| *id.as_bytes()).collect();
    let (busy_streams, busy_tasks) = try_join(
        chunk_deletion::STREAMS.try_lock(sql, ids.clone()),
        TASKS.try_lock(sql, ids),
    )
    .await?;
    tasks.retain(|id| !busy_streams.contains(id.as_bytes()) && !busy_tasks.contains(id.as_bytes()));
    Ok(tasks)
}

/// Like [`delete`], but leaves a task for a later run if another transaction has locked it.
pub async fn delete_unlocked(
    sql: &Sql<'_>,
    tasks: &[TaskId],
    now: Timestamp,
) -> Result<(Vec<DeletedTask>, bool), SqlFailure> {
    let locked = try_lock(sql, tasks.to_vec()).await?;

    // Only a retention of less than a day deletes a task whose idempotency key is still in force.
    let mut recent = locked.clone();
    recent.retain(|id| now.ms_since(creation_time(*id.as_bytes())) <= KEY_RETENTION_MS);
    if !recent.is_empty() {
        erased_keys::remember(sql, &recent).await?;
    }

    Box::pin(delete(sql, &locked)).await
}

struct WeighedTask {
    task: DeletedTask,
    has_chunks: bool,
    /// See [`WEIGHT_PER_TASK`].
    weight: usize,
}

/// Deletes as many of these tasks as fit into one transaction. The tasks must have ended and have
/// no children. Returns the deleted tasks, and whether all tasks were deleted.
pub async fn delete(
    sql: &Sql<'_>,
    tasks: &[TaskId],
) -> Result<(Vec<DeletedTask>, bool), SqlFailure> {
    lock(sql, tasks).await?;
    let may_have_cleanups = TaskFlag::HasCleanups.is_set("tasks");
    let query = format!(
        "SELECT id, client_owner, capability, {may_have_cleanups}, has_chunks, {DOCUMENT_KIB} + {CHUNK_COUNT}
        FROM tasks WHERE id = ANY(?1)"
    );
    let read = |row: &mut Row<'_>| {
        Ok(WeighedTask {
            task: DeletedTask {
                id: row.take()?,
                owner: row.take()?,
                capability: row.take()?,
                may_have_cleanups: row.take()?,
            },
            has_chunks: row.take()?,
            weight: row.take()?,
        })
    };

    let found: Vec<WeighedTask> = sql.many(&query, &id_list_parameter(tasks), read).await?;
    let found_count = found.len();
    let mut remaining_weight = WEIGHT_MIN.max(tasks.len() * WEIGHT_PER_TASK);
    let mut deleted = Vec::new();
    for WeighedTask {
        task,
        has_chunks,
        weight,
    } in found
    {
        if weight > remaining_weight && !deleted.is_empty() {
            break;
        }
        if weight > remaining_weight && has_chunks {
            // The first task alone is too large, so this transaction only deletes some of its
            // chunks.
            chunk_deletion::delete_oldest_chunks(sql, task.id, remaining_weight).await?;
            return Ok((deleted, false));
        }
        remaining_weight = remaining_weight.saturating_sub(weight);
        deleted.push(task);
    }

    let ids: Vec<TaskId> = deleted.iter().map(|task| task.id).collect();
    // Chunks may be stored in segments (compressed blocks). The deletion would miss a segment that
    // is still being written. So this check fails if there is such a segment, and the transaction
    // is retried later.
    pending_segments::require_deletable(sql, &ids, u64::MAX).await?;
    erase_copies(sql, &ids).await?;
    retries::remove(sql, &ids).await?;
    journals::erase(sql, &ids).await?;
    Box::pin(usage::deleted::keep_usage_of(sql, &id_list_parameter(&ids))).await?;
    delete_rows(sql, &id_list_parameter(&ids)).await?;

    let deleted_all = deleted.len() == found_count;
    Ok((deleted, deleted_all))
}

/// Clears the references to these tasks, and deletes the tasks' rows from every table in the
/// catalog.
async fn delete_rows(sql: &Sql<'_>, tasks: &[Value<'_>]) -> Result<(), SqlFailure> {
    for unlink in [
        "UPDATE negotiations SET task = NULL WHERE task = ANY(?1)",
        "UPDATE handoffs SET parent_task = NULL WHERE parent_task = ANY(?1)",
        "UPDATE tasks SET hiring = NULL WHERE hiring = ANY(ARRAY(SELECT id FROM hirings WHERE task = ANY(?1))) AND id <> ALL(?1)",
    ] {
        sql.defer(unlink, tasks).await?;
    }

    for (table, rule) in catalog::erasure_rules() {
        if let ErasureRule::WithTask(condition, _) = rule {
            sql.defer(&format!("DELETE FROM {table} WHERE {condition}"), tasks)
                .await?;
        }
    }

    Ok(())
}
