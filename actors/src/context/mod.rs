//! What every service of a node needs, shared as one value.

pub mod expiry_backlog;
pub(crate) mod journal_clearing;
pub mod quotas;
pub mod settings;
pub mod upgrade_gate;

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::cluster::feature::Feature;
use muster_protocol::limit;
use muster_protocol::limits::{Estimate, Limits};
use muster_protocol::step_records::writes::StepWrites;
use tokio::sync::{Notify, broadcast};

use crate::context::expiry_backlog::ExpiryBacklog;
use crate::context::journal_clearing::JournalClearing;
use crate::context::quotas::Quotas;
use crate::context::upgrade_gate::UpgradeGate;
use crate::metric_definitions::Metrics;
use crate::ports::cluster::Cluster;
use crate::ports::environment::Environment;
use crate::ports::store::Store;
use crate::pubsub::PubSub;
use crate::runtime::cache::Cache;

const COUNTED_TASKS_MAX: usize = 16_384;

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
    /// The ids of tasks and agents that any node has erased, for buffers that may hold their
    /// content.
    pub erased: broadcast::Sender<Vec<[u8; 16]>>,
    /// Notified when any node has erased an agent.
    pub agent_erased: Notify,
    pub upgrades: UpgradeGate,
    pub expiry: ExpiryBacklog,
    /// The size of each task's step records.
    step_bytes: Cache<TaskId, Estimate>,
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
        let limits = Arc::new(limits);
        let metrics = Arc::new(metrics);
        let pubsub = Arc::new(PubSub::new(shards, cluster.clone(), metrics.clone()));
        Arc::new(Self {
            journals: JournalClearing::start(store.clone(), &environment, &metrics),
            quotas: Quotas::new(store.clone(), environment.clone(), limits.clone()),
            expiry: ExpiryBacklog::new(&environment),
            upgrades: UpgradeGate::new(store.clone(), cluster.is_alone()),
            store,
            cluster,
            environment,
            limits,
            metrics,
            pubsub,
            erased: broadcast::Sender::new(ERASED_BATCHES_MAX),
            agent_erased: Notify::new(),
            step_bytes: Cache::new(COUNTED_TASKS_MAX),
        })
    }

    /// Counts records against their task's limit. Rewritten ones count again, until the limit has
    /// the store count.
    pub(crate) async fn admit_steps(
        &self,
        task: TaskId,
        writes: &StepWrites,
    ) -> Result<(), Refusal> {
        self.upgrades.require(Feature::StepRecords).await?;
        let limit = limit!(self.limits, step_bytes_per_task_max);
        let more = writes.record_bytes() as u64;
        if more == 0 {
            return Ok(());
        }

        let fits = |bytes: &Estimate| bytes.fits(more, limit.value as u64);
        // A quick first step is sent only once, when it has begun and ended.
        let is_first = writes.records.iter().any(|record| record.revision <= 2);
        let known = self
            .step_bytes
            .get(&task)
            .or_else(|| is_first.then(Estimate::default))
            .filter(fits);
        let mut bytes = known.unwrap_or_default();
        if known.is_none() {
            bytes.set_count(self.store.step_bytes(task).await? as u64);
        }

        if !fits(&bytes) {
            return Err(
                Refusal::field(ErrorCode::LimitReached, "records", "the task's step records are too large in total. Store large results as files, or use child tasks").at(&limit)
            );
        }

        bytes.add(more);
        self.step_bytes.insert(task, bytes);
        Ok(())
    }
}
