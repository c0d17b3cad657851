//! Saves the worker checkpoints and step records that are committed together with a stream chunk.
//! Both let a later attempt of the task resume from there.

use std::collections::HashMap;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::streams::chunk::NewCheckpoint;
use muster_protocol::tasks::lifecycle::state::JobPhase;
use serde::Deserialize;

use super::steps;
use crate::damage::Damage;
use crate::sql::{Dialect, Row, Sql, SqlFailure, Value, values};
use crate::types::StreamAppend;

pub async fn save(
    sql: &Sql<'_>,
    task: TaskId,
    checkpoint: &NewCheckpoint,
    now: Timestamp,
) -> Result<(), SqlFailure> {
    let save = "INSERT INTO worker_checkpoints (task, seq, updated_at, state) VALUES (?1, coalesce(?2::bigint, 1), ?3, ?4)
        ON CONFLICT (task) DO UPDATE SET seq = coalesce(?2, worker_checkpoints.seq + 1), updated_at = ?3, state = excluded.state";
    sql.defer(save, &values![task, checkpoint.seq, now, &checkpoint.state])
        .await
}

/// Gives a retry the checkpoints of the task that it continues. Each stays in its own table, because
/// the task's client may read only `task_checkpoints`.
pub async fn copy_to_retry(sql: &Sql<'_>, task: TaskId, retry: TaskId) -> Result<(), SqlFailure> {
    for table in ["worker_checkpoints", "task_checkpoints"] {
        let copy = format!(
            "INSERT INTO {table} (task, seq, updated_at, state)
            SELECT ?2::uuid, seq, updated_at, state FROM {table} WHERE task = ?1"
        );
        sql.execute(&copy, &values![task, retry]).await?;
    }
    Ok(())
}

/// Finds the appends that were sent by a worker that no longer holds its task, and returns the ids
/// of those tasks. Only appends that carry a checkpoint or step records are checked.
///
/// The caller must reject these appends, because a new worker may already have taken over the task
/// and loaded its saved progress. The new worker would not see step records that arrive after that.
/// It would run those steps again, although their output is already in the stream.
pub async fn tasks_with_ended_claims(
    sql: &Sql<'_>,
    appends: &[StreamAppend],
) -> Result<Vec<TaskId>, SqlFailure> {
    #[derive(Deserialize)]
    struct Work {
        attempt: u32,
        phase: JobPhase,
    }

    let attempts: Vec<(TaskId, u32)> = appends
        .iter()
        .filter_map(|append| Some((append.task, append.step_data.as_ref()?.attempt?)))
        .collect();
    if attempts.is_empty() {
        return Ok(Vec::new());
    }

    // `LIMIT 1` forces one index lookup for each task. Otherwise, PostgreSQL may scan the entire
    // index if its statistics say that the table is empty.
    let query = match sql.dialect() {
        Dialect::Sqlite => "SELECT id, state FROM work WHERE id = ANY(?1)",
        Dialect::Postgres => {
            "SELECT x.id, state FROM unnest(?1::uuid[]) x (id), LATERAL (SELECT state FROM work WHERE work.id = x.id LIMIT 1) w"
        }
    };

    let tasks = [Value::ids(attempts.iter().map(|(task, _)| *task))];
    let read = |row: &mut Row<'_>| {
        let task = row.take()?;
        // A queue entry with a damaged state counts as unclaimed.
        let unclaimed = Work {
            attempt: 0,
            phase: JobPhase::Parked,
        };
        Ok((
            task,
            row.cell()?
                .document_or_report(Damage::for_task("work", task))?
                .unwrap_or(unclaimed),
        ))
    };

    let states: HashMap<TaskId, Work> = sql.many(query, &tasks, read).await?.into_iter().collect();
    let has_claim_ended = |(task, attempt): &(TaskId, u32)| {
        states
            .get(task)
            .is_some_and(|work| work.attempt != *attempt || work.phase != JobPhase::Claimed)
    };
    Ok(attempts
        .into_iter()
        .filter(has_claim_ended)
        .map(|(task, _)| task)
        .collect())
}

pub async fn save_appended(sql: &Sql<'_>, appends: &[&StreamAppend]) -> Result<(), SqlFailure> {
    let mut all_steps = Vec::new();
    for append in appends {
        let Some(saved) = &append.step_data else {
            continue;
        };
        if let Some(checkpoint) = &saved.checkpoint {
            save(sql, append.task, checkpoint, append.now).await?;
        }
        all_steps.extend(&saved.steps);
    }
    steps::save(sql, &all_steps).await
}
