//! Writes the checkpoints that only a task's workers see. One that comes with a step commits with that chunk.

use muster_actors::ports::store::Append;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::streams::chunk::NewCheckpoint;
use muster_protocol::tasks::lifecycle::state::Work;

use crate::sql::{Failure, Sql, values};

pub async fn save(sql: &Sql<'_>, task: TaskId, new: &NewCheckpoint, now: Timestamp) -> Result<(), Failure> {
    let save = "INSERT INTO worker_checkpoints (task, seq, updated_at, state) VALUES (?1, coalesce(?2::bigint, 1), ?3, ?4)
        ON CONFLICT (task) DO UPDATE SET seq = coalesce(?2, worker_checkpoints.seq + 1), updated_at = ?3, state = excluded.state";
    sql.execute(save, &values![task, new.seq, now, &new.state]).await.map(drop)
}

/// Whether an append has a checkpoint of a claim that has ended. The next claim may already have the one before it, and
/// would then repeat a step that the stream keeps.
pub async fn is_too_late(sql: &Sql<'_>, append: &Append) -> Result<bool, Failure> {
    let Some((Some(attempt), _)) = append.checkpoint else { return Ok(false) };
    let work = sql
        .optional("SELECT state FROM work WHERE id = ?1", &values![append.task], |row| row.document::<Work>())
        .await?;
    Ok(work.is_some_and(|work| work.attempt != attempt || work.held().is_none()))
}

pub async fn save_appended(sql: &Sql<'_>, append: &Append) -> Result<(), Failure> {
    let Some((_, checkpoint)) = &append.checkpoint else { return Ok(()) };
    save(sql, append.task, checkpoint, append.now).await
}
