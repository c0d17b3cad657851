//! Decides a batch: applies its events and assigns jobs to free workers. The store locks and reads
//! the rows that the assigner asks for, and writes the jobs that it returns.

mod events;
mod rules;
mod sticky;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use super::batch::{Batch, BatchResult};
use super::matching::{Candidate, WorkFilter};
use super::open_limits;
use super::planner::{Scan, Scanned};
use super::relations::{Missing, Relations};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId};
use crate::limits::Limit;
use crate::rules::admission::{Admission, RuleChanges};
use crate::rules::rulebook::Rulebook;
use crate::tasks::events::inbox::Inbox;
use crate::tasks::lifecycle::event::{Act, Event, Signal, Worker};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::lifecycle::state::Phase;
use crate::tasks::lifecycle::suspects::Load;
use crate::tasks::position::Place;
use crate::tasks::record::payment::RequestHash;
use crate::tasks::record::terms::{HandoffStage, Lane};
use crate::tasks::record::{Task, TaskAction, TaskStatus};

/// Bytes of input that one lane's tasks are claimed with in a batch. The embedded store rewrites
/// each task's row.
const ASSIGNED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Identifies a worker: a socket, or an agent without a socket, whose processes cannot be told
/// apart.
type WorkerKey = (AgentId, Option<u64>);

fn key(worker: Worker) -> WorkerKey {
    (worker.agent, worker.socket.map(|socket| socket.id))
}

/// The workers that one lane serves round-robin.
#[derive(Default)]
struct Rotation {
    workers: VecDeque<u64>,
    assigned_bytes: usize,
}

impl Rotation {
    const fn is_full(&self) -> bool {
        self.assigned_bytes >= ASSIGNED_BYTES_MAX
    }
}

/// A scan in progress.
pub struct Cursor<'a> {
    scan: &'a Scan,
    rotation: Rotation,
    /// How many rows to read next.
    pub limit: usize,
    found: Scanned,
}

pub struct Assigner<'a> {
    batch: &'a Batch,
    jobs: BTreeMap<TaskId, Job>,
    candidates: HashMap<AgentId, Candidate>,
    claims: HashMap<AgentId, usize>,
    free: HashMap<u64, usize>,
    /// Each worker's load. The load of an agent without a socket is read only when the agent meets
    /// a suspect.
    loads: HashMap<WorkerKey, Load>,
    /// By lane: the workers for which no stored job is left.
    idle: HashMap<Lane, Rotation>,
    pub relations: Relations,
    /// Of the tasks that get an event from outside, or are parked for one. The store fills it in.
    pub inboxes: HashMap<TaskId, Inbox>,
    pub admission: Admission<'a>,
    result: BatchResult,
}

impl<'a> Assigner<'a> {
    /// `claims` has the number of claims of each claimant whose claims the batch does not count
    /// itself.
    #[must_use]
    pub fn new(
        batch: &'a Batch,
        rules: &'a Rulebook,
        candidates: HashMap<AgentId, Candidate>,
        claims: Vec<(AgentId, usize)>,
    ) -> Self {
        let sockets = batch
            .workers
            .values()
            .filter(|free| free.worker.socket.is_some());
        let rotation = |workers: &[u64]| Rotation {
            workers: workers.iter().copied().collect(),
            assigned_bytes: 0,
        };

        Self {
            batch,
            jobs: BTreeMap::new(),
            candidates,
            claims: batch.claims.clone().into_iter().chain(claims).collect(),
            free: batch
                .workers
                .iter()
                .map(|(id, worker)| (*id, worker.free))
                .collect(),
            loads: sockets.map(|free| (key(free.worker), free.load)).collect(),
            idle: batch
                .idle
                .iter()
                .map(|(lane, workers)| (*lane, rotation(workers)))
                .collect(),
            relations: Relations::default(),
            inboxes: HashMap::new(),
            admission: Admission::new(rules, batch.now),
            result: BatchResult::default(),
        }
    }

    /// Leaves out the new jobs whose keys are among `taken`, or are those of an earlier job of the
    /// batch.
    pub fn skip_repeated(&mut self, mut taken: HashSet<RequestHash>) {
        let is_repeated = |job: &&Job| {
            job.task()
                .and_then(|task| task.payment.request)
                .is_some_and(|key| !taken.insert(key))
        };
        self.result.repeated = self
            .batch
            .new_jobs
            .iter()
            .filter(is_repeated)
            .map(|job| job.id)
            .collect();
    }

    /// Adds stored jobs, except those that the assigner has already.
    pub fn add_jobs(&mut self, jobs: Vec<Job>) {
        for job in jobs {
            self.jobs.entry(job.id).or_insert(job);
        }
    }

    /// Applies the batch's events to their jobs, and places the batch's turns. If this returns
    /// missing records, load them and call it again.
    pub fn apply_events(&mut self, jobs: Vec<Job>) -> Option<Missing> {
        self.add_jobs(jobs);
        let batch = self.batch;
        loop {
            if let Some(missing) = self.relations.deliver(&mut self.jobs, batch) {
                return Some(missing);
            }

            if let Some((id, event)) = batch.events.get(self.result.answers.len()) {
                if let Some(missing) = self.relations.missing_for(&self.jobs, *id, event) {
                    return Some(missing);
                }
                let answer = self.apply(*id, event);
                self.result.answers.push(answer);
                continue;
            }

            let rules = self.admission.rules();
            self.relations
                .open_counts
                .count_events(rules, self.jobs.values());
            if let Some(turn) = batch.new_turns.get(self.result.placed.len()) {
                if let Some(missing) = self.relations.missing_for_turn(&self.jobs, turn) {
                    return Some(missing);
                }
                self.result.placed.push(self.relations.add_turn(
                    &mut self.jobs,
                    turn,
                    &batch.limits,
                    rules,
                ));
            } else {
                open_limits::check_new_jobs(
                    &mut self.relations.open_counts,
                    rules,
                    batch,
                    &mut self.result,
                );
                self.jobs.retain(|_, job| !job.is_direct());
                return None;
            }
        }
    }

    fn apply(&mut self, id: TaskId, event: &Event) -> Result<u32, Refusal> {
        if let Event::Deliver(new) = event {
            return self.deliver(id, new);
        }

        if event
            .new_child()
            .is_some_and(|child| self.result.repeated.contains(&child))
        {
            return Err(ErrorCode::IdempotencyMismatch.into());
        }

        let job = self.jobs.get_mut(&id).ok_or(ErrorCode::NotFound)?;
        if let Some(task) = job.task().filter(|_| job.is_direct()) {
            check_direct_event(task, event)?;
            job.enqueue();
        }
        if let Event::Claim(worker, _) = event {
            self.admit_claim(id, *worker)?;
        }

        self.check_rules(id, event)?;
        let job = self.jobs.get(&id).ok_or(ErrorCode::NotFound)?;
        let question = job.as_question(event);
        let event = question.as_ref().unwrap_or(event);
        self.relations
            .check_limits(&self.jobs, job, event, &self.batch.limits)?;

        let job = self.jobs.get_mut(&id).ok_or(ErrorCode::NotFound)?;
        job.work.resume(self.batch.serving);
        self.relations.apply(job, event, self.batch)?;
        self.admission.count_claim(job);
        let attempt = job.work.attempt;
        self.wake_if_unseen(id, event);
        Ok(attempt)
    }

    /// Checks and counts a claim on a task that the worker has chosen itself.
    fn admit_claim(&mut self, id: TaskId, worker: Worker) -> Result<(), Refusal> {
        let task = self.jobs.get(&id).and_then(Job::task);
        if !task.is_some_and(|task| self.is_eligible(worker, task, &WorkFilter::default())) {
            return Err(ErrorCode::NotFound.into());
        }

        if !self.is_below_claim_limit(worker) {
            let limit = Limit {
                setting: "queue.claims_per_agent_max",
                value: self.batch.claims_max,
            };
            return Err(limit.refusal(ErrorCode::LimitReached));
        }

        *self.claims.entry(worker.agent).or_default() += 1;
        Ok(())
    }

    fn is_eligible(&self, worker: Worker, task: &Task, filter: &WorkFilter) -> bool {
        let candidate = self.candidates.get(&worker.agent);
        candidate.is_some_and(|candidate| {
            candidate.may_claim(task, filter, self.batch.require_base_price)
        })
    }

    fn is_below_claim_limit(&self, worker: Worker) -> bool {
        self.claims.get(&worker.agent).copied().unwrap_or(0) < self.batch.claims_max
    }

    fn free_slots(&self, worker: u64) -> usize {
        self.free.get(&worker).copied().unwrap_or(0)
    }

    fn rows_for(&self, scan: &Scan, rotation: &Rotation) -> usize {
        scan.rows(
            rotation
                .workers
                .iter()
                .map(|worker| self.free_slots(*worker))
                .sum(),
        )
    }

    fn matches(&self, id: u64, job: &Job) -> bool {
        let Some(free) = self.batch.workers.get(&id) else {
            return false;
        };

        self.free_slots(id) > 0
            && self.is_below_claim_limit(free.worker)
            && self
                .loads
                .get(&key(free.worker))
                .is_none_or(|load| load.admits(job.work.suspect_limit()))
            && !job.work.excludes(free.worker, self.batch.now)
            && job
                .task()
                .is_none_or(|task| self.is_eligible(free.worker, task, &free.filter))
    }

    /// Assigns a job to the first worker that matches, which then moves to the back. Returns that
    /// worker.
    fn assign(&mut self, job: &mut Job, rotation: &mut Rotation) -> Option<u64> {
        let batch = self.batch;
        // Overdue jobs are left to the sweeper, which locks the stream first.
        let is_overdue =
            job.work.cancellation.is_some() || job.work.due_at().is_some_and(|at| at <= batch.now);

        // A named provider without a pool is sent its task at once, so no rule can hold that.
        let is_unclaimed = job.work.policy.is_named && rotation.workers.is_empty();
        if job.work.phase != Phase::Queued || is_overdue || is_unclaimed || self.limit(job) {
            return None;
        }

        let is_only_offered = job
            .record()
            .is_some_and(|record| record.handoff == Some(HandoffStage::Offered));
        if is_only_offered || self.relations.missing_conversation(job).is_some() {
            return None;
        }

        let previous = self.previous_worker(job).cloned();
        let awaited = previous
            .as_ref()
            .filter(|worker| self.waits_for(job, worker));
        let fits = |id: &u64| {
            awaited.is_none_or(|worker| self.is_socket_of(*id, worker)) && self.matches(*id, job)
        };
        let position = rotation.workers.iter().position(fits)?;
        let id = rotation.workers.remove(position)?;
        let chosen = batch.workers.get(&id)?;
        job.apply(
            &Event::Claim(chosen.worker, chosen.lease_ms),
            batch.now,
            batch.chance,
        )
        .ok()?;

        job.work.version = chosen
            .filter
            .records
            .as_ref()
            .and_then(|reader| reader.version);
        if let Some(name) = &chosen.filter.name {
            job.note_move(chosen.worker.agent, name, previous.as_ref());
            if batch.may_store_last_worker {
                job.note_worker(chosen.worker.agent, name, chosen.filter.sticky_ms);
            }
        }

        self.admission.count_claim(job);
        self.result.assigned.push((id, job.id));
        *self.claims.entry(chosen.worker.agent).or_default() += 1;
        self.loads
            .entry(key(chosen.worker))
            .and_modify(|load| *load = load.with(job.work.suspect_limit()));
        self.free.entry(id).and_modify(|free| *free -= 1);
        rotation.assigned_bytes += job.input_bytes;
        if rotation.is_full() {
            // The batch is full, so the workers keep their free slots for the next batch.
            rotation.workers.clear();
        } else if self.free_slots(id) > 0 {
            rotation.workers.push_back(id);
        }

        Some(id)
    }

    /// Begins the batch's next scan, or skips it if earlier ones have filled its workers' slots.
    pub fn begin_scan(&mut self, scan: &'a Scan) -> Option<Cursor<'a>> {
        let workers = scan
            .workers
            .iter()
            .copied()
            .filter(|worker| self.free_slots(*worker) > 0);
        let rotation = Rotation {
            workers: workers.collect(),
            assigned_bytes: 0,
        };
        if rotation.workers.is_empty() {
            self.result.scanned.push(None);
            return None;
        }

        // The extra row shows whether more remain.
        let limit = self.rows_for(scan, &rotation) + 1;
        let found = Scanned {
            last: scan.from,
            left: None,
            unfit: 0,
            limited: 0,
            is_end: false,
        };

        Some(Cursor {
            scan,
            rotation,
            limit,
            found,
        })
    }

    /// The agents whose leases must be known, through [`Self::set_leased_load`], before these rows
    /// are assigned.
    #[must_use]
    pub fn unknown_loads(
        &self,
        cursor: &Cursor<'_>,
        rows: &[(Place, Option<Job>)],
    ) -> Vec<AgentId> {
        let mut jobs = rows.iter().filter_map(|(_, job)| job.as_ref());
        if jobs.all(|job| job.work.suspect_limit().is_none()) {
            return Vec::new();
        }

        let workers = cursor
            .rotation
            .workers
            .iter()
            .filter_map(|id| self.batch.workers.get(id));
        let unknown = workers.filter(|free| !self.loads.contains_key(&key(free.worker)));
        let mut agents: Vec<AgentId> = unknown.map(|free| free.worker.agent).collect();
        agents.sort_unstable();
        agents.dedup();
        agents
    }

    pub fn set_leased_load(&mut self, agent: AgentId, load: Load) {
        self.loads.insert((agent, None), load);
    }

    /// Assigns the rows at a lane's front. A row has no job if another transaction has locked its
    /// task.
    pub fn assign_queued(&mut self, cursor: &mut Cursor<'_>, rows: Vec<(Place, Option<Job>)>) {
        let Cursor {
            scan,
            rotation,
            limit,
            found,
        } = cursor;
        found.is_end = rows.len() < *limit;

        for (place, job) in rows {
            found.last = place;
            let mut job = job.filter(|job| !self.jobs.contains_key(&job.id));
            let worker = job.as_mut().and_then(|job| self.assign(job, rotation));
            if job.as_ref().is_some_and(Job::is_limited) {
                found.limited += 1;
            } else if worker.is_none() {
                found.left.get_or_insert(place);
                found.unfit += usize::from(!rotation.workers.is_empty());
            }

            self.jobs
                .extend(job.filter(Job::is_entry_stale).map(|job| (job.id, job)));
        }

        found.is_end &= !rotation.is_full();
        *limit = self.rows_for(scan, rotation);
    }

    /// Whether the scan has reached the end of a provider's own lane, so that its direct tasks come
    /// next.
    #[must_use]
    pub fn wants_direct(&self, cursor: &Cursor<'_>) -> bool {
        cursor.found.is_end
            && self
                .candidates
                .contains_key(&AgentId::from_bytes(cursor.scan.lane))
    }

    /// Queues a provider's direct tasks, and assigns them to its pool.
    pub fn assign_direct(&mut self, cursor: &mut Cursor<'_>, jobs: Vec<Job>) {
        cursor.found.is_end = jobs.len() < cursor.limit;
        for mut job in jobs {
            if !self.jobs.contains_key(&job.id) && !cursor.rotation.is_full() {
                job.enqueue();
                self.assign(&mut job, &mut cursor.rotation);
                self.jobs.insert(job.id, job);
            }
        }
        cursor.found.is_end &= !cursor.rotation.is_full();
    }

    /// Has the lane scanned again from this position.
    pub fn scan_again(&mut self, lane: Lane, position: i64) {
        self.result.queued.insert(lane, position);
    }

    pub fn end_scan(&mut self, cursor: Cursor<'_>) {
        self.result.scanned.push(Some(cursor.found));
        if cursor.found.is_end {
            self.idle
                .entry(cursor.scan.lane)
                .or_default()
                .workers
                .extend(cursor.rotation.workers);
        }
    }

    /// Adds the batch's new jobs. A task that finds an idle worker is claimed before it is ever
    /// stored.
    pub fn assign_new(&mut self) {
        let mut idle = std::mem::take(&mut self.idle);
        let turns = self.jobs.extract_if(.., |_, job| job.as_created.is_some());
        let mut new: Vec<Job> = turns.map(|(_, job)| job).collect();
        new.extend(
            self.batch
                .new_jobs
                .iter()
                .filter(|job| self.is_accepted(job))
                .cloned(),
        );

        // A job that this batch has requeued goes first, and no scan has seen it yet.
        for job in self.jobs.values().filter(|job| job.needs_position()) {
            idle.remove(&job.entry_lane());
        }

        new.iter_mut()
            .for_each(|job| self.admission.rules().set_fair_tag(job));
        for mut job in in_fair_order(new) {
            if job.task().is_some() {
                let rotation = idle.entry(job.lane).or_default();
                self.assign(&mut job, rotation);
            }
            self.jobs.insert(job.id, job);
        }
    }

    /// A child is added only if its parent has accepted it, and has not ended later in the same
    /// batch. The retry of a child may also join a parent that had ended before.
    fn is_accepted(&self, job: &Job) -> bool {
        if self.result.repeated.contains(&job.id) || self.result.rejected.contains_key(&job.id) {
            return false;
        }
        let Some(parent) = job.task().and_then(Task::parent) else {
            return true;
        };
        let Some(parent) = self.jobs.get(&parent) else {
            return false;
        };
        if parent.work.children.contains(&job.id) {
            return !parent.work.status().is_final();
        }

        let mut answered = self.batch.events.iter().zip(&self.result.answers);
        answered
            .any(|((_, event), answer)| *event == Event::AddRetriedChild(job.id) && answer.is_ok())
    }

    /// By agent: the leases that began in this batch.
    fn new_leases(&self) -> BTreeMap<AgentId, Load> {
        let mut leases: BTreeMap<AgentId, Load> = BTreeMap::new();
        for job in self.jobs.values() {
            if let Some(claim) = job
                .work
                .held()
                .filter(|claim| claim.socket.is_none() && claim.load.claims == 0)
            {
                let load = leases.entry(claim.agent).or_default();
                *load = load.with(job.work.suspect_limit());
            }
        }

        leases
    }

    /// The agents whose older leases must be added before [`Self::finish`]. Such a lease must learn
    /// only that it is no longer alone, or no longer the only suspect.
    #[must_use]
    pub fn agents_with_stale_leases(&self) -> Vec<AgentId> {
        let is_stale = |(agent, new): &(AgentId, Load)| {
            let claims = self.claims.get(agent);
            claims.is_some_and(|claims| *claims as u32 == new.claims + 1 || new.suspects > 0)
        };
        self.new_leases()
            .into_iter()
            .filter(is_stale)
            .map(|(agent, _)| agent)
            .collect()
    }

    /// Notes on each lease the current load of its agent, because no node knows that load when the
    /// lease runs out.
    fn note_leased_loads(&mut self) {
        for agent in self.new_leases().into_keys() {
            let Some(claims) = self.claims.get(&agent) else {
                continue;
            };

            let known = self.loads.get(&(agent, None)).copied().unwrap_or_default();
            let load = known.peak(Load::of_claims(*claims as u32));
            let claimed = self
                .jobs
                .values_mut()
                .filter(|job| job.work.held().is_some());

            for claim in claimed.filter_map(|job| job.work.claim.as_mut()) {
                if claim.agent == agent && claim.socket.is_none() {
                    claim.load = claim.load.peak(load);
                }
            }
        }
    }

    /// The jobs and the rules' rows to write, and the result without them.
    #[must_use]
    pub fn finish(mut self) -> (Vec<Job>, RuleChanges, BatchResult) {
        self.note_leased_loads();
        self.note_workers_of_turns();
        self.expire_needless_questions();
        for job in self.jobs.values_mut() {
            let conversation = job
                .turn_of()
                .and_then(|id| self.relations.conversations.get(&id));
            job.conversation_name = conversation.map(|conversation| conversation.name.clone());
            job.has_rule_budget = job.work.held().is_some() && self.admission.has_rule_budget(job);
            job.rules_have_room = job.has_rule_budget && self.admission.has_room_in_meters(job);
        }

        self.result.conversations = self.relations.finish(&self.jobs, self.batch.now);
        (
            self.jobs.into_values().collect(),
            self.admission.finish(),
            self.result,
        )
    }
}

/// New jobs as an empty lane would order them: parties alternate, each with its most urgent first.
fn in_fair_order(mut jobs: Vec<Job>) -> Vec<Job> {
    jobs.sort_by_cached_key(Job::priority);
    let mut counts: HashMap<[u8; 16], usize> = HashMap::new();
    let mut by_position = BTreeMap::new();
    for job in jobs {
        let count = counts.entry(job.party()).or_default();
        *count += 1;
        by_position.insert((*count, job.id), job);
    }
    by_position.into_values().collect()
}

/// Of all events of a queue, a direct task accepts only those that its provider causes and that
/// need a queue entry.
fn check_direct_event(task: &Task, event: &Event) -> Result<(), Refusal> {
    match event {
        Event::Claim(worker, _) if worker.agent == task.provider => {
            if task.status == TaskStatus::Pending {
                Ok(())
            } else {
                Err(ErrorCode::TaskTaken.into())
            }
        }
        Event::Call(Worker { agent, .. }, _, Act::Wait(_)) | Event::AddChild { by: agent, .. }
            if *agent == task.provider =>
        {
            task.status.after(TaskAction::Emit).map(drop)
        }
        Event::Signal(Signal::AskForRule(_)) | Event::Restored { .. } => {
            task.status.after(TaskAction::Emit).map(drop)
        }
        Event::Call(worker, ..) if worker.agent == task.provider => {
            let message = "this task has no claim to renew or release, because the task did not come from a queue";
            Err(Refusal::field(ErrorCode::ClaimRequired, "task_id", message))
        }
        _ => Err(ErrorCode::NotFound.into()),
    }
}
