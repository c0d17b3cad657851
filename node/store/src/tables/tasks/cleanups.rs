//! Stores cleanups. Rows of `cleanups` change only while their task is locked, so the transaction
//! that ends the task sees all of them.
//!
//! A worker sends a new cleanup when it renews its claim. The transaction that ends the task also
//! creates a task for each cleanup, in [`submission`].
//!
//! The ended task's result is not copied into its cleanups. It is read from the task whenever a
//! worker claims a cleanup. Erasing the task therefore leaves no copy of the result behind.

pub mod submission;

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::cleanups::progress::{ERASED_AGENT, StoredCleanup};
use muster_protocol::tasks::cleanups::{
    CleanupChange, CleanupCondition, CleanupId, CleanupStatus, CleanupTotals, CleanupView,
    PendingCleanup, format_id,
};
use muster_protocol::tasks::lifecycle::event::JobEffect;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::record::cleanup::UndoneStep;
use muster_protocol::tasks::record::tags::{FAILED_CLEANUP, tag_id};

use super::{boundary, retries};
use crate::append::steps::hash_of;
use crate::damage::Damage;
use crate::sql::row::Cell;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::types::AccountId;

const COLUMNS: &str = "id, number, step, agent, runs_when, bytes, capability, input, undoes";

/// Returns the SQL condition that a row of `cleanups` still needs the results of its task. It does
/// while the cleanup's task or a retry of that task is open. An undo also does while it can be
/// retried, which is if it has ended unsuccessfully at or after the SQL expression `kept_since`.
pub fn needs_its_task(kept_since: &str) -> String {
    format!(
        "cleanups.submitted IS NOT NULL AND EXISTS ({} SELECT 1 FROM later WHERE (
            SELECT r.ended_at IS NULL OR cleanups.undoes IS NOT NULL AND r.status <> 'completed' AND r.ended_at >= {kept_since}
            FROM tasks r WHERE r.id = later.id))",
        retries::later_query("cleanups.submitted")
    )
}

/// Removes the agent and the input from up to `limit` cleanups of these accounts. Returns the
/// number of changed rows. The rest of each row stays with its task, because a retry of that task
/// must know which steps may have been reversed. An open task needs the row to warn of the skipped
/// cleanup when it ends.
pub async fn anonymize(
    sql: &Sql<'_>,
    accounts: &[AccountId],
    limit: usize,
) -> Result<usize, SqlFailure> {
    let update = "UPDATE cleanups SET agent = ?3, input = 'null' WHERE (task, id) IN (SELECT task, id FROM cleanups
        WHERE agent = ANY(?1) AND (undoes IS NOT NULL OR submitted IS NOT NULL
            OR (SELECT t.ended_at IS NULL FROM tasks t WHERE t.id = cleanups.task)) LIMIT ?2)";
    let parameters = values![Value::Ids(accounts.to_vec()), limit, ERASED_AGENT];
    sql.execute(update, &parameters).await
}

/// Returns a query for the open task whose end may still submit a row of `cleanups`. That is the
/// row's own task. For an undo of a completed task, it is the ancestor that would adopt the undo.
/// The query's columns are the task's `id`, and `is_own`, which tells whether the task's client is on
/// the cleanup's side.
pub fn deciding_task_query() -> String {
    let is_own = format!(
        "{} = (SELECT coalesce(a.owner, a.id) FROM agents a WHERE a.id = cleanups.agent)",
        boundary::side("c")
    );
    let columns = format!("c.id, c.parent, c.status, c.ended_at, {is_own}");
    format!(
        "WITH RECURSIVE above (id, parent, status, ended_at, is_own) AS (
            SELECT {columns} FROM tasks c
            WHERE c.id = cleanups.task AND cleanups.submitted IS NULL AND cleanups.withdrawn_by IS NULL
            UNION ALL SELECT {columns} FROM above JOIN tasks c ON c.id = above.parent
            WHERE above.status = 'completed' AND above.is_own AND cleanups.undoes IS NOT NULL)
        SELECT id, is_own FROM above WHERE ended_at IS NULL"
    )
}

/// Stores the cleanups that a batch has registered or withdrawn.
pub async fn save_changes(sql: &Sql<'_>, jobs: &[Job]) -> Result<(), SqlFailure> {
    for job in jobs {
        for effect in &job.effects {
            if let JobEffect::Cleanup(change) = effect {
                store_change(sql, job.id, change).await?;
            }
        }
    }
    Ok(())
}

async fn store_change(
    sql: &Sql<'_>,
    task: TaskId,
    change: &CleanupChange,
) -> Result<(), SqlFailure> {
    match change {
        // A step of the handler has registered a cleanup. The column `step` holds a hash of that
        // step's key.
        CleanupChange::Defer(PendingCleanup {
            id,
            step,
            agent,
            capability,
            input,
            when,
            undoes,
            counted_in,
        }) => {
            if let Some(ancestor) = counted_in {
                let count = "INSERT INTO descendant_undos (task, count)
                    SELECT ?1::uuid, 1 WHERE NOT EXISTS (SELECT 1 FROM cleanups WHERE task = ?2 AND id = ?3)
                    ON CONFLICT (task) DO UPDATE SET count = descendant_undos.count + 1";
                sql.defer(count, &values![*ancestor, task, *id]).await?;
            }

            let insert = format!(
                "INSERT INTO cleanups (task, {COLUMNS})
                VALUES (?1, ?2, (SELECT coalesce(max(number), 0) + 1 FROM cleanups WHERE task = ?1), ?3, ?4, ?5, ?6, ?7, ?8, ?9)
                ON CONFLICT (task, id) DO UPDATE SET withdrawn_by = NULL"
            );
            sql.defer(
                &insert,
                &values![
                    task,
                    *id,
                    *step,
                    *agent,
                    when.as_str(),
                    change.bytes(),
                    capability,
                    input,
                    undoes.as_ref().map(Json::from_value)
                ],
            )
            .await
        }
        // The handler no longer wants the cleanup to run. Only the owner of the agent that
        // registered a cleanup may withdraw it.
        CleanupChange::Withdraw { id, step, owner } => {
            let withdraw =
                "UPDATE cleanups SET withdrawn_by = ?3 WHERE task = ?1 AND id = ?2 AND withdrawn_by IS NULL
                AND (SELECT coalesce(a.owner, a.id) FROM agents a WHERE a.id = cleanups.agent) = ?4";
            sql.defer(withdraw, &values![task, *id, *step, *owner])
                .await
        }
    }
}

/// Reads the column `undoes`. An undo whose column is damaged counts as an ordinary cleanup, so a
/// retry of its task requires `from`.
fn read_undone_step(row: &mut Row<'_>) -> Result<Option<UndoneStep>, SqlFailure> {
    match row.cell()? {
        Cell::Null => Ok(None),
        cell => cell.document_or_report(Damage::somewhere_in("cleanups")),
    }
}

/// Copies cleanups to a retry. The retry will not run its completed steps again, so it inherits the
/// cleanups that those steps registered or withdrew. The retry's steps must be stored already.
pub async fn copy_to_retry(sql: &Sql<'_>, old: TaskId, retry: TaskId) -> Result<(), SqlFailure> {
    let query = "SELECT key FROM steps WHERE task = ?1 AND status = 'completed'";
    let completed_step_hashes = sql
        .many(query, &values![retry], |row| {
            Ok(hash_of(&row.take::<String>()?))
        })
        .await?;

    let copy = format!(
        "INSERT INTO cleanups (task, withdrawn_by, {COLUMNS})
        SELECT ?1::uuid, CASE WHEN withdrawn_by = ANY(?3) THEN withdrawn_by END, {COLUMNS} FROM cleanups
        WHERE task = ?2 AND step = ANY(?3)"
    );
    sql.defer(
        &copy,
        &[retry.into(), old.into(), Value::Ids(completed_step_hashes)],
    )
    .await
}

/// Returns up to `limit` agents with a cleanup that has failed since `since`, and has not been retried.
pub async fn clients_with_failures(
    sql: &Sql<'_>,
    since: Timestamp,
    limit: usize,
) -> Result<Vec<AgentId>, SqlFailure> {
    /// Only the newest failures are examined, because their number has no limit.
    const FAILURES_MAX: usize = 10_000;

    let query = format!(
        "SELECT DISTINCT client FROM tasks t
        WHERE id = ANY(ARRAY(SELECT task FROM task_tags WHERE tag = ?1 ORDER BY tag DESC, task DESC LIMIT {FAILURES_MAX}))
            AND coalesce(ended_at, 0) >= ?2 AND (SELECT 1 FROM retried_tasks r WHERE r.task = t.id) IS NULL LIMIT ?3"
    );
    let parameters = values![tag_id(FAILED_CLEANUP, ""), since, limit];
    sql.many(&query, &parameters, |row| row.take()).await
}

/// Counts a task's cleanups and their bytes, to check the limits before the cleanup `id` is added.
pub async fn totals(
    sql: &Sql<'_>,
    task: TaskId,
    id: CleanupId,
    counted_in: Option<TaskId>,
) -> Result<CleanupTotals, SqlFailure> {
    let query =
        "SELECT count(*) FILTER (WHERE withdrawn_by IS NULL AND id <> ?2), coalesce(sum(bytes), 0)::bigint,
        count(*) FILTER (WHERE id = ?2) > 0, coalesce((SELECT d.count FROM descendant_undos d WHERE d.task = ?3), 0)
        FROM cleanups WHERE task = ?1";
    let read = |row: &mut Row<'_>| {
        Ok(CleanupTotals {
            pending: row.take()?,
            bytes: row.take()?,
            exists: row.take()?,
            descendant_undos: row.take()?,
        })
    };
    sql.one(query, &values![task, id, counted_in], read).await
}

/// Lists a task's cleanups, oldest first.
pub async fn list(sql: &Sql<'_>, task: TaskId) -> Result<Vec<StoredCleanup>, SqlFailure> {
    let query = format!(
        "SELECT submitted, withdrawn_by IS NOT NULL, EXISTS ({}),
            (SELECT t.status FROM tasks t WHERE t.id = cleanups.submitted), undoes, id, capability, runs_when, task, step,
            coalesce((SELECT a.owner FROM agents a WHERE a.id = cleanups.agent), agent),
            EXISTS (SELECT 1 FROM tasks t, agents a WHERE t.id = ?1 AND a.id = cleanups.agent
                AND coalesce(t.client_owner, t.client) <> coalesce(a.owner, a.id))
        FROM cleanups WHERE task = ?1 ORDER BY number",
        deciding_task_query()
    );
    let mut cleanups = sql.many(&query, &values![task], read_stored).await?;

    // A cleanup that did not complete may have been retried.
    for cleanup in &mut cleanups {
        if let Some((id, TaskStatus::Failed | TaskStatus::Cancelled)) = cleanup.newest_task
            && let Some(retry) = retries::current_retry(sql, id).await?
        {
            let status_query = "SELECT status FROM tasks WHERE id = ?1";
            let read = |row: &mut Row<'_>| row.parse_name(TaskStatus::parse);
            let status = sql.optional(status_query, &values![retry], read).await?;
            cleanup.newest_task = status.map(|status| (retry, status));
        }
    }
    Ok(cleanups)
}

fn read_stored(row: &mut Row<'_>) -> Result<StoredCleanup, SqlFailure> {
    let task_id: Option<TaskId> = row.take()?;
    let is_withdrawn: bool = row.take()?;
    let is_pending: bool = row.take()?;
    let status = match task_id {
        Some(_) => CleanupStatus::Submitted,
        None if is_withdrawn => CleanupStatus::Withdrawn,
        None if is_pending => CleanupStatus::Pending,
        None => CleanupStatus::Skipped,
    };

    let task_status: Option<String> = row.take()?;
    let undone_step = read_undone_step(row)?;
    Ok(StoredCleanup {
        view: CleanupView {
            id: format_id(row.take()?),
            capability: row.take()?,
            when: row.parse_name(CleanupCondition::parse)?,
            status,
            task_id,
            undoes: undone_step.as_ref().map(|step| step.name.clone()),
        },
        registered_in: row.take()?,
        step: row.take()?,
        owner: row.take()?,
        is_private: row.take()?,
        undone_step: undone_step.map(|step| step.number),
        newest_task: task_id.zip(task_status.as_deref().and_then(TaskStatus::parse)),
    })
}
