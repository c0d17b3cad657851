//! The `analytics:…` topics, which provide statistics for one agent, for a user's agents or for all
//! agents.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::UserId;
use muster_protocol::base::json::Json;
use muster_protocol::base::unknown_fields::parse_checked;
use muster_protocol::join_rules;
use muster_protocol::reports::analytics::{
    AnalyticsInterval, AnalyticsMetric, AnalyticsPeriod, MetricsView,
};
use muster_protocol::wire::topic::{AnalyticsScope, event};
use muster_store::StoreError;
use serde::Deserialize;
use serde_json::json;

use super::{ClientPush, PushReply};
use crate::egress::WriteClass;
use crate::phoenix::socket::{OwnedPayload, PhoenixSocket};
use crate::reports::alert_subscription::AlertSubscription;
use crate::reports::analytics::CounterScope;
use crate::reports::global_stats::StatsSubscription;

pub struct AnalyticsChannel {
    topic_scope: AnalyticsScope,
    scope: CounterScope,
    can_see_revenue: bool,
    _stats_watch: Option<StatsSubscription>,
    /// Set once the client subscribes to alerts.
    alerts: Option<AlertSubscription>,
}

/// Looks up an agent's owner, because the check that authorizes this join needs that user. If the
/// topic has the statistics of one agent, returns that agent's owner. For other topics, returns the
/// owner of the agent that is joining.
async fn owner(socket: &PhoenixSocket, scope: AnalyticsScope) -> Result<Option<UserId>, Refusal> {
    let agent = match scope {
        AnalyticsScope::Agent(agent) => agent,
        AnalyticsScope::User(_) | AnalyticsScope::Global => socket.principal.agent,
    };
    let Some(agent) = agent else { return Ok(None) };
    match socket.core.agents.get(agent).await {
        Ok(agent) => Ok(agent.owner),
        Err(StoreError::NotFound) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

impl AnalyticsChannel {
    pub(super) async fn join(push: ClientPush<'_>, scope: AnalyticsScope) -> Result<Self, Refusal> {
        let ClientPush {
            socket,
            subscriber,
            reference,
            ..
        } = push;
        let owner = owner(socket, scope).await?;
        join_rules::may_see_analytics(&socket.principal, scope, owner)?;

        let core = &socket.core;
        let is_global = scope == AnalyticsScope::Global;
        if is_global
            && !core
                .analytics_settings
                .global
                .includes(&socket.principal, owner)
        {
            return Err(ErrorCode::Unauthorized.into());
        }

        let can_see_revenue = !is_global
            || core
                .analytics_settings
                .global_money
                .includes(&socket.principal, owner);
        let (analytics_scope, stats) = match scope {
            AnalyticsScope::Agent(Some(agent)) => (CounterScope::Agent(agent), None),
            AnalyticsScope::User(Some(user)) => (CounterScope::User(user), None),
            AnalyticsScope::Global => (
                CounterScope::Global,
                Some((core.stats.current().await?, core.stats.watch(subscriber))),
            ),
            AnalyticsScope::Agent(None) | AnalyticsScope::User(None) => {
                return Err(ErrorCode::Unauthorized.into());
            }
        };

        subscriber.open(reference, &Json::empty_object());
        let mut stats_watch = None;
        if let Some((current_stats, watch)) = stats {
            // If the connection's queue is full, the client gets the next periodic update instead.
            let _ = subscriber.push(WriteClass::Broadcast, event::GLOBAL_STATS, &current_stats);
            stats_watch = Some(watch);
        }

        Ok(Self {
            topic_scope: scope,
            scope: analytics_scope,
            can_see_revenue,
            _stats_watch: stats_watch,
            alerts: None,
        })
    }

    pub(super) async fn push(
        &mut self,
        push: ClientPush<'_>,
        event_name: &str,
    ) -> Result<PushReply, Refusal> {
        let ClientPush {
            socket,
            subscriber,
            payload,
            ..
        } = push;
        let analytics = &socket.core.analytics;
        if event_name != event::SUBSCRIBE_ALERTS {
            // Queries count against the REST rate limit.
            socket
                .core
                .cluster_usage
                .check_request_rate(socket.principal.credential, socket.principal.tenant)?;
        }

        let response = match event_name {
            event::REQUEST_METRICS => {
                let metrics = analytics
                    .metrics(self.scope, parse_period(payload)?)
                    .await?;
                let revenue = if self.can_see_revenue {
                    metrics.revenue
                } else {
                    None
                };
                Json::from_value(&MetricsView { revenue, ..metrics })
            }
            event::REQUEST_REVENUE => {
                self.require_revenue_access()?;
                Json::from_value(
                    &analytics
                        .revenue(self.scope, parse_period(payload)?)
                        .await?,
                )
            }
            event::REQUEST_HEATMAP => Json::from_value(
                &analytics
                    .heatmap(self.scope, parse_period(payload)?)
                    .await?,
            ),
            event::REQUEST_BENCHMARKS => {
                let CounterScope::Agent(agent) = self.scope else {
                    return Err(ErrorCode::UnknownEvent.into());
                };
                let BenchmarksPayload { capability, period } =
                    parse_checked(payload.json()?.as_str())?;
                let period = AnalyticsPeriod::parse(period.as_deref())?;
                Json::from_value(&analytics.benchmarks(agent, capability, period).await?)
            }
            event::REQUEST_TIME_SERIES => {
                let TimeSeriesPayload { metric, opts } = parse_checked(payload.json()?.as_str())?;
                let metric = AnalyticsMetric::parse(&metric)?;
                if metric == AnalyticsMetric::Revenue {
                    self.require_revenue_access()?;
                }

                let opts = opts.unwrap_or_default();
                let period = AnalyticsPeriod::parse(opts.period.as_deref())?;
                let series = analytics
                    .time_series(self.scope, metric, period, opts.interval)
                    .await?;
                Json::from_value(&series)
            }
            event::SUBSCRIBE_ALERTS => {
                let alerts = &socket.core.alerts;
                let subscription = alerts
                    .subscribe(self.topic_scope, subscriber, self.alerts.take())
                    .await?;
                if self.alerts.insert(subscription).is_complete() {
                    Json::empty_object()
                } else {
                    Json::from_value(&json!({ "incomplete": true }))
                }
            }
            _ => return Err(ErrorCode::UnknownEvent.into()),
        };
        Ok(PushReply::Now(response))
    }

    fn require_revenue_access(&self) -> Result<(), Refusal> {
        if self.can_see_revenue {
            return Ok(());
        }
        let message = "only the operator can read the revenue of all agents. The setting `analytics.global_money` controls this access";
        Err(Refusal::with_message(ErrorCode::Forbidden, message))
    }
}

#[derive(Deserialize)]
struct PeriodPayload {
    period: Option<String>,
}

fn parse_period(payload: &OwnedPayload) -> Result<AnalyticsPeriod, Refusal> {
    let PeriodPayload { period } = parse_checked(payload.json()?.as_str())?;
    AnalyticsPeriod::parse(period.as_deref())
}

#[derive(Deserialize)]
struct BenchmarksPayload {
    period: Option<String>,
    capability: Option<String>,
}

#[derive(Deserialize)]
struct TimeSeriesPayload {
    metric: String,
    opts: Option<SeriesOptions>,
}

#[derive(Default, Deserialize)]
struct SeriesOptions {
    period: Option<String>,
    interval: Option<AnalyticsInterval>,
}
