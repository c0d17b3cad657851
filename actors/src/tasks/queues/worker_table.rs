//! The workers on this node, and the claims that their sockets hold.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::queues::Lane;
use muster_protocol::tasks::queues::board::Board;
use muster_protocol::tasks::queues::event::{Act, Event, Socket, Worker};
use muster_protocol::tasks::queues::job::Job;
use muster_protocol::tasks::queues::matching::{Candidate, WorkFilter};
use muster_protocol::tasks::queues::state::Hold;
use muster_protocol::tasks::queues::suspects::Load;
use muster_protocol::tasks::task::Task;
use tokio::sync::mpsc;

use super::{Answered, Heard, Reply};
use crate::ports::store::{Round, Taker};

/// What a worker wants to claim.
#[derive(Default)]
pub(super) struct Demand {
    pub slots: usize,
    pub wishes: Arc<WorkFilter>,
    /// Lanes that follow from its agent's record.
    pub lanes: Vec<Lane>,
    /// The lane of tasks that name its agent, or its group's lane.
    pub own_lane: Option<Lane>,
    pub lease_ms: Option<i64>,
}

pub(super) struct Seat {
    agent: AgentId,
    /// `false` for a request, which is unregistered after its first claims.
    is_socket: bool,
    sender: mpsc::Sender<Heard>,
    demand: Demand,
    held: HashSet<TaskId>,
}

impl Seat {
    pub fn new(agent: AgentId, is_socket: bool, sender: mpsc::Sender<Heard>) -> Box<Self> {
        Box::new(Self { agent, is_socket, sender, demand: Demand::default(), held: HashSet::new() })
    }
}

/// A claim held by a local socket.
#[derive(Clone, Copy)]
pub(super) struct Held {
    pub taker: u64,
    pub agent: AgentId,
    pub attempt: u32,
    pub heard_at: Timestamp,
    /// Inactivity timeout; `None` while the task waits for input from its client.
    quiet_ms: Option<i64>,
    /// The worker has ended the claim, but that is not committed yet.
    pub is_ending: bool,
    pub input_bytes: usize,
    suspect_limit: Option<u32>,
    /// The most that its worker has held meanwhile. Claims that are lost together do not all end in one round.
    peak: Load,
}

/// A recently stored renewal: the caller, the attempt it named, and the attempt that resolved to.
pub(super) type Renewed = (super::Caller, Option<u32>, u32);

#[derive(Default)]
pub(super) struct WorkerTable {
    /// The id of this node's heartbeat row in the store.
    pub holder: u64,
    /// Time of the last heartbeat.
    pub beat_at: Option<Timestamp>,
    pub board: Board,
    seats: HashMap<u64, Box<Seat>>,
    pub held: HashMap<TaskId, Held>,
    held_by_agent: HashMap<AgentId, usize>,
    pub impatient: HashSet<u64>,
    pub events: VecDeque<(TaskId, Event, Reply<Answered>)>,
    pub renewed: HashMap<TaskId, (Renewed, Timestamp)>,
    /// Whether a transaction is in flight or ended with an unknown outcome.
    pub is_in_doubt: bool,
}

impl WorkerTable {
    pub fn new(holder: u64) -> Self {
        Self { holder, ..Self::default() }
    }

    fn happen(&mut self, task: TaskId, event: Event) {
        self.events.push_back((task, event, Reply::NOBODY));
    }

    pub fn enter(&mut self, taker: u64, seat: Box<Seat>) {
        self.seats.insert(taker, seat);
    }

    pub fn ready(&mut self, taker: u64, demand: Demand) {
        let Some(seat) = self.seats.get_mut(&taker) else { return };
        self.board.enter(taker, demand.lanes.iter().copied().chain(demand.own_lane).collect());
        seat.demand = demand;
        self.count_free(taker);
    }

    pub fn refresh(&mut self, candidates: &[Candidate]) {
        let candidates: HashMap<_, _> =
            candidates.iter().map(|candidate| (candidate.agent.id, candidate)).collect();
        let changed = self.seats.iter_mut().filter_map(|(taker, seat)| {
            let lanes = candidates.get(&seat.agent)?.lanes(&seat.demand.wishes);
            (lanes != seat.demand.lanes)
                .then(|| (*taker, Demand { lanes, ..std::mem::take(&mut seat.demand) }))
        });
        for (taker, demand) in changed.collect::<Vec<_>>() {
            self.ready(taker, demand);
        }
    }

    pub fn agents(&self) -> HashSet<AgentId> {
        self.seats.values().map(|seat| seat.agent).collect()
    }

    pub fn claims_of(&self, taker: u64) -> Vec<(TaskId, u32)> {
        let tasks = self.seats.get(&taker).into_iter().flat_map(|seat| &seat.held);
        tasks.filter_map(|task| Some((*task, self.held.get(task)?.attempt))).collect()
    }

    /// Unregisters a worker. It may reconnect and resume its claims before `until`.
    pub fn leave(&mut self, taker: u64, until: Timestamp) {
        self.board.leave(taker);
        self.impatient.remove(&taker);
        for task in self.seats.remove(&taker).into_iter().flat_map(|seat| seat.held) {
            if let Some(held) = self.forget(task) {
                let Held { heard_at, peak: load, .. } = held;
                self.happen(task, Event::SocketLost { socket: taker, heard_at, until, load });
            }
        }
    }

    pub fn note_refusal(&mut self, taker: u64, why: &str) {
        let Some(agent) = self.seats.get(&taker).map(|seat| seat.agent) else { return };
        for (task, _) in self.claims_of(taker) {
            self.happen(task, Event::Refused(agent, why.to_owned()));
        }
    }

    fn load(&self, seat: &Seat) -> Load {
        let held = seat.held.iter().filter_map(|task| self.held.get(task));
        Load::of(held.filter(|held| !held.is_ending).map(|held| held.suspect_limit))
    }

    fn note_peak(&mut self, taker: u64) {
        let Some(seat) = self.seats.get(&taker) else { return };
        let load = self.load(seat);
        for task in &seat.held {
            self.held.entry(*task).and_modify(|held| held.peak = held.peak.peak(load));
        }
    }

    fn count_free(&mut self, taker: u64) {
        let Some(seat) = self.seats.get(&taker) else { return };
        let busy = self.load(seat).claims as usize;
        self.board.set_free(taker, seat.demand.slots.saturating_sub(busy));
    }

    pub fn forget(&mut self, task: TaskId) -> Option<Held> {
        let held = self.held.remove(&task)?;
        self.seats.entry(held.taker).and_modify(|seat| _ = seat.held.remove(&task));
        let left = self.held_by_agent.remove(&held.agent).filter(|count| *count > 1);
        self.held_by_agent.extend(left.map(|count| (held.agent, count - 1)));
        self.count_free(held.taker);
        if held.suspect_limit.is_some() {
            self.board.rescan(held.taker);
        }
        Some(held)
    }

    /// Queues a check with the store that a local claim is still valid.
    pub fn vouch(&mut self, task: TaskId) {
        if let Some(held) = self.held.get(&task) {
            self.happen(task, Event::Vouch(Socket { holder: self.holder, id: held.taker }, held.heard_at));
        }
    }

    pub fn vouch_for_all(&mut self) {
        self.events.retain(|(_, event, _)| !matches!(event, Event::Vouch(..)));
        self.renewed.clear();
        self.held.keys().copied().collect::<Vec<_>>().into_iter().for_each(|task| self.vouch(task));
    }

    pub fn vouch_for_silent(&mut self, now: Timestamp, serving_since: Timestamp) {
        let is_silent =
            |held: &Held| held.quiet_ms.is_some_and(|ms| held.heard_at.max(serving_since).plus_ms(ms) <= now);
        let silent: Vec<TaskId> =
            self.held.iter().filter(|(_, held)| is_silent(held)).map(|(task, _)| *task).collect();
        silent.into_iter().for_each(|task| self.vouch(task));
    }

    /// Switches to a new holder id after a transaction with an unknown outcome. Claims that this node does not confirm
    /// stay with the dead holder and are recovered.
    pub fn begin_anew(&mut self, holder: u64) {
        (self.holder, self.beat_at) = (holder, None);
        self.held.values_mut().for_each(|held| held.is_ending = false);
        self.seats.keys().copied().collect::<Vec<_>>().into_iter().for_each(|taker| self.count_free(taker));
        self.vouch_for_all();
    }

    /// Adds an event to a round. The slot of a claim that it ends is filled in the same transaction.
    pub fn add(&mut self, round: &mut Round, task: TaskId, mut event: Event) {
        if let Event::Claim(Worker { socket: Some(socket), .. }, _)
        | Event::Call(Worker { socket: Some(socket), .. }, ..) = &mut event
        {
            socket.holder = self.holder;
        }
        if let (Event::Call(worker, attempt, act), Some(held)) = (&mut event, self.held.get_mut(&task))
            && act.ends_claim()
            && worker.socket.is_some_and(|socket| socket.id == held.taker)
            && attempt.is_none_or(|attempt| attempt == held.attempt)
        {
            if let Act::Interrupt(load) = act {
                *load = held.peak;
            }
            held.is_ending = true;
            let taker = held.taker;
            self.count_free(taker);
        }
        round.events.push((task, event));
    }

    /// Adds to a round the lane scans that fill free slots.
    pub fn add_scans(&mut self, round: &mut Round) {
        round.scans = self.board.plan();
        for id in round.scans.iter().flat_map(|scan| &scan.takers) {
            let Some(seat) = self.seats.get(id) else { continue };
            let socket = seat.is_socket.then_some(Socket { holder: self.holder, id: *id });
            let (worker, Demand { wishes, lease_ms, .. }) =
                (Worker { agent: seat.agent, socket }, &seat.demand);
            let taker = Taker {
                worker,
                lease_ms: *lease_ms,
                wishes: wishes.clone(),
                free: self.board.free(*id),
                load: self.load(seat),
            };
            round.takers.insert(*id, taker);
            round.held.insert(seat.agent, self.held_by_agent.get(&seat.agent).copied().unwrap_or(0));
        }
        for taker in round.takers.values().filter(|taker| taker.worker.socket.is_none()) {
            round.held.remove(&taker.worker.agent);
        }
    }

    /// Updates the table from a job's stored state. Returns the revocation to send to a worker, if any.
    pub fn reconcile(&mut self, job: &Job, grace_until: Timestamp) -> Option<(u64, Heard)> {
        let (claim, attempt) = (job.work.held(), job.work.attempt);
        let socket = claim.and_then(|claim| claim.socket);
        let is_here = claim.is_some_and(|claim| claim.hold == Hold::Socket(self.holder));
        let quiet_ms = (!job.work.input_needed).then_some(job.work.rules.quiet_ms);
        if !job.effects.is_empty() {
            self.renewed.remove(&job.id);
        }
        if let (Some(held), Some(claim)) = (self.held.get_mut(&job.id), claim)
            && (Some(held.taker), held.attempt) == (socket, attempt)
        {
            (held.heard_at, held.quiet_ms) = (held.heard_at.max(claim.heard_at), quiet_ms);
            if !is_here {
                self.vouch(job.id);
            }
            return None;
        }
        let before = self.forget(job.id);
        if let (Some(claim), Some(taker), true) = (claim, socket, is_here) {
            let (agent, heard_at) = (claim.agent, claim.heard_at);
            if let Some(seat) = self.seats.get_mut(&taker) {
                seat.held.insert(job.id);
                let held = Held {
                    input_bytes: job.task().map_or(0, Task::input_bytes),
                    taker,
                    agent,
                    attempt,
                    heard_at,
                    quiet_ms,
                    is_ending: false,
                    suspect_limit: job.work.suspect_limit(),
                    peak: Load::default(),
                };
                self.held.insert(job.id, held);
                self.note_peak(taker);
                *self.held_by_agent.entry(agent).or_default() += 1;
                self.count_free(taker);
            } else {
                let load = Load::default();
                self.happen(job.id, Event::SocketLost { socket: taker, heard_at, until: grace_until, load });
            }
        }
        let before = before.filter(|before| !before.is_ending)?;
        Some((before.taker, Heard::Revoked(job.id, before.attempt, job.why_revoked(before.attempt)?)))
    }

    /// Sends a worker an event. If its channel is full or closed, zeroes its slots and releases the new claim.
    pub fn tell(&mut self, taker: u64, heard: Heard) {
        let Some(seat) = self.seats.get_mut(&taker) else { return };
        let Err(refused) = seat.sender.try_send(heard) else { return };
        seat.demand.slots = 0;
        if let Heard::Assigned(job) = refused.into_inner() {
            self.happen(job.id, Event::Undelivered(job.work.attempt));
        }
        self.count_free(taker);
    }
}
