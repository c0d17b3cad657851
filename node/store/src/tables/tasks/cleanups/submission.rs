//! Creates the tasks that run the cleanups of an ended task, in the transaction that ends the task.
//!
//! Cleanup tasks run one at a time: each is blocked until the previous one ends. The first one has
//! a [`Prerequisite`] if steps or children of the ended task may still be
//! running.

use std::collections::{HashMap, HashSet};

use muster_protocol::agents::handlers::is_relay_cleanup;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::relations::AbandonedTree;
use muster_protocol::tasks::cleanups::progress::{skip_warning, unfinished_step_warning};
use muster_protocol::tasks::cleanups::stopping::early_start_warning;
use muster_protocol::tasks::cleanups::tree::{
    CleanupFate, CompletedDescendants, UnsubmittedCleanup,
};
use muster_protocol::tasks::cleanups::{
    CleanupCondition, CleanupId, PendingCleanup, build_cleanup_tasks,
};
use muster_protocol::tasks::damage::PLACEHOLDER;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::prerequisite::Prerequisite;
use muster_protocol::tasks::record::{Task, TaskStatus};

use super::{COLUMNS, read_undone_step};
use crate::damage::Damage;
use crate::sql::row::damaged_row_error;
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::{descendants, file_holds, stopping};

/// The columns that [`read_unsubmitted`] needs of the row `u` of `cleanups`.
const UNSUBMITTED_COLUMNS: &str =
    "u.task, u.id, u.step, u.agent, u.runs_when, u.capability, u.input, u.undoes,
    (SELECT a.owner FROM agents a WHERE a.id = u.agent), u.withdrawn_by IS NOT NULL,
    coalesce((SELECT a.status FROM agents a WHERE a.id = u.agent), 'banned') <> 'banned',
    EXISTS (SELECT 1 FROM agents a, erasures e WHERE a.id = u.agent
        AND (e.kind = 'agent' AND e.id = a.id OR e.kind = 'user' AND e.id = a.owner))";

/// Returns new jobs for the cleanups of the tasks that ended in a batch, and warns the tasks whose
/// cleanups are skipped. The batch's step records and cleanups must be stored already.
pub async fn submit(
    sql: &Sql<'_>,
    jobs: &mut [Job],
    now: Timestamp,
) -> Result<Vec<Job>, SqlFailure> {
    let ended_jobs = || jobs.iter().filter(|job| job.may_leave_cleanups());
    let ended_ids: Vec<TaskId> = ended_jobs().map(|job| job.id).collect();
    if ended_ids.is_empty() {
        return Ok(Vec::new());
    }

    let reads = ended_jobs().map(|job| unsubmitted(sql, job, AbandonedTree::of(job, jobs.iter())));
    let cleanups_by_task = sql.pipelined(reads.collect()).await?;
    let stopping_ids = stopping::tasks_among(sql, ended_ids).await?;

    let mut new_jobs = Vec::new();
    let mut submitted_rows = Vec::new();
    let ended_jobs = jobs.iter_mut().filter(|job| job.may_leave_cleanups());
    for (job, cleanups) in ended_jobs.zip(cleanups_by_task) {
        if cleanups.iter().any(UnsubmittedCleanup::is_adopted) {
            store_adopted(sql, &cleanups).await?;
            job.note_adopted_undos();
        }

        let cleanup_tasks = build_tasks(sql, job, &cleanups, now).await?;
        let cleanups_by_id: HashMap<CleanupId, &UnsubmittedCleanup> =
            cleanups.iter().map(|row| (row.cleanup.id, row)).collect();
        let follower_ids: HashSet<TaskId> = cleanup_tasks
            .iter()
            .filter_map(|(_, cleanup)| cleanup.cleanup()?.next)
            .collect();
        let may_still_run = job.interrupted_attempt().is_some()
            || stopping_ids.contains(&job.id)
            || job.record().is_some_and(|record| record.links.has_children);

        for (id, mut cleanup) in cleanup_tasks {
            for (task, copy) in cleanups_by_id[&id].copies() {
                submitted_rows.push(Vec::from(values![task, copy.id, cleanup.id]));
            }
            Box::pin(file_holds::copy_mentioned(
                sql,
                job.id,
                cleanup.id,
                &cleanup.input,
            ))
            .await?;

            // Cleanups run one at a time, so only the first of each chain needs a prerequisite.
            let is_follower = follower_ids.contains(&cleanup.id);
            if may_still_run && !is_follower {
                cleanup.set_prerequisite(Prerequisite::Steps(job.id));
            }
            let mut new_job = Job::new_task(cleanup.into());
            new_job.wait_for_predecessors_if(is_follower);
            new_jobs.push(new_job);
        }
    }

    sql.defer_each(
        "UPDATE cleanups SET submitted = ?3 WHERE task IN (?1) AND id = ?2",
        &submitted_rows,
    )
    .await?;
    Ok(new_jobs)
}

/// Builds the tasks for those `cleanups` that run, and gives the ended job its warnings.
async fn build_tasks(
    sql: &Sql<'_>,
    job: &mut Job,
    cleanups: &[UnsubmittedCleanup],
    now: Timestamp,
) -> Result<Vec<(CleanupId, Task)>, SqlFailure> {
    let Some(task) = job.task() else {
        return Ok(Vec::new());
    };

    let mut pending = Vec::new();
    let mut warnings = Vec::new();
    for row in cleanups {
        if row.fate == CleanupFate::Runs {
            pending.push((row.cleanup.clone(), row.owner));
        }
        warnings.extend(skip_warning(task, row, now));
    }

    if task.status == TaskStatus::Completed
        && let Some(number) = unfinished_step_with_undo(sql, task.id, cleanups).await?
    {
        warnings.push(unfinished_step_warning(number, now));
    }

    let cleanup_tasks = build_cleanup_tasks(task, pending, now);
    let may_overtake_work = cleanup_tasks
        .iter()
        .any(|(_, cleanup)| !is_relay_cleanup(&cleanup.capability));
    if may_overtake_work && job.has_interrupted_worker_without_records() {
        warnings.push(early_start_warning(now));
    }

    for warning in warnings {
        job.warn(warning, now);
    }
    Ok(cleanup_tasks)
}

/// Returns the cleanups of an ended job, and the undos that it adopts from `tree`, oldest first.
async fn unsubmitted(
    sql: &Sql<'_>,
    job: &Job,
    tree: Option<AbandonedTree>,
) -> Result<Vec<UnsubmittedCleanup>, SqlFailure> {
    let query = format!(
        "SELECT {UNSUBMITTED_COLUMNS} FROM cleanups u WHERE task = ?1 AND submitted IS NULL ORDER BY number"
    );
    let own = sql.many(&query, &values![job.id], read_unsubmitted).await?;
    let Some(tree) = tree else {
        return Ok(own);
    };

    let query = format!(
        "{} SELECT {UNSUBMITTED_COLUMNS} FROM tree JOIN cleanups u ON u.task = tree.id
        WHERE tree.has_completed AND u.submitted IS NULL AND u.withdrawn_by IS NULL AND {} ORDER BY u.number",
        descendants::with_ended_tree(),
        descendants::IS_OWN_UNDO
    );
    let parameters = descendants::tree_parameters(&tree);
    let undos = sql.many(&query, &parameters, read_unsubmitted).await?;
    if undos.is_empty() {
        return Ok(own);
    }

    let parents = descendants::completed(sql, &tree).await?;
    let tasks = parents.keys().copied().chain([job.id]).collect();
    let mut completed = CompletedDescendants {
        records: descendants::records_of_callers(sql, tasks).await?,
        parents,
        undos: HashMap::new(),
    };
    for undo in undos {
        completed.undos.entry(undo.task).or_default().push(undo);
    }
    Ok(completed.merge_into(job.id, own))
}

fn read_unsubmitted(row: &mut Row<'_>) -> Result<UnsubmittedCleanup, SqlFailure> {
    let task = row.take()?;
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
        counted_in: None,
    };
    let owner: Option<_> = row.take()?;
    let is_withdrawn: bool = row.take()?;
    let is_agent_allowed: bool = row.take()?;
    let is_being_erased: bool = row.take()?;

    // Another agent of the owner may run a banned agent's cleanup, unless it is a relay's cleanup,
    // which only the relay's own agent can run. An erasure also bans its agents, but relies on no
    // new tasks being created for them.
    let is_open_to_owner = owner.is_some() && !is_relay_cleanup(&cleanup.capability);
    let fate = if is_withdrawn {
        CleanupFate::Withdrawn
    } else if is_agent_allowed || is_open_to_owner && !is_being_erased {
        CleanupFate::Runs
    } else {
        CleanupFate::HasNoAgent
    };

    Ok(UnsubmittedCleanup {
        task,
        cleanup,
        owner,
        fate,
        sources: Vec::new(),
    })
}

/// Inserts the copies of the adopted undos, and numbers all of `cleanups` in their order.
async fn store_adopted(sql: &Sql<'_>, cleanups: &[UnsubmittedCleanup]) -> Result<(), SqlFailure> {
    let mut rows = Vec::new();
    for (number, cleanup) in (1_i64..).zip(cleanups) {
        for (task, copy) in cleanup.copies() {
            rows.push(Vec::from(values![
                task,
                copy.id,
                number,
                copy.step,
                copy.agent,
                copy.when.as_str(),
                copy.bytes(),
                &copy.capability,
                &copy.input,
                copy.undoes.as_ref().map(Json::from_value)
            ]));
        }
    }

    let insert = format!(
        "INSERT INTO cleanups (task, {COLUMNS}) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)
        ON CONFLICT (task, id) DO UPDATE SET number = excluded.number"
    );
    sql.defer_each(&insert, &rows).await
}

/// Returns the number of a step that has an undo among `cleanups`, and that has not finished.
/// A step whose error the handler has caught counts too, because a failed request may take effect.
async fn unfinished_step_with_undo(
    sql: &Sql<'_>,
    task: TaskId,
    cleanups: &[UnsubmittedCleanup],
) -> Result<Option<u32>, SqlFailure> {
    let numbers: Vec<i64> = cleanups
        .iter()
        .filter(|row| row.fate == CleanupFate::Runs)
        .filter_map(|row| row.cleanup.undoes.as_ref())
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
