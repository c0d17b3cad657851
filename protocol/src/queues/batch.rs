//! A batch: all that a node's queues have to do at one moment, applied in one transaction.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use smol_str::SmolStr;

use super::matching::WorkFilter;
use super::planner::{Scan, Scanned};
use crate::base::error_code::Refusal;
use crate::base::ids::{AgentId, TaskId};
use crate::base::time::Timestamp;
use crate::conversations::conversation::{Conversation, NewTurn, Placed, Position, TurnEntry};
use crate::conversations::view::TurnChange;
use crate::limits::Limits;
use crate::schedules::firing::Firing;
use crate::schedules::schedule::Schedule;
use crate::tasks::events::inbox::Delivery;
use crate::tasks::lifecycle::event::{Event, Worker};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::lifecycle::state::Serving;
use crate::tasks::lifecycle::suspects::Load;
use crate::tasks::record::last_worker::LastWorker;
use crate::tasks::record::terms::Lane;

/// A worker with free slots.
#[derive(Clone, Debug)]
pub struct FreeWorker {
    pub worker: Worker,
    /// Requested lease duration.
    pub lease_ms: Option<i64>,
    pub filter: Arc<WorkFilter>,
    pub free: usize,
    /// The load of the worker's socket. For a worker without a socket, the store is asked.
    pub load: Load,
}

/// A node's view of the sticky workers in its cluster. It answers from memory.
pub trait StickyWorkers: std::fmt::Debug + Send + Sync {
    /// Whether the worker is connected to any node, and wants its tasks of this capability back.
    fn is_connected(&self, worker: &LastWorker, capability: &str) -> bool;
}

/// Shows other nodes that the claims of this node's sockets are alive.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    pub holder: u64,
    pub node: SmolStr,
}

/// Events apply first, then new turns take their places. Free slots then go to the jobs that scans
/// find. Room in the rules goes to those too, and then to the jobs in wait lanes. New jobs get what
/// is left of both.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    pub now: Timestamp,
    pub serving: Serving,
    pub chance: u8,
    pub heartbeat: Option<Heartbeat>,
    /// In order.
    pub events: Vec<(TaskId, Event)>,
    pub scans: Vec<Scan>,
    /// Whether to look at the allowances that are due.
    pub has_due_allowances: bool,
    /// Jobs to add, in order. The store must have no reason to refuse one but a known key, for that
    /// would fail the batch.
    pub new_jobs: Vec<Job>,
    /// Turns to add to their conversations, in order.
    pub new_turns: Vec<NewTurn>,
    /// Schedules to fire. A batch with these has no other work.
    pub firings: Vec<Firing>,
    /// For the lanes of new tasks: workers for which nothing older waits, longest idle first.
    pub idle: HashMap<Lane, Vec<u64>>,
    /// For the lanes of new tasks: a position below which no job waits.
    pub floors: HashMap<Lane, i64>,
    /// The workers that `scans` and `idle` name.
    pub workers: HashMap<u64, FreeWorker>,
    /// Claims held by each agent's sockets on this node. The store does the counting for agents not
    /// listed.
    pub claims: HashMap<AgentId, usize>,
    /// Per agent.
    pub claims_max: usize,
    /// The setting `tasks.require_base_price`.
    pub require_base_price: bool,
    /// Whether all nodes know that a task's older answers are in a table of their own.
    pub may_store_answers: bool,
    /// Whether all nodes keep the last worker up to date, and hide its name from other owners.
    pub may_store_last_worker: bool,
    pub sticky_workers: Option<Arc<dyn StickyWorkers>>,
    /// Whether the store may leave out the tasks whose locks another transaction keeps, instead of
    /// waiting for those.
    pub may_defer: bool,
    /// The tasks that the previous batch has left out.
    pub deferred: HashSet<TaskId>,
    pub limits: Arc<Limits>,
}

impl Batch {
    #[must_use]
    pub const fn has_work(&self) -> bool {
        self.has_due_allowances
            || !(self.events.is_empty()
                && self.scans.is_empty()
                && self.new_jobs.is_empty()
                && self.new_turns.is_empty())
    }

    /// The batch's new jobs, turns included.
    pub fn additions(&self) -> impl Iterator<Item = &Job> {
        let turns = self.new_turns.iter().map(|turn| &turn.job);
        self.new_jobs
            .iter()
            .chain(turns)
            .chain(self.firings.iter().filter_map(Firing::job))
    }

    /// The tasks that have an event for which `is_wanted` holds, and those that a firing cancels.
    pub fn affected_tasks(&self, is_wanted: fn(&Event) -> bool) -> impl Iterator<Item = TaskId> {
        let named = self
            .events
            .iter()
            .filter(move |(_, event)| is_wanted(event))
            .map(|(task, _)| *task);
        named.chain(self.firings.iter().filter_map(Firing::interrupted))
    }

    /// The batch without the events and additions of these tasks.
    #[must_use]
    pub fn without(&self, tasks: &HashSet<TaskId>) -> Self {
        let mut rest = self.clone();
        rest.events.retain(|(task, _)| !tasks.contains(task));
        rest.new_jobs.retain(|job| !tasks.contains(&job.id));
        rest.new_turns.retain(|turn| !tasks.contains(&turn.job.id));
        rest
    }

    /// The agents that may claim a job in this batch.
    #[must_use]
    pub fn claimants(&self) -> Vec<AgentId> {
        let mut agents: Vec<AgentId> = self
            .workers
            .values()
            .map(|free| free.worker.agent)
            .collect();

        for (_, event) in &self.events {
            if let Event::Claim(worker, _) = event {
                agents.push(worker.agent);
            }
        }

        agents.sort_unstable();
        agents.dedup();
        agents
    }
}

/// The result of a [`Batch`].
#[derive(Clone, Debug, Default)]
pub struct BatchResult {
    /// The tasks that were left out. All other fields are about the batch [`Batch::without`] them.
    pub deferred: HashSet<TaskId>,
    /// Per event: the latest attempt number after applying it, or the rejection.
    pub answers: Vec<Result<u32, Refusal>>,
    /// The new jobs that were not added, because a task has their key.
    pub repeated: HashSet<TaskId>,
    /// The new jobs that were not added, because a rule limits open tasks.
    pub rejected: HashMap<TaskId, Refusal>,
    /// Per new turn.
    pub placed: Vec<Result<Placed, Refusal>>,
    pub conversations: ConversationChanges,
    /// The events from outside that were not refused, in order.
    pub deliveries: Vec<Delivery>,
    /// The schedules that were fired, as they are now.
    pub fired: Vec<Schedule>,
    /// Per scan: its result, or `None` if no slot was free.
    pub scanned: Vec<Option<Scanned>>,
    /// Pairs of worker id and claimed job.
    pub assigned: Vec<(u64, TaskId)>,
    /// The current state of every queued job that was named or changed.
    pub jobs: HashMap<TaskId, Arc<Job>>,
    /// The lowest position of newly queued jobs, by lane.
    pub queued: HashMap<Lane, i64>,
    /// When the first of the allowances that it has changed is due.
    pub allowance_due_at: Option<Timestamp>,
}

/// What a batch has changed of conversations.
#[derive(Clone, Debug, Default)]
pub struct ConversationChanges {
    pub created: Vec<Conversation>,
    pub updated: Vec<Conversation>,
    pub new_turns: Vec<TurnEntry>,
    /// Pairs of a stored turn and the new turn that it follows from now on.
    pub moved_turns: Vec<(TaskId, TaskId)>,
    /// The waiting instructions that leave their branch for a new one, in order, each with the turn
    /// that it now follows.
    pub carried_instructions: Vec<(TaskId, Position)>,
    /// In the order of their versions.
    pub turns: Vec<TurnChange>,
}
