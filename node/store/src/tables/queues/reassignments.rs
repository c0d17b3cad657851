//! Finds out what a task would lose if it were reassigned to another agent.

use muster_protocol::base::ids::TaskId;
use muster_protocol::queues::batch::Batch;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::lifecycle::job::{Job, SavedProgress};

use crate::sql::{Sql, SqlFailure, values};

/// Call this after the jobs are locked, and before the batch's events are applied.
pub(super) async fn load_progress(
    sql: &Sql<'_>,
    batch: &Batch,
    jobs: &mut [Job],
) -> Result<(), SqlFailure> {
    for (id, event) in &batch.events {
        if matches!(event, JobEvent::Reassign { .. })
            && let Some(job) = jobs.iter_mut().find(|job| job.id == *id)
        {
            job.saved_progress = saved_progress(sql, *id).await?;
        }
    }
    Ok(())
}

async fn saved_progress(sql: &Sql<'_>, task: TaskId) -> Result<SavedProgress, SqlFailure> {
    let undos = "SELECT 1 FROM cleanups WHERE task = ?1 AND undoes IS NOT NULL AND withdrawn_by IS NULL LIMIT 1";
    if sql.exists(undos, &values![task]).await? {
        return Ok(SavedProgress::WorkWithUndos);
    }

    let work = "SELECT 1 WHERE EXISTS (SELECT 1 FROM worker_checkpoints WHERE task = ?1)
        OR EXISTS (SELECT 1 FROM steps WHERE task = ?1 AND kind IN ('step', 'call') AND status <> 'pending')";
    if sql.exists(work, &values![task]).await? {
        return Ok(SavedProgress::Work);
    }
    Ok(SavedProgress::Nothing)
}
