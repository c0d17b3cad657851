//! Deletes a conversation: marks it at once, and erases its tasks a few at a time. Their rows stay, for the ledger.

use muster_actors::ports::store::{ErasedTasks, StoreError};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::Conversation;
use muster_protocol::conversations::end_user::bare_error;
use muster_protocol::tasks::record::Task;

use super::{UPDATE, count, lock, updated, versions};
use crate::sql::{Failure, Sql, values};
use crate::tables::erasure::tasks;
use crate::tables::streams;
use crate::tables::tasks::reads;

/// Bounds of one transaction.
const TASKS_MAX: usize = 32;
const CHUNKS_MAX: usize = 2_000;

/// The lowest id of a turn that was added at this time.
fn first_id_at(time: Timestamp) -> TaskId {
    TaskId::new(time, [0; 10])
}

pub async fn due(sql: &Sql<'_>, idle_since: Timestamp, limit: usize) -> Result<Vec<ConversationId>, Failure> {
    let list = "SELECT * FROM (SELECT id FROM conversations WHERE is_deleted = true ORDER BY id LIMIT ?2) AS marked UNION ALL
        SELECT * FROM (SELECT id FROM conversations WHERE is_deleted = false AND last_turn < ?1 AND open_turns = '[]'
            AND NOT EXISTS (SELECT 1 FROM tasks WHERE conversation = conversations.id AND parent IS NOT NULL AND ended_at IS NULL)
            ORDER BY last_turn LIMIT ?2) AS idle";
    sql.many(list, &values![first_id_at(idle_since), limit], |row| row.take()).await
}

pub async fn mark(
    sql: &Sql<'_>,
    id: ConversationId,
    idle_since: Option<Timestamp>,
) -> Result<Conversation, Failure> {
    let mut conversation = lock(sql, id).await?;
    if conversation.is_deleted {
        return Ok(conversation);
    }
    // A turn or the retry of a child may have come since the conversation was found idle.
    let has_open_child =
        "SELECT 1 FROM tasks WHERE conversation = ?1 AND parent IS NOT NULL AND ended_at IS NULL LIMIT 1";
    if let Some(since) = idle_since
        && (conversation.last_turn >= first_id_at(since) || sql.exists(has_open_child, &values![id]).await?)
    {
        return Err(StoreError::NotFound.into());
    }
    conversation.is_deleted = true;
    sql.execute(&UPDATE, &updated(&conversation)).await?;
    count(sql, std::slice::from_ref(&conversation), -1).await?;
    Ok(conversation)
}

pub async fn erase_some(sql: &Sql<'_>, id: ConversationId) -> Result<Option<ErasedTasks>, Failure> {
    if !sql
        .exists("SELECT 1 FROM conversations WHERE id = ?1 AND is_deleted = true FOR UPDATE", &values![id])
        .await?
    {
        return Ok(None);
    }
    let list = "SELECT id FROM tasks WHERE conversation = ?1 AND parent IS NOT NULL
        UNION ALL SELECT task FROM turns WHERE conversation = ?1 LIMIT ?2";
    let tasks: Vec<TaskId> = sql.many(list, &values![id, TASKS_MAX], |row| row.take()).await?;
    if tasks.is_empty() {
        let delete = "DELETE FROM conversations WHERE id = ?1 RETURNING version";
        versions::note_deleted(sql, id, sql.one(delete, &values![id], |row| row.take()).await?).await?;
        return Ok(None);
    }
    let mut done = ErasedTasks::default();
    let mut chunks_left = CHUNKS_MAX;
    for id in tasks {
        let task = reads::without_input(sql, id).await?;
        if !task.status.is_final() {
            done.open.push(id);
            continue;
        }
        chunks_left = chunks_left.saturating_sub(streams::drop_chunks(sql, id, chunks_left).await?);
        if sql.exists("SELECT 1 FROM tasks WHERE id = ?1 AND has_chunks", &values![id]).await? {
            break;
        }
        erase(sql, task).await?;
        done.erased.push(id);
    }
    Ok(Some(done))
}

async fn erase(sql: &Sql<'_>, mut task: Task) -> Result<(), Failure> {
    tasks::lock(sql, &[task.id]).await?;
    tasks::erase_copies(sql, &[task.id]).await?;
    let saved = ["worker_checkpoints", "task_checkpoints", "steps", "task_logs", "answered_questions"];
    for table in
        ["turns", "turn_parts", "turn_states", "notes", "task_events", "callbacks"].into_iter().chain(saved)
    {
        sql.execute(&format!("DELETE FROM {table} WHERE task = ?1"), &values![task.id]).await?;
    }
    if let Some(record) = &mut task.queue {
        // The name may be used again, and the id with it.
        record.links.conversation = None;
        record.waits.answered.clear();
        record.schedule = None;
        record.is_erased = true;
    }
    sql.execute(
        "UPDATE timeline SET message = NULL WHERE task = ?1 AND message IS NOT NULL",
        &values![task.id],
    )
    .await?;
    // The tags and the amounts stay, or an end user could take their cost out of their organisation's sums.
    sql.execute("UPDATE task_usage SET step = NULL WHERE task = ?1", &values![task.id]).await?;
    let erase = "UPDATE tasks SET input = 'null', output = NULL, error = ?2, progress_message = NULL, metadata = NULL, claims = NULL,
        conversation = NULL, queue = ?3, updated_at = updated_at + 1 WHERE id = ?1";
    sql.execute(
        erase,
        &values![task.id, task.error.as_ref().map(bare_error), task.queue.as_ref().map(Json::of)],
    )
    .await
    .map(drop)
}
