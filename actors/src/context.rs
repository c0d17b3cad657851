//! What every service of a node needs, shared as one value.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limits::Limits;
use tokio::sync::{Notify, broadcast};

use crate::journal_clearing::JournalClearing;
use crate::metric_definitions::Metrics;
use crate::ports::cluster::Cluster;
use crate::ports::environment::Environment;
use crate::ports::store::Store;
use crate::pubsub::PubSub;
use crate::quotas::Quotas;

const ERASED_BATCHES_MAX: usize = 256;

pub struct Context {
    /// Private to this crate, so that request handlers have to go through a service.
    pub(crate) store: Arc<dyn Store>,
    pub cluster: Arc<dyn Cluster>,
    pub environment: Environment,
    pub limits: Arc<Limits>,
    pub metrics: Arc<Metrics>,
    pub pubsub: Arc<PubSub>,
    pub quotas: Arc<Quotas>,
    pub(crate) journals: JournalClearing,
    /// The ids of tasks and agents that any node has erased, for buffers that may hold their content.
    pub erased: broadcast::Sender<Vec<[u8; 16]>>,
    /// Notified when any node has erased an agent.
    pub agent_erased: Notify,
    /// Stays true, since an older node cannot start on a newer store.
    is_upgraded: AtomicBool,
}

impl Context {
    /// Topics are spread over `shards` actors.
    #[must_use]
    pub fn new(
        store: Arc<dyn Store>,
        cluster: Arc<dyn Cluster>,
        environment: Environment,
        limits: Limits,
        metrics: Metrics,
        shards: usize,
    ) -> Arc<Self> {
        let (limits, metrics) = (Arc::new(limits), Arc::new(metrics));
        let pubsub = Arc::new(PubSub::new(shards, cluster.clone(), metrics.clone()));
        Arc::new(Self {
            journals: JournalClearing::start(store.clone(), &environment, &metrics),
            quotas: Quotas::new(store.clone(), environment.clone(), limits.clone()),
            store,
            cluster,
            environment,
            limits,
            metrics,
            pubsub,
            erased: broadcast::Sender::new(ERASED_BATCHES_MAX),
            agent_erased: Notify::new(),
            is_upgraded: AtomicBool::new(false),
        })
    }

    /// Refuses parts, waits, children, conversations and erasure while a node runs that would drop or misread them.
    pub async fn require_upgraded(&self) -> Result<(), Refusal> {
        if !self.is_upgraded.load(Ordering::Relaxed) {
            if !self.cluster.is_alone() && self.store.has_nodes_without_waits().await? {
                return Err(ErrorCode::UpgradePending.into());
            }
            self.is_upgraded.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}
