//! The analytics service. It counts agent activity in memory and flushes the counters to the
//! analytics store every second, so counting never waits.
//!
//! A node flushes its own counters before it answers a query. The counters of other nodes can be up
//! to a second out of date, and a node that is killed loses its last second of counts. While the
//! store is unavailable, counters accumulate in memory up to a limit. Further counts are dropped,
//! and reported in a metric.
//!
//! `Figures` holds the counters of one agent and capability for one time interval. The totals over
//! all agents are stored under the special agent id `global_totals_id()`.

mod benchmarks;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::analytics;
use muster_protocol::reports::analytics::{
    AnalyticsEvent, AnalyticsInterval, AnalyticsMetric, AnalyticsPeriod, Figures, HeatmapView,
    MetricsView, Point, RevenueView, global_totals_id,
};
use muster_protocol::tasks::record::{NOBODY, Task};
use muster_store::StoreError;
use muster_store::types::{AnalyticsEntry, AnalyticsQuery, AnalyticsStore, PageRequest};
use parking_lot::Mutex;
use serde::Serialize;
use smol_str::SmolStr;

use super::message_chains::MessageChains;
use crate::context::Context;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CounterScope {
    Agent(AgentId),
    /// The total over a user's agents.
    User(UserId),
    /// The total over all agents.
    Global,
}

type CounterKey = (AgentId, SmolStr, Timestamp);
/// The counters that are not stored yet. The map is updated for every streamed chunk, so it uses a
/// fast hash function. That is safe because each key begins with an id that the server chose, so
/// clients cannot provoke hash collisions.
type PendingCounters = HashMap<CounterKey, Figures, foldhash::fast::RandomState>;

/// The number of failures that are excused unless the provider belongs to the given owner, who is
/// the owner of the tasks' client. A flush looks up the providers' owners.
type ExcusedFailures = HashMap<(CounterKey, Option<UserId>), u64>;

pub struct Analytics {
    context: Arc<Context>,
    store: Arc<dyn AnalyticsStore>,
    /// The ledger's currency, which labels revenue.
    currency: String,
    pending: Mutex<PendingCounters>,
    excused_failures: Mutex<ExcusedFailures>,
    pub(crate) message_chains: MessageChains,
    /// The maximum number of entries in `pending`.
    entries_max: usize,
    agents_per_user_max: usize,
    /// Allows only one flush at a time. When a flush returns, all earlier counts are therefore
    /// stored.
    flushing: tokio::sync::Mutex<()>,
}

/// The response to a time series query.
#[derive(Debug, Serialize)]
pub struct TimeSeriesResponse {
    pub metric: &'static str,
    /// The interval between points. It is longer than requested if the series would otherwise have
    /// too many points.
    pub interval: AnalyticsInterval,
    /// Points, oldest first.
    pub points: Vec<Point>,
}

/// Page size when listing a user's agents.
const AGENT_PAGE_SIZE: usize = 1_000;
/// Rows deleted per purge.
const PURGE_ROWS_MAX: usize = 10_000;

impl Analytics {
    #[must_use]
    pub fn new(
        context: &Arc<Context>,
        store: Arc<dyn AnalyticsStore>,
        currency: &str,
    ) -> Arc<Self> {
        let pending = Mutex::default();
        let flushing = tokio::sync::Mutex::default();
        Arc::new(Self {
            store,
            currency: currency.to_owned(),
            context: context.clone(),
            pending,
            excused_failures: Mutex::default(),
            message_chains: MessageChains::default(),
            entries_max: context.limits.analytics_entries_max,
            agents_per_user_max: context.limits.agents_per_user_max,
            flushing,
        })
    }

    #[must_use]
    pub fn store(&self) -> &Arc<dyn AnalyticsStore> {
        &self.store
    }

    /// Counts an event in memory. Never waits.
    pub fn record(&self, event: AnalyticsEvent<'_>) {
        self.record_all(std::iter::once(event));
    }

    /// Counts several events under one lock. Never waits.
    pub fn record_all<'a>(&self, events: impl Iterator<Item = AnalyticsEvent<'a>>) {
        let minute = AnalyticsInterval::Minute.floor(self.context.environment.now());
        let mut pending = self.pending.lock();
        for event in events {
            let (agent, capability, counters, counts_globally) = event.counts();
            // Add the event to the global totals too. Skip this if the task has no agent, because
            // such an event is already counted under the id of the global totals.
            if counts_globally && agent != global_totals_id() {
                self.add(
                    &mut pending,
                    (global_totals_id(), capability.clone(), minute),
                    &counters,
                );
            }
            self.add(&mut pending, (agent, capability, minute), &counters);
        }
    }

    /// Counts a failed task that is not its provider's fault. The provider's counters show the task
    /// as cancelled, unless the provider and the client have the same owner. Never waits.
    pub(crate) fn record_excused_failure(&self, task: &Task) {
        let minute = AnalyticsInterval::Minute.floor(self.context.environment.now());
        let (provider, capability, counters, _) = AnalyticsEvent::TaskEnded(task).counts();
        if provider == NOBODY || provider == task.client {
            return self.record(AnalyticsEvent::TaskEnded(task));
        }

        let global_key = (global_totals_id(), capability.clone(), minute);
        self.add(&mut self.pending.lock(), global_key, &counters);
        self.add_excused_failures((provider, capability, minute), task.client_owner, 1);
    }

    fn add_excused_failures(&self, key: CounterKey, client_owner: Option<UserId>, count: u64) {
        let key = (key, client_owner);
        let mut failures = self.excused_failures.lock();
        if failures.len() >= self.entries_max && !failures.contains_key(&key) {
            self.context.metrics.figures_dropped.inc();
            return;
        }
        *failures.entry(key).or_default() += count;
    }

    /// Moves the excused failures into the pending counters. If the providers cannot be read, the
    /// failures are kept for the next flush.
    async fn resolve_excused_failures(&self) {
        let failures = std::mem::take(&mut *self.excused_failures.lock());
        if failures.is_empty() {
            return;
        }

        let provider_ids: BTreeSet<AgentId> = failures.keys().map(|((id, ..), _)| *id).collect();
        let now = self.context.environment.now();
        let store = &self.context.store;
        let Ok(providers) = store.candidates(Vec::from_iter(provider_ids), now).await else {
            for ((key, client_owner), count) in failures {
                self.add_excused_failures(key, client_owner, count);
            }
            return;
        };

        let mut pending = self.pending.lock();
        for ((key, client_owner), count) in failures {
            let Some(provider) = providers.get(&key.0) else {
                continue;
            };

            let mut counters = Figures::default();
            if client_owner.is_some() && client_owner == provider.agent.owner {
                counters.tasks_failed = count;
            } else {
                counters.tasks_cancelled = count;
            }
            self.add(&mut pending, key, &counters);
        }
    }

    fn add(&self, pending: &mut PendingCounters, key: CounterKey, counters: &Figures) {
        if pending.len() >= self.entries_max && !pending.contains_key(&key) {
            self.context.metrics.figures_dropped.inc();
            return;
        }
        pending.entry(key).or_default().add(counters);
    }

    /// Writes pending counts to the store. On failure they are kept for the next flush.
    pub async fn flush(&self) -> Result<(), StoreError> {
        let _flush_lock = self.flushing.lock().await;
        self.resolve_excused_failures().await;
        let taken = std::mem::take(&mut *self.pending.lock());
        if taken.is_empty() {
            return Ok(());
        }

        let entries = taken
            .iter()
            .map(|((agent, capability, minute), counters)| AnalyticsEntry {
                agent: *agent,
                minute: *minute,
                capability: capability.clone(),
                stats: *counters,
            });
        let result = self.store.add_analytics(entries.collect()).await;
        if result.is_err() {
            let mut pending = self.pending.lock();
            for (key, counters) in taken {
                self.add(&mut pending, key, &counters);
            }
        }

        result
    }

    /// Deletes a batch of expired counters.
    pub async fn purge(&self) -> Result<usize, StoreError> {
        self.store
            .purge_analytics(self.context.environment.now(), PURGE_ROWS_MAX)
            .await
    }

    /// Returns the number of entries that were dropped since the node started.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.context.metrics.figures_dropped.get()
    }

    async fn agents(&self, scope: CounterScope) -> Result<Vec<AgentId>, Refusal> {
        let user = match scope {
            CounterScope::Agent(agent) => return Ok(vec![agent]),
            CounterScope::Global => return Ok(vec![global_totals_id()]),
            CounterScope::User(user) => user,
        };
        let mut agents = Vec::new();
        let mut after = None;

        loop {
            let request = PageRequest {
                limit: AGENT_PAGE_SIZE,
                after,
            };
            let page = self.context.store.agents_of(user, request).await?;
            agents.extend(page.items.iter().map(|agent| agent.id));
            after = page.next;
            if after.is_none() || agents.len() >= self.agents_per_user_max {
                return Ok(agents);
            }
        }
    }

    /// Reads counters. This node's counts are up to date, but those of other nodes are about a
    /// second behind.
    async fn rows(
        &self,
        scope: CounterScope,
        interval: AnalyticsInterval,
        from: Timestamp,
    ) -> Result<Vec<(Timestamp, Figures)>, Refusal> {
        let query = self.query(scope, interval, from).await?;
        self.store
            .analytics_by_interval(query)
            .await
            .map_err(Refusal::from)
    }

    async fn query(
        &self,
        scope: CounterScope,
        interval: AnalyticsInterval,
        from: Timestamp,
    ) -> Result<AnalyticsQuery, Refusal> {
        let agents = self.agents(scope).await?;
        self.flush().await?;
        Ok(AnalyticsQuery {
            agents,
            interval,
            from,
        })
    }

    /// Returns the totals of all metrics over a period.
    pub async fn metrics(
        &self,
        scope: CounterScope,
        period: AnalyticsPeriod,
    ) -> Result<MetricsView, Refusal> {
        let now = self.context.environment.now();
        let from = period.start(period.interval(), now);
        let rows = self.rows(scope, period.interval(), from).await?;
        Ok(analytics::metrics(period, from, now, &rows))
    }

    /// Returns the values of one metric over time.
    pub async fn time_series(
        &self,
        scope: CounterScope,
        metric: AnalyticsMetric,
        period: AnalyticsPeriod,
        requested_interval: Option<AnalyticsInterval>,
    ) -> Result<TimeSeriesResponse, Refusal> {
        let now = self.context.environment.now();
        let interval = analytics::effective_interval(period, requested_interval, now);
        let from = period.start(interval, now);
        let rows = self.rows(scope, interval, from).await?;
        let points = analytics::time_series(metric, period, interval, from, now, &rows);
        Ok(TimeSeriesResponse {
            metric: metric.name(),
            interval,
            points,
        })
    }

    /// Earnings in a period, in total and by capability.
    pub async fn revenue(
        &self,
        scope: CounterScope,
        period: AnalyticsPeriod,
    ) -> Result<RevenueView, Refusal> {
        let from = period.start(period.interval(), self.context.environment.now());
        let query = self.query(scope, period.interval(), from).await?;
        let rows = self.store.analytics_by_interval(query.clone()).await?;
        let by_capability = self.store.analytics_by_capability(query).await?;
        Ok(analytics::revenue(
            period,
            &rows,
            by_capability,
            &self.currency,
        ))
    }

    /// Returns how many tasks were created in each hour of the week.
    pub async fn heatmap(
        &self,
        scope: CounterScope,
        period: AnalyticsPeriod,
    ) -> Result<HeatmapView, Refusal> {
        let now = self.context.environment.now();
        let from = period.start(AnalyticsInterval::Hour, now);
        let rows = self.rows(scope, AnalyticsInterval::Hour, from).await?;
        Ok(analytics::heatmap(period, from, now, &rows))
    }
}
