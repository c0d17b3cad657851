//! Tracks the workers on this node, and the tasks that their sockets have claimed. A worker is
//! either a socket or one HTTP request that waits for tasks.
//!
//! The store is the source of truth for claims. This table is updated after each batch.
//!
//! Each stored claim includes this node's holder id, so that other nodes can recover the claim if
//! this node dies.
//!
//! A worker's *load* counts its claims, and those among them that are *suspect* because their job
//! may have crashed an earlier worker.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use muster_platform::reply::Reply;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::{Batch, BatchResult, FreeWorker};
use muster_protocol::queues::matching::{CandidateAgent, WorkFilter};
use muster_protocol::queues::planner::ScanPlanner;
use muster_protocol::tasks::lifecycle::event::{
    ClaimEndReason, JobEvent, WorkerAction, WorkerIdentity, WorkerSocket,
};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::lifecycle::state::{ClaimLiveness, JobClaim};
use muster_protocol::tasks::lifecycle::suspects::WorkerLoad;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::queue_record::Lane;
use tokio::sync::mpsc;

use super::caller::{AppliedEvent, StoredRenewal};

/// Describes which jobs a worker wants to claim, and how many at once.
#[derive(Default)]
pub(super) struct WorkerDemand {
    pub slots: usize,
    pub filter: Arc<WorkFilter>,
    /// The lanes that the worker's agent may claim from.
    pub lanes: Vec<Lane>,
    /// The names of the capabilities of those lanes.
    pub capabilities: Arc<[String]>,
    /// The lane of the tasks that are addressed to the worker's agent. For a realtime subscriber,
    /// this is the lane of its consumer group.
    pub private_lane: Option<Lane>,
    pub lease_ms: Option<i64>,
}

pub(super) struct WorkerRegistration {
    agent: AgentId,
    /// `false` for an HTTP request, which is unregistered as soon as it has claimed jobs.
    is_socket: bool,
    sender: mpsc::Sender<WorkerEvent>,
    demand: WorkerDemand,
    claimed_tasks: HashSet<TaskId>,
}

impl WorkerRegistration {
    pub fn new(agent: AgentId, is_socket: bool, sender: mpsc::Sender<WorkerEvent>) -> Box<Self> {
        Box::new(Self {
            agent,
            is_socket,
            sender,
            demand: WorkerDemand::default(),
            claimed_tasks: HashSet::new(),
        })
    }
}

pub(super) struct WorkerCapacity {
    pub agent: AgentId,
    pub capabilities: Arc<[String]>,
    pub filter: Arc<WorkFilter>,
    pub free_slots: usize,
}

/// A claim that a socket on this node holds.
#[derive(Clone, Copy)]
pub(super) struct LocalClaim {
    pub worker_id: u64,
    pub agent: AgentId,
    pub attempt: u32,
    pub last_seen_at: Timestamp,
    /// The inactivity timeout, or `None` while the task waits for input from its client.
    inactivity_ms: Option<i64>,
    /// Whether the worker has asked to end the claim, in a batch that has not committed yet.
    pub is_ending: bool,
    pub input_bytes: usize,
    /// Whether the task's audience shows that the worker has the same owner as the task's client.
    pub is_own_worker: bool,
    /// Set if the job may have crashed an earlier worker. The value limits how many such jobs one
    /// worker may run at once.
    suspect_limit: Option<u32>,
    /// The highest number of jobs that the worker has run at once during this claim. If the worker
    /// crashes, this shows whether the job ran alone, or whether another job could have caused the
    /// crash.
    ///
    /// The worker's current number of jobs cannot be used for that. After a crash, the worker's
    /// claims may be ended in separate transactions, so the last job would appear to have run
    /// alone.
    peak_load: WorkerLoad,
}

/// An event for a worker.
pub enum WorkerEvent {
    /// The worker has claimed this job.
    Assigned(Arc<Job>),
    /// The worker's claim on this attempt of the task was revoked.
    Revoked(TaskId, u32, ClaimEndReason),
}

#[derive(Default)]
pub(super) struct WorkerTable {
    /// The id of this node's heartbeat row in the store.
    pub holder_id: u64,
    /// Time of the last heartbeat.
    pub heartbeat_at: Option<Timestamp>,
    pub planner: ScanPlanner,
    workers: HashMap<u64, Box<WorkerRegistration>>,
    pub claims: HashMap<TaskId, LocalClaim>,
    claim_counts: HashMap<AgentId, usize>,
    /// The events that wait for the next batch.
    pub pending_events: VecDeque<(TaskId, JobEvent, Reply<AppliedEvent>)>,
    pub renewals: HashMap<TaskId, StoredRenewal>,
    /// Whether a batch is in flight, or has ended with an unknown outcome.
    pub has_unconfirmed_batch: bool,
    /// The database's era when the last batch was built. The *era* is a number that changes with
    /// each failover.
    pub era: u64,
}

impl WorkerTable {
    pub fn new(holder: u64) -> Self {
        Self {
            holder_id: holder,
            ..Self::default()
        }
    }

    fn push_event(&mut self, task_id: TaskId, event: JobEvent) {
        self.pending_events
            .push_back((task_id, event, Reply::NOBODY));
    }

    pub fn register(&mut self, worker_id: u64, registration: Box<WorkerRegistration>) {
        self.workers.insert(worker_id, registration);
    }

    pub fn set_demand(&mut self, worker_id: u64, demand: WorkerDemand) {
        let Some(registration) = self.workers.get_mut(&worker_id) else {
            return;
        };

        let lanes = demand
            .lanes
            .iter()
            .copied()
            .chain(demand.private_lane)
            .collect();
        self.planner.register(worker_id, lanes);
        registration.demand = demand;
        self.update_free_slots(worker_id);
    }

    /// Recomputes the lanes of these agents' workers.
    pub fn refresh_agents(&mut self, candidates: &[CandidateAgent]) {
        let candidates: HashMap<_, _> = candidates
            .iter()
            .map(|candidate| (candidate.agent.id, candidate))
            .collect();

        let mut changed_demands = Vec::new();
        for (worker_id, registration) in &mut self.workers {
            let Some(candidate) = candidates.get(&registration.agent) else {
                continue;
            };

            let lanes = candidate.lanes(&registration.demand.filter);
            if lanes == registration.demand.lanes {
                continue;
            }

            let capabilities = candidate
                .capabilities(&registration.demand.filter)
                .cloned()
                .collect();
            let demand = WorkerDemand {
                lanes,
                capabilities,
                ..std::mem::take(&mut registration.demand)
            };
            changed_demands.push((*worker_id, demand));
        }

        for (worker_id, demand) in changed_demands {
            self.set_demand(worker_id, demand);
        }
    }

    pub fn agents(&self) -> HashSet<AgentId> {
        self.workers
            .values()
            .map(|registration| registration.agent)
            .collect()
    }

    /// Returns the capabilities and free slots of each worker of the matching agents. Workers with
    /// zero slots are left out.
    pub fn capacities(&self, includes_agent: impl Fn(AgentId) -> bool) -> Vec<WorkerCapacity> {
        let matching_workers = self.workers.iter().filter(|(_, registration)| {
            registration.demand.slots > 0 && includes_agent(registration.agent)
        });
        matching_workers
            .map(|(worker_id, registration)| {
                let WorkerDemand {
                    capabilities,
                    filter,
                    ..
                } = &registration.demand;
                WorkerCapacity {
                    agent: registration.agent,
                    capabilities: capabilities.clone(),
                    filter: filter.clone(),
                    free_slots: self.planner.free_slots(*worker_id),
                }
            })
            .collect()
    }

    /// Returns the task id and the attempt number of each of a worker's claims.
    pub fn claims_of(&self, worker_id: u64) -> Vec<(TaskId, u32)> {
        let tasks = self
            .workers
            .get(&worker_id)
            .into_iter()
            .flat_map(|registration| &registration.claimed_tasks);
        tasks
            .filter_map(|task_id| Some((*task_id, self.claims.get(task_id)?.attempt)))
            .collect()
    }

    /// Unregisters a worker. The worker may reconnect and resume its claims until `grace_until`.
    pub fn unregister(&mut self, worker_id: u64, grace_until: Timestamp) {
        self.planner.unregister(worker_id);
        for task_id in self
            .workers
            .remove(&worker_id)
            .into_iter()
            .flat_map(|registration| registration.claimed_tasks)
        {
            if let Some(claim) = self.remove_claim(task_id) {
                let event = JobEvent::SocketLost {
                    socket: worker_id,
                    last_seen_at: claim.last_seen_at,
                    until: grace_until,
                    load: claim.peak_load,
                };
                self.push_event(task_id, event);
            }
        }
    }

    /// Ends the long-poll requests whose wait time is over. If there may still be a job for a
    /// request, that request stays open. After a store failure, it is ended anyway.
    pub fn end_expired_requests(&mut self, has_store_failed: bool, now: Timestamp) {
        let is_done =
            |worker_id: &u64| has_store_failed || self.planner.has_no_jobs_for(*worker_id);
        let finished_workers: Vec<u64> = self.planner.finishing().filter(is_done).collect();
        for worker_id in finished_workers {
            self.unregister(worker_id, now);
        }
    }

    pub fn record_rejection(&mut self, worker_id: u64, reason: &str) {
        let Some(agent) = self
            .workers
            .get(&worker_id)
            .map(|registration| registration.agent)
        else {
            return;
        };

        for (task_id, _) in self.claims_of(worker_id) {
            self.push_event(task_id, JobEvent::OutputRejected(agent, reason.to_owned()));
        }
    }

    fn load(&self, registration: &WorkerRegistration) -> WorkerLoad {
        let claims = registration
            .claimed_tasks
            .iter()
            .filter_map(|task_id| self.claims.get(task_id));
        WorkerLoad::from_suspect_limits(
            claims
                .filter(|claim| !claim.is_ending)
                .map(|claim| claim.suspect_limit),
        )
    }

    fn update_peak_load(&mut self, worker_id: u64) {
        let Some(registration) = self.workers.get(&worker_id) else {
            return;
        };

        let load = self.load(registration);
        for task_id in &registration.claimed_tasks {
            self.claims
                .entry(*task_id)
                .and_modify(|claim| claim.peak_load = claim.peak_load.peak(load));
        }
    }

    fn update_free_slots(&mut self, worker_id: u64) {
        let Some(registration) = self.workers.get(&worker_id) else {
            return;
        };
        let busy_slots = self.load(registration).claims as usize;
        self.planner.set_free_slots(
            worker_id,
            registration.demand.slots.saturating_sub(busy_slots),
        );
    }

    fn remove_claim(&mut self, task_id: TaskId) -> Option<LocalClaim> {
        let claim = self.claims.remove(&task_id)?;
        self.workers
            .entry(claim.worker_id)
            .and_modify(|registration| _ = registration.claimed_tasks.remove(&task_id));

        if let Some(count) = self.claim_counts.remove(&claim.agent)
            && count > 1
        {
            self.claim_counts.insert(claim.agent, count - 1);
        }

        self.update_free_slots(claim.worker_id);

        // A worker may run only a limited number of jobs that are suspected of crashing workers.
        // One such job has just ended, so look again for suspect jobs that the worker had to skip.
        if claim.suspect_limit.is_some() {
            self.planner.rescan(claim.worker_id);
        }
        Some(claim)
    }

    /// Queues an event that checks with the store whether a local claim is still valid.
    pub fn confirm_claim(&mut self, task_id: TaskId) {
        if let Some(claim) = self.claims.get(&task_id) {
            let socket = WorkerSocket {
                node_id: self.holder_id,
                id: claim.worker_id,
            };
            self.push_event(task_id, JobEvent::SocketAlive(socket, claim.last_seen_at));
        }
    }

    pub fn confirm_all_claims(&mut self) {
        self.pending_events
            .retain(|(_, event, _)| !matches!(event, JobEvent::SocketAlive(..)));
        self.renewals.clear();

        let task_ids: Vec<TaskId> = self.claims.keys().copied().collect();
        for task_id in task_ids {
            self.confirm_claim(task_id);
        }
    }

    /// Checks the claims whose inactivity timeout has passed. Silence before `serving_since` does
    /// not count, because this node was unreachable then.
    pub fn confirm_silent_claims(&mut self, now: Timestamp, serving_since: Timestamp) {
        let is_silent = |claim: &LocalClaim| {
            claim
                .inactivity_ms
                .is_some_and(|ms| claim.last_seen_at.max(serving_since).plus_ms(ms) <= now)
        };
        let silent_task_ids: Vec<TaskId> = self
            .claims
            .iter()
            .filter(|(_, claim)| is_silent(claim))
            .map(|(task_id, _)| *task_id)
            .collect();

        for task_id in silent_task_ids {
            self.confirm_claim(task_id);
        }
    }

    /// Switches to a new heartbeat row (holder id) after a transaction whose outcome is unknown.
    /// The claims that this node knows about are confirmed under the new id. Claims that the
    /// transaction may have created keep the old id, and are later recovered like the claims of a
    /// dead node.
    pub fn replace_holder(&mut self, holder: u64) {
        self.holder_id = holder;
        self.heartbeat_at = None;

        for claim in self.claims.values_mut() {
            claim.is_ending = false;
        }

        let worker_ids: Vec<u64> = self.workers.keys().copied().collect();
        for worker_id in worker_ids {
            self.update_free_slots(worker_id);
        }

        self.confirm_all_claims();
    }

    /// Refuses the waiting calls that need the worker's output chunks to be stored. Those chunks
    /// were found in the store before a database failover, but the failover may have lost them. The
    /// workers must therefore repeat these calls.
    pub fn refuse_calls_that_rely_on_chunks(&mut self) {
        for (task_id, event, reply) in std::mem::take(&mut self.pending_events) {
            if event.relies_on_stored_chunks() {
                reply.send(Err(ErrorCode::StoreUnavailable.into()));
            } else {
                self.pending_events.push_back((task_id, event, reply));
            }
        }
    }

    /// Adds an event to a batch. If the event ends a claim, the worker's slot counts as free at
    /// once, so that the same transaction can assign the next job.
    pub fn add_event(&mut self, batch: &mut Batch, task_id: TaskId, mut event: JobEvent) {
        if let JobEvent::Claim(caller, _) | JobEvent::WorkerCall(caller, ..) = &mut event
            && let Some(socket) = &mut caller.socket
        {
            socket.node_id = self.holder_id;
        }

        if let JobEvent::WorkerCall(caller, attempt, action) = &mut event
            && let Some(claim) = self.claims.get_mut(&task_id)
            && action.ends_claim()
            && caller
                .socket
                .is_some_and(|socket| socket.id == claim.worker_id)
            && attempt.is_none_or(|attempt| attempt == claim.attempt)
        {
            // `HostLost` means that the worker ran the job in a separate process (a host), and that
            // the process has died. Treat this like a crash of the worker, and report how many jobs
            // the worker was running.
            if let WorkerAction::HostLost(load) = action {
                *load = claim.peak_load;
            }
            claim.is_ending = true;
            let worker_id = claim.worker_id;
            self.update_free_slots(worker_id);
        }

        batch.events.push((task_id, event));
    }

    /// Adds the workers that have free slots to a batch. The batch can then assign jobs to them,
    /// both from its scans and from its own new tasks.
    pub fn add_free_workers(&mut self, batch: &mut Batch) {
        let mut new_task_counts: HashMap<Lane, usize> = HashMap::new();
        for job in batch.added_jobs().filter(|job| job.needs_position()) {
            *new_task_counts.entry(job.lane).or_default() += 1;
        }

        for (lane, count) in new_task_counts {
            batch
                .idle_workers
                .insert(lane, self.planner.idle_workers(lane, count));
            batch
                .min_positions
                .insert(lane, self.planner.min_position(lane));
        }

        for id in batch
            .scans
            .iter()
            .flat_map(|scan| &scan.workers)
            .chain(batch.idle_workers.values().flatten())
        {
            let Some(registration) = self.workers.get(id) else {
                continue;
            };

            let agent = registration.agent;
            let socket = registration.is_socket.then_some(WorkerSocket {
                node_id: self.holder_id,
                id: *id,
            });
            let free_worker = FreeWorker {
                worker: WorkerIdentity { agent, socket },
                lease_ms: registration.demand.lease_ms,
                filter: registration.demand.filter.clone(),
                free_slots: self.planner.free_slots(*id),
                load: self.load(registration),
            };

            batch.workers.insert(*id, free_worker);
            batch
                .claim_counts
                .insert(agent, self.claim_counts.get(&agent).copied().unwrap_or(0));
        }

        // This table does not track claims that were made over HTTP. If an agent claims over HTTP,
        // the table's count of its claims may be too low. Remove that count from the batch, so that
        // the store counts the claims itself.
        for free in batch
            .workers
            .values()
            .filter(|free| free.worker.socket.is_none())
        {
            batch.claim_counts.remove(&free.worker.agent);
        }
    }

    /// Records the claims that a batch has begun or ended. Returns the events to send, each with
    /// its worker's id.
    pub fn record_claims(
        &mut self,
        batch: &Batch,
        result: &BatchResult,
        grace_until: Timestamp,
    ) -> Vec<(u64, WorkerEvent)> {
        let mut events = Vec::new();
        for (task_id, event) in &batch.events {
            if let Some(job) = result.jobs.get(task_id) {
                events.extend(self.reconcile(job, grace_until));
                continue;
            }

            // The task is gone, for example because a database failover has lost the commit that
            // created it. Revoke the claim, unless the event is the worker's own call. In that
            // case, the reply tells the worker.
            if let Some(claim) = self.remove_claim(*task_id)
                && !matches!(event, JobEvent::WorkerCall(..))
            {
                let reason = ClaimEndReason::Released;
                let revocation = WorkerEvent::Revoked(*task_id, claim.attempt, reason);
                events.push((claim.worker_id, revocation));
            }
        }

        // Also refresh the claims of parent tasks, which can change without an event of their own.
        // A parent's inactivity timer stops while one of its descendants has an open question, and
        // restarts when the question is answered.
        for job in result
            .jobs
            .values()
            .filter(|job| job.record().is_some_and(|record| record.links.has_children))
        {
            if self.claims.contains_key(&job.id) {
                events.extend(self.reconcile(job, grace_until));
            }
        }

        for (worker_id, task_id) in &result.assigned {
            let Some(job) = result.jobs.get(task_id) else {
                continue;
            };
            events.extend(self.reconcile(job, grace_until));
            events.push((*worker_id, WorkerEvent::Assigned(job.clone())));
        }

        events
    }

    /// Unregisters the HTTP requests that have claimed jobs, and passes the results of the batch's
    /// scans to the planner.
    pub fn finish_batch(&mut self, batch: &Batch, result: &BatchResult, grace_until: Timestamp) {
        for (id, _) in &result.assigned {
            if batch
                .workers
                .get(id)
                .is_some_and(|free_worker| free_worker.worker.socket.is_none())
            {
                self.unregister(*id, grace_until);
            }
        }

        for (scan, scan_result) in batch.scans.iter().zip(&result.scan_results) {
            if let Some(scan_result) = scan_result {
                self.planner.record_scan(scan, *scan_result);
            }
        }

        self.has_unconfirmed_batch = false;
    }

    /// Updates the table from a job's stored state. If a local worker has lost its claim, returns
    /// the revocation to send to that worker.
    fn reconcile(&mut self, job: &Job, grace_until: Timestamp) -> Option<(u64, WorkerEvent)> {
        let stored_claim = job.state.active_claim();
        let attempt = job.state.attempt;
        let socket_id = stored_claim.and_then(|stored_claim| stored_claim.socket);
        let is_on_this_node = stored_claim.is_some_and(|stored_claim| {
            stored_claim.liveness == ClaimLiveness::Socket(self.holder_id)
        });
        let inactivity_ms = (!job.state.waits_for_input()).then_some(job.state.policy.quiet_ms);
        if !job.effects.is_empty() {
            self.renewals.remove(&job.id);
        }

        // The table already knows this claim, so only its timers are updated.
        if let Some(local_claim) = self.claims.get_mut(&job.id)
            && let Some(stored_claim) = stored_claim
            && socket_id == Some(local_claim.worker_id)
            && attempt == local_claim.attempt
        {
            local_claim.last_seen_at = local_claim.last_seen_at.max(stored_claim.last_seen_at);
            local_claim.inactivity_ms = inactivity_ms;

            // The claim still exists, so any request to end it must have been rejected. The claim
            // occupies its slot again.
            if std::mem::take(&mut local_claim.is_ending) {
                let worker_id = local_claim.worker_id;
                self.update_free_slots(worker_id);
            }

            if !is_on_this_node {
                self.confirm_claim(job.id);
            }
            return None;
        }

        let previous_claim = self.remove_claim(job.id);
        if is_on_this_node
            && let Some(stored_claim) = stored_claim
            && let Some(worker_id) = socket_id
        {
            let JobClaim {
                agent,
                last_seen_at,
                ..
            } = stored_claim;
            if let Some(registration) = self.workers.get_mut(&worker_id) {
                registration.claimed_tasks.insert(job.id);
                let local_claim = LocalClaim {
                    input_bytes: job.input_bytes,
                    is_own_worker: job.task().is_some_and(Task::is_for_own_workers),
                    worker_id,
                    agent,
                    attempt,
                    last_seen_at,
                    inactivity_ms,
                    is_ending: false,
                    suspect_limit: job.state.suspect_limit(),
                    peak_load: WorkerLoad::default(),
                };

                self.claims.insert(job.id, local_claim);
                self.update_peak_load(worker_id);
                *self.claim_counts.entry(agent).or_default() += 1;
                self.update_free_slots(worker_id);
            } else {
                // The worker has disconnected while the batch was running.
                let load = WorkerLoad::default();
                self.push_event(
                    job.id,
                    JobEvent::SocketLost {
                        socket: worker_id,
                        last_seen_at,
                        until: grace_until,
                        load,
                    },
                );
            }
        }

        let previous_claim = previous_claim.filter(|previous_claim| !previous_claim.is_ending)?;
        let reason = job.revocation_reason(previous_claim.attempt)?;
        Some((
            previous_claim.worker_id,
            WorkerEvent::Revoked(job.id, previous_claim.attempt, reason),
        ))
    }

    /// Sends an event to a worker. If the worker's channel is full or closed, the worker gets no
    /// more jobs, and an undelivered claim is released.
    pub fn notify(&mut self, worker_id: u64, event: WorkerEvent) {
        let Some(registration) = self.workers.get_mut(&worker_id) else {
            return;
        };
        let Err(send_error) = registration.sender.try_send(event) else {
            return;
        };

        registration.demand.slots = 0;
        if let WorkerEvent::Assigned(job) = send_error.into_inner() {
            self.push_event(job.id, JobEvent::Undelivered(job.state.attempt));
        }
        self.update_free_slots(worker_id);
    }
}
