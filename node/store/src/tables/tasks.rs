//! Tasks, hirings, timelines and notes. Every change of a task's state first locks the row of its stream.

use std::collections::{HashMap, HashSet};

use async_trait::async_trait;
use futures_util::future::{BoxFuture, try_join};
use muster_actors::ports::store::{
    Finish, HiringFilter, Page, PageRequest, Reassign, StoreError, StoreResult, TaskFilter, TaskStore,
};
use muster_protocol::base::idempotency::KEPT_MS;
use muster_protocol::base::ids::{AgentId, HiringId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::channel::{Percent, Progress};
use muster_protocol::tasks::escrow::{Escrow, Payment, RequestHash};
use muster_protocol::tasks::hiring::{Hiring, HiringStatus};
use muster_protocol::tasks::task::{Note, Task, TaskAction, TaskStatus, TimelineEntry};

use super::agents::count_outcomes;
use super::lists::listed;
use super::{ledger, lists, queues, streams, task_sizes, webhooks};
use crate::SqlStore;
use crate::sql::pages::marks;
use crate::sql::row::broken;
use crate::sql::{Failure, Row, Sql, values};

/// In the order used by [`read_task`] and [`insert_task`].
pub const COLUMNS: &str = "id, status, client, client_owner, provider, capability, input, output, error, max_price, \
     external_client, hiring, created_at, updated_at, ended_at, price, fee, escrow, progress_percent, progress_message, queue";

/// Reads [`COLUMNS`].
pub fn read_task(row: &mut Row<'_>) -> Result<Task, Failure> {
    let (id, status, client) = (row.take()?, row.named(TaskStatus::parse)?, row.take()?);
    let (client_owner, provider, capability) = (row.take()?, row.take()?, row.take()?);
    let input: Option<Json> = row.take()?;
    Ok(Task {
        id,
        status,
        client,
        client_owner,
        provider,
        capability,
        input_omitted: input.is_none(),
        input: input.unwrap_or_else(Json::null),
        output: row.take()?,
        error: row.take()?,
        max_price: row.take()?,
        external_client: row.take()?,
        hiring: row.take()?,
        created_at: row.take()?,
        updated_at: row.take()?,
        ended_at: row.take()?,
        payment: Payment {
            request: None,
            price: row.take()?,
            fee: row.take()?,
            escrow: row.named(Escrow::parse)?,
        },
        progress: read_progress(row)?,
        queue: row.take::<Option<Json>>()?.map(|queue| queue.parse().map_err(|_| broken())).transpose()?,
    })
}

fn read_progress(row: &mut Row<'_>) -> Result<Option<Progress>, Failure> {
    let (percent, message) = (row.take::<Option<f64>>()?, row.take()?);
    let Some(percent) = percent else { return Ok(None) };
    Ok(Some(Progress { percent: Percent::new(percent).ok_or_else(broken)?, message }))
}

async fn insert_task(sql: &Sql<'_>, task: &Task) -> Result<(), Failure> {
    if let Some(request) = &task.payment.request {
        // An expired idempotency key can be reused.
        let free = "UPDATE tasks SET request = NULL WHERE request = ?1 AND created_at < ?2";
        sql.execute(free, &values![request, task.created_at.plus_ms(-KEPT_MS)]).await?;
    }
    let columns = format!("{COLUMNS}, request");
    let insert = format!("INSERT INTO tasks ({columns}) VALUES ({})", marks(&columns));
    let values = values![
        task.id,
        task.status.as_str(),
        task.client,
        task.client_owner,
        task.provider,
        &task.capability,
        &task.input,
        task.output.as_ref(),
        task.error.as_ref(),
        task.max_price,
        task.external_client.as_ref(),
        task.hiring,
        task.created_at,
        task.updated_at,
        task.ended_at,
        task.payment.price,
        task.payment.fee,
        task.payment.escrow.as_str(),
        task.progress.as_ref().map(|progress| progress.percent.get()),
        task.progress.as_ref().and_then(|progress| progress.message.as_ref()),
        task.queue.as_ref().map(Json::of),
        task.payment.request.as_ref(),
    ];
    sql.execute(&insert, &values).await?;
    Ok(())
}

/// Adds a task and its hiring, if any. Returns its turn if it is queued.
pub async fn create_task(
    sql: &Sql<'_>,
    task: &Task,
    hiring: Option<&Hiring>,
) -> Result<Option<i64>, Failure> {
    insert_task(sql, task).await?;
    add_timeline(sql, task.id, "task_created", task.created_at, Some(task.client)).await?;
    if task.status == TaskStatus::Failed {
        add_timeline(sql, task.id, "task_failed", task.created_at, None).await?;
    }
    webhooks::queue_task(sql, task, true).await?;
    if let Some(hiring) = hiring {
        insert_hiring(sql, hiring).await?;
    }
    let turn = Box::pin(queues::add_task(sql, task)).await?;
    for entry in task.entries_at_creation() {
        ledger::post(sql, &entry).await?;
    }
    Ok(turn)
}

pub async fn task(sql: &Sql<'_>, id: TaskId) -> Result<Task, Failure> {
    sql.one(&format!("SELECT {COLUMNS} FROM tasks WHERE id = ?1"), &values![id], read_task).await
}

/// The task created by the request with this idempotency key.
pub async fn task_of_request(sql: &Sql<'_>, request: RequestHash) -> Result<Task, Failure> {
    sql.one(&format!("SELECT {COLUMNS} FROM tasks WHERE request = ?1"), &values![&request], read_task).await
}

/// Tasks, newest first.
pub async fn tasks(sql: &Sql<'_>, filter: &TaskFilter, request: &PageRequest) -> Result<Page<Task>, Failure> {
    let list = lists::tasks(sql.dialect(), filter);
    task_sizes::fill_page(sql, listed(sql, &list, request, 0, read_task, |task| *task.id.as_bytes()).await?)
        .await
}

pub async fn finish_task(sql: &Sql<'_>, finish: &Finish) -> Result<Task, Failure> {
    let head = streams::lock(sql, finish.task).await?;
    // Lock the task too, because a queue can end tasks that have no stream row.
    let lock = format!("SELECT {} FROM tasks WHERE id = ?1 FOR NO KEY UPDATE", *task_sizes::BRIEF_COLUMNS);
    let before = sql.one(&lock, &values![finish.task], read_task).await?;
    before.status.after(finish.ending.action()).map_err(|_| StoreError::WrongStatus(before.status))?;
    if !head.is_some_and(|head| head.epoch == finish.epoch && head.last_seq == finish.last_seq) {
        return Err(StoreError::Fenced.into());
    }
    sql.execute("UPDATE streams SET closed = true WHERE task = ?1", &values![finish.task]).await?;
    let (output, error) = finish.ending.documents();
    let (settlement, escrow) = before.settlement(finish.ending.status, finish.now);
    let end =
        "UPDATE tasks SET status = ?1, output = ?2, error = ?3, updated_at = greatest(?4, updated_at + 1),
            ended_at = greatest(?4, updated_at + 1), escrow = ?6
        WHERE id = ?5";
    let status = finish.ending.status;
    sql.execute(end, &values![status.as_str(), output, error, finish.now, finish.task, escrow.as_str()])
        .await?;
    if let Some(hiring) = before.hiring {
        sql.execute(TOUCH_HIRING, &values![hiring, finish.now]).await?;
    }
    // A cancellation does not affect the provider's reputation.
    if status != TaskStatus::Cancelled {
        let outcome = if status == TaskStatus::Completed { (1, 0) } else { (0, 1) };
        count_outcomes(sql, &[(before.provider, outcome)].into()).await?;
    }
    add_timeline(sql, finish.task, finish.ending.timeline_event(), finish.now, finish.by).await?;
    if let Some(settlement) = settlement {
        ledger::post(sql, &settlement).await?;
    }
    let ended = task_sizes::brief(sql, finish.task).await?;
    webhooks::queue_task(sql, &ended, false).await?;
    Ok(ended)
}

/// Reassigns a pending task to another provider.
pub async fn reassign_task(sql: &Sql<'_>, reassign: &Reassign) -> Result<Task, Failure> {
    let Reassign { task: id, epoch, provider, by, now } = *reassign;
    let head = streams::lock(sql, id).await?;
    let before = task(sql, id).await?;
    before.status.after(TaskAction::Reassign).map_err(|_| StoreError::WrongStatus(before.status))?;
    if head.is_none_or(|head| head.epoch != epoch) {
        return Err(StoreError::Fenced.into());
    }
    // Recheck the status: the task channel can start a task without locking its stream.
    let give = "UPDATE tasks SET provider = ?1, updated_at = greatest(?2, updated_at + 1)
        WHERE id = ?3 AND status = 'pending' AND queue IS NULL";
    if sql.execute(give, &values![provider, now, id]).await? == 0 {
        return Err(StoreError::WrongStatus(task(sql, id).await?.status).into());
    }
    add_timeline(sql, id, "task_reassigned", now, Some(by)).await?;
    if let Some(hiring) = before.hiring {
        let hire = "UPDATE hirings SET agent = ?1, agent_did = (SELECT did FROM agents WHERE id = ?1),
            updated_at = greatest(?2, updated_at) WHERE id = ?3";
        sql.execute(hire, &values![provider, now, hiring]).await?;
    }
    let given = task(sql, id).await?;
    webhooks::queue_reassigned(sql, &given, before.provider).await?;
    Ok(given)
}

/// Moves pending tasks to `in_progress` at the given times, and returns those that changed. Started tasks are left
/// alone, because several paths can start one.
pub async fn begin(sql: &Sql<'_>, begun: &[(TaskId, Timestamp)]) -> Result<Vec<TaskId>, Failure> {
    let rows: Vec<_> = begun.iter().map(|(task, at)| Vec::from(values![*task, *at])).collect();
    let begin = "UPDATE tasks SET status = 'in_progress', updated_at = greatest(?2, updated_at + 1)
        WHERE id = ?1 AND status = 'pending' RETURNING id, provider, hiring";
    let read = |row: &mut Row<'_>| {
        Ok((row.take::<TaskId>()?, row.take::<AgentId>()?, row.take::<Option<HiringId>>()?))
    };
    let changed = sql.each_returning(begin, &rows, read).await?;
    let at = |task: TaskId| begun.iter().find(|(begun, _)| *begun == task).map(|(_, at)| *at);
    let hired = |(task, _, hiring): &(TaskId, AgentId, Option<HiringId>)| {
        Some(Vec::from(values![(*hiring)?, at(*task)]))
    };
    let hired: Vec<_> = changed.iter().filter_map(hired).collect();
    let told = changed.iter();
    let told =
        told.map(|(task, provider, _)| Vec::from(values![*task, at(*task), "task_started", *provider]));
    let told: Vec<_> = told.collect();
    // Pipelined, because a stream's first chunk waits for this.
    try_join(sql.each(TOUCH_HIRING, &hired), sql.each(ADD_TIMELINE, &told)).await?;
    let begun: Vec<TaskId> = changed.into_iter().map(|(task, ..)| task).collect();
    webhooks::queue_begun(sql, &begun).await?;
    Ok(begun)
}

const TOUCH_HIRING: &str = "UPDATE hirings SET updated_at = greatest(?2, updated_at) WHERE id = ?1";

const ADD_TIMELINE: &str = "INSERT INTO timeline (task, entry, at, event, agent)
    VALUES (?1, (SELECT coalesce(max(entry), 0) + 1 FROM timeline WHERE task = ?1), ?2, ?3, ?4)";

async fn add_timeline(
    sql: &Sql<'_>,
    task: TaskId,
    event: &str,
    at: Timestamp,
    agent: Option<AgentId>,
) -> Result<(), Failure> {
    sql.execute(ADD_TIMELINE, &values![task, at, event, agent]).await?;
    Ok(())
}

/// A task's events, oldest first.
pub async fn timeline(sql: &Sql<'_>, id: TaskId) -> Result<Vec<TimelineEntry>, Failure> {
    let list = "SELECT at, event, agent FROM timeline WHERE task = ?1 ORDER BY entry";
    let read =
        |row: &mut Row<'_>| Ok(TimelineEntry { at: row.take()?, event: row.take()?, agent_id: row.take()? });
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
    add_timeline(sql, task.id, "task_retried", task.created_at, Some(task.client)).await?;
    let hire = "UPDATE hirings SET task = ?1, updated_at = greatest(?2, updated_at) WHERE id = ?3";
    sql.execute(hire, &values![task.id, task.created_at, id]).await?;
    hiring(sql, id).await
}

#[async_trait]
impl TaskStore for SqlStore {
    async fn create_task(&self, task: Task, hiring: Option<Hiring>) -> StoreResult<()> {
        self.write(async move |sql| create_task(sql, &task, hiring.as_ref()).await.map(drop)).await
    }

    async fn task(&self, id: TaskId) -> StoreResult<Task> {
        self.read(async move |sql| task(sql, id).await).await
    }

    async fn task_of_request(&self, request: RequestHash) -> StoreResult<Task> {
        self.read(async move |sql| task_of_request(sql, request).await).await
    }

    async fn tasks(&self, filter: TaskFilter, page: PageRequest) -> StoreResult<Page<Task>> {
        self.read(async move |sql| tasks(sql, &filter, &page).await).await
    }

    async fn finish_task(&self, finish: Finish) -> StoreResult<Task> {
        self.write_settled(finish.task, async move |sql| finish_task(sql, &finish).await).await
    }

    async fn reassign_task(&self, reassign: Reassign) -> StoreResult<Task> {
        self.write_settled(reassign.task, async move |sql| reassign_task(sql, &reassign).await).await
    }

    async fn timeline(&self, id: TaskId) -> StoreResult<Vec<TimelineEntry>> {
        self.read(async move |sql| timeline(sql, id).await).await
    }

    async fn add_note(&self, task: TaskId, note: Note, notes_max: usize) -> StoreResult<()> {
        self.write(async move |sql| add_note(sql, task, &note, notes_max).await).await
    }

    async fn notes(&self, task: TaskId) -> StoreResult<Vec<Note>> {
        self.read(async move |sql| notes(sql, task).await).await
    }

    async fn notes_of_hiring(&self, hiring: HiringId, notes_max: usize) -> StoreResult<Vec<Note>> {
        self.read(async move |sql| notes_of_hiring(sql, hiring, notes_max).await).await
    }

    async fn hiring(&self, id: HiringId) -> StoreResult<Hiring> {
        self.read(async move |sql| hiring(sql, id).await).await
    }

    async fn hirings(&self, filter: HiringFilter, page: PageRequest) -> StoreResult<Page<Hiring>> {
        self.read(async move |sql| hirings(sql, &filter, &page).await).await
    }

    async fn retry_hiring(&self, id: HiringId, task: Task) -> StoreResult<Hiring> {
        self.write(async move |sql| retry_hiring(sql, id, &task).await).await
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
                let status = task(sql, *id).await?.status;
                // A task that another path already started is fine.
                if status != TaskStatus::InProgress {
                    wrong.insert(*id, status);
                }
            }
        }
        Ok(wrong)
    })
}
