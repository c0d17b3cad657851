//! Keeps two retries from doing the same work at the same time.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::Task;

use super::flags::TaskFlag;
use super::{reads, retries};
use crate::StoreError;
use crate::sql::{Sql, SqlFailure, Value};

/// Rejects the new task `retry` if the task `original`, an ancestor or a descendant has another open
/// retry. Call this after [`retries::add`], whose locks make simultaneous retries take turns.
pub async fn check(sql: &Sql<'_>, original: TaskId, retry: &Task) -> Result<(), SqlFailure> {
    if let Some(root) = retry.root() {
        lock_retries_of(sql, root).await?;
    }
    let Some(other) = overlapping_retry(sql, original, retry).await? else {
        return Ok(());
    };

    let message = format!(
        "the retry {other} is still doing the same work. Wait for that retry to end, or cancel it"
    );
    let refusal =
        Refusal::with_message(ErrorCode::TaskNotActive, message).with_detail("task_id", &other);
    Err(StoreError::Refused(Box::new(refusal)).into())
}

/// A child's retry has locked the child's root. If that root has been retried, a simultaneous retry
/// of an ancestor locks only one of the root's retries, so those must be locked too.
async fn lock_retries_of(sql: &Sql<'_>, root: TaskId) -> Result<(), SqlFailure> {
    let lock = format!(
        "SELECT 1 FROM tasks WHERE id = ANY(ARRAY({} SELECT id FROM later)) ORDER BY id FOR NO KEY UPDATE",
        retries::later_query("?1::uuid")
    );
    sql.lock(&lock, &[root.into()]).await
}

async fn overlapping_retry(
    sql: &Sql<'_>,
    original: TaskId,
    retry: &Task,
) -> Result<Option<TaskId>, SqlFailure> {
    let mut tasks = vec![original];
    tasks.extend(&retry.queue.links.ancestors);

    for task in tasks {
        if let Some(other) = retries::other_open_retry(sql, task, retry.id).await? {
            return Ok(Some(other));
        }
    }
    separately_retried_descendant(sql, original).await
}

/// Searches the descendants of the ended task `root` for an open task that was retried on its own.
/// For example, a user may have retried one failed child without retrying `root`.
pub async fn separately_retried_descendant(
    sql: &Sql<'_>,
    root: TaskId,
) -> Result<Option<TaskId>, SqlFailure> {
    let stored = reads::without_input(sql, root).await?;
    // When a task fails or is cancelled, all of its open children are marked for cancellation. An
    // open descendant without that mark must therefore be a retry that was added afterwards.
    let query = format!(
        "WITH RECURSIVE tree (id, ended_at) AS (SELECT id, ended_at FROM tasks WHERE id = ANY(?1)
            UNION ALL SELECT c.id, c.ended_at FROM tree JOIN tasks c ON c.parent = tree.id
            WHERE tree.ended_at IS NOT NULL AND c.status <> 'completed')
        SELECT id FROM tree WHERE ended_at IS NULL AND (SELECT {} FROM tasks WHERE tasks.id = tree.id)
            AND NOT coalesce((SELECT is_cancelling FROM work WHERE work.id = tree.id), false)",
        TaskFlag::Retry.is_set("tasks")
    );

    let roots = [Value::ids(stored.predecessors().chain([root]))];
    let found: Vec<TaskId> = sql.many(&query, &roots, |row| row.take()).await?;
    // The root itself is still open if it is held.
    Ok(found.into_iter().find(|id| *id != root))
}
