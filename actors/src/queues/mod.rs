//! Runs the work queues on one node. No node owns a queue. Any node may change any task, because
//! the task's state machine runs under the store's row locks.
//!
//! One actor, the [`QueueDispatcher`], groups the work into batches. A batch applies the workers'
//! requests since the previous batch, adds new tasks, and assigns tasks to all free slots. A task,
//! its timeline and its payments therefore change together.
//!
//! Nodes notify each other of new or changed work with [`QueueHints`]. The [`Sweeper`] also polls
//! every second, in case a hint is lost. Deadlines use the cluster's clock, and not the database's.
//!
//! Each node writes a heartbeat to its row in the table `holders`. If a worker is connected by a
//! socket, its claims refer to that row, and their inactivity timers run in memory. Renewing such a
//! claim therefore needs no write. A node checks its claims against the store after another node
//! reports a change, after a pause, and after a lost connection.
//!
//! A transaction with an unknown outcome may have created claims that the node does not know about.
//! The node then switches to a new heartbeat row. The unknown claims still refer to the old row, so
//! they are recovered like the claims of a dead node.
//!
//! After a database failover, the node does the same, because the store may have forgotten that a
//! claim has ended. [`Witnesses`] finds the tasks that have lost commits.
//!
//! A task that names its provider waits in that agent's own lane. The provider may begin such a task
//! without asking for a claim. Its first call then gives it one.
//!
//! The messages of consumer groups use the same queues as tasks.
//!
//! Terms used in this folder:
//!
//! * A `JobEvent` is an input to a job's state machine. A job's *position* is its sort key within
//!   its lane.
//! * The *planner* tracks the free slots of this node's workers, and decides which lanes to *scan*
//!   (search in the store) for jobs.
//! * A *candidate* is an agent, together with the facts that determine which tasks it may claim.
//! * A *limit counter* tracks how much of a rule's limit is used.
//! * A *holder id* identifies a node's heartbeat row in the store.

mod caller;
mod calls;
mod command;
mod consumer_groups;
mod deferred;
mod dispatcher;
mod hints;
mod notifier;
mod offers;
mod quota;
mod sellers;
mod separate_batches;
mod state;
mod stats;
mod sticky;
mod submissions;
mod sweeper;
mod unwitnessed;
mod uptime;
mod witnesses;
mod worker_table;
mod workers;

use std::sync::Arc;

use self::consumer_groups::ConsumerGroups;
use self::notifier::BatchNotifier;
use self::quota::OpenJobQuota;
use self::state::QueueState;
use self::unwitnessed::UnwitnessedTasks;
use crate::context::Context;
use crate::context::settings::QueueSettings;
use crate::presence::online::OnlineTracker;
use crate::runtime::rate_limits::RateLimitBuckets;
use crate::streams::StreamService;

pub(crate) use self::caller::into_task;
pub use self::caller::{AppliedEvent, ClaimCaller};
pub use self::calls::TaskCalls;
pub(crate) use self::consumer_groups::GroupStatus;
pub use self::dispatcher::QueueDispatcher;
pub use self::hints::QueueHints;
pub(crate) use self::notifier::BatchListener;
pub use self::notifier::revoked_payload;
pub use self::offers::{pool_topic, version_topic};
pub(crate) use self::separate_batches::SeparateBatches;
pub use self::stats::QueueStats;
pub use self::sticky::{ALL_CAPABILITIES, keeper_topics, process_topic, sticky_topic};
pub(crate) use self::submissions::{Submission, Submissions};
pub use self::sweeper::Sweeper;
pub use self::witnesses::Witnesses;
pub use self::worker_table::WorkerEvent;
pub use self::workers::{WorkSource, WorkerHandle, Workers};

/// The parts of a node's queues that other services use.
pub struct Queues {
    state: Arc<QueueState>,
    pub(crate) is_ledger_required: bool,
    pub calls: Arc<TaskCalls>,
    pub workers: Workers,
    pub witnesses: Witnesses,
    pub stats: QueueStats,
    pub hints: Arc<QueueHints>,
    pub(crate) groups: ConsumerGroups,
    pub(crate) quota: Arc<OpenJobQuota>,
}

impl Queues {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        streams: &StreamService,
        online: Arc<OnlineTracker>,
        settings: QueueSettings,
        is_ledger_required: bool,
    ) -> Arc<Self> {
        let quota = Arc::new(OpenJobQuota::new(context, settings.open_per_owner_max));
        let state = Arc::new(QueueState::new(context, settings));
        let calls = Arc::new(TaskCalls::new(&state, streams));
        let hints = Arc::new(QueueHints::new(&state, streams));
        streams.set_queues(Arc::<TaskCalls>::downgrade(&calls));

        Arc::new(Self {
            workers: Workers::new(&state, &calls),
            witnesses: Witnesses {
                unwitnessed: UnwitnessedTasks::new(&state, &calls),
                state: state.clone(),
                calls: calls.clone(),
                streams: streams.clone(),
                is_ledger_required,
                restore_logs: RateLimitBuckets::new(witnesses::RESTORE_LOG_RATE),
            },
            stats: QueueStats::new(&state, online),
            groups: ConsumerGroups::new(&state, &hints, &quota),
            state,
            is_ledger_required,
            calls,
            hints,
            quota,
        })
    }

    fn notifier(&self, listener: Arc<dyn BatchListener>) -> BatchNotifier {
        BatchNotifier {
            state: self.state.clone(),
            quota: self.quota.clone(),
            listener,
        }
    }

    pub(crate) fn separate_batches(
        &self,
        listener: Arc<dyn BatchListener>,
    ) -> Arc<SeparateBatches> {
        let notifier = self.notifier(listener);
        Arc::new(SeparateBatches {
            state: self.state.clone(),
            hints: self.hints.clone(),
            notifier,
            is_ledger_required: self.is_ledger_required,
        })
    }

    /// Subscribes to the hints of other nodes, and loads the realtime consumer groups.
    pub async fn join_cluster(&self) {
        self.hints.subscribe().await;
        if let Err(error) = self.groups.refresh().await {
            tracing::warn!(%error, "cannot load the list of realtime consumer groups from the store");
        }
    }

    /// Wakes the sweeper, so that it looks for due work immediately.
    pub(crate) fn sweep_soon(&self) {
        self.state.due_soon.notify_one();
    }

    /// Stops this node from expiring claims, because the node is shutting down.
    pub fn drain(&self) {
        self.state.uptime.lock().drain();
    }
}
