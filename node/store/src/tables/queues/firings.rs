//! The transaction of a batch that fires schedules: it advances them, and starts their tasks.

use muster_protocol::queues::batch::{Batch, BatchResult};
use muster_protocol::queues::firings;
use muster_protocol::schedules::firing::Firing;

use super::{batch, blocked};
use crate::sql::locks::Locks;
use crate::sql::{Failure, Sql};
use crate::tables::schedules;

pub async fn apply(
    sql: &Sql<'_>,
    batch: &Batch,
    setting: batch::Setting<'_>,
) -> Result<BatchResult, Failure> {
    let versions = schedules::try_lock(
        sql,
        batch
            .firings
            .iter()
            .map(|firing| firing.schedule.id)
            .collect(),
    )
    .await?;
    let is_current =
        |firing: &&Firing| versions.get(&firing.schedule.id) == Some(&firing.schedule.version);
    let mut firings: Vec<&Firing> = batch.firings.iter().filter(is_current).collect();
    if setting.locks == Locks::Skip {
        // A schedule that is left out stays due.
        let blocked = Box::pin(blocked::find(
            sql,
            &firings::batch_of(&firings, batch),
            setting.rules,
        ))
        .await?;

        firings.retain(|firing| {
            let mut tasks = firing
                .job()
                .map(|job| job.id)
                .into_iter()
                .chain(firing.interrupted());
            !tasks.any(|task| blocked.tasks.contains(&task))
        });
    }

    let starting = firings::batch_of(&firings, batch);
    let mut result = BatchResult::default();
    if starting.has_work() {
        result = Box::pin(batch::apply(sql, &starting, setting)).await?;
    }

    result.fired = firings::fired(&firings, &result, batch.now);
    schedules::save_fired(sql, &result.fired, batch.now).await?;
    Ok(result)
}
