//! Searches the descendants of a failed or cancelled task, whose tree ends as a whole.
//!
//! The searches stay on the side (see [`super::boundary`]) that created the task's child. Once a
//! seller has completed a purchase, the seller's remaining work is its own business. Its undos must
//! neither be revealed to the buyer nor delay the buyer.

use std::collections::{BTreeMap, HashMap};

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::queues::relations::AbandonedTree;
use muster_protocol::tasks::cleanups::tree::RecordPlace;
use muster_protocol::tasks::record::prerequisite::AwaitedCleanup;
use muster_protocol::tasks::record::{TaskOutcome, error_reason};

use super::{boundary, damaged, reads, retries};
use crate::append::steps::hash_of;
use crate::sql::{Row, Sql, SqlFailure, Value, values};

/// The condition that the row `u` of `cleanups` is an undo of the side of the row `tree`.
pub const IS_OWN_UNDO: &str = "u.undoes IS NOT NULL
    AND (SELECT coalesce(a.owner, a.id) FROM agents a WHERE a.id = u.agent) = tree.side";

/// Returns an SQL `WITH` clause that defines `tree` as the descendants of the tasks `?1`. The search
/// does not go below an open task. `?2` lists the tasks whose rows do not show their completion yet.
pub fn with_ended_tree() -> String {
    let side = boundary::side("c");
    let columns = "c.id, c.parent, c.ended_at IS NOT NULL OR c.id = ANY(?2), c.status = 'completed' OR c.id = ANY(?2)";
    format!(
        "WITH RECURSIVE tree (id, parent, has_ended, has_completed, side) AS (
            SELECT {columns}, {side} FROM tasks c WHERE c.parent = ANY(?1)
            UNION ALL SELECT {columns}, tree.side FROM tree JOIN tasks c ON c.parent = tree.id
            WHERE tree.has_ended AND {side} = tree.side)"
    )
}

/// Returns the parameters of [`with_ended_tree`].
pub fn tree_parameters(tree: &AbandonedTree) -> [Value<'static>; 2] {
    [
        Value::ids(tree.roots.iter().copied()),
        Value::ids(tree.just_completed.iter().copied()),
    ]
}

/// Returns the open descendants that have no open task above them. Each of them passes a
/// cancellation on to its own descendants.
pub async fn topmost_open(sql: &Sql<'_>, tree: &AbandonedTree) -> Result<Vec<TaskId>, SqlFailure> {
    let query = format!(
        "{} SELECT id FROM tree WHERE NOT has_ended",
        with_ended_tree()
    );
    sql.many(&query, &tree_parameters(tree), |row| row.take())
        .await
}

/// Returns the completed descendants, each with its parent.
pub async fn completed(
    sql: &Sql<'_>,
    tree: &AbandonedTree,
) -> Result<BTreeMap<TaskId, TaskId>, SqlFailure> {
    let query = format!(
        "{} SELECT id, parent FROM tree WHERE has_completed",
        with_ended_tree()
    );
    let read = |row: &mut Row<'_>| Ok((row.take()?, row.take()?));
    let rows = sql.many(&query, &tree_parameters(tree), read).await?;
    Ok(rows.into_iter().collect())
}

/// Returns the records of those `tasks` that have called a child.
pub async fn records_of_callers(
    sql: &Sql<'_>,
    tasks: Vec<TaskId>,
) -> Result<HashMap<TaskId, Vec<RecordPlace>>, SqlFailure> {
    let query = format!(
        "SELECT task, number, parent, key, CASE WHEN kind = 'call' THEN ({}) END FROM steps
        WHERE task = ANY(ARRAY(SELECT DISTINCT s.task FROM steps s WHERE s.task = ANY(?1) AND s.kind = 'call'))
        ORDER BY task, number",
        retries::current_query("coalesce(steps.child, steps.former_child)")
    );
    let read = |row: &mut Row<'_>| {
        let task: TaskId = row.take()?;
        let record = RecordPlace {
            number: row.take()?,
            parent: row.take()?,
            key_hash: hash_of(&row.take::<String>()?),
            child: row.take()?,
        };
        Ok((task, record))
    };

    let mut records: HashMap<TaskId, Vec<RecordPlace>> = HashMap::new();
    for (task, record) in sql.many(&query, &[Value::ids(tasks)], read).await? {
        records.entry(task).or_default().push(record);
    }
    Ok(records)
}

/// Returns a task below a completed child of `task` that the end of `task` or of an ancestor has
/// cancelled, and that has not been retried. The search leaves out `repeated_children`.
pub async fn cancelled_below_completed_child(
    sql: &Sql<'_>,
    task: TaskId,
    repeated_children: &[TaskId],
) -> Result<Option<TaskId>, SqlFailure> {
    let task = reads::without_input(sql, task).await?;
    let side = boundary::side("c");
    let query = format!(
        "WITH RECURSIVE tree (id, status, side) AS (
            SELECT c.id, c.status, {side} FROM tasks c WHERE c.parent = ANY(?1) AND c.status = 'completed' AND c.id <> ALL(?2)
            UNION ALL SELECT c.id, c.status, tree.side FROM tree JOIN tasks c ON c.parent = tree.id
            WHERE tree.status = 'completed' AND {side} = tree.side)
        SELECT id, error, (SELECT state FROM work WHERE work.id = t.id) FROM tasks t
        WHERE id = ANY(ARRAY(SELECT id FROM tree WHERE status NOT IN ('completed', 'failed')))
            AND (ended_at IS NULL OR ended_at >= ?3)
            AND NOT EXISTS (SELECT 1 FROM retry_links l WHERE l.task = t.id AND l.is_fork = false)"
    );
    let parameters = [
        Value::ids(task.predecessors().chain([task.id])),
        Value::ids(repeated_children.iter().copied()),
        task.created_at.into(),
    ];

    let read = |row: &mut Row<'_>| {
        let id = row.take()?;
        let error: Option<Json> = damaged::read_document(row.cell()?, id);
        let cancellation = match error {
            Some(error) => Some(error),
            None => damaged::read_work_state(row.cell()?, id)?
                .cancellation
                .map(|(_, error)| error),
        };
        let reason = cancellation.as_ref().and_then(error_reason);
        Ok((reason.as_deref() == Some(TaskOutcome::ANCESTOR_ENDED)).then_some(id))
    };
    let found = sql.many(&query, &parameters, read).await?;
    Ok(found.into_iter().flatten().next())
}

/// Returns an undo that has yet to end among the descendants of the failed or cancelled `task`,
/// unless `task` has adopted that undo. While a descendant is still being cancelled, the descendant
/// stands for its undos. With `waiting_task`, only the undos of that task's side count.
pub async fn open_undo(
    sql: &Sql<'_>,
    task: TaskId,
    waiting_task: Option<TaskId>,
) -> Result<Option<AwaitedCleanup>, SqlFailure> {
    // The undos of a completed task are submitted when the nearest unfinished task above it ends.
    let side = boundary::side("c");
    let query = format!(
        "WITH RECURSIVE tree (id, status, side, will_submit) AS (
            SELECT c.id, c.status, {side}, c.ended_at IS NULL FROM tasks c WHERE c.parent = ?1
                AND (SELECT status FROM tasks WHERE id = ?1) IN ('failed', 'cancelled')
                AND {side} = coalesce((SELECT {waiting_side} FROM tasks w WHERE w.id = ?2), {side})
            UNION ALL SELECT c.id, c.status, tree.side, c.ended_at IS NULL OR c.status = 'completed' AND tree.will_submit
            FROM tree JOIN tasks c ON c.parent = tree.id WHERE {side} = tree.side)
        SELECT coalesce(u.submitted, u.task), u.capability, tree.side <> (SELECT {side} FROM tasks c WHERE c.id = ?1)
        FROM tree JOIN cleanups u ON u.task = tree.id
        WHERE {IS_OWN_UNDO} AND (u.submitted IS NULL AND tree.will_submit
            OR tree.status <> 'completed' AND (SELECT t.ended_at IS NULL FROM tasks t WHERE t.id = u.submitted))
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
    sql.optional(&query, &values![task, waiting_task], read)
        .await
}
