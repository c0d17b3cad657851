//! Fires the schedules that are due. A *firing* is one run of a schedule. It usually creates a
//! task, and may interrupt the task of the previous run. One batch advances the schedules and
//! creates their tasks, so each run starts exactly once.

use muster_protocol::queues::batch::{Batch, BatchResult};
use muster_protocol::queues::firings;
use muster_protocol::schedules::firing::ScheduleFiring;

use super::{batch, blocked};
use crate::sql::locks::LockPolicy;
use crate::sql::{Sql, SqlFailure};
use crate::tables::schedules;
use crate::tables::tasks::writes::release_expired_key;

pub async fn apply(
    sql: &Sql<'_>,
    batch: &Batch,
    context: batch::BatchContext<'_>,
) -> Result<BatchResult, SqlFailure> {
    // Skip the schedules that another transaction has locked, or has changed since they were read.
    let schedule_ids = batch
        .firings
        .iter()
        .map(|firing| firing.schedule.id)
        .collect();
    let versions = schedules::try_lock(sql, schedule_ids).await?;
    let is_current = |firing: &&ScheduleFiring| {
        versions.get(&firing.schedule.id) == Some(&firing.schedule.version)
    };
    let mut firings: Vec<&ScheduleFiring> = batch.firings.iter().filter(is_current).collect();

    if context.locks == LockPolicy::Skip {
        // Also skip the schedules whose tasks would have to wait for a lock. They stay due, and
        // fire later.
        let blocked = Box::pin(blocked::find(
            sql,
            &firings::batch_for_firings(&firings, batch),
            context.rules,
        ))
        .await?;

        firings.retain(|firing| {
            let mut tasks = firing
                .job()
                .map(|job| job.id)
                .into_iter()
                .chain(firing.interrupted_task());
            !tasks.any(|task| blocked.tasks.contains(&task))
        });
    }

    for firing in &firings {
        if let Some(task) = firing.job().and_then(|job| job.task()) {
            release_expired_key(sql, task).await?;
        }
    }

    let task_batch = firings::batch_for_firings(&firings, batch);
    let mut result = BatchResult::default();
    if task_batch.has_work() {
        result = Box::pin(batch::apply(sql, &task_batch, context)).await?;
    }

    result.fired_schedules = firings::schedules_after_firing(&firings, &result, batch.now);
    schedules::save_fired(sql, &result.fired_schedules, batch.now).await?;
    Ok(result)
}
