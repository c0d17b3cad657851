//! Defines the input and the result of a batch. A batch collects all pending work of a node's
//! queues, and applies it in one database transaction.
//!
//! A *limit counter* tracks the usage of one limit.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use smol_str::SmolStr;

use super::matching::WorkFilter;
use super::planner::{LaneScan, ScanResult};
use crate::base::error_code::Refusal;
use crate::base::ids::{AgentId, TaskId};
use crate::base::time::Timestamp;
use crate::conversations::conversation::{
    Conversation, NewTurn, TurnEntry, TurnPlacement, TurnPosition,
};
use crate::conversations::view::TurnChange;
use crate::limits::Limits;
use crate::schedules::firing::ScheduleFiring;
use crate::schedules::schedule::Schedule;
use crate::tasks::events::inbox::EventDelivery;
use crate::tasks::lifecycle::era::DoubtfulFailover;
use crate::tasks::lifecycle::event::{JobEvent, WorkerIdentity};
use crate::tasks::lifecycle::job::Job;
use crate::tasks::lifecycle::processes::Keeper;
use crate::tasks::lifecycle::state::ServingPeriod;
use crate::tasks::lifecycle::suspects::WorkerLoad;
use crate::tasks::record::last_worker::LastWorker;
use crate::tasks::record::queue_record::Lane;

/// A worker with free slots.
#[derive(Clone, Debug)]
pub struct FreeWorker {
    pub worker: WorkerIdentity,
    /// Requested lease duration.
    pub lease_ms: Option<i64>,
    pub filter: Arc<WorkFilter>,
    /// The number of free slots.
    pub free_slots: usize,
    /// The jobs that the worker's socket has claimed. For a worker without a socket, the store
    /// provides this information instead.
    pub load: WorkerLoad,
}

/// Reports, without I/O, which sticky workers are connected to the cluster. A worker is *sticky* if
/// it has asked the server to keep sending it the tasks that it has run before.
pub trait StickyWorkers: std::fmt::Debug + Send + Sync {
    /// Returns whether the worker is connected to any node as a sticky worker for this capability.
    fn is_connected(&self, worker: &LastWorker, capability: &str) -> bool;

    /// Returns whether the keeper takes tasks of this capability on any node.
    fn is_keeper_connected(&self, keeper: Keeper, capability: &str) -> bool;
}

/// Reports, without I/O, the newest database failover that may have lost commits. The batch's own
/// first statement may reveal a failover. The batch therefore calls this source while it runs,
/// instead of receiving a fixed value beforehand.
pub trait FailoverSource: std::fmt::Debug + Send + Sync {
    fn doubtful_failover(&self) -> Option<DoubtfulFailover>;
}

/// A node's periodic write to the store. It tells other nodes that this node is alive, so that the
/// claims of its connected workers stay valid.
#[derive(Clone, Debug)]
pub struct ClaimHeartbeat {
    /// The id of the node's row in the table `holders`. The claims of the node's workers refer to
    /// this id.
    pub holder_id: u64,
    pub node: SmolStr,
}

/// The work for one transaction, which is done in this order:
///
/// 1. The events are applied.
/// 2. The new turns are added to their conversations.
/// 3. The scans assign queued jobs to free workers.
/// 4. Jobs that wait for a rule's limit are released, as far as the rule allows.
/// 5. The new jobs get the remaining workers and the remaining capacity of the rules.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    pub now: Timestamp,
    /// The time at which this node last became reachable, and how long workers then have to
    /// reconnect.
    pub serving: ServingPeriod,
    /// A random number that spreads out the delays before retries.
    pub jitter: u8,
    pub heartbeat: Option<ClaimHeartbeat>,
    /// The events to apply, in order.
    pub events: Vec<(TaskId, JobEvent)>,
    pub scans: Vec<LaneScan>,
    /// Whether any limit counters are due to be checked. The check releases the jobs that were
    /// waiting for those counters, if there is now capacity.
    pub has_due_counters: bool,
    /// The jobs to add, in order. Do not include a job that the store might reject, because one
    /// rejected job makes the entire batch fail. The only exception is a job with a duplicate
    /// idempotency key, which is skipped.
    pub new_jobs: Vec<Job>,
    /// Turns to add to their conversations, in order.
    pub new_turns: Vec<NewTurn>,
    /// The schedules to run. A batch with schedules has no other work.
    pub firings: Vec<ScheduleFiring>,
    /// For each lane (queue) that gets new tasks, the ids of the workers that may take those tasks.
    /// A worker is listed only if the lane has no older job for it. The worker that has been idle
    /// longest comes first.
    pub idle_workers: HashMap<Lane, Vec<u64>>,
    /// For each lane that gets new tasks, a lower bound on the positions of its queued jobs.
    pub min_positions: HashMap<Lane, i64>,
    /// The workers that the scans and the lists of idle workers refer to, by id.
    pub workers: HashMap<u64, FreeWorker>,
    /// The number of jobs that each agent has claimed through sockets on this node. The store
    /// counts the claims of the agents that are not listed.
    pub claim_counts: HashMap<AgentId, usize>,
    /// The maximum number of claims for one agent.
    pub claims_max: usize,
    /// The setting `ledger.required`.
    pub is_ledger_required: bool,
    pub sticky_workers: Option<Arc<dyn StickyWorkers>>,
    pub failovers: Option<Arc<dyn FailoverSource>>,
    /// The oldest era in which any of the events may have been submitted. An *era* is a period of
    /// the database's history between two failovers.
    pub events_era: u64,
    /// Whether the store may skip the tasks that another transaction has locked, instead of waiting
    /// for their locks.
    pub may_defer: bool,
    /// The tasks that the previous batch skipped because they were locked.
    pub deferred: HashSet<TaskId>,
    pub limits: Arc<Limits>,
}

impl Batch {
    #[must_use]
    pub fn doubtful_failover(&self) -> Option<DoubtfulFailover> {
        self.failovers.as_ref()?.doubtful_failover()
    }

    #[must_use]
    pub const fn has_work(&self) -> bool {
        self.has_due_counters
            || !(self.events.is_empty()
                && self.scans.is_empty()
                && self.new_jobs.is_empty()
                && self.new_turns.is_empty())
    }

    /// Returns all jobs that the batch adds, including turns and scheduled tasks.
    pub fn added_jobs(&self) -> impl Iterator<Item = &Job> {
        let turns = self.new_turns.iter().map(|turn| &turn.job);
        self.new_jobs
            .iter()
            .chain(turns)
            .chain(self.firings.iter().filter_map(ScheduleFiring::job))
    }

    /// Returns the tasks that have an event that matches `predicate`. Also returns the tasks that
    /// are cancelled by a new run of their schedule.
    pub fn affected_tasks(&self, predicate: fn(&JobEvent) -> bool) -> impl Iterator<Item = TaskId> {
        let tasks_with_events = self
            .events
            .iter()
            .filter(move |(_, event)| predicate(event))
            .map(|(task, _)| *task);
        tasks_with_events.chain(
            self.firings
                .iter()
                .filter_map(ScheduleFiring::interrupted_task),
        )
    }

    /// Returns a copy of the batch without the events, new jobs and new turns of these tasks.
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
            .map(|free_worker| free_worker.worker.agent)
            .collect();

        for (_, event) in &self.events {
            if let JobEvent::Claim(worker, _) = event {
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
    /// The tasks that were skipped because another transaction had locked them. The other fields
    /// describe the batch without these tasks, as [`Batch::without`] returns it.
    pub deferred: HashSet<TaskId>,
    /// The result of each event: the task's attempt number afterwards, or the error.
    pub event_results: Vec<Result<u32, Refusal>>,
    /// The new jobs that were not added, because another task has the same idempotency key.
    pub duplicates: HashSet<TaskId>,
    /// The new jobs that were not added, because a rule limits open tasks.
    pub rejected: HashMap<TaskId, Refusal>,
    /// The result of each new turn.
    pub turn_results: Vec<Result<TurnPlacement, Refusal>>,
    pub conversations: ConversationChanges,
    /// The external events that were accepted, in order.
    pub deliveries: Vec<EventDelivery>,
    /// The new state of the schedules that were run.
    pub fired_schedules: Vec<Schedule>,
    /// The result of each scan, or `None` if none of the scan's workers had a free slot.
    pub scan_results: Vec<Option<ScanResult>>,
    /// Pairs of worker id and claimed job.
    pub assigned: Vec<(u64, TaskId)>,
    /// The current state of every queued job that the batch referred to or changed.
    pub jobs: HashMap<TaskId, Arc<Job>>,
    /// The lowest position of newly queued jobs, by lane.
    pub lowest_queued_positions: HashMap<Lane, i64>,
    /// The earliest time at which one of the changed limit counters must be checked again.
    pub counter_due_at: Option<Timestamp>,
}

/// The changes that a batch has made to conversations.
#[derive(Clone, Debug, Default)]
pub struct ConversationChanges {
    pub created: Vec<Conversation>,
    pub updated: Vec<Conversation>,
    pub new_turns: Vec<TurnEntry>,
    /// The existing turns that now follow a new turn, because the new turn was inserted before
    /// them. Each pair is the id of the existing turn, and then the id of the new turn.
    pub moved_turns: Vec<(TaskId, TaskId)>,
    /// An *instruction* is a turn that no user wrote, such as a reminder. When a user edits a
    /// message, the conversation gets a new branch, and the waiting instructions move to that
    /// branch. This field lists the moved instructions in order, each with the turn that it now
    /// follows.
    pub carried_instructions: Vec<(TaskId, TurnPosition)>,
    /// The changes to individual turns, in the order of their versions.
    pub turns: Vec<TurnChange>,
}
