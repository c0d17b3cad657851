//! The dependencies that every service of a node needs, shared as one [`Context`] value.
//!
//! * [`settings`] defines the settings that select how the services behave.
//! * [`quotas`] limits the bytes that each user stores.
//! * `stranger_storage` limits the bytes that other owners make a user's handlers store.
//! * [`expiry_backlog`] measures how far behind the deletion of expired data is.
//! * [`history`] tells whether the database has failed over, and whether commits were lost.
//! * `journal_clearing` removes erased content from the store's journals.

pub mod expiry_backlog;
pub mod history;
pub(crate) mod journal_clearing;
pub mod quotas;
pub mod settings;
mod sides;
pub(crate) mod stranger_storage;

use std::sync::Arc;

use muster_platform::cache::Cache;
use muster_platform::environment::Environment;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::limit;
use muster_protocol::limits::{EstimatedTotal, Limits};
use muster_protocol::step_records::writes::StepWrites;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::warnings::TaskWarning;
use muster_store::Store;
use tokio::sync::{Notify, broadcast};

use crate::context::expiry_backlog::ExpiryBacklog;
use crate::context::history::History;
use crate::context::journal_clearing::JournalClearing;
use crate::context::quotas::Quotas;
use crate::context::stranger_storage::StrangerStorage;
use crate::metric_definitions::Metrics;
use crate::ports::cluster::Cluster;
use crate::pubsub::PubSub;

/// The maximum number of tasks for which the size of the step records is cached.
const STEP_SIZE_CACHE_CAPACITY: usize = 16_384;

/// The capacity of the broadcast channel for erased ids. Each message is one list of ids.
const ERASED_BATCHES_MAX: usize = 256;

pub struct Context {
    /// Private to this crate, so that request handlers have to go through a service.
    pub(crate) store: Arc<Store>,
    pub cluster: Arc<dyn Cluster>,
    pub environment: Environment,
    pub limits: Arc<Limits>,
    pub metrics: Arc<Metrics>,
    pub pubsub: Arc<PubSub>,
    pub quotas: Arc<Quotas>,
    pub(crate) stranger_storage: Arc<StrangerStorage>,
    pub(crate) journals: JournalClearing,
    /// Broadcasts the ids of the tasks and agents that any node has erased, so that in-memory
    /// buffers can drop their content.
    pub erased: broadcast::Sender<Vec<[u8; 16]>>,
    /// Notified when any node has erased an agent.
    pub agent_erased: Notify,
    pub expiry: ExpiryBacklog,
    pub history: History,
    /// The estimated size of each task's step records.
    step_bytes: Cache<TaskId, EstimatedTotal>,
}

impl Context {
    /// Creates the context. Pubsub topics are spread over `shards` actors.
    #[must_use]
    pub fn new(
        store: Arc<Store>,
        cluster: Arc<dyn Cluster>,
        environment: Environment,
        limits: Limits,
        metrics: Metrics,
        shards: usize,
    ) -> Arc<Self> {
        let limits = Arc::new(limits);
        let metrics = Arc::new(metrics);
        let pubsub = Arc::new(PubSub::new(shards, cluster.clone(), metrics.clone()));
        let quotas = Quotas::new(store.clone(), environment.clone(), limits.clone());
        Arc::new(Self {
            journals: JournalClearing::start(store.clone(), &environment, &metrics),
            stranger_storage: StrangerStorage::new(
                store.clone(),
                environment.clone(),
                quotas.clone(),
            ),
            quotas,
            expiry: ExpiryBacklog::new(&environment),
            history: History::new(store.clone()),
            store,
            cluster,
            environment,
            limits,
            metrics,
            pubsub,
            erased: broadcast::Sender::new(ERASED_BATCHES_MAX),
            agent_erased: Notify::new(),
            step_bytes: Cache::new(STEP_SIZE_CACHE_CAPACITY),
        })
    }

    /// Adds the size of new step records to their task's total, and rejects the records if the
    /// total would exceed the limit. A step record holds the result of one step of a handler.
    ///
    /// The total is an estimate, which counts a record twice if the record is overwritten. Before
    /// rejecting a write, this function therefore reads the exact size from the store.
    pub(crate) async fn admit_step_records(
        &self,
        task_id: TaskId,
        writes: &StepWrites,
    ) -> Result<(), Refusal> {
        let limit = limit!(self.limits, step_bytes_per_task_max);
        let added_bytes = writes.record_bytes() as u64;
        if added_bytes == 0 {
            return Ok(());
        }

        let fits = |bytes: &EstimatedTotal| bytes.fits(added_bytes, limit.value as u64);
        // On a task's first write, no records are stored yet, so the estimate can start at zero
        // without a store read. A first write is recognized by its revision, which is normally 1.
        // The revision is 2 if the step ended before the worker had sent the step's first record.
        let is_first_write = writes.records.iter().any(|record| record.revision <= 2);
        let estimate_within_limit = self
            .step_bytes
            .get(&task_id)
            .or_else(|| is_first_write.then(EstimatedTotal::default))
            .filter(fits);
        let mut bytes = estimate_within_limit.unwrap_or_default();
        if estimate_within_limit.is_none() {
            bytes.set_count(self.store.step_bytes(task_id).await? as u64);
        }

        if !fits(&bytes) {
            return Err(
                Refusal::field(ErrorCode::LimitReached, "records", "the task's step records are too large in total. Store large results as files, or use child tasks").with_limit(&limit)
            );
        }

        bytes.add(added_bytes);
        self.step_bytes.insert(task_id, bytes);
        Ok(())
    }

    /// Gives a warning to a task that is not stored yet, and counts the warning.
    pub(crate) fn warn_new_task(&self, task: &mut Task, warning: TaskWarning) {
        let label = [("code", warning.metric_label())];
        self.metrics.task_warnings.get_or_create(&label).inc();
        task.queue.warnings.push(warning);
    }
}
