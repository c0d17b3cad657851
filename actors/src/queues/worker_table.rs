//! The workers on this node, and the claims that their sockets hold.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::{Batch, BatchResult, FreeWorker};
use muster_protocol::queues::matching::{Candidate, WorkFilter};
use muster_protocol::queues::planner::ScanPlanner;
use muster_protocol::tasks::lifecycle::event::{Act, Event, Reason, Socket, Worker};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::lifecycle::state::{Claim, Hold};
use muster_protocol::tasks::lifecycle::suspects::Load;
use muster_protocol::tasks::record::terms::Lane;
use tokio::sync::mpsc;

use super::caller::{Answered, Renewal};
use crate::runtime::reply::Reply;

/// What a worker wants to claim.
#[derive(Default)]
pub(super) struct Demand {
    pub slots: usize,
    pub filter: Arc<WorkFilter>,
    /// Lanes that follow from the worker's agent's record.
    pub lanes: Vec<Lane>,
    /// The names of the capabilities that `lanes` stand for.
    pub capabilities: Arc<[String]>,
    /// The lane of the tasks that name the worker's agent, or the lane of the worker's group.
    pub own_lane: Option<Lane>,
    pub lease_ms: Option<i64>,
}

pub(super) struct Registration {
    agent: AgentId,
    /// `false` for a request, which is unregistered after its first claims.
    is_socket: bool,
    sender: mpsc::Sender<WorkerEvent>,
    demand: Demand,
    held: HashSet<TaskId>,
}

impl Registration {
    pub fn new(agent: AgentId, is_socket: bool, sender: mpsc::Sender<WorkerEvent>) -> Box<Self> {
        Box::new(Self {
            agent,
            is_socket,
            sender,
            demand: Demand::default(),
            held: HashSet::new(),
        })
    }
}

pub(super) struct Capacity {
    pub capabilities: Arc<[String]>,
    pub filter: Arc<WorkFilter>,
    pub free_slots: usize,
}

/// A claim held by a local socket.
#[derive(Clone, Copy)]
pub(super) struct HeldClaim {
    pub worker: u64,
    pub agent: AgentId,
    pub attempt: u32,
    pub heard_at: Timestamp,
    /// Inactivity timeout; `None` while the task waits for input from its client.
    quiet_ms: Option<i64>,
    /// The worker has ended the claim, but that is not committed yet.
    pub is_ending: bool,
    pub input_bytes: usize,
    suspect_limit: Option<u32>,
    /// The most that its worker has held meanwhile. Claims that are lost together do not all end in
    /// one batch.
    peak: Load,
}

/// An event for a worker.
pub enum WorkerEvent {
    /// The worker has claimed this job.
    Assigned(Arc<Job>),
    /// The worker's claim on this attempt was revoked.
    Revoked(TaskId, u32, Reason),
}

#[derive(Default)]
pub(super) struct WorkerTable {
    /// The id of this node's heartbeat row in the store.
    pub holder: u64,
    /// Time of the last heartbeat.
    pub heartbeat_at: Option<Timestamp>,
    pub planner: ScanPlanner,
    workers: HashMap<u64, Box<Registration>>,
    pub held: HashMap<TaskId, HeldClaim>,
    held_by_agent: HashMap<AgentId, usize>,
    pub events: VecDeque<(TaskId, Event, Reply<Answered>)>,
    pub renewals: HashMap<TaskId, Renewal>,
    /// Whether a batch is in flight, or has ended with an unknown outcome.
    pub has_unconfirmed_batch: bool,
}

impl WorkerTable {
    pub fn new(holder: u64) -> Self {
        Self {
            holder,
            ..Self::default()
        }
    }

    fn push_event(&mut self, task: TaskId, event: Event) {
        self.events.push_back((task, event, Reply::NOBODY));
    }

    pub fn register(&mut self, worker: u64, registration: Box<Registration>) {
        self.workers.insert(worker, registration);
    }

    pub fn ready(&mut self, worker: u64, demand: Demand) {
        let Some(registration) = self.workers.get_mut(&worker) else {
            return;
        };

        self.planner.register(
            worker,
            demand
                .lanes
                .iter()
                .copied()
                .chain(demand.own_lane)
                .collect(),
        );
        registration.demand = demand;
        self.count_free(worker);
    }

    pub fn refresh(&mut self, candidates: &[Candidate]) {
        let candidates: HashMap<_, _> = candidates
            .iter()
            .map(|candidate| (candidate.agent.id, candidate))
            .collect();
        let changed = self
            .workers
            .iter_mut()
            .filter_map(|(worker, registration)| {
                let candidate = candidates.get(&registration.agent)?;
                let lanes = candidate.lanes(&registration.demand.filter);
                let capabilities = candidate
                    .capabilities(&registration.demand.filter)
                    .cloned()
                    .collect();

                (lanes != registration.demand.lanes).then(|| {
                    (
                        *worker,
                        Demand {
                            lanes,
                            capabilities,
                            ..std::mem::take(&mut registration.demand)
                        },
                    )
                })
            });

        for (worker, demand) in changed.collect::<Vec<_>>() {
            self.ready(worker, demand);
        }
    }

    pub fn agents(&self) -> HashSet<AgentId> {
        self.workers
            .values()
            .map(|registration| registration.agent)
            .collect()
    }

    /// The capabilities and free slots of each worker that these agents have, unless it takes no
    /// work.
    pub fn capacities(&self, is_wanted: impl Fn(AgentId) -> bool) -> Vec<Capacity> {
        let wanted = self.workers.iter().filter(|(_, registration)| {
            registration.demand.slots > 0 && is_wanted(registration.agent)
        });
        wanted
            .map(|(worker, registration)| {
                let Demand {
                    capabilities,
                    filter,
                    ..
                } = &registration.demand;
                Capacity {
                    capabilities: capabilities.clone(),
                    filter: filter.clone(),
                    free_slots: self.planner.free(*worker),
                }
            })
            .collect()
    }

    pub fn claims_of(&self, worker: u64) -> Vec<(TaskId, u32)> {
        let tasks = self
            .workers
            .get(&worker)
            .into_iter()
            .flat_map(|registration| &registration.held);
        tasks
            .filter_map(|task| Some((*task, self.held.get(task)?.attempt)))
            .collect()
    }

    /// Unregisters a worker. It may reconnect and resume its claims before `until`.
    pub fn unregister(&mut self, worker: u64, until: Timestamp) {
        self.planner.unregister(worker);
        for task in self
            .workers
            .remove(&worker)
            .into_iter()
            .flat_map(|registration| registration.held)
        {
            if let Some(held) = self.forget(task) {
                let HeldClaim {
                    heard_at,
                    peak: load,
                    ..
                } = held;
                self.push_event(
                    task,
                    Event::SocketLost {
                        socket: worker,
                        heard_at,
                        until,
                        load,
                    },
                );
            }
        }
    }

    /// Ends the requests whose wait is over, if there is no work for them or the store cannot say.
    pub fn end_waits(&mut self, has_store_failed: bool, now: Timestamp) {
        let is_done = |worker: &u64| has_store_failed || self.planner.has_nothing_for(*worker);
        let done: Vec<u64> = self.planner.finishing().filter(is_done).collect();
        for worker in done {
            self.unregister(worker, now);
        }
    }

    pub fn note_refusal(&mut self, worker: u64, why: &str) {
        let Some(agent) = self
            .workers
            .get(&worker)
            .map(|registration| registration.agent)
        else {
            return;
        };
        for (task, _) in self.claims_of(worker) {
            self.push_event(task, Event::Refused(agent, why.to_owned()));
        }
    }

    fn load(&self, registration: &Registration) -> Load {
        let held = registration
            .held
            .iter()
            .filter_map(|task| self.held.get(task));
        Load::of(
            held.filter(|held| !held.is_ending)
                .map(|held| held.suspect_limit),
        )
    }

    fn note_peak(&mut self, worker: u64) {
        let Some(registration) = self.workers.get(&worker) else {
            return;
        };
        let load = self.load(registration);
        for task in &registration.held {
            self.held
                .entry(*task)
                .and_modify(|held| held.peak = held.peak.peak(load));
        }
    }

    fn count_free(&mut self, worker: u64) {
        let Some(registration) = self.workers.get(&worker) else {
            return;
        };
        let busy = self.load(registration).claims as usize;
        self.planner
            .set_free(worker, registration.demand.slots.saturating_sub(busy));
    }

    fn forget(&mut self, task: TaskId) -> Option<HeldClaim> {
        let held = self.held.remove(&task)?;
        self.workers
            .entry(held.worker)
            .and_modify(|registration| _ = registration.held.remove(&task));
        let left = self
            .held_by_agent
            .remove(&held.agent)
            .filter(|count| *count > 1);
        self.held_by_agent
            .extend(left.map(|count| (held.agent, count - 1)));
        self.count_free(held.worker);
        if held.suspect_limit.is_some() {
            self.planner.rescan(held.worker);
        }
        Some(held)
    }

    /// Queues a check with the store that a local claim is still valid.
    pub fn confirm(&mut self, task: TaskId) {
        if let Some(held) = self.held.get(&task) {
            self.push_event(
                task,
                Event::Confirm(
                    Socket {
                        holder: self.holder,
                        id: held.worker,
                    },
                    held.heard_at,
                ),
            );
        }
    }

    pub fn confirm_all(&mut self) {
        self.events
            .retain(|(_, event, _)| !matches!(event, Event::Confirm(..)));
        self.renewals.clear();
        self.held
            .keys()
            .copied()
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|task| self.confirm(task));
    }

    pub fn confirm_silent(&mut self, now: Timestamp, serving_since: Timestamp) {
        let is_silent = |held: &HeldClaim| {
            held.quiet_ms
                .is_some_and(|ms| held.heard_at.max(serving_since).plus_ms(ms) <= now)
        };
        let silent: Vec<TaskId> = self
            .held
            .iter()
            .filter(|(_, held)| is_silent(held))
            .map(|(task, _)| *task)
            .collect();
        silent.into_iter().for_each(|task| self.confirm(task));
    }

    /// Switches to a new holder id after a transaction with an unknown outcome. Claims that this
    /// node does not confirm stay with the dead holder and are recovered.
    pub fn replace_holder(&mut self, holder: u64) {
        self.holder = holder;
        self.heartbeat_at = None;
        self.held
            .values_mut()
            .for_each(|held| held.is_ending = false);
        self.workers
            .keys()
            .copied()
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|worker| self.count_free(worker));
        self.confirm_all();
    }

    /// Adds an event to a batch. The slot of a claim that it ends is filled in the same
    /// transaction.
    pub fn add_event(&mut self, batch: &mut Batch, task: TaskId, mut event: Event) {
        if let Event::Claim(
            Worker {
                socket: Some(socket),
                ..
            },
            _,
        )
        | Event::Call(
            Worker {
                socket: Some(socket),
                ..
            },
            ..,
        ) = &mut event
        {
            socket.holder = self.holder;
        }

        if let (Event::Call(worker, attempt, act), Some(held)) =
            (&mut event, self.held.get_mut(&task))
            && act.ends_claim()
            && worker.socket.is_some_and(|socket| socket.id == held.worker)
            && attempt.is_none_or(|attempt| attempt == held.attempt)
        {
            if let Act::Interrupt(load) = act {
                *load = held.peak;
            }
            held.is_ending = true;
            let worker = held.worker;
            self.count_free(worker);
        }

        batch.events.push((task, event));
    }

    /// Adds to a batch the workers with free slots: to scan their lanes, or to take its new tasks.
    pub fn add_free_workers(&mut self, batch: &mut Batch) {
        batch.scans = self.planner.plan();
        let mut new_tasks: HashMap<Lane, usize> = HashMap::new();
        for job in batch.additions().filter(|job| job.needs_position()) {
            *new_tasks.entry(job.lane).or_default() += 1;
        }

        for (lane, count) in new_tasks {
            batch
                .idle
                .insert(lane, self.planner.idle_workers(lane, count));
            batch.floors.insert(lane, self.planner.floor(lane));
        }

        for id in batch
            .scans
            .iter()
            .flat_map(|scan| &scan.workers)
            .chain(batch.idle.values().flatten())
        {
            let Some(registration) = self.workers.get(id) else {
                continue;
            };

            let agent = registration.agent;
            let socket = registration.is_socket.then_some(Socket {
                holder: self.holder,
                id: *id,
            });
            let worker = FreeWorker {
                worker: Worker { agent, socket },
                lease_ms: registration.demand.lease_ms,
                filter: registration.demand.filter.clone(),
                free: self.planner.free(*id),
                load: self.load(registration),
            };

            batch.workers.insert(*id, worker);
            batch
                .claims
                .insert(agent, self.held_by_agent.get(&agent).copied().unwrap_or(0));
        }

        for free in batch
            .workers
            .values()
            .filter(|free| free.worker.socket.is_none())
        {
            batch.claims.remove(&free.worker.agent);
        }
    }

    /// Records the claims that a batch has begun or ended. Returns what the workers are to be
    /// notified of.
    pub fn record_claims(
        &mut self,
        batch: &Batch,
        result: &BatchResult,
        grace_until: Timestamp,
    ) -> Vec<(u64, WorkerEvent)> {
        let mut events = Vec::new();
        for (task, _) in &batch.events {
            match result.jobs.get(task) {
                Some(job) => events.extend(self.reconcile(job, grace_until)),
                None => _ = self.forget(*task),
            }
        }

        // A descendant's questions stop the inactivity timer of a task that no event names, and
        // answers start it again.
        for job in result
            .jobs
            .values()
            .filter(|job| job.record().is_some_and(|record| record.links.has_children))
        {
            if self.held.contains_key(&job.id) {
                events.extend(self.reconcile(job, grace_until));
            }
        }

        for (worker, task) in &result.assigned {
            let Some(job) = result.jobs.get(task) else {
                continue;
            };
            events.extend(self.reconcile(job, grace_until));
            events.push((*worker, WorkerEvent::Assigned(job.clone())));
        }

        events
    }

    /// Ends the requests that have their claims, and records what the scans found.
    pub fn finish_batch(&mut self, batch: &Batch, result: &BatchResult, grace_until: Timestamp) {
        for (id, _) in &result.assigned {
            if batch
                .workers
                .get(id)
                .is_some_and(|free| free.worker.socket.is_none())
            {
                self.unregister(*id, grace_until);
            }
        }

        for (scan, found) in batch.scans.iter().zip(&result.scanned) {
            if let Some(found) = found {
                self.planner.scanned(scan, *found);
            }
        }
        self.has_unconfirmed_batch = false;
    }

    /// Updates the table from a job's stored state. Returns the revocation to send to a worker, if
    /// any.
    fn reconcile(&mut self, job: &Job, grace_until: Timestamp) -> Option<(u64, WorkerEvent)> {
        let claim = job.work.held();
        let attempt = job.work.attempt;
        let socket = claim.and_then(|claim| claim.socket);
        let is_here = claim.is_some_and(|claim| claim.hold == Hold::Socket(self.holder));
        let quiet_ms = (!job.work.waits_for_input()).then_some(job.work.policy.quiet_ms);
        if !job.effects.is_empty() {
            self.renewals.remove(&job.id);
        }

        if let (Some(held), Some(claim)) = (self.held.get_mut(&job.id), claim)
            && (Some(held.worker), held.attempt) == (socket, attempt)
        {
            held.heard_at = held.heard_at.max(claim.heard_at);
            held.quiet_ms = quiet_ms;

            // The call that was to end the claim has been refused.
            if std::mem::take(&mut held.is_ending) {
                let worker = held.worker;
                self.count_free(worker);
            }

            if !is_here {
                self.confirm(job.id);
            }
            return None;
        }

        let before = self.forget(job.id);
        if let (Some(claim), Some(worker), true) = (claim, socket, is_here) {
            let Claim {
                agent, heard_at, ..
            } = claim;
            if let Some(registration) = self.workers.get_mut(&worker) {
                registration.held.insert(job.id);
                let held = HeldClaim {
                    input_bytes: job.input_bytes,
                    worker,
                    agent,
                    attempt,
                    heard_at,
                    quiet_ms,
                    is_ending: false,
                    suspect_limit: job.work.suspect_limit(),
                    peak: Load::default(),
                };

                self.held.insert(job.id, held);
                self.note_peak(worker);
                *self.held_by_agent.entry(agent).or_default() += 1;
                self.count_free(worker);
            } else {
                let load = Load::default();
                self.push_event(
                    job.id,
                    Event::SocketLost {
                        socket: worker,
                        heard_at,
                        until: grace_until,
                        load,
                    },
                );
            }
        }

        let before = before.filter(|before| !before.is_ending)?;
        Some((
            before.worker,
            WorkerEvent::Revoked(job.id, before.attempt, job.why_revoked(before.attempt)?),
        ))
    }

    /// Sends a worker an event. If its channel is full or closed, zeroes its slots and releases the
    /// new claim.
    pub fn notify(&mut self, worker: u64, event: WorkerEvent) {
        let Some(registration) = self.workers.get_mut(&worker) else {
            return;
        };
        let Err(refused) = registration.sender.try_send(event) else {
            return;
        };

        registration.demand.slots = 0;
        if let WorkerEvent::Assigned(job) = refused.into_inner() {
            self.push_event(job.id, Event::Undelivered(job.work.attempt));
        }
        self.count_free(worker);
    }
}
