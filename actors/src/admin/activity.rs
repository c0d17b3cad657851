//! Reports an installation's activity: its connected workers, its statistics for the last hour, and
//! the features that it uses.
//!
//! `Figures` holds the statistics of one time interval. A `user` of `None` stands for the operator,
//! who sees everything.

use std::collections::BTreeMap;

use muster_protocol::admin::live::{LiveRow, WorkerPoolRow};
use muster_protocol::admin::{ListFilter, LiveList};
use muster_protocol::agents::capability::normalized;
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::reports::analytics::{AnalyticsInterval, Figures, global_totals_id};
use muster_store::StoreResult;
use muster_store::types::AnalyticsQuery;

use super::Admin;
use super::cluster_queries::ClusterQuery;

/// The maximum number of capabilities that one node reports.
const POOLS_MAX: usize = 5_000;
const MINUTES: i64 = 60;

impl Admin {
    /// Returns a summary of the connected workers on all nodes. The map's key is the normalized
    /// name of a capability (a kind of work).
    pub async fn pools(
        &self,
        user: Option<UserId>,
    ) -> StoreResult<BTreeMap<String, WorkerPoolRow>> {
        let request = ClusterQuery::List {
            list: LiveList::Pools,
            filter: ListFilter::all(user).into(),
            below: None,
            count: POOLS_MAX,
        };
        let rows = self.query_all_nodes(request).await?.rows.into_iter();
        Ok(rows
            .filter_map(|(_, row)| {
                if let LiveRow::Pool(pool) = row {
                    Some((normalized(&pool.capability), pool))
                } else {
                    None
                }
            })
            .collect())
    }

    /// Returns the statistics for each minute of the last hour. The current minute comes last.
    pub async fn last_hour(&self, user: Option<UserId>) -> StoreResult<Vec<Figures>> {
        let _lock = self.lock_queries(user).await;
        let agents = match user {
            Some(user) => self
                .core
                .store
                .owned_ids(user)
                .await?
                .into_iter()
                .map(AgentId::from_bytes)
                .collect(),
            None => vec![global_totals_id()],
        };

        let interval = AnalyticsInterval::Minute;
        let from = interval
            .floor(self.core.environment.now())
            .plus_ms((1 - MINUTES) * interval.ms());
        let query = AnalyticsQuery {
            agents,
            interval,
            from,
        };
        let rows = self
            .core
            .analytics
            .store()
            .analytics_by_interval(query)
            .await?;
        let totals_by_minute = BTreeMap::from_iter(rows);

        Ok((0..MINUTES)
            .map(|minute| {
                totals_by_minute
                    .get(&from.plus_ms(minute * interval.ms()))
                    .copied()
                    .unwrap_or_default()
            })
            .collect())
    }

    /// Returns the names of the console's lists that are empty because nobody uses their feature.
    pub async fn unused_lists(&self) -> StoreResult<Vec<&'static str>> {
        self.core.store.unused_lists().await
    }
}
