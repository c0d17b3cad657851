//! Makes the decisions of one batch. The assigner applies the batch's events to their jobs, and
//! then assigns jobs to free workers.
//!
//! The assigner does no I/O. The store locks and reads the rows that the assigner requests, and
//! writes the jobs that the assigner returns.
//!
//! A *suspect* is a job that may have crashed its last worker. A worker may run only a limited
//! number of suspects at once.
//!
//! The field `admission` enforces the owners' rules. A job that exceeds a limit moves to a wait
//! lane until the limit has capacity again.

mod external_events;
mod rules;
mod sellers;
mod sticky;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use super::batch::{Batch, BatchResult};
use super::matching::{CandidateAgent, WorkFilter};
use super::open_limits;
use super::planner::{LaneScan, ScanResult};
use super::relations::{MissingRecords, TaskRelations};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId};
use crate::limits::Limit;
use crate::outsiders::user::has_untrusted_user;
use crate::rules::admission::{RuleAdmission, RuleChanges};
use crate::rules::rulebook::Rulebook;
use crate::tasks::events::inbox::EventInbox;
use crate::tasks::lifecycle::era::DoubtfulFailover;
use crate::tasks::lifecycle::event::{JobEvent, WorkerIdentity};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::lifecycle::state::JobPhase;
use crate::tasks::lifecycle::suspects::WorkerLoad;
use crate::tasks::position::LaneCursor;
use crate::tasks::record::Task;
use crate::tasks::record::payment::RequestHash;
use crate::tasks::record::queue_record::{HandoffStage, Lane};
use crate::tasks::triggered::restart_error;

/// The maximum total input size of the tasks that one batch assigns from one lane. The size matters
/// because SQLite rewrites the row of each claimed task, including its input.
const ASSIGNED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Identifies a worker by its agent and socket. An agent's workers without a socket cannot be told
/// apart, so they count as one worker.
type WorkerKey = (AgentId, Option<u64>);

fn worker_key(worker: WorkerIdentity) -> WorkerKey {
    (worker.agent, worker.socket.map(|socket| socket.id))
}

/// The workers that take jobs from one lane, in round-robin order.
#[derive(Default)]
struct WorkerRotation {
    workers: VecDeque<u64>,
    assigned_bytes: usize,
}

impl WorkerRotation {
    const fn has_reached_byte_limit(&self) -> bool {
        self.assigned_bytes >= ASSIGNED_BYTES_MAX
    }
}

/// The state of a scan while the store reads its lane, page by page.
pub struct ScanCursor<'a> {
    scan: &'a LaneScan,
    rotation: WorkerRotation,
    /// How many rows to read next.
    pub limit: usize,
    result: ScanResult,
}

pub struct Assigner<'a> {
    batch: &'a Batch,
    failover: Option<DoubtfulFailover>,
    jobs: BTreeMap<TaskId, Job>,
    /// The agents that may claim jobs in this batch.
    candidates: HashMap<AgentId, CandidateAgent>,
    /// The number of jobs that each agent has claimed.
    claim_counts: HashMap<AgentId, usize>,
    /// The number of free slots, by worker id.
    free_slot_counts: HashMap<u64, usize>,
    /// For each worker, the number of jobs that it is running, and how many of those are suspects.
    /// If a worker has no socket, its numbers have to be read from the store. That read happens
    /// only when a suspect might be assigned to the worker.
    loads: HashMap<WorkerKey, WorkerLoad>,
    /// For each lane (queue), the workers that may take this batch's new jobs. A worker is listed
    /// only if the lane has no older job for it.
    idle_workers: HashMap<Lane, WorkerRotation>,
    pub relations: TaskRelations,
    /// The stored external events (such as webhooks), by task. The store fills in this map for the
    /// tasks that need it in this batch. Those are the tasks that receive an event or start waiting
    /// for one.
    pub inboxes: HashMap<TaskId, EventInbox>,
    /// Tracks the limits that the owners' rules put on the batch's jobs.
    pub admission: RuleAdmission<'a>,
    result: BatchResult,
}

impl<'a> Assigner<'a> {
    /// Creates the assigner for a batch. The assigner needs to know how many jobs each agent has
    /// claimed. `batch.claim_counts` has that number for some agents, and `stored_claim_counts`
    /// must have it for the rest.
    #[must_use]
    pub fn new(
        batch: &'a Batch,
        rules: &'a Rulebook,
        candidates: HashMap<AgentId, CandidateAgent>,
        stored_claim_counts: Vec<(AgentId, usize)>,
    ) -> Self {
        let socket_workers = batch
            .workers
            .values()
            .filter(|free| free.worker.socket.is_some());
        let new_rotation = |workers: &[u64]| WorkerRotation {
            workers: workers.iter().copied().collect(),
            assigned_bytes: 0,
        };

        Self {
            batch,
            failover: batch.doubtful_failover(),
            jobs: BTreeMap::new(),
            candidates,
            claim_counts: batch
                .claim_counts
                .clone()
                .into_iter()
                .chain(stored_claim_counts)
                .collect(),
            free_slot_counts: batch
                .workers
                .iter()
                .map(|(id, worker)| (*id, worker.free_slots))
                .collect(),
            loads: socket_workers
                .map(|free| (worker_key(free.worker), free.load))
                .collect(),
            idle_workers: batch
                .idle_workers
                .iter()
                .map(|(lane, workers)| (*lane, new_rotation(workers)))
                .collect(),
            relations: TaskRelations::default(),
            inboxes: HashMap::new(),
            admission: RuleAdmission::new(rules, batch.now),
            result: BatchResult::default(),
        }
    }

    /// Finds the new jobs that are duplicates, so that they are not stored. A job is a duplicate if
    /// its idempotency key is in `used_keys`, or belongs to an earlier job of this batch.
    pub fn mark_duplicate_jobs(&mut self, mut used_keys: HashSet<RequestHash>) {
        let is_duplicate = |job: &&Job| {
            job.task()
                .and_then(|task| task.payment.request_hash)
                .is_some_and(|key| !used_keys.insert(key))
        };
        self.result.duplicates = self
            .batch
            .new_jobs
            .iter()
            .filter(is_duplicate)
            .map(|job| job.id)
            .collect();
    }

    /// Adds jobs that the store has read. A job that is already loaded keeps its current state.
    pub fn add_jobs(&mut self, jobs: Vec<Job>) {
        for mut job in jobs {
            job.enter_era(self.failover);
            self.jobs.entry(job.id).or_insert(job);
        }
    }

    /// Applies the batch's events to their jobs, and adds the batch's new turns to their
    /// conversations. If this function returns missing records, the caller must load them and call
    /// it again.
    pub fn apply_events(&mut self, jobs: Vec<Job>) -> Option<MissingRecords> {
        self.add_jobs(jobs);
        let batch = self.batch;
        loop {
            if let Some(missing) = self.relations.deliver_signals(&mut self.jobs, batch) {
                return Some(missing);
            }

            // The number of results so far is also the index of the next event. So when the caller
            // has loaded the missing records and calls again, processing continues where it
            // stopped.
            if let Some((task_id, event)) = batch.events.get(self.result.event_results.len()) {
                if let Some(missing) = self
                    .relations
                    .missing_for_event(&self.jobs, *task_id, event)
                {
                    return Some(missing);
                }
                let event_result = self.apply_event(*task_id, event);
                self.result.event_results.push(event_result);
                continue;
            }

            let rules = self.admission.rules();
            self.relations
                .open_counts
                .count_events(rules, self.jobs.values());
            if let Some(turn) = batch.new_turns.get(self.result.turn_results.len()) {
                if let Some(missing) = self.relations.missing_for_turn(&self.jobs, turn) {
                    return Some(missing);
                }
                let turn_result =
                    self.relations
                        .add_turn(&mut self.jobs, turn, &batch.limits, rules);
                self.result.turn_results.push(turn_result);
            } else {
                open_limits::check_new_jobs(
                    &mut self.relations.open_counts,
                    rules,
                    batch,
                    &mut self.result,
                );
                return None;
            }
        }
    }

    /// Applies one event, and returns the job's attempt number afterwards.
    fn apply_event(&mut self, task_id: TaskId, event: &JobEvent) -> Result<u32, Refusal> {
        if let JobEvent::ExternalEvent(external_event) = event {
            return self.deliver_external_event(task_id, external_event);
        }

        if event
            .new_child()
            .is_some_and(|child| self.result.duplicates.contains(&child))
        {
            return Err(ErrorCode::IdempotencyMismatch.into());
        }

        // The worker's chunks were stored on the former database server, and may be lost. The
        // worker must repeat its call, which checks the chunks again.
        let has_failed_over = self
            .failover
            .is_some_and(|failover| failover.era > self.batch.events_era);
        if has_failed_over && event.relies_on_stored_chunks() {
            return Err(ErrorCode::StoreUnavailable.into());
        }

        if let JobEvent::Claim(worker, _) = event {
            self.check_and_count_claim(task_id, *worker)?;
            let seller = self.seller_of(worker.agent, &self.jobs[&task_id]);
            if let Some(job) = self.jobs.get_mut(&task_id)
                && job.state.active_claim().is_none()
            {
                job.state.seller = seller;
            }
        }

        self.check_rules(task_id, event)?;

        let job = self.jobs.get(&task_id).ok_or(ErrorCode::NotFound)?;
        let question = job.convert_input_request(event);
        let event = question.as_ref().unwrap_or(event);
        self.relations
            .check_limits(&self.jobs, job, event, &self.batch.limits)?;

        let job = self.jobs.get_mut(&task_id).ok_or(ErrorCode::NotFound)?;
        job.state.restart_timeouts_after_outage(self.batch.serving);
        self.relations.apply_event(job, event, self.batch)?;
        if let JobEvent::Claim(worker, _) = event
            && let Some((task, candidate)) = job.task().zip(self.candidates.get(&worker.agent))
        {
            let is_user_untrusted = has_untrusted_user(task, &candidate.agent);
            job.set_untrusted_user(is_user_untrusted);
            job.set_process(None);
        }

        self.admission.count_claim(job);
        let attempt = job.state.attempt;
        self.wake_if_event_already_arrived(task_id, event);
        Ok(attempt)
    }

    /// Checks that a worker may claim the specific task that it asked for. If so, adds the claim to
    /// the count for the worker's agent.
    fn check_and_count_claim(
        &mut self,
        task_id: TaskId,
        worker: WorkerIdentity,
    ) -> Result<(), Refusal> {
        let task = self.jobs.get(&task_id).and_then(Job::task);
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

        *self.claim_counts.entry(worker.agent).or_default() += 1;
        Ok(())
    }

    fn is_eligible(&self, worker: WorkerIdentity, task: &Task, filter: &WorkFilter) -> bool {
        let candidate = self.candidates.get(&worker.agent);
        candidate.is_some_and(|candidate| {
            candidate.may_claim(task, filter, self.batch.is_ledger_required)
        })
    }

    fn is_below_claim_limit(&self, worker: WorkerIdentity) -> bool {
        self.claim_counts.get(&worker.agent).copied().unwrap_or(0) < self.batch.claims_max
    }

    fn free_slots(&self, worker_id: u64) -> usize {
        self.free_slot_counts.get(&worker_id).copied().unwrap_or(0)
    }

    /// Returns how many rows to read in order to fill the free slots of these workers.
    fn rows_to_read(&self, scan: &LaneScan, rotation: &WorkerRotation) -> usize {
        let free_slots = rotation
            .workers
            .iter()
            .map(|worker_id| self.free_slots(*worker_id))
            .sum();
        scan.rows_to_read(free_slots)
    }

    fn can_take_job(&self, worker_id: u64, job: &Job) -> bool {
        let Some(free_worker) = self.batch.workers.get(&worker_id) else {
            return false;
        };

        self.free_slots(worker_id) > 0
            && self.is_below_claim_limit(free_worker.worker)
            && self
                .loads
                .get(&worker_key(free_worker.worker))
                .is_none_or(|load| load.can_take(job.state.suspect_limit()))
            && !job.state.excludes(free_worker.worker, self.batch.now)
            && self.suits_process(job, free_worker.filter.process(free_worker.worker.agent))
            && job
                .task()
                .is_none_or(|task| self.is_eligible(free_worker.worker, task, &free_worker.filter))
    }

    /// Marks a job to be failed if it has lost its progress and would repeat its steps. Returns whether
    /// the job was marked.
    fn stop_if_restarted(&self, job: &mut Job) -> bool {
        let Some(error) = job.task().and_then(restart_error) else {
            return false;
        };

        // Ending a task requires the lock on its stream, so a later batch ends the task.
        job.state.cancellation = Some((self.batch.now, error));
        true
    }

    /// Assigns a job to the first worker that can take it, and moves that worker to the back of the
    /// rotation. Returns the worker's id.
    fn assign(&mut self, job: &mut Job, rotation: &mut WorkerRotation) -> Option<u64> {
        let batch = self.batch;

        // Do not assign a job that has been cancelled or has passed a deadline. Such a job may have
        // to be ended, and ending a job requires the lock on its output stream. This code does not
        // hold that lock. A periodic cleanup (the sweeper) takes the lock and handles the job.
        let is_overdue = job.state.cancellation.is_some()
            || job.state.due_at().is_some_and(|at| at <= batch.now);

        // A task can be addressed to one agent. If none of that agent's workers is waiting for
        // tasks here, the agent is only notified of the task. So do not assign it, and do not let a
        // rule delay it.
        let is_only_announced = job.state.policy.has_named_provider && rotation.workers.is_empty();
        if !is_only_announced {
            self.note_named_seller(job);
        }
        // A held task that no worker matches must not move in and out of a rule's wait lane.
        let can_take = |worker_id: &u64| self.can_take_job(*worker_id, job);
        let stays_held =
            job.state.current_hold().is_some() && !rotation.workers.iter().any(can_take);
        if job.state.phase != JobPhase::Queued
            || is_overdue
            || stays_held
            || is_only_announced
            || self.move_to_wait_lane_if_limited(job)
        {
            return None;
        }

        // Two more kinds of job cannot be claimed yet. A task that was offered to an agent (a
        // handoff) must wait until the agent accepts the offer. A conversation turn can be claimed
        // only if this transaction has locked the conversation.
        let is_handoff_pending = job
            .record()
            .is_some_and(|record| record.handoff == Some(HandoffStage::Offered));
        if is_handoff_pending || self.relations.missing_conversation(job).is_some() {
            return None;
        }

        // A job that is reserved for its previous worker may go only to that worker.
        let previous_worker = self.previous_worker(job).cloned();
        let sticky_worker = previous_worker
            .as_ref()
            .filter(|worker| self.is_reserved_for(job, worker));
        let limited_sellers = self.limited_sellers(job);
        let is_suitable = |worker_id: &u64| {
            let free_worker = batch.workers.get(worker_id);
            let seller = free_worker.and_then(|free| self.seller_of(free.worker.agent, job));
            seller.is_none_or(|seller| !limited_sellers.contains(&seller))
                && sticky_worker.is_none_or(|worker| self.is_same_worker(*worker_id, worker))
                && self.can_take_job(*worker_id, job)
        };
        let index = rotation.workers.iter().position(is_suitable)?;
        if self.stop_if_restarted(job) {
            return None;
        }

        let worker_id = rotation.workers.remove(index)?;
        let chosen_worker = batch.workers.get(&worker_id)?;
        job.state.seller = self.seller_of(chosen_worker.worker.agent, job);
        job.enter_era(self.failover);
        job.apply(
            &JobEvent::Claim(chosen_worker.worker, chosen_worker.lease_ms),
            batch.now,
            batch.jitter,
        )
        .ok()?;

        if let Some(task) = job.task()
            && let Some(candidate) = self.candidates.get(&chosen_worker.worker.agent)
        {
            let is_user_untrusted = has_untrusted_user(task, &candidate.agent);
            job.set_untrusted_user(is_user_untrusted);
        }

        let replay_support = chosen_worker.filter.records.as_ref();
        job.state.version = replay_support.and_then(|reader| reader.version);
        job.set_process(chosen_worker.filter.process(chosen_worker.worker.agent));
        job.state.is_strict = chosen_worker.filter.is_strict();
        job.state.reports_stops = replay_support.map(|reader| reader.reports_stops);
        if let Some(name) = &chosen_worker.filter.name {
            job.record_worker_change(chosen_worker.worker.agent, name, previous_worker.as_ref());
            job.set_last_worker(
                chosen_worker.worker.agent,
                name,
                chosen_worker.filter.sticky_ms,
            );
        }

        self.admission.count_claim(job);
        self.result.assigned.push((worker_id, job.id));
        *self
            .claim_counts
            .entry(chosen_worker.worker.agent)
            .or_default() += 1;
        self.loads
            .entry(worker_key(chosen_worker.worker))
            .and_modify(|load| *load = load.with_job(job.state.suspect_limit()));
        self.free_slot_counts
            .entry(worker_id)
            .and_modify(|free| *free -= 1);

        rotation.assigned_bytes += job.input_bytes;
        if rotation.has_reached_byte_limit() {
            // The lane has reached its size limit for this batch, so the workers keep their free
            // slots for the next batch.
            rotation.workers.clear();
        } else if self.free_slots(worker_id) > 0 {
            rotation.workers.push_back(worker_id);
        }

        Some(worker_id)
    }

    /// Begins the batch's next scan. Returns `None` if earlier scans have filled all slots of its
    /// workers.
    pub fn begin_scan(&mut self, scan: &'a LaneScan) -> Option<ScanCursor<'a>> {
        let workers = scan
            .workers
            .iter()
            .copied()
            .filter(|worker| self.free_slots(*worker) > 0);
        let rotation = WorkerRotation {
            workers: workers.collect(),
            assigned_bytes: 0,
        };
        if rotation.workers.is_empty() {
            self.result.scan_results.push(None);
            return None;
        }

        // Read one extra row, to find out whether the lane has more jobs.
        let limit = self.rows_to_read(scan, &rotation) + 1;
        let scan_result = ScanResult {
            last_key: scan.from,
            first_unclaimed: None,
            unmatched_rows: 0,
            limited_rows: 0,
            reached_end: false,
        };

        Some(ScanCursor {
            scan,
            rotation,
            limit,
            result: scan_result,
        })
    }

    /// Returns the agents for which the number of running jobs is still needed to assign these
    /// rows. The store counts each agent's running jobs, and passes the count to
    /// [`Self::set_leased_load`].
    ///
    /// The count matters only if a row's job is suspected of crashing a worker, because a worker
    /// may run only a limited number of such jobs. For a worker with a socket, the node already
    /// knows the count, so only workers without a socket need it from the store.
    #[must_use]
    pub fn agents_with_unknown_load(
        &self,
        cursor: &ScanCursor<'_>,
        rows: &[(LaneCursor, Option<Job>)],
    ) -> Vec<AgentId> {
        let mut jobs = rows.iter().filter_map(|(_, job)| job.as_ref());
        if jobs.all(|job| job.state.suspect_limit().is_none()) {
            return Vec::new();
        }

        let workers = cursor
            .rotation
            .workers
            .iter()
            .filter_map(|id| self.batch.workers.get(id));
        let workers_without_load =
            workers.filter(|free_worker| !self.loads.contains_key(&worker_key(free_worker.worker)));
        let mut agents: Vec<AgentId> = workers_without_load
            .map(|free_worker| free_worker.worker.agent)
            .collect();
        agents.sort_unstable();
        agents.dedup();
        agents
    }

    /// Records how many jobs an agent has claimed without a socket, that is, with a lease.
    pub fn set_leased_load(&mut self, agent: AgentId, load: WorkerLoad) {
        self.loads.insert((agent, None), load);
    }

    /// Assigns the jobs that the store has read from the front of a lane. A row has no job if
    /// another transaction has locked its task.
    pub fn assign_queued(
        &mut self,
        cursor: &mut ScanCursor<'_>,
        rows: Vec<(LaneCursor, Option<Job>)>,
    ) {
        let ScanCursor {
            scan,
            rotation,
            limit,
            result: found,
        } = cursor;
        found.reached_end = rows.len() < *limit;

        for (row_key, job) in rows {
            found.last_key = row_key;
            let mut job = job.filter(|job| !self.jobs.contains_key(&job.id));
            let worker = job.as_mut().and_then(|job| self.assign(job, rotation));

            if job.as_ref().is_some_and(Job::is_blocked_by_rule) {
                found.limited_rows += 1;
            } else if worker.is_none() {
                found.first_unclaimed.get_or_insert(row_key);
                found.unmatched_rows += usize::from(!rotation.workers.is_empty());
            }

            self.jobs
                .extend(job.filter(Job::is_entry_stale).map(|job| (job.id, job)));
        }

        found.reached_end &= !rotation.has_reached_byte_limit();
        *limit = self.rows_to_read(scan, rotation);
    }

    /// Requests a later scan of the lane, starting at this position.
    pub fn scan_again(&mut self, lane: Lane, position: i64) {
        self.result.lowest_queued_positions.insert(lane, position);
    }

    /// Records the result of a scan. If the scan reached the end of its lane, the remaining workers
    /// become available for new jobs.
    pub fn end_scan(&mut self, cursor: ScanCursor<'_>) {
        self.result.scan_results.push(Some(cursor.result));
        if cursor.result.reached_end {
            self.idle_workers
                .entry(cursor.scan.lane)
                .or_default()
                .workers
                .extend(cursor.rotation.workers);
        }
    }

    /// Adds the batch's new jobs. If a worker is idle, a new task is claimed before it is first
    /// stored.
    pub fn assign_new(&mut self) {
        let mut idle_workers = std::mem::take(&mut self.idle_workers);
        let new_turns = self.jobs.extract_if(.., |_, job| job.as_created.is_some());
        let mut new_jobs: Vec<Job> = new_turns.map(|(_, job)| job).collect();
        new_jobs.extend(
            self.batch
                .new_jobs
                .iter()
                .filter(|job| self.is_accepted(job))
                .cloned(),
        );

        // A job that this batch has put back in a queue (lane) must run before that queue's new
        // jobs. So do not give new jobs to the queue's idle workers. The workers stay free, and a
        // later scan of the queue gives them the older job.
        for job in self.jobs.values().filter(|job| job.needs_position()) {
            idle_workers.remove(&job.entry_lane());
        }

        for job in &mut new_jobs {
            self.admission.rules().set_fair_tag(job);
        }

        for mut job in in_fair_order(new_jobs) {
            if job.task().is_some() {
                let rotation = idle_workers.entry(job.lane).or_default();
                self.assign(&mut job, rotation);
            }
            self.jobs.insert(job.id, job);
        }
    }

    /// Returns whether a new job should be stored. Duplicates and rejected jobs are not stored.
    ///
    /// A new child task is stored only if its parent has accepted it. Even then, the child is not
    /// stored if a later event of this batch has ended the parent. A retried child is an exception:
    /// it is also stored if its parent had already ended before the retry arrived.
    fn is_accepted(&self, job: &Job) -> bool {
        if self.result.duplicates.contains(&job.id) || self.result.rejected.contains_key(&job.id) {
            return false;
        }

        let Some(parent) = job.task().and_then(Task::parent) else {
            return true;
        };
        let Some(parent) = self.jobs.get(&parent) else {
            return false;
        };

        if parent.state.open_children.contains(&job.id) {
            return !parent.state.status().is_final();
        }

        let mut event_results = self.batch.events.iter().zip(&self.result.event_results);
        event_results.any(|((_, event), result)| {
            *event == JobEvent::AddRetriedChild(job.id) && result.is_ok()
        })
    }

    /// Summarises, for each agent, the leases that began in this batch. A lease is a claim by a
    /// worker without a socket.
    fn new_leases(&self) -> BTreeMap<AgentId, WorkerLoad> {
        let mut leases: BTreeMap<AgentId, WorkerLoad> = BTreeMap::new();
        for job in self.jobs.values() {
            if let Some(claim) = job
                .state
                .active_claim()
                .filter(|claim| claim.socket.is_none() && claim.load.claims == 0)
            {
                let load = leases.entry(claim.agent).or_default();
                *load = load.with_job(job.state.suspect_limit());
            }
        }

        leases
    }

    /// Returns the agents whose older leased jobs the store must load before [`Self::finish`].
    ///
    /// A lease is a claim by a worker without a socket. Each lease stores how many jobs its agent
    /// was running. If the worker crashes, that number decides whether the leased job is blamed for
    /// the crash. When the agent claims more jobs, the number on its older leases becomes outdated,
    /// and `finish` updates it.
    ///
    /// Loading all older leases is expensive, so they are loaded only if the new number can change
    /// which job is blamed. That is possible in two cases. Either the agent had exactly one job
    /// before this batch, or the agent has just claimed a job that is suspected of crashing a
    /// worker.
    #[must_use]
    pub fn agents_with_stale_leases(&self) -> Vec<AgentId> {
        let is_stale = |(agent, new_load): &(AgentId, WorkerLoad)| {
            let claims = self.claim_counts.get(agent);
            claims.is_some_and(|claims| {
                *claims as u32 == new_load.claims + 1 || new_load.suspects > 0
            })
        };
        self.new_leases()
            .into_iter()
            .filter(is_stale)
            .map(|(agent, _)| agent)
            .collect()
    }

    /// Records on each lease how many jobs its agent is running. When the lease expires, that
    /// number shows whether another job could have crashed the worker. The number must be stored,
    /// because no node keeps track of workers without a socket.
    fn record_loads_on_leases(&mut self) {
        for agent in self.new_leases().into_keys() {
            let Some(claims) = self.claim_counts.get(&agent) else {
                continue;
            };

            let stored_load = self.loads.get(&(agent, None)).copied().unwrap_or_default();
            let load = stored_load.peak(WorkerLoad::from_claim_count(*claims as u32));
            let claimed_jobs = self
                .jobs
                .values_mut()
                .filter(|job| job.state.active_claim().is_some());

            for claim in claimed_jobs.filter_map(|job| job.state.claim.as_mut()) {
                if claim.agent == agent && claim.socket.is_none() {
                    claim.load = claim.load.peak(load);
                }
            }
        }
    }

    /// Returns the jobs to write, the changes to the rules' counters, and the rest of the batch's
    /// result.
    #[must_use]
    pub fn finish(mut self) -> (Vec<Job>, RuleChanges, BatchResult) {
        self.give_rule_slots();
        self.record_loads_on_leases();
        self.record_workers_on_conversations();
        self.expire_obsolete_questions();

        for job in self.jobs.values_mut() {
            let conversation = job
                .conversation_if_turn()
                .and_then(|id| self.relations.conversations.get(&id));
            job.conversation_name = conversation.map(|conversation| conversation.name.clone());
            job.has_rule_budget =
                job.state.active_claim().is_some() && self.admission.has_rule_budget(job);
            job.are_rule_budgets_unspent =
                job.has_rule_budget && self.admission.has_usage_capacity(job);
        }

        self.result.conversations = self.relations.finish(&self.jobs, self.batch.now);
        (
            self.jobs.into_values().collect(),
            self.admission.finish(),
            self.result,
        )
    }
}

/// Sorts new jobs into the order that they would have in an empty queue. Jobs are grouped by
/// submitter (see `Job::fairness_group`), and the groups take turns. For example, if A submits
/// three jobs and B submits one, B's job does not wait for all three of A's. Within a group, the
/// most urgent job comes first.
fn in_fair_order(mut jobs: Vec<Job>) -> Vec<Job> {
    jobs.sort_by_cached_key(Job::priority);

    let mut job_counts: HashMap<[u8; 16], usize> = HashMap::new();
    let mut by_position = BTreeMap::new();
    for job in jobs {
        let count = job_counts.entry(job.fairness_group()).or_default();
        *count += 1;
        by_position.insert((*count, job.id), job);
    }

    by_position.into_values().collect()
}
