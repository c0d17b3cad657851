//! Creates, starts, ends and reassigns a task outside a batch. Every change of state first locks
//! the row of its stream.

use std::collections::{HashMap, HashSet};

use futures_util::future::BoxFuture;
use muster_actors::ports::store::{Finish, Reassign, StoreError};
use muster_protocol::base::idempotency::KEPT_MS;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::damage;
use muster_protocol::tasks::lifecycle::event::Event;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::{Task, TaskStatus};

use super::jobs::{self, QueueChanges, locks, positions};
use super::reads::{self, task};
use crate::sql::{Failure, Sql, values};
use crate::tables::{streams, webhooks};

/// Adds a new task in a transaction of its own. Returns its position if it waits for a worker; none
/// waits below `floor`.
pub async fn create_job(sql: &Sql<'_>, job: Job, floor: i64) -> Result<Option<i64>, Failure> {
    let task = job.as_created.clone().ok_or(StoreError::NotFound)?;
    if let Some(request) = &task.payment.request {
        // An expired idempotency key can be reused.
        let free = "UPDATE tasks SET request = NULL WHERE request = ?1 AND created_at < ?2";
        sql.execute(free, &values![request, task.created_at.plus_ms(-KEPT_MS)])
            .await?;
    }

    if job.needs_position() {
        positions::lock_party(sql, &job).await?;
    }

    let floors = HashMap::from([(job.lane, floor)]);
    let mut new = [job];
    let positions = Box::pin(positions::take(sql, &new, &floors, task.created_at)).await?;
    let queue = QueueChanges {
        positions,
        ..QueueChanges::default()
    };
    jobs::save(sql, &mut new, &queue, task.created_at).await?;
    Ok(queue.positions.get(&task.id).copied())
}

/// Queues the tasks of trigger handlers in order, in the transaction of what has triggered them.
pub async fn create_triggered(sql: &Sql<'_>, tasks: &[Task]) -> Result<(), Failure> {
    let Some(now) = tasks.last().map(|task| task.created_at) else {
        return Ok(());
    };

    let mut new: Vec<Job> = tasks
        .iter()
        .map(|task| Job::new_task(task.clone().into()))
        .collect();
    positions::plan_by_key(sql).await?;
    let positions = Box::pin(positions::take(sql, &new, &HashMap::new(), now)).await?;
    jobs::save(
        sql,
        &mut new,
        &QueueChanges {
            positions,
            ..QueueChanges::default()
        },
        now,
    )
    .await
}

/// A direct task after an event.
fn decide(task: Task, event: &Event, now: Timestamp) -> Result<Job, StoreError> {
    let status = task.status;
    let mut job = Job::direct(task);
    job.apply(event, now, 0)
        .map_err(|_| StoreError::WrongStatus(status))?;
    Ok(job)
}

async fn save(sql: &Sql<'_>, mut job: Job, now: Timestamp) -> Result<Task, Failure> {
    jobs::save(
        sql,
        std::slice::from_mut(&mut job),
        &QueueChanges::default(),
        now,
    )
    .await?;
    Ok(job.task().cloned().ok_or(StoreError::NotFound)?)
}

pub async fn finish_task(sql: &Sql<'_>, finish: &Finish) -> Result<Task, Failure> {
    let head = streams::lock(sql, finish.task).await?;
    let task = locks::direct(sql, finish.task).await?;

    // The task has just joined its queue, and only a batch can end its children and its questions,
    // or submit its cleanups.
    if task.queue.as_ref().is_some_and(|record| {
        record.links.has_children || record.has_cleanups || record.waits.parts > 0
    }) {
        return Err(StoreError::Conflict.into());
    }

    // The provider may have found the task in a list, and worked on the substitute.
    let ending = if damage::in_task(&task) {
        damage::ending()
    } else {
        finish.ending.clone()
    };
    let job = decide(task, &Event::End(ending, finish.by), finish.now)?;
    if !head.is_some_and(|head| head.epoch == finish.epoch && head.last_seq == finish.last_seq) {
        return Err(StoreError::Fenced.into());
    }

    Box::pin(save(
        sql,
        Job {
            last_seq: Some(finish.last_seq),
            ..job
        },
        finish.now,
    ))
    .await
}

/// Reassigns a pending task to another provider.
pub async fn reassign_task(sql: &Sql<'_>, reassign: &Reassign) -> Result<Task, Failure> {
    let head = streams::lock(sql, reassign.task).await?;
    let before = locks::direct(sql, reassign.task).await?;
    let former = before.provider;
    let job = decide(
        before,
        &Event::Reassign {
            provider: reassign.provider,
            by: reassign.by,
        },
        reassign.now,
    )?;

    if head.is_none_or(|head| head.epoch != reassign.epoch) {
        return Err(StoreError::Fenced.into());
    }

    // The provider's pool has queued the task meanwhile.
    if job.record().is_some() {
        return Err(StoreError::WrongStatus(TaskStatus::Pending).into());
    }

    Box::pin(save(sql, job, reassign.now)).await?;
    // With an input of any size, which the new provider is sent.
    let given = task(sql, reassign.task).await?;
    webhooks::queue_reassigned(sql, &given, former).await?;
    Ok(given)
}

/// Starts pending tasks at the given times, and returns those that changed. Started tasks are left
/// alone, because several paths can start one.
pub async fn begin(sql: &Sql<'_>, begun: &[(TaskId, Timestamp)]) -> Result<Vec<TaskId>, Failure> {
    let times: HashMap<TaskId, Timestamp> = begun.iter().copied().collect();
    let Some(latest) = times.values().copied().max() else {
        return Ok(Vec::new());
    };

    let mut pending = locks::pending(sql, times.keys().copied().collect()).await?;
    for job in &mut pending {
        let provider = job.task().ok_or(StoreError::NotFound)?.provider;
        let at = times.get(&job.id).copied().unwrap_or(latest);
        job.apply(&Event::Start(provider), at, 0)
            .map_err(|_| StoreError::Conflict)?;
    }

    jobs::save(sql, &mut pending, &QueueChanges::default(), latest).await?;
    Ok(pending.iter().map(|job| job.id).collect())
}

/// See [`crate::append::BeginTasks`].
pub fn begin_streaming<'a>(
    sql: &'a Sql<'a>,
    asked: &'a [(TaskId, Timestamp)],
) -> BoxFuture<'a, Result<HashMap<TaskId, TaskStatus>, Failure>> {
    Box::pin(async move {
        let begun: HashSet<TaskId> = begin(sql, asked).await?.into_iter().collect();
        let mut wrong = HashMap::new();
        for (id, _) in asked {
            if !begun.contains(id) {
                let status = reads::without_input(sql, *id).await?.status;
                // A task that another path already started is fine.
                if status != TaskStatus::InProgress {
                    wrong.insert(*id, status);
                }
            }
        }

        Ok(wrong)
    })
}
