//! Stores cleanups. A cleanup is work that a handler registers to run after its own task has ended,
//! such as deleting temporary files. Rows of `cleanups` change only while their task is locked, so
//! the transaction that ends the task sees all of them.
//!
//! A worker sends a new cleanup when it renews its claim (its exclusive right to run the task). The
//! transaction that ends the task, called a batch, also creates a task for each cleanup. The batch
//! reads this table only if the ended task has `has_cleanups` set. Cleanup tasks have no parent or
//! conversation. They run one at a time: each is blocked until the previous one ends. The first
//! one is *held* (see [`super::holds`]) if steps or children of the ended task may still be running.
//!
//! The ended task's result is not copied into its cleanups. It is read from the task whenever a
//! worker claims a cleanup. Erasing the task therefore leaves no copy of the result behind.

use std::collections::HashSet;

use muster_actors::ports::store::erasure::AccountId;
use muster_protocol::agents::handlers::is_relay_cleanup;
use muster_protocol::base::ids::{TaskId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::cleanups::progress::{
    ERASED_AGENT, StoredCleanup, skip_warning, unfinished_step_warning,
};
use muster_protocol::tasks::cleanups::stopping::early_start_warning;
use muster_protocol::tasks::cleanups::{
    self, CleanupChange, CleanupCondition, CleanupId, CleanupStatus, CleanupTotals, CleanupView,
    PendingCleanup, format_id,
};
use muster_protocol::tasks::damage::PLACEHOLDER;
use muster_protocol::tasks::lifecycle::event::JobEffect;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::record::cleanup::UndoneStep;
use muster_protocol::tasks::record::hold::Hold;

use super::{file_holds, retries, stopping};
use crate::append::steps::hash_of;
use crate::damage::Damage;
use crate::sql::row::{Cell, damaged_row_error};
use crate::sql::{Row, Sql, SqlFailure, Value, values};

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

/// Stores the cleanups that a batch has registered or withdrawn. Returns new jobs (queue entries)
/// for the cleanups of the tasks that ended in the batch, and warns the tasks whose cleanups are
/// skipped.
pub async fn save_and_submit(
    sql: &Sql<'_>,
    jobs: &mut [Job],
    now: Timestamp,
) -> Result<Vec<Job>, SqlFailure> {
    let mut ended_tasks = Vec::new();
    let mut reads = Vec::new();
    for job in jobs.iter() {
        let Some(task) = job.task().filter(|task| task.has_cleanups()) else {
            continue;
        };

        for effect in &job.effects {
            if let JobEffect::Cleanup(change) = effect {
                store_change(sql, job.id, change).await?;
            }
        }

        if job.has_just_ended() {
            ended_tasks.push((job, task));
            reads.push(pending_cleanups(sql, job.id));
        }
    }

    if ended_tasks.is_empty() {
        return Ok(Vec::new());
    }

    let pending_by_task = sql.pipelined(reads).await?;
    let ended_ids = ended_tasks.iter().map(|(job, _)| job.id).collect();
    let stopping_ids = stopping::tasks_among(sql, ended_ids).await?;

    let mut new_jobs = Vec::new();
    let mut submitted_rows = Vec::new();
    let mut warnings = Vec::new();
    for ((job, task), rows) in ended_tasks.into_iter().zip(pending_by_task) {
        let mut pending = Vec::new();
        for row in rows {
            if row.can_run() {
                pending.push((row.cleanup, row.owner));
            } else if let Some(warning) = skip_warning(task, &row.cleanup, row.owner, now) {
                warnings.push((job.id, warning));
            }
        }

        if task.status == TaskStatus::Completed
            && let Some(number) = unfinished_step_with_undo(sql, task.id, &pending).await?
        {
            warnings.push((job.id, unfinished_step_warning(number, now)));
        }

        let may_still_run = job.interrupted_attempt().is_some()
            || stopping_ids.contains(&job.id)
            || job.record().is_some_and(|record| record.links.has_children);
        let cleanup_tasks = cleanups::build_cleanup_tasks(task, pending, now);
        let may_overtake_work = cleanup_tasks
            .iter()
            .any(|(_, cleanup)| !is_relay_cleanup(&cleanup.capability));
        if may_overtake_work && job.has_interrupted_worker_without_records() {
            warnings.push((job.id, early_start_warning(now)));
        }

        let follower_ids: HashSet<TaskId> = cleanup_tasks
            .iter()
            .filter_map(|(_, cleanup)| cleanup.cleanup()?.next)
            .collect();

        for (id, mut cleanup) in cleanup_tasks {
            submitted_rows.push(Vec::from(values![task.id, id, cleanup.id]));
            Box::pin(file_holds::copy_to_cleanup(sql, task.id, &cleanup)).await?;

            // Cleanups run one at a time, so only the first of each chain needs a hold.
            let is_follower = follower_ids.contains(&cleanup.id);
            if may_still_run && !is_follower {
                cleanup.hold_back(Hold::Steps(task.id));
            }
            let mut new_job = Job::new_task(cleanup.into());
            new_job.wait_for_predecessors_if(is_follower);
            new_jobs.push(new_job);
        }
    }

    for (task, warning) in warnings {
        if let Some(job) = jobs.iter_mut().find(|job| job.id == task) {
            job.warn(warning, now);
        }
    }

    sql.defer_each(
        "UPDATE cleanups SET submitted = ?3 WHERE task IN (?1) AND id = ?2",
        &submitted_rows,
    )
    .await?;
    Ok(new_jobs)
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
        }) => {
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

/// Returns the number of a step that has an undo among `pending`, and that has not finished.
/// A step whose error the handler has caught counts too, because a failed request may take effect.
async fn unfinished_step_with_undo(
    sql: &Sql<'_>,
    task: TaskId,
    pending: &[(PendingCleanup, Option<UserId>)],
) -> Result<Option<u32>, SqlFailure> {
    let numbers: Vec<i64> = pending
        .iter()
        .filter_map(|(cleanup, _)| cleanup.undoes.as_ref())
        .map(|step| step.number.into())
        .collect();
    if numbers.is_empty() {
        return Ok(None);
    }

    let query = "SELECT number FROM steps WHERE task = ?1 AND number = ANY(?2)
        AND status IN ('withdrawn', 'caught', 'failed') ORDER BY number LIMIT 1";
    let parameters = [task.into(), Value::Ints(numbers)];
    sql.optional(query, &parameters, |row| row.take()).await
}

/// A cleanup that has yet to be submitted, with the facts about the agent that registered it.
struct PendingCleanupRow {
    cleanup: PendingCleanup,
    owner: Option<UserId>,
    /// False if the agent is banned or erased.
    is_agent_allowed: bool,
    /// Whether the erasure of the agent or of its owner is in progress.
    is_being_erased: bool,
}

impl PendingCleanupRow {
    /// Another agent of the owner may run a banned agent's cleanup, unless it is a relay's cleanup,
    /// which only the relay's own agent can run. An erasure also bans its agents, but relies on no
    /// new tasks being created for them.
    fn can_run(&self) -> bool {
        let is_open_to_owner = self.owner.is_some() && !is_relay_cleanup(&self.cleanup.capability);
        self.is_agent_allowed || is_open_to_owner && !self.is_being_erased
    }
}

async fn pending_cleanups(
    sql: &Sql<'_>,
    task: TaskId,
) -> Result<Vec<PendingCleanupRow>, SqlFailure> {
    let query = "SELECT id, step, agent, runs_when, capability, input, undoes,
            (SELECT a.owner FROM agents a WHERE a.id = c.agent),
            coalesce((SELECT a.status FROM agents a WHERE a.id = c.agent), 'banned') <> 'banned',
            EXISTS (SELECT 1 FROM agents a, erasures e WHERE a.id = c.agent
                AND (e.kind = 'agent' AND e.id = a.id OR e.kind = 'user' AND e.id = a.owner))
        FROM cleanups c WHERE task = ?1 AND withdrawn_by IS NULL AND submitted IS NULL ORDER BY number";
    let read = |row: &mut Row<'_>| {
        let cleanup = PendingCleanup {
            id: row.take()?,
            step: row.take()?,
            agent: row.take()?,
            when: row.parse_name(CleanupCondition::parse)?,
            capability: row.take()?,
            input: row
                .cell()?
                .json_or(PLACEHOLDER, Damage::somewhere_in("cleanups"))
                .ok_or_else(damaged_row_error)?,
            undoes: read_undone_step(row)?,
        };
        Ok(PendingCleanupRow {
            cleanup,
            owner: row.take()?,
            is_agent_allowed: row.take()?,
            is_being_erased: row.take()?,
        })
    };
    sql.many(query, &values![task], read).await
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

/// Counts a task's cleanups and their bytes, to check the limits before the cleanup `id` is added.
pub async fn totals(
    sql: &Sql<'_>,
    task: TaskId,
    id: CleanupId,
) -> Result<CleanupTotals, SqlFailure> {
    let query =
        "SELECT count(*) FILTER (WHERE withdrawn_by IS NULL AND id <> ?2), coalesce(sum(bytes), 0)::bigint,
        count(*) FILTER (WHERE id = ?2) > 0 FROM cleanups WHERE task = ?1";
    let read = |row: &mut Row<'_>| {
        Ok(CleanupTotals {
            pending: row.take()?,
            bytes: row.take()?,
            exists: row.take()?,
        })
    };
    sql.one(query, &values![task, id], read).await
}

/// Lists a task's cleanups, oldest first.
pub async fn list(sql: &Sql<'_>, task: TaskId) -> Result<Vec<StoredCleanup>, SqlFailure> {
    let query = "SELECT submitted, withdrawn_by IS NOT NULL, (SELECT t.ended_at FROM tasks t WHERE t.id = ?1) IS NOT NULL,
            (SELECT t.status FROM tasks t WHERE t.id = c.submitted), undoes, id, capability, runs_when, task, step,
            coalesce((SELECT a.owner FROM agents a WHERE a.id = c.agent), agent),
            EXISTS (SELECT 1 FROM tasks t, agents a WHERE t.id = ?1 AND a.id = c.agent
                AND coalesce(t.client_owner, t.client) <> coalesce(a.owner, a.id))
        FROM cleanups c WHERE task = ?1 ORDER BY number";
    let mut cleanups = sql.many(query, &values![task], read_stored).await?;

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
    let has_ended: bool = row.take()?;
    let status = match task_id {
        Some(_) => CleanupStatus::Submitted,
        None if is_withdrawn => CleanupStatus::Withdrawn,
        None if has_ended => CleanupStatus::Skipped,
        None => CleanupStatus::Pending,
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
