//! Creates tasks outside the queue's batches.

use std::collections::HashMap;

use muster_protocol::base::idempotency::KEY_RETENTION_MS;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::Task;

use super::idempotency_keys;
use super::jobs::{self, QueueWriteContext, positions};
use crate::StoreError;
use crate::sql::{Sql, SqlFailure, values};

/// Frees the idempotency key of a new task, if an older task has it and the key has expired.
/// Returns that older task.
pub async fn release_expired_key(sql: &Sql<'_>, task: &Task) -> Result<Option<TaskId>, SqlFailure> {
    let Some(request) = &task.payment.request_hash else {
        return Ok(None);
    };

    let release_key =
        "UPDATE tasks SET request = NULL WHERE request = ?1 AND created_at < ?2 RETURNING id";
    let expired_before = task.created_at.plus_ms(-KEY_RETENTION_MS);
    sql.optional(release_key, &values![request, expired_before], |row| {
        row.take()
    })
    .await
}

/// Stores a new task in its own transaction, and returns its position if it waits in a lane.
/// `floor` is a lower bound on the positions in that queue.
pub async fn create_job(sql: &Sql<'_>, job: Job, floor: i64) -> Result<Option<i64>, SqlFailure> {
    let task = job.as_created.clone().ok_or(StoreError::NotFound)?;
    if task.payment.request_hash.is_some() {
        let look_up = idempotency_keys::look_up(sql, std::slice::from_ref(&job), task.created_at);
        let used_keys = Box::pin(look_up).await?;
        if !used_keys.is_empty() {
            return Err(StoreError::AlreadyExists.into());
        }
    }

    // A queue interleaves the tasks of different fairness groups, usually one group per client.
    if job.needs_position() {
        positions::lock_fairness_group(sql, &job).await?;
    }

    let floors = HashMap::from([(job.lane, floor)]);
    let mut new_jobs = [job];
    let positions = Box::pin(positions::assign(sql, &new_jobs, &floors, task.created_at)).await?;
    let queue = QueueWriteContext {
        positions,
        ..QueueWriteContext::default()
    };
    jobs::save(sql, &mut new_jobs, &queue, task.created_at).await?;
    Ok(queue.positions.get(&task.id).copied())
}

/// Queues, in order, the tasks that handle a message, an offer or a request to vote. This runs in
/// the transaction that stores the triggering event.
pub async fn create_triggered(sql: &Sql<'_>, tasks: &[Task]) -> Result<(), SqlFailure> {
    let Some(now) = tasks.last().map(|task| task.created_at) else {
        return Ok(());
    };

    let mut new_jobs: Vec<Job> = tasks
        .iter()
        .map(|task| Job::new_task(task.clone().into()))
        .collect();
    positions::plan_by_key(sql).await?;
    let positions = Box::pin(positions::assign(sql, &new_jobs, &HashMap::new(), now)).await?;
    let queue = QueueWriteContext {
        positions,
        ..QueueWriteContext::default()
    };
    jobs::save(sql, &mut new_jobs, &queue, now).await
}
