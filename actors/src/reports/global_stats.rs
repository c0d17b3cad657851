//! The `global_stats` event, which has the cluster's totals. A client gets it when it joins the
//! topic `analytics:global`, and every few seconds after that.
//!
//! `system_load` is the one-minute load average per processor, averaged over the nodes.
//! `total_tasks` is the number of all tasks ever created. It comes from the analytics counters,
//! because counting rows would get slower as the store grows.

use std::collections::HashMap;
use std::sync::Arc;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::analytics::{AnalyticsInterval, global_totals_id, sum};
use muster_protocol::wire::topic::event;
use muster_store::types::AnalyticsQuery;
use parking_lot::Mutex;
use serde_json::json;

use super::analytics::Analytics;
use crate::context::Context;
use crate::egress::{SubscriberHandle, SubscriberId, WriteClass};

/// Interval of pushes to subscribers.
pub const REFRESH_MS: u64 = 10_000;
/// How long the stats are cached for new subscribers.
const CACHE_TTL_MS: u64 = 1_000;

/// Returns the machine's current load; 1 means fully used.
pub type SystemLoadProbe = Arc<dyn Fn() -> f64 + Send + Sync>;

/// The subscribers and the cached stats.
pub struct GlobalStats {
    context: Arc<Context>,
    analytics: Arc<Analytics>,
    load: SystemLoadProbe,
    watchers: Arc<Mutex<HashMap<SubscriberId, Arc<SubscriberHandle>>>>,
    latest: tokio::sync::Mutex<Option<(u64, Json)>>,
}

/// A subscription; dropping it unsubscribes.
pub struct StatsSubscription {
    watchers: Arc<Mutex<HashMap<SubscriberId, Arc<SubscriberHandle>>>>,
    subscriber_id: SubscriberId,
}

impl Drop for StatsSubscription {
    fn drop(&mut self) {
        self.watchers.lock().remove(&self.subscriber_id);
    }
}

impl GlobalStats {
    #[must_use]
    pub fn new(context: &Arc<Context>, analytics: Arc<Analytics>, load: SystemLoadProbe) -> Self {
        Self {
            context: context.clone(),
            analytics,
            load,
            watchers: Arc::default(),
            latest: tokio::sync::Mutex::default(),
        }
    }

    /// Adds a subscriber, which gets the stats from the next refresh on.
    #[must_use]
    pub fn watch(&self, subscriber: &Arc<SubscriberHandle>) -> StatsSubscription {
        self.watchers
            .lock()
            .insert(subscriber.id(), subscriber.clone());
        StatsSubscription {
            watchers: self.watchers.clone(),
            subscriber_id: subscriber.id(),
        }
    }

    /// The current stats, cached for up to a second.
    pub async fn current(&self) -> Result<Json, Refusal> {
        let mut latest = self.latest.lock().await;
        let now_ms = self.context.environment.monotonic_ms();
        if let Some((at, stats)) = latest.as_ref()
            && now_ms.saturating_sub(*at) < CACHE_TTL_MS
        {
            return Ok(stats.clone());
        }

        self.analytics.flush().await?;
        let beginning = Timestamp::from_unix_ms(0);
        let query = AnalyticsQuery {
            agents: vec![global_totals_id()],
            interval: AnalyticsInterval::Day,
            from: beginning,
        };
        let days = self.analytics.store().analytics_by_interval(query).await?;
        let stats = Json::from_value(&json!({
            "total_agents": self.context.store.count_agents().await?,
            "total_tasks": sum(days.iter().map(|(_, counters)| counters)).tasks_created,
            "system_load": self.exchange_load().await?,
        }));
        *latest = Some((now_ms, stats.clone()));
        Ok(stats)
    }

    /// Stores this node's load and returns the mean over all nodes.
    async fn exchange_load(&self) -> Result<f64, Refusal> {
        let name = self.context.cluster.me().name.to_string();
        let own_load = (self.load)();
        let loads = self
            .analytics
            .store()
            .exchange_load(&name, own_load, self.context.environment.now())
            .await?;
        #[allow(clippy::cast_precision_loss, reason = "nodes are few")]
        let mean = loads.iter().sum::<f64>() / (loads.len().max(1) as f64);
        Ok((mean * 1_000.0).round() / 1_000.0)
    }

    /// Pushes the stats to local subscribers. Call every [`REFRESH_MS`].
    pub async fn refresh(&self) -> Result<(), Refusal> {
        if self.watchers.lock().is_empty() {
            // This node has no subscribers, but must still report its load for the subscribers on
            // other nodes.
            return if self.context.cluster.is_alone() {
                Ok(())
            } else {
                self.exchange_load().await.map(drop)
            };
        }

        let stats = self.current().await?;
        let subscribers: Vec<Arc<SubscriberHandle>> =
            self.watchers.lock().values().cloned().collect();
        for subscriber in subscribers {
            // If a connection's send queue is full, that subscriber simply misses this update.
            let _ = subscriber.push(WriteClass::Broadcast, event::GLOBAL_STATS, &stats);
        }
        Ok(())
    }
}
