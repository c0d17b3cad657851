//! Keeps the table `stopping_attempts`. It has a row for each attempt that has ended while its
//! steps may still be running. The worker deletes the row by reporting that the steps have stopped.
//! Without a report, the row stays until its task is deleted.

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::cleanups::stopping::{
    INTERRUPTED_STEP_WAIT_MS, LateResult, RunningWork, STOP_WAIT_MS, StoppingAttempt,
    UNREPORTED_STOP_WAIT_MS,
};

use crate::append::steps::hash_of;
use crate::sql::{Sql, SqlFailure, Value, values};

/// Inserts a [`row`].
pub const INSERT: &str =
    "INSERT INTO stopping_attempts (task, attempt, agent, since, will_report, is_self_reported)
    VALUES (?1, ?2, ?3, ?4, ?5, ?6)
    ON CONFLICT (task, attempt, agent) DO UPDATE SET since = excluded.since,
        will_report = (stopping_attempts.will_report OR excluded.will_report),
        is_self_reported = (stopping_attempts.is_self_reported OR excluded.is_self_reported)";

/// Deletes the row of a lost attempt that its worker has resumed. The row stays if the worker has
/// announced a running step, because the call that resumes an attempt may also end it.
pub const DELETE_RESUMED: &str = "DELETE FROM stopping_attempts WHERE task IN (?1) AND attempt = ?2 AND is_self_reported = false";

/// Defines `tree`, which has the ended task `?1` and its ended descendants. Completed descendants
/// count only if `?1` has failed or was cancelled, and the search stays on their `side`.
const TREE: &str = "WITH RECURSIVE tree (id, side) AS (SELECT ?1::uuid, NULL::uuid
    UNION ALL SELECT c.id, CASE WHEN c.status = 'completed' THEN coalesce(c.client_owner, c.client) END
    FROM tree JOIN tasks c ON c.parent = tree.id
    WHERE c.ended_at IS NOT NULL AND (tree.side IS NULL OR tree.side = coalesce(c.client_owner, c.client))
        AND (c.status <> 'completed' OR (SELECT status FROM tasks WHERE id = ?1) <> 'completed'))";

pub fn row(stopping: StoppingAttempt, now: Timestamp) -> Vec<Value<'static>> {
    let StoppingAttempt {
        task,
        attempt,
        agent,
        will_report,
        is_self_reported,
    } = stopping;
    Vec::from(values![
        task,
        attempt,
        agent,
        now,
        will_report,
        is_self_reported
    ])
}

/// Deletes the attempt's row, and completes the records of the steps in `results`. Only a step whose
/// undo the same agent has registered is changed. If a step was interrupted, the row stays, but only
/// the last seconds of its wait remain.
pub async fn mark_stopped(
    sql: &Sql<'_>,
    stopping: StoppingAttempt,
    results: &[LateResult],
    interrupted_at: Option<Timestamp>,
) -> Result<(), SqlFailure> {
    let StoppingAttempt {
        task,
        attempt,
        agent,
        ..
    } = stopping;

    let complete = "UPDATE steps SET status = 'completed', result = ?3, state = ?4, bytes = bytes + ?5
        WHERE task = ?1 AND key = ?2 AND status <> 'completed'
            AND EXISTS (SELECT 1 FROM cleanups c WHERE c.task = ?1 AND c.step = ?6 AND c.agent = ?7 AND c.undoes IS NOT NULL)";
    for late in results {
        let parameters = values![
            task,
            &late.step,
            late.result.as_ref(),
            late.state.as_ref(),
            late.bytes(),
            hash_of(&late.step),
            agent
        ];
        sql.defer(complete, &parameters).await?;
    }

    if let Some(at) = interrupted_at {
        let since = at.plus_ms(INTERRUPTED_STEP_WAIT_MS - STOP_WAIT_MS);
        return sql.defer(INSERT, &row(stopping, since)).await;
    }

    let delete = "DELETE FROM stopping_attempts WHERE task = ?1 AND attempt = ?2 AND agent = ?3";
    sql.defer(delete, &values![task, attempt, agent]).await
}

/// Returns those of `tasks` that have a stopping attempt.
pub async fn tasks_among(sql: &Sql<'_>, tasks: Vec<TaskId>) -> Result<Vec<TaskId>, SqlFailure> {
    let query = "SELECT task FROM stopping_attempts WHERE task = ANY(?1)";
    sql.many(query, &[Value::ids(tasks)], |row| row.take())
        .await
}

/// Finds what may still be running of an ended task and of the descendants that end with it.
pub async fn running_work(sql: &Sql<'_>, task: TaskId) -> Result<RunningWork, SqlFailure> {
    // The children come first. A child that ends between the two queries gets its row of
    // `stopping_attempts` in the same commit, so one of the queries sees the child.
    if has_open_cancelled_child(sql, task).await? {
        return Ok(RunningWork {
            has_open_cancelled_child: true,
            awaited_until: None,
        });
    }

    // A completed task has finished the steps that a lost worker was running, under the same keys.
    // Only a step that its worker has announced is then awaited.
    let query = format!(
        "{TREE} SELECT max(a.since + CASE WHEN a.will_report = true
                OR EXISTS (SELECT 1 FROM steps s WHERE s.task = a.task AND s.kind = 'step' AND s.status = 'running')
            THEN {STOP_WAIT_MS} ELSE {UNREPORTED_STOP_WAIT_MS} END)
        FROM stopping_attempts a WHERE a.task = ANY(ARRAY(SELECT id FROM tree))
            AND (a.is_self_reported = true OR (SELECT status FROM tasks WHERE id = a.task) <> 'completed')"
    );
    Ok(RunningWork {
        has_open_cancelled_child: false,
        awaited_until: sql.one(&query, &values![task], |row| row.take()).await?,
    })
}

/// Returns whether a descendant is marked as cancelled, but has not ended yet.
async fn has_open_cancelled_child(sql: &Sql<'_>, task: TaskId) -> Result<bool, SqlFailure> {
    let query = format!(
        "{TREE} SELECT 1 FROM work
        WHERE id = ANY(ARRAY(SELECT c.id FROM tree JOIN tasks c ON c.parent = tree.id WHERE c.ended_at IS NULL
                AND (tree.side IS NULL OR tree.side = coalesce(c.client_owner, c.client))))
            AND is_cancelling = true LIMIT 1"
    );
    sql.exists(&query, &values![task]).await
}
