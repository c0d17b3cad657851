//! Finds the tasks that must not be erased yet because of their undos. An undo reads its step's
//! result from the failed or cancelled task, and the task's rows also keep the task's steps, undos
//! and retries in order.
//!
//! A request to delete such a task is rejected. An erasure that has already begun waits instead.
//! An account cannot be erased either while an undo or another cleanup of its agents has yet to run.

use muster_protocol::base::ids::{ConversationId, TaskId};

use super::id_list_parameter;
use super::selection::{selection_condition, with_erased_tree};
use crate::sql::{Sql, SqlFailure, values};
use crate::tables::tasks::{boundary, cleanups, retries};
use crate::types::{AccountId, LISTED_RECORDS_MAX, TaskSelection};

/// A query for the ids of the turns of the conversation `?1`, and of their descendants.
const SELECT_IN_CONVERSATION: &str = "SELECT turns.task FROM turns WHERE turns.conversation = ?1
    UNION ALL SELECT c.id FROM tasks c WHERE c.conversation = ?1 AND c.parent IS NOT NULL";

/// Returns the SQL condition that `task` or one of its retries, as the row `r`, meets `condition`.
fn task_or_retry_meets(task: &str, condition: &str) -> String {
    format!(
        "EXISTS ({} SELECT 1 FROM later WHERE (SELECT {condition} FROM tasks r WHERE r.id = later.id))",
        retries::later_query(task)
    )
}

/// Returns the SQL condition that the task of a row of `cleanups`, or one of its retries, is open.
fn is_cleanup_open() -> String {
    task_or_retry_meets("cleanups.submitted", "r.ended_at IS NULL")
}

/// Like [`is_cleanup_open`], but another owner's retries do not count. That owner could otherwise
/// keep the client's data from being erased by retrying for ever.
fn is_cleanup_awaited() -> String {
    let condition = format!(
        "r.ended_at IS NULL AND (r.id = cleanups.submitted OR {} = (SELECT {} FROM tasks t WHERE t.id = cleanups.task))",
        boundary::side("r"),
        boundary::side("t")
    );
    task_or_retry_meets("cleanups.submitted", &condition)
}

/// Returns the SQL condition that an undo of `task` is open. `task` is an SQL expression.
pub fn has_open_undo(task: &str) -> String {
    format!(
        "EXISTS (SELECT 1 FROM cleanups WHERE cleanups.task = {task} AND cleanups.undoes IS NOT NULL AND {})",
        is_cleanup_awaited()
    )
}

/// Returns the SQL condition that a row of `tasks` has an undo that is pending, is open, or has
/// failed and can be retried. Another owner's failed undo does not count, because the task's client
/// can neither retry nor delete that undo.
fn has_unfinished_undo() -> String {
    let is_open = is_cleanup_awaited();
    let is_settled = task_or_retry_meets(
        "cleanups.submitted",
        "r.status IN ('completed', 'cancelled')",
    );
    let deciding_task = cleanups::deciding_task_query();
    let undo_side = boundary::side("u");
    let task_side = boundary::side("tasks");
    format!(
        "EXISTS (SELECT 1 FROM cleanups WHERE cleanups.task = tasks.id AND cleanups.undoes IS NOT NULL
            AND (EXISTS ({deciding_task})
                OR {is_open}
                OR EXISTS (SELECT 1 FROM tasks u WHERE u.id = cleanups.submitted AND {undo_side} = {task_side}) AND NOT {is_settled}))"
    )
}

/// Returns the SQL condition that a row of `tasks` has been retried, and that its cleanups still
/// decide when or whether a retry starts. This applies to every cleanup, and not only to undos.
fn holds_back_retry() -> String {
    let is_open = is_cleanup_awaited();
    let has_completed = task_or_retry_meets("cleanups.submitted", "r.status = 'completed'");
    let has_pending_retry = task_or_retry_meets("cleanups.task", "r.status = 'pending'");
    format!(
        "EXISTS (SELECT 1 FROM cleanups WHERE cleanups.task = tasks.id AND cleanups.submitted IS NOT NULL
            AND EXISTS (SELECT 1 FROM retry_links WHERE retry_links.task = cleanups.task)
            AND ({is_open} OR cleanups.undoes IS NOT NULL AND {has_pending_retry} AND NOT {has_completed}))"
    )
}

/// Returns some of the tasks that erasing the selection would delete, and that an undo or a retry
/// still needs.
pub async fn needed_in_selection(
    sql: &Sql<'_>,
    selection: &TaskSelection,
) -> Result<Vec<TaskId>, SqlFailure> {
    let mut is_needed = has_unfinished_undo();
    // Any larger selection includes the retries of its tasks.
    if matches!(selection, TaskSelection::One(_)) {
        is_needed = format!("{is_needed} OR {}", holds_back_retry());
    }

    let (condition, parameters) = selection_condition(selection);
    let query = format!(
        "{} SELECT id FROM tree WHERE (SELECT {is_needed} FROM tasks WHERE tasks.id = tree.id) LIMIT {LISTED_RECORDS_MAX}",
        with_erased_tree(condition)
    );
    sql.many(&query, &parameters, |row| row.take()).await
}

/// Returns some of the tasks that deleting a conversation would erase, and that an undo still needs.
pub async fn needed_in_conversation(
    sql: &Sql<'_>,
    id: ConversationId,
) -> Result<Vec<TaskId>, SqlFailure> {
    let query = format!(
        "SELECT tasks.id FROM tasks WHERE tasks.id = ANY(ARRAY({SELECT_IN_CONVERSATION}))
        AND {} AND NOT {} LIMIT {LISTED_RECORDS_MAX}",
        has_unfinished_undo(),
        boundary::has_foreign_root()
    );
    sql.many(&query, &values![id], |row| row.take()).await
}

/// Returns those of these tasks that have an open undo.
pub async fn awaited_among(sql: &Sql<'_>, tasks: &[TaskId]) -> Result<Vec<TaskId>, SqlFailure> {
    let query = format!(
        "SELECT tasks.id FROM tasks WHERE tasks.id = ANY(?1) AND {}",
        has_open_undo("tasks.id")
    );
    sql.many(&query, &id_list_parameter(tasks), |row| row.take())
        .await
}

/// If a conversation is marked as deleted, returns some of its tasks that have an open undo.
pub async fn awaited_in_deleted_conversation(
    sql: &Sql<'_>,
    id: ConversationId,
) -> Result<Vec<TaskId>, SqlFailure> {
    let query = format!(
        "SELECT tasks.id FROM tasks WHERE tasks.id = ANY(ARRAY({SELECT_IN_CONVERSATION}))
        AND (SELECT is_deleted FROM conversations WHERE conversations.id = ?1)
        AND {} AND NOT {} LIMIT {LISTED_RECORDS_MAX}",
        has_open_undo("tasks.id"),
        boundary::has_foreign_root()
    );
    sql.many(&query, &values![id], |row| row.take()).await
}

/// Returns some of the open tasks whose end may submit a cleanup of these accounts, and some of
/// their open cleanup tasks. Another owner's task does not count, because a seller cannot cancel it.
pub async fn pending_cleanups_of(
    sql: &Sql<'_>,
    accounts: &[AccountId],
) -> Result<Vec<TaskId>, SqlFailure> {
    let query = format!(
        "SELECT DISTINCT id FROM (
            SELECT CASE WHEN cleanups.submitted IS NULL THEN (SELECT id FROM ({}) deciding WHERE is_own)
                WHEN {} THEN ({}) END AS id
            FROM cleanups WHERE cleanups.agent = ANY(?1)) found
        WHERE id IS NOT NULL LIMIT {LISTED_RECORDS_MAX}",
        cleanups::deciding_task_query(),
        is_cleanup_open(),
        retries::current_query("cleanups.submitted")
    );
    sql.many(&query, &id_list_parameter(accounts), |row| row.take())
        .await
}
