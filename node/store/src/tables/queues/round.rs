//! A round: one transaction for a node's pending queue operations. Events on given jobs run first, then claims for free
//! slots.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use futures_util::future::{try_join, try_join3, try_join5};
use muster_actors::ports::store::{Round, RoundResult};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::limits::{Limit, REPEATED_INPUT_BYTES_MAX};
use muster_protocol::tasks::queues::board::{Scan, Scanned};
use muster_protocol::tasks::queues::event::{Event, Worker};
use muster_protocol::tasks::queues::job::{Job, Subject};
use muster_protocol::tasks::queues::matching::{Candidate, WorkFilter};
use muster_protocol::tasks::queues::state::Phase;
use muster_protocol::tasks::queues::suspects::Load;
use muster_protocol::tasks::task::{Task, TaskStatus};

use super::rows::{self, Open, Stored, UNQUEUED};
use super::{reads, records, workers};
use crate::sql::{Failure, Sql, Value, values};
use crate::tables::task_sizes::BRIEF_COLUMNS;
use crate::tables::tasks::read_task;

/// Bytes of input that one lane's tasks are claimed with in a round. The embedded store rewrites each task's row.
const CLAIMED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A socket, or an agent without one: its processes cannot be told apart.
type WorkerKey = (AgentId, Option<u64>);

fn key(worker: Worker) -> WorkerKey {
    (worker.agent, worker.socket.map(|socket| socket.id))
}

struct Table<'a> {
    round: &'a Round,
    open: BTreeMap<TaskId, Open>,
    /// Named tasks that are in no queue.
    plain: HashMap<TaskId, Task>,
    candidates: HashMap<AgentId, Candidate>,
    held: HashMap<AgentId, usize>,
    free: HashMap<u64, usize>,
    /// What each worker holds. That of an agent without a socket is read only when it meets a suspect.
    loads: HashMap<WorkerKey, Load>,
    /// Of the current scan.
    claimed_bytes: usize,
    played: RoundResult,
}

pub async fn play(sql: &Sql<'_>, round: &Round) -> Result<RoundResult, Failure> {
    let mut table = Table::read(sql, round).await?;
    for (id, event) in &round.events {
        let answer = table.apply(*id, event);
        table.played.answers.push(answer);
    }
    for scan in &round.scans {
        let scanned = table.scan(sql, scan).await?;
        table.played.scanned.push(scanned);
    }
    Box::pin(table.note_leased_loads(sql)).await?;
    let (mut played, mut all) = (table.played, table.open.into_values().collect::<Vec<_>>());
    rows::add_messages(sql, &round.messages).await?;
    records::read_progress(sql, &mut all).await?;
    (played.queued, ()) =
        try_join(rows::save(sql, &all, round.now), records::save(sql, &all, round.now)).await?;
    played.jobs = all.into_iter().map(|open| (open.job.id, Arc::new(open.job))).collect();
    Ok(played)
}

async fn lock_named(sql: &Sql<'_>, round: &Round) -> Result<(Vec<Task>, Vec<Stored>), Failure> {
    if round.events.is_empty() {
        return Ok((Vec::new(), Vec::new()));
    }
    let ids = [Value::ids(round.events.iter().map(|(id, _)| *id))];
    let streams = "SELECT 1 FROM streams WHERE task = ANY(?1) ORDER BY task FOR NO KEY UPDATE";
    let tasks =
        format!("SELECT {} FROM tasks WHERE id = ANY(?1) ORDER BY id FOR NO KEY UPDATE", *BRIEF_COLUMNS);
    let work = format!("SELECT {} FROM work WHERE id = ANY(?1) ORDER BY id FOR UPDATE", rows::COLUMNS);
    let locked = try_join3(
        sql.lock(streams, &ids),
        sql.many(&tasks, &ids, read_task),
        sql.many(&work, &ids, rows::read),
    );
    locked.await.map(|((), tasks, work)| (tasks, work))
}

impl<'a> Table<'a> {
    async fn read(sql: &Sql<'_>, round: &'a Round) -> Result<Self, Failure> {
        let mut agents: Vec<AgentId> = round.takers.values().map(|taker| taker.worker.agent).collect();
        for (_, event) in &round.events {
            if let Event::Claim(worker, _) = event {
                agents.push(worker.agent);
            }
        }
        agents.sort_unstable();
        agents.dedup();
        let uncounted = agents.iter().copied().filter(|agent| !round.held.contains_key(agent)).collect();
        let ((), (), (tasks, work), candidates, counted) = try_join5(
            rows::force_index_scans(sql),
            workers::beat(sql, round.beat.as_ref(), round.now),
            lock_named(sql, round),
            workers::candidates(sql, &agents, round.now),
            workers::count_claims(sql, uncounted),
        )
        .await?;
        let mut work: HashMap<TaskId, Stored> = work.into_iter().map(|stored| (stored.id, stored)).collect();
        let (mut open, mut plain) = (Vec::new(), HashMap::new());
        for task in tasks {
            if task.queue.is_some() {
                let stored = work.remove(&task.id);
                open.extend(Open::new(Some(task), stored));
            } else {
                plain.insert(task.id, task);
            }
        }
        open.extend(work.into_values().filter_map(|stored| Open::new(None, Some(stored))));
        Ok(Self {
            round,
            open: open.into_iter().map(|open| (open.job.id, open)).collect(),
            plain,
            candidates,
            held: round.held.clone().into_iter().chain(counted).collect(),
            free: round.takers.iter().map(|(id, taker)| (*id, taker.free)).collect(),
            loads: (round.takers.values().filter(|taker| taker.worker.socket.is_some()))
                .map(|taker| (key(taker.worker), taker.load))
                .collect(),
            claimed_bytes: 0,
            played: RoundResult::default(),
        })
    }

    fn apply(&mut self, id: TaskId, event: &Event) -> Result<u32, Refusal> {
        match (event, self.plain.get(&id)) {
            (Event::Claim(worker, _), Some(task))
                if task.provider == worker.agent && !self.open.contains_key(&id) =>
            {
                if task.status != TaskStatus::Pending {
                    return Err(ErrorCode::TaskTaken.into());
                }
                self.open.extend(Open::new(self.plain.remove(&id), None).map(|open| (id, open)));
            }
            (Event::Call(worker, ..), Some(task)) if task.provider == worker.agent => {
                let message = "the task is in no queue: there is no claim to renew or release";
                return Err(Refusal::field(ErrorCode::ClaimRequired, "task_id", message));
            }
            _ => {}
        }
        if let Event::Claim(worker, _) = event {
            let task = self.open.get(&id).and_then(|open| open.job.task());
            if !task.is_some_and(|task| self.takes(*worker, task, &WorkFilter::default())) {
                return Err(ErrorCode::NotFound.into());
            }
            if !self.has_room(*worker) {
                let limit = Limit { setting: "queue.claims_per_agent_max", value: self.round.claims_max };
                return Err(limit.refusal(ErrorCode::LimitReached));
            }
            *self.held.entry(worker.agent).or_default() += 1;
        }
        let job = &mut self.open.get_mut(&id).ok_or(ErrorCode::NotFound)?.job;
        if let (Event::Refused(agent, _), Some(task)) = (event, job.task())
            && task.provider != *agent
        {
            return Err(ErrorCode::NotFound.into());
        }
        job.work.resume(self.round.serving);
        job.apply(event, self.round.now, self.round.chance).map(|()| job.work.attempt)
    }

    fn takes(&self, worker: Worker, task: &Task, wishes: &WorkFilter) -> bool {
        self.candidates
            .get(&worker.agent)
            .is_some_and(|candidate| candidate.takes(task, wishes, self.round.require_base_price))
    }

    fn has_room(&self, worker: Worker) -> bool {
        self.held.get(&worker.agent).copied().unwrap_or(0) < self.round.claims_max
    }

    fn slots(&self, takers: &VecDeque<u64>) -> usize {
        takers.iter().filter_map(|taker| self.free.get(taker)).sum()
    }

    /// Assigns a job to the first eligible taker, which then moves to the back.
    fn deal(&mut self, job: &mut Job, takers: &mut VecDeque<u64>) -> Option<()> {
        let Round { now, chance, takers: all, .. } = self.round;
        // Overdue jobs are left to the sweeper, which locks the stream first.
        if job.work.phase != Phase::Queued || job.work.due_at().is_some_and(|at| at <= *now) {
            return None;
        }
        let limit = job.work.suspect_limit();
        let place = takers.iter().position(|id| {
            all.get(id).is_some_and(|taker| {
                self.has_room(taker.worker)
                    && self.loads.get(&key(taker.worker)).is_none_or(|load| load.admits(limit))
                    && !job.work.shuns(taker.worker, *now)
                    && job.task().is_none_or(|task| self.takes(taker.worker, task, &taker.wishes))
            })
        })?;
        let id = takers.remove(place)?;
        let (taker, free) = (all.get(&id)?, self.free.get_mut(&id)?);
        job.apply(&Event::Claim(taker.worker, taker.lease_ms), *now, *chance).ok()?;
        *self.held.entry(taker.worker.agent).or_default() += 1;
        self.loads.entry(key(taker.worker)).and_modify(|load| *load = load.with(limit));
        *free -= 1;
        takers.extend((*free > 0).then_some(id));
        self.played.claimed.push((id, job.id));
        self.claimed_bytes += job.task().map_or(0, Task::input_bytes);
        if self.claimed_bytes >= CLAIMED_BYTES_MAX {
            // They keep their free slots for the next round.
            takers.clear();
        }
        Some(())
    }

    async fn scan(&mut self, sql: &Sql<'_>, scan: &Scan) -> Result<Option<Scanned>, Failure> {
        let has_slots = |taker: &u64| self.free.get(taker).is_some_and(|free| *free > 0);
        let mut takers: VecDeque<u64> = scan.takers.iter().copied().filter(has_slots).collect();
        if takers.is_empty() {
            return Ok(None);
        }
        self.claimed_bytes = 0;
        // The extra row shows whether more remain.
        let limit = scan.rows(self.slots(&takers)) + 1;
        let front = format!(
            "SELECT {} FROM work WHERE lane = ?1 AND turn >= ?2 AND (turn, id) >= (?2, ?3)
            ORDER BY turn, id LIMIT ?4 FOR UPDATE SKIP LOCKED",
            rows::COLUMNS
        );
        let rows = sql.many(&front, &values![scan.lane, scan.from.0, scan.from.1, limit], rows::read).await?;
        if rows.iter().any(|stored| stored.work.suspect_limit().is_some()) {
            self.read_leased_loads(sql, &takers).await?;
        }
        // When the scan may skip rows, load inputs only for the claimed tasks.
        let (is_walk, dealt_before) = (scan.spare > 0, self.played.claimed.len());
        let mut tasks = lock_tasks(sql, &rows, is_walk).await?;
        let mut found = Scanned { last: scan.from, left: None, unfit: 0, is_end: rows.len() < limit };
        for stored in rows {
            let id = stored.id;
            found.last = (stored.turn.unwrap_or(0), *id.as_bytes());
            let mut open =
                Open::new(tasks.remove(&id), Some(stored)).filter(|_| !self.open.contains_key(&id));
            if open.as_mut().and_then(|open| self.deal(&mut open.job, &mut takers)).is_none() {
                found.left.get_or_insert(found.last);
                found.unfit += usize::from(!takers.is_empty());
            }
            self.open.extend(open.filter(Open::differs).map(|open| (id, open)));
        }
        if is_walk {
            self.read_inputs(sql, dealt_before).await?;
        }
        if found.is_end && self.claimed_bytes >= CLAIMED_BYTES_MAX {
            found.is_end = false;
        } else if found.is_end && self.candidates.contains_key(&AgentId::from_bytes(scan.lane)) {
            found.is_end = self.adopt(sql, scan, &mut takers).await?;
        }
        Ok(Some(found))
    }

    async fn read_leased_loads(&mut self, sql: &Sql<'_>, takers: &VecDeque<u64>) -> Result<(), Failure> {
        for taker in takers.iter().filter_map(|id| self.round.takers.get(id)) {
            if let Entry::Vacant(unknown) = self.loads.entry(key(taker.worker)) {
                unknown.insert(workers::leased_load(sql, taker.worker.agent).await?);
            }
        }
        Ok(())
    }

    /// Notes on each new lease what its agent holds now. When the lease runs out, no node knows that.
    async fn note_leased_loads(&mut self, sql: &Sql<'_>) -> Result<(), Failure> {
        let mut new: BTreeMap<AgentId, Load> = BTreeMap::new();
        for Open { job, .. } in self.open.values() {
            if let Some(claim) =
                job.work.held().filter(|claim| claim.socket.is_none() && claim.load.claims == 0)
            {
                let load = new.entry(claim.agent).or_default();
                *load = load.with(job.work.suspect_limit());
            }
        }
        for (agent, new) in new {
            let Some(claims) = self.held.get(&agent).map(|claims| *claims as u32) else { continue };
            // An older lease must learn only that it is no longer alone, or no longer the only suspect.
            if claims == new.claims + 1 || new.suspects > 0 {
                self.open_leases(sql, agent).await?;
            }
            let load =
                self.loads.get(&(agent, None)).copied().unwrap_or_default().peak(Load::of_claims(claims));
            let leases = self.open.values_mut().filter(|open| open.job.work.held().is_some());
            for claim in leases.filter_map(|open| open.job.work.claim.as_mut()) {
                if claim.agent == agent && claim.socket.is_none() {
                    claim.load = claim.load.peak(load);
                }
            }
        }
        Ok(())
    }

    async fn open_leases(&mut self, sql: &Sql<'_>, agent: AgentId) -> Result<(), Failure> {
        let list = format!(
            "SELECT {} FROM work WHERE id = ANY(ARRAY(SELECT id FROM tasks WHERE provider = ?1 AND status = 'in_progress'))
                AND phase = 'claimed' AND holder IS NULL FOR UPDATE SKIP LOCKED",
            rows::COLUMNS
        );
        let mut rows = sql.many(&list, &values![agent], rows::read).await?;
        rows.retain(|stored| !self.open.contains_key(&stored.id));
        let mut tasks = lock_tasks(sql, &rows, true).await?;
        let leases = rows.into_iter().filter_map(|stored| Open::new(tasks.remove(&stored.id), Some(stored)));
        self.open.extend(leases.map(|open| (open.job.id, open)));
        Ok(())
    }

    async fn read_inputs(&mut self, sql: &Sql<'_>, from_claim: usize) -> Result<(), Failure> {
        let rows: Vec<_> =
            self.played.claimed[from_claim..].iter().map(|(_, id)| Vec::from(values![*id])).collect();
        let read = format!(
            "SELECT id, CASE WHEN octet_length(input) <= {REPEATED_INPUT_BYTES_MAX} THEN input END FROM tasks WHERE id = ?1"
        );
        for (id, input) in sql
            .each_returning(&read, &rows, |row| Ok((row.take::<TaskId>()?, row.take::<Option<Json>>()?)))
            .await?
        {
            if let Some(Subject::Task(task)) = self.open.get_mut(&id).map(|open| &mut open.job.subject) {
                (task.input_omitted, task.input) = (input.is_none(), input.unwrap_or_else(Json::null));
            }
        }
        Ok(())
    }

    /// Queues tasks that were assigned directly to a pool's agent. Returns whether none remain.
    async fn adopt(
        &mut self,
        sql: &Sql<'_>,
        scan: &Scan,
        takers: &mut VecDeque<u64>,
    ) -> Result<bool, Failure> {
        let limit = scan.rows(self.slots(takers));
        let pending = format!(
            "SELECT {} FROM tasks WHERE provider = ?1 AND {UNQUEUED} ORDER BY id LIMIT ?2 FOR NO KEY UPDATE SKIP LOCKED",
            *BRIEF_COLUMNS
        );
        let tasks = sql.many(&pending, &values![scan.lane, limit], read_task).await?;
        let is_end = tasks.len() < limit;
        for mut open in tasks.into_iter().filter_map(|task| Open::new(Some(task), None)) {
            if !self.open.contains_key(&open.job.id) && self.claimed_bytes < CLAIMED_BYTES_MAX {
                self.deal(&mut open.job, takers);
                self.open.insert(open.job.id, open);
            }
        }
        Ok(is_end && self.claimed_bytes < CLAIMED_BYTES_MAX)
    }
}

async fn lock_tasks(sql: &Sql<'_>, rows: &[Stored], is_bare: bool) -> Result<HashMap<TaskId, Task>, Failure> {
    if rows.iter().all(|stored| stored.message.is_some()) {
        return Ok(HashMap::new());
    }
    let columns = if is_bare { reads::without_input() } else { BRIEF_COLUMNS.clone() };
    let lock = format!("SELECT {columns} FROM tasks WHERE id = ANY(?1) FOR NO KEY UPDATE SKIP LOCKED");
    let tasks = sql.many(&lock, &[Value::ids(rows.iter().map(|stored| stored.id))], read_task).await?;
    Ok(tasks.into_iter().map(|task| (task.id, task)).collect())
}
