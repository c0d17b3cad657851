//! Finds what the descendants of a failed or cancelled task leave behind. An *undo* is a task that
//! reverses one step, unless the step's task completes. A descendant's undo may still be open, or
//! may never run because the descendant has completed.
//!
//! A *side* is an owner with all of its agents. The searches stay on the side that created the
//! task's child, because a seller's undos must neither be revealed to its buyer nor delay the buyer.

use std::collections::{HashMap, HashSet};

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::hold::AwaitedCleanup;
use muster_protocol::tasks::record::{Side, Task, TaskStatus};

use super::{boundary, cleanups};
use crate::sql::{Row, Sql, SqlFailure, Value, values};

/// The condition that the row `u` of `cleanups` is an undo of the side of the row `tree`.
const IS_OWN_UNDO: &str = "u.undoes IS NOT NULL
    AND (SELECT coalesce(a.owner, a.id) FROM agents a WHERE a.id = u.agent) = tree.side";

/// Warns the tasks that have just failed or been cancelled of the work that their descendants keep.
/// The batch's step records and cleanups must be stored already.
pub async fn warn_of_remaining_work(
    sql: &Sql<'_>,
    jobs: &mut [Job],
    now: Timestamp,
) -> Result<(), SqlFailure> {
    // The stored rows of these tasks do not show their completion yet.
    let mut just_completed = Vec::new();
    for job in jobs.iter() {
        if job.has_just_ended() && job.state.status() == TaskStatus::Completed {
            just_completed.push(job.id);
        }
    }

    for job in jobs {
        if !job.may_have_abandoned_descendants() {
            continue;
        }
        let Some(task) = job.task() else { continue };

        let kept_child = child_that_is_not_undone(sql, task, &just_completed).await?;
        // A cancellation has its own check, which knows whether the descendants are cancelled too.
        let detached = if task.status == TaskStatus::Failed {
            detached_descendant(sql, task).await?
        } else {
            None
        };

        if let Some((child, side)) = kept_child {
            job.warn_of_child_not_undone(child, side, now);
        }
        if let Some(descendant) = detached {
            job.warn_of_detached_descendant(descendant, now);
        }
    }
    Ok(())
}

/// Returns an open descendant of `root` that has a completed task between itself and `root`.
pub(super) async fn detached_descendant(
    sql: &Sql<'_>,
    root: &Task,
) -> Result<Option<TaskId>, SqlFailure> {
    let side = boundary::side("c");
    let query = format!(
        "WITH RECURSIVE tree (id, ended_at, status, side, is_detached) AS (SELECT id, ended_at, status, {side}, false FROM tasks c WHERE id = ANY(?1)
            UNION ALL SELECT c.id, c.ended_at, c.status, {side}, tree.is_detached OR tree.status = 'completed'
            FROM tree JOIN tasks c ON c.parent = tree.id WHERE {side} = tree.side)
        SELECT id FROM tree WHERE ended_at IS NULL AND is_detached LIMIT 1"
    );
    let roots = [Value::ids(root.predecessors().chain([root.id]))];
    sql.optional(&query, &roots, |row| row.take()).await
}

/// Returns a child of `task`, with its client's side, if the child or a descendant has completed
/// with undos, and no undo of `task` covers that child.
async fn child_that_is_not_undone(
    sql: &Sql<'_>,
    task: &Task,
    just_completed: &[TaskId],
) -> Result<Option<(TaskId, Side)>, SqlFailure> {
    // An unsuccessful descendant with undos may reverse its own children, and is judged by itself.
    let side = boundary::side("c");
    let is_completed = "(c.status = 'completed' OR c.id = ANY(?2))";
    let has_undos =
        format!("EXISTS (SELECT 1 FROM cleanups u WHERE u.task = tree.id AND {IS_OWN_UNDO})");
    let query = format!(
        "WITH RECURSIVE tree (id, is_completed, child, side) AS (
            SELECT c.id, {is_completed}, c.id, {side} FROM tasks c WHERE c.parent = ANY(?1)
            UNION ALL SELECT c.id, {is_completed}, tree.child, tree.side FROM tree JOIN tasks c ON c.parent = tree.id
            WHERE {side} = tree.side AND (tree.is_completed OR NOT {has_undos}))
        SELECT id, parent, client, client_owner FROM tasks
        WHERE id = ANY(ARRAY(SELECT child FROM tree WHERE is_completed AND {has_undos})) ORDER BY id"
    );
    let parameters = [
        Value::ids(task.predecessors().chain([task.id])),
        Value::ids(just_completed.iter().copied()),
    ];
    let read = |row: &mut Row<'_>| {
        let child = row.take()?;
        let parent = row.take()?;
        let client = Side {
            agent: row.take()?,
            owner: row.take()?,
        };
        Ok((child, parent, client))
    };
    let candidates: Vec<(TaskId, TaskId, Side)> = sql.many(&query, &parameters, read).await?;
    if candidates.is_empty() {
        return Ok(None);
    }

    let is_covered_by_child = undo_coverage(sql, task.id).await?;
    for (child, parent, client) in candidates {
        // A retry keeps an earlier task's child only if it has inherited the record of the call.
        let is_exempt = is_covered_by_child.get(&child).copied();
        if !is_exempt.unwrap_or(parent != task.id) {
            return Ok(Some((child, client)));
        }
    }
    Ok(None)
}

/// For each child that the task's records name, tells whether a step with an undo encloses the call.
async fn undo_coverage(sql: &Sql<'_>, task: TaskId) -> Result<HashMap<TaskId, bool>, SqlFailure> {
    let stored_cleanups = cleanups::list(sql, task).await?;
    let mut covered_numbers: HashSet<u32> = stored_cleanups
        .iter()
        .filter_map(|cleanup| cleanup.undone_step)
        .collect();

    let query = "SELECT number, parent, child FROM steps WHERE task = ?1 ORDER BY number";
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?, row.take()?));
    let records: Vec<(u32, Option<u32>, Option<TaskId>)> =
        sql.many(query, &values![task], read).await?;

    // A record always comes after the record that encloses it.
    let mut is_covered_by_child = HashMap::new();
    for (number, parent, child) in records {
        if parent.is_some_and(|parent| covered_numbers.contains(&parent)) {
            covered_numbers.insert(number);
        }
        if let Some(child) = child {
            is_covered_by_child.insert(child, covered_numbers.contains(&number));
        }
    }
    Ok(is_covered_by_child)
}

/// Returns an undo that has yet to end among the unsuccessful descendants of the failed or cancelled
/// `task`. While a descendant is still being cancelled, the descendant stands for its undos. With
/// `waiting_cleanup`, only the undos of that cleanup's side count.
pub async fn open_undo(
    sql: &Sql<'_>,
    task: TaskId,
    waiting_cleanup: Option<TaskId>,
) -> Result<Option<AwaitedCleanup>, SqlFailure> {
    let side = boundary::side("c");
    let query = format!(
        "WITH RECURSIVE tree (id, side) AS (
            SELECT c.id, {side} FROM tasks c WHERE c.parent = ?1 AND c.status <> 'completed'
                AND (SELECT status FROM tasks WHERE id = ?1) IN ('failed', 'cancelled')
                AND {side} = coalesce((SELECT {waiting_side} FROM tasks w WHERE w.id = ?2), {side})
            UNION ALL SELECT c.id, tree.side FROM tree JOIN tasks c ON c.parent = tree.id
            WHERE c.status <> 'completed' AND {side} = tree.side)
        SELECT coalesce(u.submitted, u.task), u.capability, tree.side <> (SELECT {side} FROM tasks c WHERE c.id = ?1)
        FROM tree JOIN cleanups u ON u.task = tree.id
        WHERE {IS_OWN_UNDO} AND (SELECT t.ended_at IS NULL FROM tasks t WHERE t.id = coalesce(u.submitted, u.task))
        ORDER BY u.number DESC LIMIT 1",
        waiting_side = boundary::side("w")
    );
    let read = |row: &mut Row<'_>| {
        Ok(AwaitedCleanup {
            task_id: row.take()?,
            capability: row.take()?,
            is_private: row.take()?,
        })
    };
    sql.optional(&query, &values![task, waiting_cleanup], read)
        .await
}
