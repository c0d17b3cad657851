//! Creates, starts, ends and reassigns tasks outside the queue's batches. This mostly concerns
//! direct tasks. A `Job` wraps a task so that the task state machine can apply events to it.
//!
//! Every change of state first locks the row of the task's stream. That row holds the stream's
//! epoch, which shows whether the calling node still owns the stream.

use std::collections::{HashMap, HashSet};

use futures_util::future::BoxFuture;
use muster_protocol::base::idempotency::KEY_RETENTION_MS;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::damage;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::{Task, TaskStatus};

use super::jobs::{self, QueueWriteContext, locks, positions};
use super::reads::{self, task};
use super::{idempotency_keys, stream_output};
use crate::StoreError;
use crate::sql::{Sql, SqlFailure, values};
use crate::tables::webhooks;
use crate::types::{FinishTask, ReassignTask};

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

/// Stores a new task in its own transaction, and returns its queue position if it is queued.
/// `floor` is a lower bound on the positions in that queue.
pub async fn create_job(sql: &Sql<'_>, job: Job, floor: i64) -> Result<Option<i64>, SqlFailure> {
    let task = job.as_created.clone().ok_or(StoreError::NotFound)?;
    // A direct task saves this query. Its key therefore conflicts even if it has expired, and the
    // caller stores the task again with a queue record.
    if !job.is_direct() && task.payment.request_hash.is_some() {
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

/// Applies an event to a direct task, without storing the result.
fn apply_to_direct_task(task: Task, event: &JobEvent, now: Timestamp) -> Result<Job, StoreError> {
    let status = task.status;
    let mut job = Job::direct(task);
    job.apply(event, now, 0)
        .map_err(|_| StoreError::WrongStatus(status))?;
    Ok(job)
}

async fn save_one(sql: &Sql<'_>, mut job: Job, now: Timestamp) -> Result<Task, SqlFailure> {
    jobs::save(
        sql,
        std::slice::from_mut(&mut job),
        &QueueWriteContext::default(),
        now,
    )
    .await?;
    Ok(job.task().cloned().ok_or(StoreError::NotFound)?)
}

pub async fn finish_task(sql: &Sql<'_>, finish: &FinishTask) -> Result<Task, SqlFailure> {
    let head = stream_output::lock(sql, finish.task).await?;
    let task = locks::lock_direct_task(sql, finish.task).await?;

    // This function ends only simple tasks that bypass the queue. The task may have been moved into
    // the queue in the meantime, and may now have children, questions (counted by
    // `server_part_count`) or cleanups (work to run after the task ends). This function cannot
    // handle any of those, so it fails, and a queue transaction ends the task instead.
    let needs_batch = task.queue.as_ref().is_some_and(|record| {
        record.links.has_children || record.has_cleanups || record.waits.server_part_count > 0
    });
    if needs_batch {
        return Err(StoreError::Conflict.into());
    }

    // If the task's input is corrupt, ignore the provider's result. A task list shows a placeholder
    // instead of a corrupt input, and the provider may have worked on that placeholder.
    let outcome = if damage::is_task_damaged(&task) {
        damage::damaged_outcome()
    } else {
        finish.outcome.clone()
    };
    let job = apply_to_direct_task(task, &JobEvent::End(outcome, finish.by), finish.now)?;
    // Fail if another node has taken over the stream, or if the stored stream does not end where
    // the caller expects.
    if !head.is_some_and(|head| head.epoch == finish.epoch && head.last_seq == finish.last_seq) {
        return Err(StoreError::Fenced.into());
    }

    let job = Job {
        last_seq: Some(finish.last_seq),
        ..job
    };
    Box::pin(save_one(sql, job, finish.now)).await
}

/// Reassigns a pending task to another provider.
pub async fn reassign_task(sql: &Sql<'_>, reassign: &ReassignTask) -> Result<Task, SqlFailure> {
    let head = stream_output::lock(sql, reassign.task).await?;
    let locked_task = locks::lock_direct_task(sql, reassign.task).await?;
    let former_provider = locked_task.provider;
    let job = apply_to_direct_task(
        locked_task,
        &JobEvent::Reassign {
            provider: reassign.provider,
            by: reassign.by,
            starts_over: false,
        },
        reassign.now,
    )?;

    if head.is_none_or(|head| head.epoch != reassign.epoch) {
        return Err(StoreError::Fenced.into());
    }

    // Only a queued task has a `record`. If this task has one, it has been queued for the
    // provider's workers in the meantime, and can no longer be reassigned here.
    if job.record().is_some() {
        return Err(StoreError::WrongStatus(TaskStatus::Pending).into());
    }

    Box::pin(save_one(sql, job, reassign.now)).await?;

    // Read the task again, because the new provider needs the input even if it is large.
    let reassigned_task = task(sql, reassign.task).await?;
    webhooks::queue_reassigned(sql, &reassigned_task, former_provider).await?;
    Ok(reassigned_task)
}

/// Starts pending tasks at the given times, and returns the ids of the tasks that it started. A
/// task that is no longer pending is skipped without an error, because another kind of request may
/// have started it first.
pub async fn start_tasks(
    sql: &Sql<'_>,
    starts: &[(TaskId, Timestamp)],
) -> Result<Vec<TaskId>, SqlFailure> {
    let times: HashMap<TaskId, Timestamp> = starts.iter().copied().collect();
    let Some(latest) = times.values().copied().max() else {
        return Ok(Vec::new());
    };

    let mut pending = locks::lock_pending(sql, times.keys().copied().collect()).await?;
    for job in &mut pending {
        let provider = job.task().ok_or(StoreError::NotFound)?.provider;
        let at = times.get(&job.id).copied().unwrap_or(latest);
        job.apply(&JobEvent::Start(provider), at, 0)
            .map_err(|_| StoreError::Conflict)?;
    }

    jobs::save(sql, &mut pending, &QueueWriteContext::default(), latest).await?;
    Ok(pending.iter().map(|job| job.id).collect())
}

/// Starts the tasks whose first chunks are being stored. Returns the status of each task that can
/// no longer run. See [`crate::append::BeginTasks`].
pub fn start_streaming_tasks<'a>(
    sql: &'a Sql<'a>,
    starts: &'a [(TaskId, Timestamp)],
) -> BoxFuture<'a, Result<HashMap<TaskId, TaskStatus>, SqlFailure>> {
    Box::pin(async move {
        let started_ids: HashSet<TaskId> = start_tasks(sql, starts).await?.into_iter().collect();
        let mut unstartable_tasks = HashMap::new();
        for (id, _) in starts {
            if !started_ids.contains(id) {
                let status = reads::without_input(sql, *id).await?.status;
                // It is not an error if another request has already started the task.
                if status != TaskStatus::InProgress {
                    unstartable_tasks.insert(*id, status);
                }
            }
        }

        Ok(unstartable_tasks)
    })
}
