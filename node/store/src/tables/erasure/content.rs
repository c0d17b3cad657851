//! Erases the content of ended tasks, and keeps their status, usage and payments. This happens to
//! the tasks of a deleted conversation, and to the cleanups of an erased task.
//!
//! A cleanup needs its input until it has completed. Erasing a task therefore only lists its
//! cleanups in the table `orphaned_cleanups`, and a periodic job erases them later.

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::outsiders::errors::generic_error;
use muster_protocol::tasks::record::Task;

use super::tasks;
use crate::catalog::{self, ErasureRule, OnConversationErasure};
use crate::sql::{Sql, SqlFailure, Value, values};
use crate::tables::tasks::columns::{WITHOUT_INPUT, read_task};
use crate::tables::tasks::{boundary, chunk_deletion, erased_keys, flags, retries};

/// The maximum number of cleanups that one transaction erases.
const CLEANUPS_MAX: usize = 32;
/// The maximum number of unfinished cleanups that are read to find those of one erasure.
const UNFINISHED_CLEANUPS_MAX: usize = 1_000;

/// Returns the SQL condition that a row of `orphaned_cleanups`, or one of its retries, has completed.
fn has_completed() -> String {
    format!(
        "EXISTS ({} SELECT 1 FROM later WHERE (SELECT r.status FROM tasks r WHERE r.id = later.id) = 'completed')",
        retries::later_query("orphaned_cleanups.task")
    )
}

/// Returns some cleanups of erased tasks that are no longer needed, because the cleanup or one of its
/// retries has completed.
pub async fn finished_cleanups(sql: &Sql<'_>) -> Result<Vec<TaskId>, SqlFailure> {
    let query = format!(
        "SELECT task FROM orphaned_cleanups WHERE {} LIMIT {CLEANUPS_MAX}",
        has_completed()
    );
    sql.many(&query, &[], |row| row.take()).await
}

/// Returns the newest cleanups of erased tasks that are still needed, and that belong to the owner
/// of `agent`.
pub async fn unfinished_cleanups(sql: &Sql<'_>, agent: AgentId) -> Result<Vec<Task>, SqlFailure> {
    let query = format!(
        "SELECT {columns} FROM tasks WHERE id = ANY(ARRAY(SELECT task FROM orphaned_cleanups WHERE NOT {has_completed}))
            AND {side} = (SELECT coalesce(a.owner, a.id) FROM agents a WHERE a.id = ?1)
        ORDER BY id DESC LIMIT {UNFINISHED_CLEANUPS_MAX}",
        columns = *WITHOUT_INPUT,
        has_completed = has_completed(),
        side = boundary::side("tasks"),
    );
    sql.many(&query, &values![agent], read_task).await
}

/// Erases these cleanups, and lists their retries for erasure, because a retry has the same input.
pub async fn erase_cleanups(sql: &Sql<'_>, ids: &[TaskId]) -> Result<(), SqlFailure> {
    tasks::lock(sql, ids).await?;
    let ids = [Value::ids(ids.iter().copied())];

    let list_retries =
        "INSERT INTO orphaned_cleanups (task) SELECT retry FROM retry_links WHERE task = ANY(?1)
        ON CONFLICT DO NOTHING";
    sql.defer(list_retries, &ids).await?;
    sql.defer("DELETE FROM orphaned_cleanups WHERE task = ANY(?1)", &ids)
        .await?;

    let query = format!(
        "SELECT {} FROM tasks WHERE id = ANY(?1) AND ended_at IS NOT NULL",
        *WITHOUT_INPUT
    );
    let cleanups = sql.many(&query, &ids, read_task).await?;
    erase(sql, cleanups).await
}

/// Erases the content of these tasks, which must have ended.
pub async fn erase(sql: &Sql<'_>, mut ended: Vec<Task>) -> Result<(), SqlFailure> {
    let ids: Vec<TaskId> = ended.iter().map(|task| task.id).collect();
    tasks::lock(sql, &ids).await?;
    chunk_deletion::delete_all_chunks(sql, &ids).await?;
    tasks::erase_copies(sql, &ids).await?;
    erased_keys::remember_turns(sql, &ids).await?;
    erase_related_rows(sql, &[Value::ids(ids)]).await?;

    for task in &mut ended {
        let record = &mut task.queue;

        // Unlink the task from its conversation. Otherwise the task would seem to belong to any
        // later conversation with the same name, because that conversation would get the same id.
        record.links.conversation = None;
        record.waits.answer_fingerprints.clear();
        record.schedule = None;
        record.warnings.clear();
        if let Some(dispute) = &mut record.dispute {
            dispute.reason.clear();
        }
        record.private_error = None;
        record.is_erased = true;
    }

    let erase = "UPDATE tasks SET input = 'null', output = NULL, error = ?2, progress_message = NULL, metadata = NULL,
        has_chunks = false, claims = NULL, conversation = NULL, queue = ?3, flags = ?4, updated_at = updated_at + 1 WHERE id IN (?1)";
    let row = |task: &Task| {
        Vec::from(values![
            task.id,
            task.error.as_ref().map(generic_error),
            Json::from_value(&task.queue),
            flags::of(&task.queue)
        ])
    };
    sql.defer_each(erase, &ended.iter().map(row).collect::<Vec<_>>())
        .await
}

/// Erases the content that these tasks have in other tables. [`catalog`] says for each table
/// whether to delete the rows, clear a column or keep the data.
async fn erase_related_rows(sql: &Sql<'_>, task_ids: &[Value<'_>]) -> Result<(), SqlFailure> {
    // Delete the turns first. A transaction that saves a turn's output needs a lock on the turn's
    // row, so no more output can be saved after this statement.
    sql.defer("DELETE FROM turns WHERE task = ANY(?1)", task_ids)
        .await?;

    for (table, rule) in catalog::erasure_rules() {
        let ErasureRule::WithTask(condition, action) = rule else {
            continue;
        };
        let statement = match action {
            OnConversationErasure::Delete => format!("DELETE FROM {table} WHERE {condition}"),
            OnConversationErasure::Clear(column) => format!(
                "UPDATE {table} SET {column} = NULL WHERE {condition} AND {column} IS NOT NULL"
            ),
            OnConversationErasure::Keep | OnConversationErasure::Special => continue,
        };
        sql.defer(&statement, task_ids).await?;
    }

    Ok(())
}
