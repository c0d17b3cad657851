//! Work queues on one node. No node owns a queue; the state machine decides under the store's row
//! locks.
//!
//! One actor, the [`Dispatcher`], runs *batches*. A batch is one transaction: everything the node's
//! workers reported since the last, claims for all free slots, and new tasks. Task, timeline and
//! money change together. Nodes send each other [`Hints`] about new or changed work, and the
//! [`Sweeper`] also polls every second. Deadlines use cluster time, not the database's.
//!
//! A claim held by a socket refers to its node's row in `holders`, and its inactivity timer runs in
//! memory, so renewing writes nothing. A node has the store confirm its claims after a reported
//! change, a pause or a lost link. After a transaction with an unknown outcome it takes a new row,
//! so anything it claimed unknowingly belongs to a dead holder and is recovered.
//!
//! A task that names its provider and has no queue terms gets no row in `work` until a pool claims
//! it, which also covers tasks created by older nodes. It writes no extra row, but each such task
//! sends a hint to all nodes.

mod caller;
mod calls;
mod command;
mod deferred;
mod dispatcher;
mod groups;
mod hints;
mod notifier;
mod offers;
mod quota;
mod separate_batches;
mod state;
mod stats;
mod sticky;
mod submissions;
mod sweeper;
mod uptime;
mod worker_table;
mod workers;

use std::sync::Arc;

use self::groups::Groups;
use self::notifier::Notifier;
use self::quota::Quota;
use self::state::QueueState;
use crate::context::Context;
use crate::context::settings::QueueSettings;
use crate::presence::online::Online;
use crate::streams::Streams;

pub(crate) use self::caller::task_of;
pub use self::caller::{Answered, Caller};
pub use self::calls::Calls;
pub use self::dispatcher::Dispatcher;
pub use self::hints::Hints;
pub(crate) use self::notifier::BatchListener;
pub use self::notifier::revoked;
pub use self::offers::{pool_topic, version_topic};
pub(crate) use self::separate_batches::SeparateBatches;
pub use self::stats::Stats;
pub use self::sticky::sticky_topic;
pub(crate) use self::submissions::{Submission, Submissions};
pub use self::sweeper::Sweeper;
pub use self::worker_table::WorkerEvent;
pub use self::workers::{WorkSource, WorkerHandle, Workers};

/// What other services use of the queues.
pub struct Queues {
    state: Arc<QueueState>,
    require_base_price: bool,
    pub calls: Arc<Calls>,
    pub workers: Workers,
    pub stats: Stats,
    pub hints: Arc<Hints>,
    pub(crate) groups: Groups,
    pub(crate) quota: Arc<Quota>,
}

impl Queues {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        streams: &Streams,
        online: Arc<Online>,
        settings: QueueSettings,
        require_base_price: bool,
    ) -> Arc<Self> {
        let quota = Arc::new(Quota::new(context, settings.open_per_owner_max));
        let state = Arc::new(QueueState::new(context, settings));
        let calls = Arc::new(Calls::new(&state, streams));
        let hints = Arc::new(Hints::new(&state, streams));
        streams.serve(Arc::<Calls>::downgrade(&calls));
        Arc::new(Self {
            workers: Workers::new(&state, &calls),
            stats: Stats::new(&state, online),
            groups: Groups::new(&state, &hints, &quota),
            state,
            require_base_price,
            calls,
            hints,
            quota,
        })
    }

    fn notifier(&self, listener: Arc<dyn BatchListener>) -> Notifier {
        Notifier {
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
        })
    }

    /// Subscribes to other nodes' hints and loads the groups.
    pub async fn join_nodes(&self) {
        self.hints.subscribe().await;
        if let Err(error) = self.groups.refresh().await {
            tracing::warn!(%error, "cannot load the list of realtime consumer groups from the store");
        }
    }

    /// Has the sweeper look for due work at once.
    pub(crate) fn sweep_soon(&self) {
        self.state.due_soon.notify_one();
    }

    /// From now on this node lets no claim expire.
    pub fn drain(&self) {
        self.state.uptime.lock().drain();
    }
}
