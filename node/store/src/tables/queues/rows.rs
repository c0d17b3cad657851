//! Rows of open jobs, and the turn numbers that order them.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use futures_util::future::{try_join, try_join3};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::log::GroupMessage;
use muster_protocol::tasks::queues::job::{Job, Subject};
use muster_protocol::tasks::queues::state::{Hold, Phase, Work};
use muster_protocol::tasks::queues::terms::Priority;
use muster_protocol::tasks::queues::{Lane, turn};
use muster_protocol::tasks::task::Task;

use crate::sql::{Failure, Row, Sql, Value, values};

/// The columns of [`Stored`].
pub const COLUMNS: &str = "id, lane, turn, due_at, state, message";

/// Directly assigned tasks that the provider's pool may claim. Handoffs are excluded, because they are accepted
/// separately.
pub const UNQUEUED: &str = "status = 'pending' AND queue IS NULL AND NOT EXISTS (SELECT 1 FROM handoffs WHERE handoffs.task = tasks.id)";

/// How many of a client's lower-priority tasks are moved back for a new one. Any others alternate with urgent ones.
const STEP_BACK_MAX: usize = 32;

const INSERT: &str = "INSERT INTO work (id, lane, party, phase, available_at, turn, due_at, holder, state, owner, priority, message)
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12)";

/// A row as it was read.
pub struct Stored {
    pub id: TaskId,
    lane: Lane,
    pub turn: Option<i64>,
    due_at: Option<Timestamp>,
    pub work: Work,
    pub message: Option<Json>,
}

pub fn read(row: &mut Row<'_>) -> Result<Stored, Failure> {
    Ok(Stored {
        id: row.take()?,
        lane: row.take()?,
        turn: row.take()?,
        due_at: row.take()?,
        work: row.document()?,
        message: row.take()?,
    })
}

/// A job within a transaction.
pub struct Open {
    pub job: Job,
    stored: Option<Stored>,
}

impl Open {
    /// Builds a job from a task, or from a row that holds a message.
    pub fn new(task: Option<Task>, stored: Option<Stored>) -> Option<Self> {
        let job = match (task, &stored) {
            (Some(task), _) => Job::of_task(task, stored.as_ref().map(|stored| stored.work.clone())),
            (None, Some(row)) => {
                Job::new(row.id, row.lane, row.work.clone(), Subject::Message(row.message.clone()?))
            }
            (None, None) => return None,
        };
        Some(Self { job, stored })
    }

    pub fn differs(&self) -> bool {
        self.stored.as_ref().is_none_or(|stored| stored.work != self.job.work || stored.lane != self.job.lane)
    }
}

/// Queue sizes change quickly, and a plan cached for an empty table would scan all of a full one.
pub async fn force_index_scans(sql: &Sql<'_>) -> Result<(), Failure> {
    let set =
        "SELECT set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true),
        set_config('enable_hashjoin', 'off', true), set_config('enable_mergejoin', 'off', true),
        set_config('enable_sort', 'off', true), set_config('jit', 'off', true),
        set_config('plan_cache_mode', 'force_generic_plan', true)";
    sql.lock(set, &[]).await
}

fn party(job: &Job) -> [u8; 16] {
    job.task()
        .zip(job.standing())
        .map_or(job.lane, |(task, standing)| turn::party_of(task, standing.terms.circle))
}

fn rank(job: &Job) -> usize {
    job.standing().map_or(Priority::Normal, |standing| standing.terms.priority) as usize
}

fn changing(job: &Job, turn: Option<i64>, due_at: Option<Timestamp>) -> Vec<Value<'_>> {
    let phase = match job.work.phase {
        Phase::Delayed(_) => "delayed",
        Phase::Queued => "queued",
        Phase::Claimed => "claimed",
        Phase::InReview(_) | Phase::Ended(_) => "in_review",
    };
    let holder = job
        .work
        .held()
        .and_then(|claim| if let Hold::Socket(holder) = claim.hold { Some(holder) } else { None });
    let available_at = job.standing().map(|standing| standing.available_at).unwrap_or_default();
    Vec::from(values![
        job.id,
        job.lane,
        party(job),
        phase,
        available_at,
        turn,
        due_at,
        holder,
        Json::of(&job.work)
    ])
}

fn whole(job: &Job, turn: Option<i64>, owner: [u8; 16]) -> Vec<Value<'_>> {
    let mut row = changing(job, turn, job.work.due_at());
    let message = if let Subject::Message(message) = &job.subject { Some(message) } else { None };
    row.extend(values![owner, rank(job), message]);
    row
}

/// The lowest turn of a lane, and the highest of a party in each priority.
struct Turns {
    lowest: Option<i64>,
    own: [Option<i64>; 3],
}

async fn read_turns(sql: &Sql<'_>, job: &Job) -> Result<Turns, Failure> {
    let own = |rank: u8| {
        format!("(SELECT max(turn) FROM work WHERE party = ?2 AND priority = {rank} AND turn IS NOT NULL)")
    };
    let read = format!(
        "SELECT (SELECT min(turn) FROM work WHERE lane = ?1 AND turn IS NOT NULL), {}",
        [0, 1, 2].map(own).join(", ")
    );
    sql.one(&read, &values![job.lane, party(job)], |row| {
        Ok(Turns { lowest: row.take()?, own: [row.take()?, row.take()?, row.take()?] })
    })
    .await
}

async fn take_turn(
    sql: &Sql<'_>,
    job: &Job,
    Turns { lowest, own }: &mut Turns,
    now: Timestamp,
) -> Result<i64, Failure> {
    // A retried job has already waited, so it goes to the front.
    if job.work.attempt > 0 {
        return Ok(lowest.unwrap_or_else(|| turn::first(now)));
    }
    let rank = rank(job);
    let turn = turn::next(*lowest, own[..=rank].iter().copied().max().flatten(), now);
    own[rank] = Some(turn);
    let mut last = turn;
    for behind in (rank + 1..own.len()).filter(|behind| own[*behind].is_some()) {
        let front = "SELECT id, turn FROM work WHERE party = ?1 AND priority = ?2 AND turn IS NOT NULL
            ORDER BY turn LIMIT ?3 FOR UPDATE SKIP LOCKED";
        let read = |row: &mut Row<'_>| Ok((row.take::<TaskId>()?, row.take::<i64>()?));
        let (front, mut moved) =
            (sql.many(front, &values![party(job), behind, STEP_BACK_MAX], read).await?, Vec::new());
        for (id, before) in front {
            last = before.max(last + 1);
            moved.extend((last != before).then(|| Vec::from(values![id, last])));
        }
        sql.each("UPDATE work SET turn = ?2 WHERE id = ?1", &moved).await?;
    }
    Ok(turn)
}

/// Queues a new task if it belongs to a queue. Returns its turn if it awaits a worker.
pub async fn add_task(sql: &Sql<'_>, task: &Task) -> Result<Option<i64>, Failure> {
    let Some(standing) = task.queue.as_ref().filter(|_| !task.status.is_final()) else { return Ok(None) };
    if let Some(retried) = standing.retry_of {
        sql.execute(
            "DELETE FROM dead_letters WHERE client = ?1 AND task = ?2",
            &values![task.client, retried],
        )
        .await?;
    }
    let (job, mut turn) = (Job::of_task(task.clone(), None), None);
    if job.work.phase == Phase::Queued {
        // Without this lock, a client's concurrent tasks would all get the same turn.
        let party = values![i64::from_be_bytes(party(&job).first_chunk().copied().unwrap_or_default())];
        try_join(force_index_scans(sql), sql.lock("SELECT pg_advisory_xact_lock(?1)", &party)).await?;
        let mut turns = read_turns(sql, &job).await?;
        turn = Some(take_turn(sql, &job, &mut turns, task.created_at).await?);
    }
    sql.execute(INSERT, &whole(&job, turn, turn::owner_of(task))).await?;
    Ok(turn)
}

/// Queues messages for consumer groups, in timestamp order.
pub async fn add_messages(sql: &Sql<'_>, messages: &[GroupMessage]) -> Result<(), Failure> {
    let jobs: Vec<Job> =
        messages.iter().map(|new| Job::of_message(new.id, new.lane, new.said.clone(), new.now)).collect();
    let rows = jobs
        .iter()
        .zip(messages)
        .map(|(job, new)| whole(job, Some(turn::first(new.now)), *new.app.as_bytes()));
    let rows: Vec<_> = rows.collect();
    sql.each(INSERT, &rows).await.map(drop)
}

/// Writes the changed jobs. Returns the lowest newly queued turn of each lane.
pub async fn save(sql: &Sql<'_>, all: &[Open], now: Timestamp) -> Result<HashMap<Lane, i64>, Failure> {
    let (mut new, mut changed, mut ended) = (Vec::new(), Vec::new(), Vec::new());
    let (mut turns, mut queued) = (HashMap::new(), HashMap::new());
    for open in all {
        let Open { job, stored } = open;
        if matches!(job.work.phase, Phase::Ended(_)) {
            ended.extend(stored.as_ref().map(|stored| Vec::from(values![stored.id])));
            continue;
        }
        let is_queued = job.work.phase == Phase::Queued;
        let mut turn = stored
            .as_ref()
            .filter(|stored| is_queued && stored.lane == job.lane)
            .and_then(|stored| stored.turn);
        if is_queued && turn.is_none() {
            let known = match turns.entry(party(job)) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => unknown.insert(read_turns(sql, job).await?),
            };
            let taken = *turn.insert(take_turn(sql, job, known, now).await?);
            queued.entry(job.lane).and_modify(|lowest| *lowest = taken.min(*lowest)).or_insert(taken);
        }
        let Some(stored) = stored else {
            new.extend(job.task().map(|task| whole(job, turn, turn::owner_of(task))));
            continue;
        };
        let due_at = job
            .work
            .due_at()
            .map(|due_at| stored.due_at.filter(|at| *at > now).map_or(due_at, |at| at.min(due_at)));
        if open.differs() || due_at != stored.due_at {
            changed.push(changing(job, turn, due_at));
        }
    }
    let update = "UPDATE work SET lane = ?2, party = ?3, phase = ?4, available_at = ?5, turn = ?6, due_at = ?7, holder = ?8, state = ?9
        WHERE id = ?1";
    try_join3(
        sql.each(INSERT, &new),
        sql.each(update, &changed),
        sql.each("DELETE FROM work WHERE id = ?1", &ended),
    )
    .await?;
    Ok(queued)
}
