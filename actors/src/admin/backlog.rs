//! Monitors unfinished work. This module raises alerts for queues and storage quotas, and reports
//! the load of each capability.
//!
//! *Singleton jobs* are the periodic jobs that only one node of the cluster runs.

use std::collections::{BTreeMap, HashMap};

use muster_platform::failure_log::FailureLog;
use muster_protocol::admin::stored::StoredRow;
use muster_protocol::admin::{ListFilter, StoredList};
use muster_protocol::reports::alerts::{
    self, AlertKind, AlertSeverity, AlertSubject, SustainedConditions,
};
use muster_protocol::reports::backlog::{BacklogCounts, BacklogQueue, by_capability};
use muster_store::StoreResult;
use muster_store::types::{AdminQuery, PageRequest};

use super::Admin;

/// At most this many queues can have an alert at once. The same limit applies to the owners that
/// have a quota alert.
const SUBJECTS_MAX: usize = 1_000;
/// A backlog check reads all open tasks, so it can be expensive. The node therefore pauses after
/// each check. The pause is the check's duration multiplied by this factor.
const PAUSE_PER_CHECK: u64 = 20;
const PAUSE_MS_MAX: u64 = 60_000;
/// The kinds of alerts that are computed from the store. Every node would compute the same alerts,
/// so only one node raises them.
const STORE_ALERT_KINDS: &[AlertKind] = &[
    AlertKind::NoWorker,
    AlertKind::StuckTasks,
    AlertKind::HeldTasks,
    AlertKind::Quota,
    AlertKind::MisspeltRule,
];

#[derive(Default)]
pub(super) struct BacklogWatch {
    without_worker: SustainedConditions<BacklogQueue>,
    next_check_ms: u64,
    next_rule_check_ms: u64,
}

impl Admin {
    /// Raises and clears the alerts for queues and quotas. Only the node that runs the cluster's
    /// singleton jobs does this.
    pub async fn check_backlog(&self) -> StoreResult<()> {
        if !self.core.presence.runs_singleton_jobs() {
            *self.backlog_watch.lock() = BacklogWatch::default();
            self.core.alerts.forget(STORE_ALERT_KINDS);
            return Ok(());
        }

        let began_ms = self.core.environment.monotonic_ms();
        if began_ms < self.backlog_watch.lock().next_check_ms {
            return Ok(());
        }

        let queues_result = self.check_queues().await;
        let result = self.check_quotas().await.and(queues_result);
        let ended_ms = self.core.environment.monotonic_ms();
        self.backlog_watch.lock().next_check_ms =
            ended_ms + ((ended_ms - began_ms) * PAUSE_PER_CHECK).min(PAUSE_MS_MAX);
        self.check_rules().await.and(result)
    }

    /// Raises an alert for each owner that seems to have misspelt a name in a rule.
    async fn check_rules(&self) -> StoreResult<()> {
        let began_ms = self.core.environment.monotonic_ms();
        if began_ms < self.backlog_watch.lock().next_rule_check_ms {
            return Ok(());
        }

        let rulebook = self.core.store.rulebook().await?;
        let mut active_alerts = HashMap::new();
        for (owner, rules) in rulebook.rules_by_owner.iter().take(SUBJECTS_MAX) {
            let sample = self.core.store.recent_tasks(*owner).await?;
            if rules
                .values()
                .any(|rule| rule.misspelling_warning(&sample).is_some())
            {
                active_alerts.insert(AlertSubject::Owner(Some(*owner)), AlertSeverity::Warning);
            }
        }
        self.core
            .alerts
            .replace(AlertKind::MisspeltRule, &active_alerts);

        let ended_ms = self.core.environment.monotonic_ms();
        self.backlog_watch.lock().next_rule_check_ms =
            ended_ms + (ended_ms - began_ms) * PAUSE_PER_CHECK;
        Ok(())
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
        // Keep only the queues that have had no worker for at least `no_worker_ms`.
        let unserved = self.backlog_watch.lock().without_worker.update(
            unserved,
            now_ms,
            alerts.no_worker_ms(),
        );

        let unserved: HashMap<_, _> = unserved
            .into_iter()
            .map(|queue| (AlertSubject::Queue(queue), AlertSeverity::Error))
            .collect();
        let stuck = loads.into_iter().filter(|row| row.stuck > 0);
        let stuck: HashMap<_, _> = stuck
            .map(|row| (AlertSubject::Queue(row.queue), AlertSeverity::Warning))
            .collect();
        alerts.replace(AlertKind::NoWorker, &unserved);
        alerts.replace(AlertKind::StuckTasks, &stuck);

        let groups = self.core.store.held_groups(SUBJECTS_MAX).await?;
        let held: HashMap<_, _> = groups
            .into_iter()
            .map(|group| (AlertSubject::Held(group), AlertSeverity::Error))
            .collect();
        alerts.replace(AlertKind::HeldTasks, &held);
        Ok(())
    }

    async fn check_quotas(&self) -> StoreResult<()> {
        let page = PageRequest {
            limit: SUBJECTS_MAX,
            after: None,
        };
        let query = AdminQuery {
            now: self.core.environment.now(),
            filter: ListFilter::all(None),
            page,
            stuck_before: self.stuck_before(),
            online: Vec::new(),
        };

        let mut active_alerts = HashMap::new();
        // The owners with the most bytes come first.
        let page = self
            .core
            .store
            .admin_list(StoredList::Storage, query)
            .await?;
        for row in page.items {
            let StoredRow::Storage(owner) = row else {
                continue;
            };
            let Some(quota) = self.core.quotas.limit_for(owner.user_id) else {
                continue;
            };

            let subject = AlertSubject::Owner(owner.user_id);
            let is_active = self
                .core
                .alerts
                .is_active(subject.clone(), AlertKind::Quota);
            if let Some(severity) = alerts::quota(owner.stored_bytes, quota.value, is_active) {
                active_alerts.insert(subject, severity);
            }
        }

        self.core.alerts.replace(AlertKind::Quota, &active_alerts);
        Ok(())
    }

    /// Returns the task counts of each capability (kind of work) for the whole cluster. The counts
    /// are exported as metrics.
    ///
    /// `previously_reported` lists the capabilities that were exported earlier. They are included
    /// even if they have no tasks, so that their gauges fall to zero instead of disappearing.
    ///
    /// The result holds at most `limits.metric_capabilities_max` capabilities. Capabilities with
    /// open tasks have priority, followed by the capabilities of active agents, and finally by
    /// `previously_reported`.
    pub async fn capability_loads(
        &self,
        previously_reported: Vec<String>,
    ) -> StoreResult<BTreeMap<String, BacklogCounts>> {
        static OMITTED: FailureLog = FailureLog::new("queue metrics");

        let capabilities_max = self.core.limits.metric_capabilities_max;
        let mut loads = self.core.store.capability_loads(capabilities_max).await?;
        loads.extend(
            previously_reported
                .into_iter()
                .map(|capability| (capability, BacklogCounts::default())),
        );

        let reported = by_capability(loads, capabilities_max);
        let busy_count = reported
            .values()
            .filter(|load| **load != BacklogCounts::default())
            .count();
        if busy_count > 0 && busy_count == capabilities_max {
            OMITTED.record_failure(
                &"limits.metric_capabilities_max capabilities have tasks, so any others have no gauges",
            );
        }
        Ok(reported)
    }

    /// Counts the workers that are connected to this node, by normalized capability.
    #[must_use]
    pub fn local_workers(&self) -> HashMap<String, usize> {
        let pools = self.core.queues.stats.pools(|_| true);
        pools
            .into_iter()
            .map(|(capability, pool)| (capability, pool.workers))
            .collect()
    }
}
