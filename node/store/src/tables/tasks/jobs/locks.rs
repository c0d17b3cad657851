//! Locks and reads jobs. A job's queue entry is in the table `work`, and `work.turn` is its
//! position in the lane.
//!
//! When jobs are requested by id, the transaction waits for their locks. To avoid deadlocks, it
//! locks conversations, streams, root tasks, the tasks themselves and their queue entries, in that
//! order. A transaction that has locked a conversation or a root task may lock the tasks below it
//! in any order.
//!
//! A search for available jobs never waits. It skips the jobs that are locked.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::limits::REPEATED_INPUT_BYTES_MAX;
use muster_protocol::queues::batch::Batch;
use muster_protocol::queues::planner::LaneScan;
use muster_protocol::tasks::lifecycle::job::{Job, JobSubject, QueueEntry};
use muster_protocol::tasks::position::{LANE_START, LaneCursor};
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::queue_record::Lane;

use super::queue_entries;
use crate::sql::row::damaged_row_error;
use crate::sql::{Dialect, Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::columns::{
    WITH_SMALL_INPUT, WITHOUT_INPUT, read_task, with_small_input_if,
};
use crate::tables::tasks::damaged;
use crate::tables::tasks::flags::TaskFlag;

/// Selects the tasks that the providers `?1` are working on.
///
/// If PostgreSQL's statistics show no open tasks, its planner prefers the index of all open tasks.
/// The `ORDER BY` forces it to use the index by provider instead: `PlanningMode::ByKey` disables
/// sorting, so the order has to come from an index.
pub const IN_PROGRESS: &str = "SELECT id FROM tasks INDEXED BY tasks_by_provider_status
    WHERE provider = ANY(?1) AND status = 'in_progress' ORDER BY provider";

/// Returns the SQL condition that the claim in a row of `work` can expire. `table` is the name that
/// the query uses for `work`.
pub fn is_renewable(table: &str) -> String {
    let runs_unclaimed = TaskFlag::RunsUnclaimed.is_set("tasks");
    format!("(SELECT NOT {runs_unclaimed} FROM tasks WHERE tasks.id = {table}.id)")
}

/// The size of a task's input. This file's queries select it after the task's columns. Both
/// databases return the length without reading the value.
const INPUT_BYTES: &str = "octet_length(input)";

struct LockedTaskRow {
    task: Task,
    input_bytes: usize,
    last_seq: Option<u64>,
}

impl LockedTaskRow {
    fn read(row: &mut Row<'_>) -> Result<Self, SqlFailure> {
        Ok(Self {
            task: read_task(row)?,
            input_bytes: row.take()?,
            last_seq: None,
        })
    }

    fn into_job(self, entry: Option<QueueEntry>) -> Job {
        damaged::cancel_if_damaged(Job {
            input_bytes: self.input_bytes,
            last_seq: self.last_seq,
            ..Job::from_stored_task(self.task, entry)
        })
    }
}

struct QueueEntryRow {
    id: TaskId,
    message: Option<Json>,
    entry: QueueEntry,
}

impl QueueEntryRow {
    async fn find(
        sql: &Sql<'_>,
        condition: &str,
        values: &[Value<'_>],
    ) -> Result<Vec<Self>, SqlFailure> {
        let query = format!(
            "SELECT id, message, {} FROM work w WHERE {condition}",
            queue_entries::COLUMNS
        );
        let read = |row: &mut Row<'_>| {
            let id = row.take()?;
            Ok(Self {
                id,
                message: row.take()?,
                entry: queue_entries::read_entry(row, id)?.ok_or_else(damaged_row_error)?,
            })
        };
        sql.many(&query, values, read).await
    }

    /// Returns `None` if the entry belongs to a task that is missing from `tasks`.
    fn into_job(self, tasks: &mut HashMap<TaskId, LockedTaskRow>) -> Option<Job> {
        match self.message {
            Some(message) => Some(damaged::cancel_if_damaged(Job::from_stored_message(
                self.id, message, self.entry,
            ))),
            None => Some(tasks.remove(&self.id)?.into_job(Some(self.entry))),
        }
    }
}

/// Selects the tasks `?1`. A task's input is included only if it is small and the task is also in
/// `?2`.
///
/// The last column is the stream's last sequence number. It is null while the stream writes to a
/// journal (a shared buffer for new chunks), because the stored number may then be out of date.
static TASKS_BY_ID: LazyLock<String> = LazyLock::new(|| {
    format!(
        "SELECT {}, {INPUT_BYTES}, (SELECT CASE WHEN journal IS NULL THEN last_seq END FROM streams WHERE task = tasks.id FOR NO KEY UPDATE)
        FROM tasks WHERE id = ANY(?1)",
        with_small_input_if("id = ANY(?2)")
    )
});

/// An SQL condition that is always true, and is used only for the locks that it takes. It locks the
/// rows that must be locked before the tasks `?1`, in this order:
///
/// 1. The tasks' conversations, and the conversations `?3`.
/// 2. The tasks' streams.
/// 3. The tasks' root tasks.
const EARLIER_LOCKS: &str = "0 <= (SELECT count(*) FROM (SELECT FROM conversations
        WHERE id = ANY(?3::uuid[] || ARRAY(SELECT conversation FROM tasks WHERE id = ANY(?1))) ORDER BY id FOR UPDATE) c)
    + (SELECT count(*) FROM (SELECT FROM streams WHERE task = ANY(?1) ORDER BY task FOR NO KEY UPDATE) s)
    + (SELECT count(*) FROM (SELECT FROM tasks
        WHERE id = ANY(ARRAY(SELECT coalesce(root, id) FROM tasks WHERE id = ANY(?1))) ORDER BY id FOR NO KEY UPDATE) r)";

/// Locks and reads the jobs to which the events of a batch (a queue transaction) apply.
pub async fn lock_for_events(sql: &Sql<'_>, batch: &Batch) -> Result<Vec<Job>, SqlFailure> {
    let events = &batch.events;
    if events.is_empty() {
        return Ok(Vec::new());
    }

    let mut ids_without_entry: HashSet<TaskId> = events.iter().map(|(id, _)| *id).collect();
    // Housekeeping events, such as the renewal of a claim, do not need the task's input.
    let ids_needing_input = Value::ids(
        events
            .iter()
            .filter(|(_, event)| !event.is_housekeeping())
            .map(|(id, _)| *id),
    );
    let mut values = vec![
        Value::ids(ids_without_entry.iter().copied()),
        ids_needing_input,
    ];
    let tables = match sql.dialect() {
        Dialect::Sqlite => format!("({}) t LEFT JOIN work w ON w.id = t.id", *TASKS_BY_ID),
        Dialect::Postgres => {
            // Also lock the conversations to which this batch adds turns (new tasks that answer a
            // chat message).
            values.push(Value::ids(
                batch.new_turns.iter().map(|turn| turn.conversation.id),
            ));
            format!(
                "({} AND {EARLIER_LOCKS} ORDER BY id FOR NO KEY UPDATE) t
                LEFT JOIN LATERAL (SELECT * FROM work WHERE work.id = t.id FOR UPDATE) w ON true",
                *TASKS_BY_ID
            )
        }
    };

    let lock = format!("SELECT t.*, {} FROM {tables}", queue_entries::COLUMNS);
    let read = |row: &mut Row<'_>| {
        let task = LockedTaskRow::read(row)?;
        let id = task.task.id;
        Ok((
            LockedTaskRow {
                last_seq: row.take()?,
                ..task
            },
            queue_entries::read_entry(row, id)?,
        ))
    };

    let mut jobs = Vec::new();
    let mut tasks_without_entry = HashMap::new();
    for (row, entry) in sql.many(&lock, &values, read).await? {
        if entry.is_some() {
            ids_without_entry.remove(&row.task.id);
            jobs.push(row.into_job(entry));
        } else {
            tasks_without_entry.insert(row.task.id, row);
        }
    }

    if !ids_without_entry.is_empty() {
        // Look for the queue entries that the first query did not find. A queued realtime message
        // has no row in `tasks`, so that query misses it. The query also cannot see an entry that
        // was added while it waited for a lock.
        let rows = QueueEntryRow::find(
            sql,
            "id = ANY(?1) ORDER BY id FOR UPDATE",
            &[Value::ids(ids_without_entry)],
        )
        .await?;
        jobs.extend(
            rows.into_iter()
                .filter_map(|row| row.into_job(&mut tasks_without_entry)),
        );
    }

    jobs.extend(
        tasks_without_entry
            .into_values()
            .map(|row| row.into_job(None)),
    );
    Ok(jobs)
}

/// Locks these jobs and returns the open ones. The caller must have locked their conversation or
/// root task. The jobs' output streams are not locked.
pub async fn lock_relatives(sql: &Sql<'_>, ids: Vec<TaskId>) -> Result<Vec<Job>, SqlFailure> {
    let ids = [Value::ids(ids)];
    let lock = format!(
        "SELECT {}, {INPUT_BYTES} FROM tasks WHERE id = ANY(?1) ORDER BY id FOR NO KEY UPDATE",
        *WITHOUT_INPUT
    );
    let mut tasks = sql
        .many(&lock, &ids, LockedTaskRow::read)
        .await?
        .into_iter()
        .map(|row| (row.task.id, row))
        .collect();

    let rows = QueueEntryRow::find(sql, "id = ANY(?1) ORDER BY id FOR UPDATE", &ids).await?;
    Ok(rows
        .into_iter()
        .filter_map(|row| row.into_job(&mut tasks))
        .collect())
}

/// Locks these ended tasks, and reads them without their inputs. Deleted tasks are left out.
pub async fn lock_ended(sql: &Sql<'_>, ids: Vec<TaskId>) -> Result<Vec<Job>, SqlFailure> {
    let lock = format!(
        "SELECT {}, {INPUT_BYTES} FROM tasks WHERE id = ANY(?1) ORDER BY id FOR NO KEY UPDATE",
        *WITHOUT_INPUT
    );
    let rows = sql
        .many(&lock, &[Value::ids(ids)], LockedTaskRow::read)
        .await?;
    Ok(rows.into_iter().map(|row| row.into_job(None)).collect())
}

/// Locks the next jobs of a lane, in queue order. A job is `None` if another transaction has locked
/// its task.
pub async fn lock_next_in_lane(
    sql: &Sql<'_>,
    scan: &LaneScan,
    limit: usize,
) -> Result<Vec<(LaneCursor, Option<Job>)>, SqlFailure> {
    // If the scan reads more tasks than its workers can claim, do not load the tasks' inputs. The
    // inputs of the tasks that are actually claimed are read later.
    let columns = if scan.extra_rows > 0 {
        &WITHOUT_INPUT
    } else {
        &WITH_SMALL_INPUT
    };
    lock_jobs_from(sql, scan.lane, scan.from, limit, columns).await
}

/// Locks the first jobs of a wait lane. A wait lane holds the jobs that cannot start because of a
/// limit that their owner has set.
pub async fn lock_next_in_wait_lane(
    sql: &Sql<'_>,
    lane: Lane,
    limit: usize,
) -> Result<Vec<(LaneCursor, Option<Job>)>, SqlFailure> {
    lock_jobs_from(sql, lane, LANE_START, limit, &WITHOUT_INPUT).await
}

async fn lock_jobs_from(
    sql: &Sql<'_>,
    lane: Lane,
    from: LaneCursor,
    limit: usize,
    columns: &str,
) -> Result<Vec<(LaneCursor, Option<Job>)>, SqlFailure> {
    let condition = "lane = ?1 AND turn >= ?2 AND (turn, id) >= (?2, ?3) ORDER BY turn, id LIMIT ?4 FOR UPDATE SKIP LOCKED";
    let rows = QueueEntryRow::find(sql, condition, &values![lane, from.0, from.1, limit]).await?;
    let mut tasks = try_lock_tasks(sql, &rows, columns).await?;
    let cursor_of = |row: &QueueEntryRow| (row.entry.position.unwrap_or(0), *row.id.as_bytes());
    Ok(rows
        .into_iter()
        .map(|row| (cursor_of(&row), row.into_job(&mut tasks)))
        .collect())
}

/// Locks the jobs that an agent holds with a lease. A lease lasts only as long as the worker keeps
/// renewing it. A job can also be held for as long as the worker's socket is connected. Such a job
/// names the server process in `holder`, and is left out. So is a job with an unlimited claim.
pub async fn lock_leased(sql: &Sql<'_>, agent: AgentId) -> Result<Vec<Job>, SqlFailure> {
    let condition = format!(
        "id = ANY(ARRAY({IN_PROGRESS})) AND phase = 'claimed' AND holder IS NULL AND {} FOR UPDATE SKIP LOCKED",
        is_renewable("w")
    );
    let rows = QueueEntryRow::find(sql, &condition, &[Value::ids([agent])]).await?;
    let mut tasks = try_lock_tasks(sql, &rows, &WITHOUT_INPUT).await?;
    Ok(rows
        .into_iter()
        .filter_map(|row| row.into_job(&mut tasks))
        .collect())
}

/// Locks and reads the tasks of these queue entries, skipping those that are already locked.
async fn try_lock_tasks(
    sql: &Sql<'_>,
    rows: &[QueueEntryRow],
    columns: &str,
) -> Result<HashMap<TaskId, LockedTaskRow>, SqlFailure> {
    if rows.iter().all(|row| row.message.is_some()) {
        return Ok(HashMap::new());
    }

    let lock = format!(
        "SELECT {columns}, {INPUT_BYTES} FROM tasks WHERE id = ANY(?1) FOR NO KEY UPDATE SKIP LOCKED"
    );
    let tasks = sql
        .many(
            &lock,
            &[Value::ids(rows.iter().map(|row| row.id))],
            LockedTaskRow::read,
        )
        .await?;
    Ok(tasks.into_iter().map(|row| (row.task.id, row)).collect())
}

/// Locks and reads a task, without locking its stream or its queue entry.
pub async fn lock_task(sql: &Sql<'_>, id: TaskId) -> Result<Task, SqlFailure> {
    sql.one(
        &format!(
            "SELECT {} FROM tasks WHERE id = ?1 FOR NO KEY UPDATE",
            *WITH_SMALL_INPUT
        ),
        &values![id],
        read_task,
    )
    .await
}

/// Reads the small inputs that were omitted when the jobs were locked. They are needed because the
/// notifications about a changed task include the task's input.
pub async fn read_omitted_inputs(sql: &Sql<'_>, jobs: &mut [Job]) -> Result<(), SqlFailure> {
    let lacks_input = |job: &&Job| {
        job.is_changed
            && !job.has_only_changed_lanes()
            && job.input_bytes <= REPEATED_INPUT_BYTES_MAX
            && job.task().is_some_and(|task| task.input_omitted)
    };
    let ids: Vec<TaskId> = jobs.iter().filter(lacks_input).map(|job| job.id).collect();
    if ids.is_empty() {
        return Ok(());
    }

    let query = "SELECT id, input FROM tasks WHERE id = ANY(?1)";
    let read = |row: &mut Row<'_>| {
        let id = row.take()?;
        Ok((
            id,
            damaged::read_document(row.cell()?, id).ok_or_else(damaged_row_error)?,
        ))
    };
    let inputs = sql.many(query, &[Value::ids(ids)], read).await?;
    let mut inputs: HashMap<TaskId, Json> = inputs.into_iter().collect();

    for job in jobs {
        if let JobSubject::Task(task) = &mut job.subject
            && let Some(input) = inputs.remove(&job.id)
        {
            task.input = input;
            task.input_omitted = false;
        }
    }

    Ok(())
}
