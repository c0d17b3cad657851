//! Tasks, hirings, timelines and notes. Every change of a task's state first locks the row of its stream.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use muster_actors::ports::store::{
    Finish, HiringFilter, Page, PageRequest, Reassign, StoreError, StoreResult, TaskFilter, TaskStore,
};
use muster_actors::tasks::queues::damage;
use muster_protocol::base::idempotency::KEPT_MS;
use muster_protocol::base::ids::{HiringId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::escrow::RequestHash;
use muster_protocol::tasks::hiring::{Hiring, HiringStatus};
use muster_protocol::tasks::lifecycle::event::Event;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::queues::position::START;
use muster_protocol::tasks::task::{Note, Task, TaskStatus, TimelineEntry};

use super::jobs::{self, QueueChanges, locks, positions};
use super::lists::listed;
use super::task_columns::{WHOLE, read_task};
use super::{lists, streams, task_sizes, webhooks};
use crate::SqlStore;
use crate::sql::pages::marks;
use crate::sql::{Failure, Row, Sql, transaction, values};

/// Adds a new task in a transaction of its own. Returns its position if it waits for a worker; none waits below
/// `floor`.
pub async fn create_job(sql: &Sql<'_>, job: Job, floor: i64) -> Result<Option<i64>, Failure> {
    let task = job.as_created.clone().ok_or(StoreError::NotFound)?;
    if let Some(request) = &task.payment.request {
        // An expired idempotency key can be reused.
        let free = "UPDATE tasks SET request = NULL WHERE request = ?1 AND created_at < ?2";
        sql.execute(free, &values![request, task.created_at.plus_ms(-KEPT_MS)]).await?;
    }
    if job.needs_position() {
        positions::lock_party(sql, &job).await?;
    }
    let floors = HashMap::from([(job.lane, floor)]);
    let mut new = [job];
    let positions = Box::pin(positions::take(sql, &new, &floors, task.created_at)).await?;
    let queue = QueueChanges { positions, ..QueueChanges::default() };
    jobs::save(sql, &mut new, &queue, task.created_at).await?;
    Ok(queue.positions.get(&task.id).copied())
}

/// Adds a task and its hiring, if any.
pub async fn create_task(sql: &Sql<'_>, task: &Task, hiring: Option<&Hiring>) -> Result<(), Failure> {
    Box::pin(create_job(sql, Job::new_task(Arc::new(task.clone())), START.0)).await?;
    match hiring {
        Some(hiring) => insert_hiring(sql, hiring).await,
        None => Ok(()),
    }
}

pub async fn task(sql: &Sql<'_>, id: TaskId) -> Result<Task, Failure> {
    sql.one(&format!("SELECT {} FROM tasks WHERE id = ?1", *WHOLE), &values![id], read_task).await
}

/// The task created by the request with this idempotency key.
pub async fn task_of_request(sql: &Sql<'_>, request: RequestHash) -> Result<Task, Failure> {
    sql.one(&format!("SELECT {} FROM tasks WHERE request = ?1", *WHOLE), &values![&request], read_task).await
}

/// Tasks, newest first.
pub async fn tasks(sql: &Sql<'_>, filter: &TaskFilter, request: &PageRequest) -> Result<Page<Task>, Failure> {
    let list = lists::tasks(sql.dialect(), filter);
    task_sizes::fill_page(sql, listed(sql, &list, request, 0, read_task, |task| *task.id.as_bytes()).await?)
        .await
}

/// A direct task after an event.
fn decide(task: Task, event: &Event, now: Timestamp) -> Result<Job, StoreError> {
    let status = task.status;
    let mut job = Job::direct(task);
    job.apply(event, now, 0).map_err(|_| StoreError::WrongStatus(status))?;
    Ok(job)
}

async fn save(sql: &Sql<'_>, mut job: Job, now: Timestamp) -> Result<Task, Failure> {
    jobs::save(sql, std::slice::from_mut(&mut job), &QueueChanges::default(), now).await?;
    Ok(job.task().cloned().ok_or(StoreError::NotFound)?)
}

pub async fn finish_task(sql: &Sql<'_>, finish: &Finish) -> Result<Task, Failure> {
    let head = streams::lock(sql, finish.task).await?;
    let task = locks::direct(sql, finish.task).await?;
    // The task has just joined its queue, and only a batch can end its children and its questions.
    if task.queue.as_ref().is_some_and(|record| record.links.has_children || record.waits.parts > 0) {
        return Err(StoreError::Conflict.into());
    }
    // The provider may have found the task in a list, and worked on the substitute.
    let ending = if damage::in_task(&task) { damage::ending() } else { finish.ending.clone() };
    let job = decide(task, &Event::End(ending, finish.by), finish.now)?;
    if !head.is_some_and(|head| head.epoch == finish.epoch && head.last_seq == finish.last_seq) {
        return Err(StoreError::Fenced.into());
    }
    Box::pin(save(sql, Job { last_seq: Some(finish.last_seq), ..job }, finish.now)).await
}

/// Reassigns a pending task to another provider.
pub async fn reassign_task(sql: &Sql<'_>, reassign: &Reassign) -> Result<Task, Failure> {
    let head = streams::lock(sql, reassign.task).await?;
    let before = locks::direct(sql, reassign.task).await?;
    let former = before.provider;
    let job =
        decide(before, &Event::Reassign { provider: reassign.provider, by: reassign.by }, reassign.now)?;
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

/// Starts pending tasks at the given times, and returns those that changed. Started tasks are left alone, because
/// several paths can start one.
pub async fn begin(sql: &Sql<'_>, begun: &[(TaskId, Timestamp)]) -> Result<Vec<TaskId>, Failure> {
    let times: HashMap<TaskId, Timestamp> = begun.iter().copied().collect();
    let Some(latest) = times.values().copied().max() else { return Ok(Vec::new()) };
    let mut pending = locks::pending(sql, times.keys().copied().collect()).await?;
    for job in &mut pending {
        let provider = job.task().ok_or(StoreError::NotFound)?.provider;
        let at = times.get(&job.id).copied().unwrap_or(latest);
        job.apply(&Event::Start(provider), at, 0).map_err(|_| StoreError::Conflict)?;
    }
    jobs::save(sql, &mut pending, &QueueChanges::default(), latest).await?;
    Ok(pending.iter().map(|job| job.id).collect())
}

/// A task's events, oldest first.
pub async fn timeline(sql: &Sql<'_>, id: TaskId) -> Result<Vec<TimelineEntry>, Failure> {
    let list = "SELECT at, event, agent, reason, message FROM timeline WHERE task = ?1 ORDER BY entry";
    let read = |row: &mut Row<'_>| {
        Ok(TimelineEntry {
            at: row.take()?,
            event: row.take()?,
            agent_id: row.take()?,
            reason: row.take()?,
            message: row.take()?,
        })
    };
    sql.many(list, &values![id], read).await
}

const NOTE_COLUMNS: &str = "id, from_agent, from_user, content, inserted_at";

fn read_note(row: &mut Row<'_>) -> Result<Note, Failure> {
    Ok(Note {
        id: row.take()?,
        from_agent_id: row.take()?,
        from_user_id: row.take()?,
        content: row.take()?,
        inserted_at: row.take()?,
    })
}

pub async fn add_note(sql: &Sql<'_>, task: TaskId, note: &Note, notes_max: usize) -> Result<(), Failure> {
    // Locked, so that concurrent inserts cannot exceed the limit.
    if !sql.exists("SELECT 1 FROM tasks WHERE id = ?1 FOR NO KEY UPDATE", &values![task]).await? {
        return Err(StoreError::NotFound.into());
    }
    if sql.count("SELECT count(*) FROM notes WHERE task = ?1", &values![task]).await? >= notes_max as u64 {
        return Err(StoreError::LimitReached.into());
    }
    insert_note(sql, task, note).await
}

pub async fn insert_note(sql: &Sql<'_>, task: TaskId, note: &Note) -> Result<(), Failure> {
    let columns = format!("{NOTE_COLUMNS}, task");
    let insert = format!("INSERT INTO notes ({columns}) VALUES ({})", marks(&columns));
    let (agent, user) = (note.from_agent_id, note.from_user_id);
    sql.execute(&insert, &values![note.id, agent, user, &note.content, note.inserted_at, task]).await?;
    Ok(())
}

pub async fn notes(sql: &Sql<'_>, task: TaskId) -> Result<Vec<Note>, Failure> {
    let list = format!("SELECT {NOTE_COLUMNS} FROM notes WHERE task = ?1 ORDER BY id");
    sql.many(&list, &values![task], read_note).await
}

/// The newest notes of all tasks of a hiring.
pub async fn notes_of_hiring(
    sql: &Sql<'_>,
    hiring: HiringId,
    notes_max: usize,
) -> Result<Vec<Note>, Failure> {
    let list = format!(
        "SELECT {NOTE_COLUMNS} FROM notes WHERE task IN (SELECT id FROM tasks WHERE hiring = ?1)
         ORDER BY id DESC LIMIT ?2"
    );
    let mut newest = sql.many(&list, &values![hiring, notes_max], read_note).await?;
    newest.reverse();
    Ok(newest)
}

/// Triggers copy a hiring's `status` from its task.
pub const HIRING_COLUMNS: &str =
    "id, user_id, client, agent, agent_did, task, created_at, updated_at, status";

fn read_hiring(row: &mut Row<'_>) -> Result<Hiring, Failure> {
    Ok(Hiring {
        id: row.take()?,
        user: row.take()?,
        client: row.take()?,
        agent: row.take()?,
        agent_did: row.take()?,
        task: row.take()?,
        created_at: row.take()?,
        updated_at: row.take()?,
        status: HiringStatus::from(row.named(TaskStatus::parse)?),
    })
}

async fn insert_hiring(sql: &Sql<'_>, hiring: &Hiring) -> Result<(), Failure> {
    let columns = "id, user_id, client, agent, agent_did, task, created_at, updated_at";
    let insert = format!("INSERT INTO hirings ({columns}) VALUES ({})", marks(columns));
    let values = values![
        hiring.id,
        hiring.user,
        hiring.client,
        hiring.agent,
        &hiring.agent_did,
        hiring.task,
        hiring.created_at,
        hiring.updated_at,
    ];
    sql.execute(&insert, &values).await?;
    Ok(())
}

pub async fn hiring(sql: &Sql<'_>, id: HiringId) -> Result<Hiring, Failure> {
    sql.one(&format!("SELECT {HIRING_COLUMNS} FROM hirings WHERE id = ?1"), &values![id], read_hiring).await
}

/// Hirings, newest first.
pub async fn hirings(
    sql: &Sql<'_>,
    filter: &HiringFilter,
    request: &PageRequest,
) -> Result<Page<Hiring>, Failure> {
    let list = lists::hirings(sql.dialect(), HIRING_COLUMNS, filter);
    listed(sql, &list, request, filter.skip, read_hiring, |hiring| *hiring.id.as_bytes()).await
}

/// Gives a failed or cancelled hiring a new task.
pub async fn retry_hiring(sql: &Sql<'_>, id: HiringId, task: &Task) -> Result<Hiring, Failure> {
    sql.lock("SELECT 1 FROM hirings WHERE id = ?1 FOR NO KEY UPDATE", &values![id]).await?;
    hiring(sql, id).await?.status.check_retry().map_err(|_| StoreError::Conflict)?;
    create_task(sql, task, None).await?;
    sql.execute(
        jobs::EXTEND_TIMELINE,
        &values![
            task.id,
            1_u32,
            task.created_at,
            "task_retried",
            task.client,
            None::<String>,
            None::<String>
        ],
    )
    .await?;
    let hire = "UPDATE hirings SET task = ?1, updated_at = greatest(?2, updated_at) WHERE id = ?3";
    sql.execute(hire, &values![task.id, task.created_at, id]).await?;
    hiring(sql, id).await
}

#[async_trait]
impl TaskStore for SqlStore {
    async fn create_task(&self, task: Task, hiring: Option<Hiring>) -> StoreResult<()> {
        self.write(transaction!(|sql| create_task(sql, &task, hiring.as_ref()).await)).await
    }

    async fn task(&self, id: TaskId) -> StoreResult<Task> {
        self.read(transaction!(|sql| task(sql, id).await)).await
    }

    async fn task_without_input(&self, id: TaskId) -> StoreResult<Task> {
        self.read(transaction!(|sql| task_sizes::without_input(sql, id).await)).await
    }

    async fn task_of_request(&self, request: RequestHash) -> StoreResult<Task> {
        self.read(transaction!(|sql| task_of_request(sql, request).await)).await
    }

    async fn tasks(&self, filter: TaskFilter, page: PageRequest) -> StoreResult<Page<Task>> {
        self.read(transaction!(|sql| tasks(sql, &filter, &page).await)).await
    }

    async fn finish_task(&self, finish: Finish) -> StoreResult<Task> {
        self.write_settled(finish.task, transaction!(|sql| finish_task(sql, &finish).await)).await
    }

    async fn reassign_task(&self, reassign: Reassign) -> StoreResult<Task> {
        self.write_settled(reassign.task, transaction!(|sql| reassign_task(sql, &reassign).await)).await
    }

    async fn timeline(&self, id: TaskId) -> StoreResult<Vec<TimelineEntry>> {
        self.read(transaction!(|sql| timeline(sql, id).await)).await
    }

    async fn add_note(&self, task: TaskId, note: Note, notes_max: usize) -> StoreResult<()> {
        self.write(transaction!(|sql| add_note(sql, task, &note, notes_max).await)).await
    }

    async fn notes(&self, task: TaskId) -> StoreResult<Vec<Note>> {
        self.read(transaction!(|sql| notes(sql, task).await)).await
    }

    async fn notes_of_hiring(&self, hiring: HiringId, notes_max: usize) -> StoreResult<Vec<Note>> {
        self.read(transaction!(|sql| notes_of_hiring(sql, hiring, notes_max).await)).await
    }

    async fn hiring(&self, id: HiringId) -> StoreResult<Hiring> {
        self.read(transaction!(|sql| hiring(sql, id).await)).await
    }

    async fn hirings(&self, filter: HiringFilter, page: PageRequest) -> StoreResult<Page<Hiring>> {
        self.read(transaction!(|sql| hirings(sql, &filter, &page).await)).await
    }

    async fn retry_hiring(&self, id: HiringId, task: Task) -> StoreResult<Hiring> {
        self.write(transaction!(|sql| retry_hiring(sql, id, &task).await)).await
    }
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
                let status = task_sizes::without_input(sql, *id).await?.status;
                // A task that another path already started is fine.
                if status != TaskStatus::InProgress {
                    wrong.insert(*id, status);
                }
            }
        }
        Ok(wrong)
    })
}
