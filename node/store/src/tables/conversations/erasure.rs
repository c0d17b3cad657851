//! Deletes conversations in two stages. A conversation is marked as deleted immediately, and the
//! content of its tasks is then erased a few tasks at a time. The tasks' rows remain, because the
//! payment ledger refers to them.
//!
//! A conversation's tasks are its turns and all of their descendants. The children of another
//! owner's worker are not erased, but leave the conversation.

use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::Conversation;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::refunds::{check_none_disputed, open_dispute_tag_id};

use super::{UPDATE, adjust_counts, deleted_versions, lock, select, update_values};
use crate::StoreError;
use crate::sql::{Dialect, Row, Sql, SqlFailure, Value, values};
use crate::tables::erasure::tasks::{self, DOCUMENT_KIB};
use crate::tables::erasure::{content, undos};
use crate::tables::tasks::chunk_deletion::{self, CHUNK_COUNT};
use crate::tables::tasks::columns::{WITHOUT_INPUT, read_task};
use crate::tables::tasks::{boundary, cleanups, selection};
use crate::types::{ErasedTasks, LISTED_RECORDS_MAX, LockPolicy};

/// The maximum number of output chunks that one transaction deletes.
const CHUNKS_MAX: usize = 2_000;
/// The maximum total size of the JSON documents that one transaction deletes. A task that exceeds
/// this limit on its own is still erased.
const DOCUMENT_KIB_MAX: usize = 8_192;

/// Returns the condition that a cleanup still needs a task of a row of `conversations`. A cleanup is
/// a task that runs after another task has ended, and reads that task's results. `idle_since` is an
/// SQL expression.
fn is_needed_by_cleanup(idle_since: &str) -> String {
    format!(
        "EXISTS (SELECT 1 FROM cleanups WHERE cleanups.task = ANY(ARRAY(
            SELECT turns.task FROM turns WHERE turns.conversation = conversations.id
            UNION ALL SELECT tasks.id FROM tasks WHERE tasks.conversation = conversations.id AND tasks.parent IS NOT NULL))
        AND {})",
        cleanups::needs_its_task(idle_since)
    )
}

/// Returns the condition that a task of a row of `conversations` is open, or has ended since
/// `idle_since`, which is an SQL expression. Retention counts from the end of the work, because a turn
/// can wait for longer than the retention period, and its client must still be able to read or retry it.
fn has_recent_work(idle_since: &str) -> String {
    format!(
        "(EXISTS (SELECT 1 FROM tasks WHERE tasks.conversation = conversations.id AND tasks.parent IS NOT NULL
            AND (tasks.ended_at IS NULL OR tasks.ended_at >= {idle_since}))
        OR EXISTS (SELECT 1 FROM turns WHERE turns.conversation = conversations.id
            AND (SELECT tasks.ended_at FROM tasks WHERE tasks.id = turns.task) >= {idle_since}))"
    )
}

/// Returns a query for the disputed tasks that deleting a conversation would erase. `conversation` is
/// an SQL expression, and `tag` is the parameter that holds [`open_dispute_tag_id`].
fn select_disputed(conversation: &str, tag: &str) -> String {
    format!(
        "SELECT tasks.id FROM tasks WHERE tasks.id = ANY(ARRAY(
            SELECT turns.task FROM turns WHERE turns.conversation = {conversation}
            UNION ALL SELECT c.id FROM tasks c WHERE c.conversation = {conversation} AND c.parent IS NOT NULL))
        AND tasks.escrow = 'held' AND NOT {} AND {}",
        boundary::has_foreign_root(),
        selection::is_disputed("tasks", tag)
    )
}

pub async fn list_disputed(sql: &Sql<'_>, id: ConversationId) -> Result<Vec<TaskId>, SqlFailure> {
    let query = format!("{} LIMIT {LISTED_RECORDS_MAX}", select_disputed("?1", "?2"));
    let parameters = values![id, open_dispute_tag_id()];
    sql.many(&query, &parameters, |row| row.take()).await
}

/// Returns how many tasks one transaction erases. The limit is low for SQLite, where all other
/// writes wait for the transaction.
const fn tasks_max(dialect: Dialect) -> usize {
    match dialect {
        Dialect::Sqlite => 32,
        Dialect::Postgres => 1_024,
    }
}

/// Returns the lowest id that a task created at this time can have.
fn first_id_at(time: Timestamp) -> TaskId {
    TaskId::new(time, [0; 10])
}

/// Lists the conversations that are marked as deleted, and those that have been idle since
/// `idle_since`.
pub async fn list_deletable(
    sql: &Sql<'_>,
    idle_since: Timestamp,
    limit: usize,
) -> Result<Vec<ConversationId>, SqlFailure> {
    let query = format!(
        "SELECT * FROM (SELECT id FROM conversations WHERE is_deleted = true ORDER BY id LIMIT ?2) AS marked UNION ALL
        SELECT * FROM (SELECT id FROM conversations WHERE is_deleted = false AND last_turn < ?1 AND open_turns = '[]'
            AND NOT {} AND NOT {} AND NOT EXISTS ({})
            ORDER BY last_turn LIMIT ?2) AS idle",
        has_recent_work("?3"),
        is_needed_by_cleanup("?3"),
        select_disputed("conversations.id", "?4")
    );
    // The list is kept short, because every erasure transaction locks all of the listed
    // conversations.
    let limit = limit.min(8 * tasks_max(sql.dialect()));
    let parameters = values![
        first_id_at(idle_since),
        limit,
        idle_since,
        open_dispute_tag_id()
    ];
    sql.many(&query, &parameters, |row| row.take()).await
}

/// Marks a conversation as deleted, unless one of its tasks is disputed. A dispute that is opened
/// after the mark does not hold up the deletion.
pub async fn mark_deleted(sql: &Sql<'_>, id: ConversationId) -> Result<Conversation, SqlFailure> {
    let mut conversations = [lock(sql, id).await?];
    if !conversations[0].is_deleted {
        let disputed = list_disputed(sql, id).await?;
        check_none_disputed(&disputed).map_err(|refusal| StoreError::Refused(Box::new(refusal)))?;
    }

    mark_locked(sql, &mut conversations).await?;
    let [conversation] = conversations;
    Ok(conversation)
}

/// Marks the conversations that are still idle as deleted, and skips those that are locked. Returns
/// the marked conversations, including those that were already marked.
pub async fn mark_idle_deleted(
    sql: &Sql<'_>,
    ids: &[ConversationId],
    idle_since: Timestamp,
) -> Result<Vec<Conversation>, SqlFailure> {
    let parameters = values![
        Value::ids(ids.iter().copied()),
        idle_since,
        open_dispute_tag_id()
    ];
    let mut found = select(sql, "id = ANY(?1) FOR UPDATE SKIP LOCKED", &parameters[..1]).await?;

    // Check again that the conversations are idle. Since they were listed, a new turn may have been
    // added, or a child task may have been retried and may have left a cleanup. A task may also
    // have been disputed.
    let query = format!(
        "SELECT id FROM conversations WHERE id = ANY(?1) AND ({} OR {} OR EXISTS ({}))",
        has_recent_work("?2"),
        is_needed_by_cleanup("?2"),
        select_disputed("conversations.id", "?3")
    );
    let in_use: Vec<ConversationId> = sql.many(&query, &parameters, |row| row.take()).await?;
    found.retain(|conversation| {
        let is_idle =
            conversation.last_turn < first_id_at(idle_since) && !in_use.contains(&conversation.id);
        conversation.is_deleted || is_idle
    });

    mark_locked(sql, &mut found).await?;
    Ok(found)
}

async fn mark_locked(sql: &Sql<'_>, conversations: &mut [Conversation]) -> Result<(), SqlFailure> {
    let mut marked = Vec::new();
    for conversation in conversations
        .iter_mut()
        .filter(|conversation| !conversation.is_deleted)
    {
        conversation.is_deleted = true;
        marked.push(conversation.clone());
    }

    sql.defer_each(
        &UPDATE,
        &marked.iter().map(update_values).collect::<Vec<_>>(),
    )
    .await?;
    adjust_counts(sql, &marked, -1).await
}

/// A task to erase, with the amounts of data that erasing it deletes.
struct TaskToErase {
    task: Task,
    chunk_count: usize,
    document_kib: usize,
    /// Whether the task is a seller's own work, which is kept.
    is_foreign: bool,
}

/// Erases a bounded number of the tasks of deleted conversations, and removes the conversations
/// that have no tasks left. Returns `None` if there was nothing that this call could work on.
///
/// A task with an open undo is left for a later call, so its conversation stays marked as deleted.
pub async fn erase_some(
    sql: &Sql<'_>,
    ids: &[ConversationId],
    locks: LockPolicy,
) -> Result<Option<ErasedTasks>, SqlFailure> {
    let skip = if locks == LockPolicy::Skip {
        " SKIP LOCKED"
    } else {
        ""
    };
    let lock = format!(
        "SELECT id FROM conversations WHERE id = ANY(?1) AND is_deleted IS TRUE ORDER BY id FOR UPDATE{skip}"
    );
    let ids: Vec<ConversationId> = sql
        .many(&lock, &[Value::ids(ids.iter().copied())], |row| row.take())
        .await?;
    if ids.is_empty() {
        return Ok(None);
    }

    let list = format!(
        "SELECT {}, {CHUNK_COUNT}, {DOCUMENT_KIB}, {} FROM tasks WHERE id = ANY(ARRAY(
             SELECT id FROM tasks WHERE conversation = ANY(?1) AND parent IS NOT NULL AND ({} OR NOT {})
             UNION ALL SELECT task FROM turns WHERE conversation = ANY(?1) AND NOT {} LIMIT ?2))",
        *WITHOUT_INPUT,
        boundary::has_foreign_root(),
        boundary::has_foreign_root(),
        undos::has_open_undo("tasks.id"),
        undos::has_open_undo("turns.task")
    );

    let params = [Value::ids(ids), tasks_max(sql.dialect()).into()];
    let read_candidate = |row: &mut Row<'_>| {
        Ok(TaskToErase {
            task: read_task(row)?,
            chunk_count: row.take()?,
            document_kib: row.take()?,
            is_foreign: row.take()?,
        })
    };
    let mut candidates = sql.many(&list, &params, read_candidate).await?;

    if locks == LockPolicy::Skip {
        let candidate_ids = candidates
            .iter()
            .map(|candidate| candidate.task.id)
            .collect();
        let locked_ids = tasks::try_lock(sql, candidate_ids).await?;
        candidates.retain(|candidate| locked_ids.contains(&candidate.task.id));
    }

    let is_done = candidates.is_empty();
    let foreign_ids: Vec<TaskId> = candidates
        .extract_if(.., |candidate| candidate.is_foreign)
        .map(|candidate| candidate.task.id)
        .collect();
    let (mut ended, open): (Vec<_>, Vec<_>) = candidates
        .into_iter()
        .partition(|candidate| candidate.task.status.is_final());

    // Keep only as many ended tasks as fit within the limits of one transaction.
    let document_sizes: Vec<_> = ended
        .iter()
        .map(|candidate| (candidate.task.id, candidate.document_kib))
        .collect();
    let (fitting_ids, _) = chunk_deletion::prefix_within_limit(&document_sizes, DOCUMENT_KIB_MAX);
    ended.truncate(fitting_ids.len().max(1));

    let chunk_counts: Vec<_> = ended
        .iter()
        .map(|candidate| (candidate.task.id, candidate.chunk_count))
        .collect();
    let (erased, _) = chunk_deletion::prefix_within_limit(&chunk_counts, CHUNKS_MAX);
    ended.truncate(erased.len());

    if !erased.is_empty() {
        let ended_tasks = ended.into_iter().map(|candidate| candidate.task).collect();
        Box::pin(content::erase(sql, ended_tasks)).await?;
    } else if let Some((first_task, _)) = chunk_counts.first() {
        // The first task alone has too many chunks, so this transaction deletes only some.
        Box::pin(chunk_deletion::delete_oldest_chunks(
            sql,
            *first_task,
            CHUNKS_MAX,
        ))
        .await?;
    }

    if !foreign_ids.is_empty() {
        Box::pin(boundary::leave_conversation(sql, &foreign_ids)).await?;
    }

    let delete = "DELETE FROM conversations WHERE id = ANY(?1)
        AND (SELECT 1 FROM turns WHERE conversation = conversations.id LIMIT 1) IS NULL
        AND (SELECT 1 FROM tasks WHERE conversation = conversations.id AND parent IS NOT NULL LIMIT 1) IS NULL RETURNING id, version";
    let deleted = sql
        .many(delete, &params[..1], |row| Ok((row.take()?, row.take()?)))
        .await?;
    deleted_versions::record_deleted(sql, deleted).await?;

    Ok((!is_done).then(|| ErasedTasks {
        erased,
        open: open
            .into_iter()
            .map(|candidate| candidate.task.id)
            .collect(),
    }))
}
