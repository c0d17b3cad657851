//! Counts figures in memory and flushes them to their store every second, so counting never waits.
//!
//! A node flushes before it reads; other nodes' counts are up to a second behind, and a killed node
//! loses that second. While the store is unavailable, counts accumulate up to a bound and the
//! excess is reported as dropped.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::analytics;
use muster_protocol::reports::analytics::{
    Event, Figures, HeatmapView, Interval, Metric, MetricsView, Period, Point, RevenueView,
    everybody,
};
use parking_lot::Mutex;
use serde::Serialize;
use smol_str::SmolStr;

use crate::context::Context;
use crate::ports::store::figures::{Entry, Query};
use crate::ports::store::{FigureStore, PageRequest, StoreError};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FigureScope {
    Agent(AgentId),
    /// The total over a user's agents.
    User(UserId),
    /// The total over all agents.
    Everybody,
}

type Key = (AgentId, SmolStr, Timestamp);
/// Every chunk is counted here, hence the fast hash. Keys begin with an id that the server chose.
type Pending = HashMap<Key, Figures, foldhash::fast::RandomState>;

pub struct Analytics {
    context: Arc<Context>,
    figures: Arc<dyn FigureStore>,
    pending: Mutex<Pending>,
    /// Entries that may wait for the store.
    entries_max: usize,
    agents_per_user_max: usize,
    /// Serialises flushes, so that all earlier counts are stored when one returns.
    flushing: tokio::sync::Mutex<()>,
}

/// The response to a time series query.
#[derive(Debug, Serialize)]
pub struct Series {
    pub metric: &'static str,
    /// Coarser than requested if there would be too many points.
    pub interval: Interval,
    /// Points, oldest first.
    pub points: Vec<Point>,
}

/// Page size when listing a user's agents.
const AGENTS_AT_ONCE: usize = 1_000;
/// Rows deleted per purge.
const PURGE_ROWS_MAX: usize = 10_000;

impl Analytics {
    #[must_use]
    pub fn new(context: &Arc<Context>, figures: Arc<dyn FigureStore>) -> Arc<Self> {
        let pending = Mutex::default();
        let flushing = tokio::sync::Mutex::default();
        Arc::new(Self {
            figures,
            context: context.clone(),
            pending,
            entries_max: context.limits.analytics_entries_max,
            agents_per_user_max: context.limits.agents_per_user_max,
            flushing,
        })
    }

    #[must_use]
    pub fn store(&self) -> &Arc<dyn FigureStore> {
        &self.figures
    }

    /// Counts an event in memory. Never waits.
    pub fn record(&self, event: Event<'_>) {
        self.record_all(std::iter::once(event));
    }

    /// Counts several events under one lock. Never waits.
    pub fn record_all<'a>(&self, events: impl Iterator<Item = Event<'a>>) {
        let minute = Interval::Minute.floor(self.context.environment.now());
        let mut pending = self.pending.lock();
        for event in events {
            let (agent, capability, figures, global) = event.counts();
            // An unassigned task counts only towards the global total.
            if global && agent != everybody() {
                self.add(
                    &mut pending,
                    (everybody(), capability.clone(), minute),
                    &figures,
                );
            }
            self.add(&mut pending, (agent, capability, minute), &figures);
        }
    }

    fn add(&self, pending: &mut Pending, key: Key, figures: &Figures) {
        if pending.len() >= self.entries_max && !pending.contains_key(&key) {
            self.context.metrics.figures_dropped.inc();
            return;
        }
        pending.entry(key).or_default().add(figures);
    }

    /// Writes pending counts to the store. On failure they are kept for the next flush.
    pub async fn flush(&self) -> Result<(), StoreError> {
        let _alone = self.flushing.lock().await;
        let taken = std::mem::take(&mut *self.pending.lock());
        if taken.is_empty() {
            return Ok(());
        }

        let entries = taken
            .iter()
            .map(|((agent, capability, minute), figures)| Entry {
                agent: *agent,
                minute: *minute,
                capability: capability.clone(),
                figures: *figures,
            });
        let done = self.figures.add_figures(entries.collect()).await;
        if done.is_err() {
            let mut pending = self.pending.lock();
            for (key, figures) in taken {
                self.add(&mut pending, key, &figures);
            }
        }

        done
    }

    /// Deletes a batch of expired figures.
    pub async fn purge(&self) -> Result<usize, StoreError> {
        self.figures
            .purge_figures(self.context.environment.now(), PURGE_ROWS_MAX)
            .await
    }

    /// Entries that were dropped since the node began.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.context.metrics.figures_dropped.get()
    }

    async fn agents(&self, whose: FigureScope) -> Result<Vec<AgentId>, Refusal> {
        let user = match whose {
            FigureScope::Agent(agent) => return Ok(vec![agent]),
            FigureScope::Everybody => return Ok(vec![everybody()]),
            FigureScope::User(user) => user,
        };
        let mut agents = Vec::new();
        let mut after = None;

        loop {
            let request = PageRequest {
                limit: AGENTS_AT_ONCE,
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

    /// Reads figures that are current for this node and about a second behind for the others.
    async fn rows(
        &self,
        whose: FigureScope,
        interval: Interval,
        from: Timestamp,
    ) -> Result<Vec<(Timestamp, Figures)>, Refusal> {
        let query = self.query(whose, interval, from).await?;
        self.figures
            .figures_by_interval(query)
            .await
            .map_err(Refusal::from)
    }

    async fn query(
        &self,
        whose: FigureScope,
        interval: Interval,
        from: Timestamp,
    ) -> Result<Query, Refusal> {
        let agents = self.agents(whose).await?;
        self.flush().await?;
        Ok(Query {
            agents,
            interval,
            from,
        })
    }

    /// Sums of a period.
    pub async fn metrics(
        &self,
        whose: FigureScope,
        period: Period,
    ) -> Result<MetricsView, Refusal> {
        let now = self.context.environment.now();
        let from = period.from(period.interval(), now);
        let rows = self.rows(whose, period.interval(), from).await?;
        Ok(analytics::metrics(period, from, now, &rows))
    }

    /// A metric over time.
    pub async fn time_series(
        &self,
        whose: FigureScope,
        metric: Metric,
        period: Period,
        asked: Option<Interval>,
    ) -> Result<Series, Refusal> {
        let now = self.context.environment.now();
        let interval = analytics::shown_interval(period, asked, now);
        let from = period.from(interval, now);
        let rows = self.rows(whose, interval, from).await?;
        let points = analytics::time_series(metric, period, interval, from, now, &rows);
        Ok(Series {
            metric: metric.name(),
            interval,
            points,
        })
    }

    /// Earnings in a period, in total and by capability.
    pub async fn revenue(
        &self,
        whose: FigureScope,
        period: Period,
    ) -> Result<RevenueView, Refusal> {
        let from = period.from(period.interval(), self.context.environment.now());
        let query = self.query(whose, period.interval(), from).await?;
        let rows = self.figures.figures_by_interval(query.clone()).await?;
        let by_capability = self.figures.figures_by_capability(query).await?;
        Ok(analytics::revenue(period, &rows, by_capability))
    }

    /// When tasks were created, by the hour of the week.
    pub async fn heatmap(
        &self,
        whose: FigureScope,
        period: Period,
    ) -> Result<HeatmapView, Refusal> {
        let now = self.context.environment.now();
        let from = period.from(Interval::Hour, now);
        let rows = self.rows(whose, Interval::Hour, from).await?;
        Ok(analytics::heatmap(period, from, now, &rows))
    }
}
