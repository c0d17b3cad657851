//! Writes the checkpoints that only a task's workers see, and whatever else commits with a step's
//! chunk.

use std::collections::HashMap;

use muster_actors::ports::store::Append;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::streams::chunk::NewCheckpoint;
use muster_protocol::tasks::lifecycle::state::Phase;
use serde::Deserialize;

use super::steps;
use crate::damage::Damage;
use crate::sql::{Dialect, Failure, Row, Sql, Value, values};

pub async fn save(
    sql: &Sql<'_>,
    task: TaskId,
    new: &NewCheckpoint,
    now: Timestamp,
) -> Result<(), Failure> {
    let save = "INSERT INTO worker_checkpoints (task, seq, updated_at, state) VALUES (?1, coalesce(?2::bigint, 1), ?3, ?4)
        ON CONFLICT (task) DO UPDATE SET seq = coalesce(?2, worker_checkpoints.seq + 1), updated_at = ?3, state = excluded.state";
    sql.defer(save, &values![task, new.seq, now, &new.state])
        .await
}

/// The tasks whose appends save something for a claim that has ended. The next claim may already
/// have read what was saved before, and would then repeat a step that the stream keeps.
pub async fn too_late(sql: &Sql<'_>, appends: &[Append]) -> Result<Vec<TaskId>, Failure> {
    #[derive(Deserialize)]
    struct Work {
        attempt: u32,
        phase: Phase,
    }
    let attempts: Vec<(TaskId, u32)> = appends
        .iter()
        .filter_map(|append| Some((append.task, append.saved.as_ref()?.attempt?)))
        .collect();
    if attempts.is_empty() {
        return Ok(Vec::new());
    }

    // The limit forces one lookup for each task; PostgreSQL may walk the whole index of a table
    // that it believes empty.
    let query = match sql.dialect() {
        Dialect::Sqlite => "SELECT id, state FROM work WHERE id = ANY(?1)",
        Dialect::Postgres => {
            "SELECT x.id, state FROM unnest(?1::uuid[]) x (id), LATERAL (SELECT state FROM work WHERE work.id = x.id LIMIT 1) w"
        }
    };

    let tasks = [Value::ids(attempts.iter().map(|(task, _)| *task))];
    let read = |row: &mut Row<'_>| {
        let task = row.take()?;
        // A job whose state is damaged has no claim any more.
        let unclaimed = Work {
            attempt: 0,
            phase: Phase::Parked,
        };
        Ok((
            task,
            row.cell()?
                .document_unless(Damage::of("work", task))?
                .unwrap_or(unclaimed),
        ))
    };

    let found: HashMap<TaskId, Work> = sql.many(query, &tasks, read).await?.into_iter().collect();
    let is_over = |(task, attempt): &(TaskId, u32)| {
        found
            .get(task)
            .is_some_and(|work| work.attempt != *attempt || work.phase != Phase::Claimed)
    };
    Ok(attempts
        .into_iter()
        .filter(is_over)
        .map(|(task, _)| task)
        .collect())
}

pub async fn save_appended(sql: &Sql<'_>, appends: &[&Append]) -> Result<(), Failure> {
    let mut all_steps = Vec::new();
    for append in appends {
        let Some(saved) = &append.saved else { continue };
        if let Some(checkpoint) = &saved.checkpoint {
            save(sql, append.task, checkpoint, append.now).await?;
        }
        all_steps.extend(&saved.steps);
    }
    steps::save(sql, &all_steps).await
}
