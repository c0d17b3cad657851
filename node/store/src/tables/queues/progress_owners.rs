//! Finds out whose worker has saved progress in a task that several owners may claim. Step records and
//! checkpoints are stored with a task's chunks, so the task learns of them when an attempt ends.

use muster_protocol::base::ids::{TaskId, UserId};
use muster_protocol::queues::batch::Batch;
use muster_protocol::tasks::lifecycle::event::{JobEvent, WorkerAction};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::Side;

use crate::sql::{Sql, SqlFailure, values};

/// Call this after the jobs' step data is loaded, and before the batch's events are applied. A single
/// event can take a task from one worker and give it to the next.
pub(super) async fn record(
    sql: &Sql<'_>,
    batch: &Batch,
    jobs: &mut [Job],
) -> Result<(), SqlFailure> {
    for job in jobs.iter_mut().filter(|job| job.may_pass_to_other_owner()) {
        let mut may_end_attempt = false;
        let mut has_progress = job.record().is_some_and(|record| record.replay.is_some());
        for (_, event) in batch.events.iter().filter(|(id, _)| *id == job.id) {
            may_end_attempt |= job.state.may_end_attempt(event, batch.now);
            has_progress |= saves_checkpoint(event);
        }

        if may_end_attempt
            && let Some(claim) = job.state.active_claim()
            && (has_progress || has_checkpoint_or_callback(sql, job.id).await?)
        {
            let query = "SELECT owner FROM agents WHERE id = ?1";
            let owner: Option<Option<UserId>> = sql
                .optional(query, &values![claim.agent], |row| row.take())
                .await?;
            let side = Side {
                agent: claim.agent,
                owner: owner.flatten(),
            };
            job.set_progress_owner(side, batch.now);
        }
    }
    Ok(())
}

fn saves_checkpoint(event: &JobEvent) -> bool {
    matches!(
        event,
        JobEvent::WorkerCall(_, _, WorkerAction::Wait(wait)) if wait.checkpoint.is_some()
    )
}

/// The client can read a checkpoint in `task_checkpoints`, so that one is no secret.
async fn has_checkpoint_or_callback(sql: &Sql<'_>, task: TaskId) -> Result<bool, SqlFailure> {
    let query = "SELECT 1 WHERE EXISTS (SELECT 1 FROM worker_checkpoints WHERE task = ?1)
        OR EXISTS (SELECT 1 FROM callbacks WHERE task = ?1)";
    sql.exists(query, &values![task]).await
}
