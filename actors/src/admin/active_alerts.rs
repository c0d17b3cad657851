//! Collects the active alerts of an analytics topic from all nodes, for a new subscriber.

use futures_util::future::BoxFuture;
use muster_protocol::admin::live::{AlertRow, LiveRow};
use muster_protocol::admin::{ListFilter, LiveList};
use muster_protocol::base::json::Json;
use muster_protocol::wire::topic::AnalyticsScope;
use muster_store::StoreResult;

use super::Admin;
use super::cluster_queries::ClusterQuery;
use crate::reports::alert_subscription::{ActiveAlerts, ClusterAlerts};
use crate::reports::alerts::AlertEvent;

/// How many alerts a node sends in one reply.
const PAGE_ROWS: usize = 200;

struct CollectedAlertRows {
    rows: Vec<AlertRow>,
    /// Whether every node has replied with every page.
    is_complete: bool,
}

impl ClusterAlerts for Admin {
    fn active_alerts(&self, scope: AnalyticsScope) -> BoxFuture<'_, StoreResult<ActiveAlerts>> {
        Box::pin(async move {
            let mut filter = ListFilter::all(None);
            match scope {
                AnalyticsScope::Agent(Some(agent)) => filter.agent = Some(agent),
                AnalyticsScope::User(Some(user)) => filter.user = Some(user),
                AnalyticsScope::Global => filter.only_global_alerts = true,
                AnalyticsScope::Agent(None) | AnalyticsScope::User(None) => {
                    return Ok(ActiveAlerts {
                        payloads: Vec::new(),
                        is_complete: true,
                    });
                }
            }

            let CollectedAlertRows {
                mut rows,
                is_complete,
            } = self.alert_rows(&filter).await?;
            rows.sort_by_key(|row| row.at);
            Ok(ActiveAlerts {
                payloads: rows.iter().map(alert_payload).collect(),
                is_complete,
            })
        })
    }
}

impl Admin {
    async fn alert_rows(&self, filter: &ListFilter) -> StoreResult<CollectedAlertRows> {
        let mut alerts = Vec::new();
        let mut is_complete = true;
        let mut below = None;
        loop {
            let query = ClusterQuery::List {
                list: LiveList::Alerts,
                filter: Box::new(filter.clone()),
                below,
                count: PAGE_ROWS,
            };
            let result = self.collect_replies(query).await?;
            is_complete &= result.is_complete;

            let mut rows = result.page.rows;
            rows.truncate(PAGE_ROWS);
            let is_last_page = rows.len() < PAGE_ROWS;

            for (key, row) in rows {
                below = Some(key);
                if let LiveRow::Alert(alert) = row {
                    alerts.push(alert);
                }
            }
            if is_last_page {
                return Ok(CollectedAlertRows {
                    rows: alerts,
                    is_complete,
                });
            }
        }
    }
}

fn alert_payload(row: &AlertRow) -> Json {
    let alert = AlertEvent {
        id: row.id,
        at: row.at,
        severity: &row.severity,
        kind: &row.r#type,
        message: &row.message,
        agent: row.agent.as_ref().map(|agent| agent.id),
        capability: row.capability.as_deref(),
        version: row.version,
        channel_ids: row.channel_ids.clone(),
        task_ids: row.task_ids.clone(),
    };
    alert.payload()
}
