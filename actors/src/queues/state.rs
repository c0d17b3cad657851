//! The state that all parts of a node's queues share. It survives a crash of the dispatcher.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use muster_platform::environment::Environment;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::batch::{BatchResult, FailoverSource};
use muster_protocol::queues::recent_changes::RecentChanges;
use muster_protocol::tasks::lifecycle::era::{DoubtfulFailover, NodeEvidence};
use muster_protocol::tasks::lifecycle::state::ServingPeriod;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::command::DispatcherCommand;
use super::uptime::Uptime;
use super::worker_table::WorkerTable;
use crate::context::Context;
use crate::context::settings::QueueSettings;
use crate::runtime::inbox::Inbox;

/// The longest pause between sweeps for due work.
pub(super) const SWEEP_INTERVAL_MS: i64 = 1_000;

pub(super) struct QueueState {
    pub context: Arc<Context>,
    pub settings: QueueSettings,
    pub inbox: Inbox<DispatcherCommand>,
    pub workers: Mutex<WorkerTable>,
    pub uptime: Mutex<Uptime>,
    pub recent_changes: Mutex<RecentChanges>,
    /// Wakes the sweeper when a deadline falls before its next run.
    pub due_soon: Notify,
    /// The agents that have changed. The sweeper checks which queues they may still claim from, and
    /// which claims they may keep.
    pub changed_agents: Mutex<HashSet<AgentId>>,
    /// Agents whose new reputation the sweeper has to publish.
    pub rated_agents: Mutex<HashSet<AgentId>>,
}

impl QueueState {
    pub fn new(context: &Arc<Context>, settings: QueueSettings) -> Self {
        Self {
            context: context.clone(),
            settings,
            // The inbox needs no limit of its own. Its size is already bounded by the senders'
            // quotas for pending requests, and by the number of connections.
            inbox: Inbox::new(usize::MAX),
            workers: Mutex::new(WorkerTable::new(new_random_id(&context.environment))),
            uptime: Mutex::default(),
            recent_changes: Mutex::default(),
            due_soon: Notify::new(),
            changed_agents: Mutex::default(),
            rated_agents: Mutex::default(),
        }
    }

    pub fn send(&self, command: DispatcherCommand) {
        // This inbox is never closed, so the push cannot fail.
        let _ = self.inbox.push_always(command);
    }

    pub fn now(&self) -> Timestamp {
        self.context.environment.now()
    }

    pub fn monotonic_ms(&self) -> u64 {
        self.context.environment.monotonic_ms()
    }

    /// Returns the end of the grace period for a worker that disconnects now. If the worker
    /// reconnects before then, it keeps its claims.
    pub fn grace_until(&self) -> Timestamp {
        self.now().plus_ms(self.settings.grace_ms.into())
    }

    /// Returns the period since this node was last interrupted. Workers have been able to reach the
    /// node for this whole period.
    pub fn serving(&self) -> ServingPeriod {
        let since = self
            .uptime
            .lock()
            .since(self.now(), self.context.environment.clock.elapsed_ms());
        ServingPeriod {
            since,
            grace_ms: self.settings.grace_ms.into(),
        }
    }

    pub fn record_store_result(&self, succeeded: bool) {
        // Some workers' calls are refused while witnesses are awaited, so that time counts as an
        // interruption.
        let is_serving = succeeded && !self.is_awaiting_witnesses();
        let mut uptime = self.uptime.lock();
        if is_serving {
            uptime.record_store_response(self.now(), self.context.environment.clock.elapsed_ms());
        } else {
            uptime.record_store_failure();
        }
    }

    /// Returns whether some nodes may still report commits that a database failover has lost.
    pub fn is_awaiting_witnesses(&self) -> bool {
        self.doubtful_failover()
            .is_some_and(|failover| failover.evidence == NodeEvidence::Awaited)
    }

    /// Remembers a committed batch, if the store can lose it in a failover.
    pub fn remember_changes(&self, result: &BatchResult) {
        let store = &self.context.store;
        let Some(mark) = store.commit_mark() else {
            return;
        };

        let era = self.context.history.era();
        let mut recent_changes = self.recent_changes.lock();
        recent_changes.record(era, mark, result);
        store.forget_commits_before(recent_changes.forgotten_mark());
    }

    /// Wakes the sweeper if this deadline is earlier than its next regular run.
    pub fn wake_sweeper_if_due_soon(&self, at: Option<Timestamp>) {
        if at.is_some_and(|at| at.ms_since(self.now()) < SWEEP_INTERVAL_MS) {
            self.due_soon.notify_one();
        }
    }

    pub fn count_metric(&self, event: &'static str) {
        self.context
            .metrics
            .work_events
            .get_or_create(&[("event", event)])
            .inc();
    }
}

impl fmt::Debug for QueueState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("QueueState")
    }
}

impl FailoverSource for QueueState {
    fn doubtful_failover(&self) -> Option<DoubtfulFailover> {
        DoubtfulFailover::find(self.context.history.current())
    }
}

/// Returns a random id for a worker or for a node's heartbeat row. The id has 63 bits, so that it
/// fits the store's signed integers.
pub(super) fn new_random_id(environment: &Environment) -> u64 {
    u64::from_be_bytes(environment.random()) >> 1
}
