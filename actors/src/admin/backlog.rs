//! Watches the work that is not done: alerts on queues and quotas, and the load of each capability.

use std::collections::{BTreeMap, HashMap};

use muster_protocol::admin::stored::StoredRow;
use muster_protocol::admin::{Filter, StoredList};
use muster_protocol::reports::alerts::{self, Kind, Lasting, Severity, Subject};
use muster_protocol::reports::backlog::{Load, Queue, by_capability};

use super::Admin;
use crate::ports::store::{AdminQuery, PageRequest, StoreResult};

/// The most queues, and the most owners, that have an alert at once.
const SUBJECTS_MAX: usize = 1_000;
/// A check reads all open tasks, so after one, so many times its duration pass before the next.
const PAUSE_PER_CHECK: u64 = 20;
const PAUSE_MS_MAX: u64 = 60_000;
/// Alerts derived from the store, which are the same on all nodes.
const FROM_STORE: &[Kind] = &[Kind::NoWorker, Kind::StuckTasks, Kind::Quota];

#[derive(Default)]
pub(super) struct BacklogWatch {
    without_worker: Lasting<Queue>,
    next_check_ms: u64,
}

impl Admin {
    /// Raises and clears the alerts on queues and quotas, if this is the first node.
    pub async fn check_backlog(&self) -> StoreResult<()> {
        if !self.core.presence.is_first_of_nodes() {
            *self.watch.lock() = BacklogWatch::default();
            self.core.alerts.forget(FROM_STORE);
            return Ok(());
        }

        let began_ms = self.core.environment.monotonic_ms();
        if began_ms < self.watch.lock().next_check_ms {
            return Ok(());
        }

        let queues = self.check_queues().await;
        let checked = self.check_quotas().await.and(queues);
        let ended_ms = self.core.environment.monotonic_ms();
        self.watch.lock().next_check_ms =
            ended_ms + ((ended_ms - began_ms) * PAUSE_PER_CHECK).min(PAUSE_MS_MAX);
        checked
    }

    async fn check_queues(&self) -> StoreResult<()> {
        let loads = self
            .core
            .store
            .troubled_queues(self.stuck_before(), SUBJECTS_MAX)
            .await?;
        let pools = if loads.is_empty() {
            BTreeMap::new()
        } else {
            self.pools(None).await?
        };

        let alerts = &self.core.alerts;
        let now_ms = self.core.environment.monotonic_ms();
        let unserved = loads
            .iter()
            .filter(|row| row.has_no_worker(&pools))
            .map(|row| row.queue.clone())
            .collect();
        let unserved =
            self.watch
                .lock()
                .without_worker
                .update(unserved, now_ms, alerts.no_worker_ms());

        let unserved: HashMap<_, _> = unserved
            .into_iter()
            .map(|queue| (Subject::Queue(queue), Severity::Error))
            .collect();
        let stuck = loads.into_iter().filter(|row| row.stuck > 0);
        let stuck: HashMap<_, _> = stuck
            .map(|row| (Subject::Queue(row.queue), Severity::Warning))
            .collect();
        alerts.replace(Kind::NoWorker, &unserved);
        alerts.replace(Kind::StuckTasks, &stuck);
        Ok(())
    }

    async fn check_quotas(&self) -> StoreResult<()> {
        let page = PageRequest {
            limit: SUBJECTS_MAX,
            after: None,
        };
        let query = AdminQuery {
            now: self.core.environment.now(),
            filter: Filter::all(None),
            page,
            stuck_before: self.stuck_before(),
            online: Vec::new(),
        };

        let mut holding = HashMap::new();
        // The owners with the most bytes come first.
        for row in self
            .core
            .store
            .admin_list(StoredList::Storage, query)
            .await?
            .items
        {
            let StoredRow::Storage(owner) = row else {
                continue;
            };
            let Some(quota) = self.core.quotas.of(owner.user_id) else {
                continue;
            };

            let subject = Subject::Owner(owner.user_id);
            let is_active = self.core.alerts.is_active(subject.clone(), Kind::Quota);
            if let Some(severity) = alerts::quota(owner.stored_bytes, quota.value, is_active) {
                holding.insert(subject, severity);
            }
        }

        self.core.alerts.replace(Kind::Quota, &holding);
        Ok(())
    }

    /// The whole cluster's load, by normalized capability. Those with open tasks come first, then
    /// those of active agents, and then the `earlier` ones, so that a gauge falls to zero rather
    /// than vanishes.
    pub async fn capability_loads(
        &self,
        earlier: Vec<String>,
    ) -> StoreResult<BTreeMap<String, Load>> {
        let most = self.core.limits.metric_capabilities_max;
        let mut loads = self.core.store.capability_loads(most).await?;
        loads.extend(
            earlier
                .into_iter()
                .map(|capability| (capability, Load::default())),
        );
        Ok(by_capability(loads, most))
    }

    /// The workers that are connected to this node, by normalized capability.
    #[must_use]
    pub fn local_workers(&self) -> HashMap<String, usize> {
        let pools = self.core.queues.stats.pools(|_| true);
        pools
            .into_iter()
            .map(|(capability, pool)| (capability, pool.workers))
            .collect()
    }
}
