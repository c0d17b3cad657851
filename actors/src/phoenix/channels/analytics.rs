//! The `analytics:…` topics, which provide statistics for one agent, for a user's agents or for all
//! agents.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::UserId;
use muster_protocol::base::json::{Json, read_object};
use muster_protocol::join_rules;
use muster_protocol::reports::analytics::{Interval, Metric, MetricsView, Period};
use muster_protocol::wire::topic::{AnalyticsScope, event};
use serde::Deserialize;

use super::{Answer, Push};
use crate::egress::Class;
use crate::phoenix::socket::{OwnedPayload, Socket};
use crate::ports::store::StoreError;
use crate::pubsub::Subscription;
use crate::reports::analytics::FigureScope;
use crate::reports::global_stats::WatchingStats;

pub struct AnalyticsChannel {
    whose: FigureScope,
    sees_money: bool,
    _stats: Option<WatchingStats>,
    /// Set once the client subscribes to alerts.
    alerts: Option<Subscription>,
}

/// Returns the user on whom authorisation depends. For an agent's topic, this is the owner of that
/// agent. For other topics, it is the owner of the joining agent.
async fn owner(socket: &Socket, scope: AnalyticsScope) -> Result<Option<UserId>, Refusal> {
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
    pub(super) async fn join(push: Push<'_>, scope: AnalyticsScope) -> Result<Self, Refusal> {
        let Push {
            socket,
            outlet: subscriber,
            reference,
            ..
        } = push;
        let owner = owner(socket, scope).await?;
        join_rules::may_see_figures(&socket.principal, scope, owner)?;

        let core = &socket.core;
        let is_global = scope == AnalyticsScope::Global;
        if is_global && !core.figures_for.global.admits(&socket.principal, owner) {
            return Err(ErrorCode::Unauthorized.into());
        }

        let can_see_revenue = !is_global
            || core
                .figures_for
                .global_money
                .admits(&socket.principal, owner);
        let (analytics_scope, stats) = match scope {
            AnalyticsScope::Agent(Some(agent)) => (FigureScope::Agent(agent), None),
            AnalyticsScope::User(Some(user)) => (FigureScope::User(user), None),
            AnalyticsScope::Global => (
                FigureScope::Everybody,
                Some((core.stats.now().await?, core.stats.watch(subscriber))),
            ),
            AnalyticsScope::Agent(None) | AnalyticsScope::User(None) => {
                return Err(ErrorCode::Unauthorized.into());
            }
        };

        subscriber.open(reference, &Json::empty_object());
        let mut stats_watch = None;
        if let Some((current_stats, watch)) = stats {
            // If the connection's queue is full, the client gets the next periodic update instead.
            let _ = subscriber.push(Class::Broadcast, event::GLOBAL_STATS, &current_stats);
            stats_watch = Some(watch);
        }

        Ok(Self {
            whose: analytics_scope,
            sees_money: can_see_revenue,
            _stats: stats_watch,
            alerts: None,
        })
    }

    pub(super) async fn push(
        &mut self,
        push: Push<'_>,
        event_name: &str,
    ) -> Result<Answer, Refusal> {
        let Push {
            socket,
            outlet: subscriber,
            payload,
            ..
        } = push;
        let analytics = &socket.core.analytics;
        if event_name != event::SUBSCRIBE_ALERTS {
            // Queries count against the REST rate limit.
            socket
                .core
                .cluster_usage
                .take_request(socket.principal.credential, socket.principal.tenant)?;
        }

        let response = match event_name {
            event::REQUEST_METRICS => {
                let metrics = analytics.metrics(self.whose, period(payload)?).await?;
                let revenue = if self.sees_money {
                    metrics.revenue
                } else {
                    None
                };
                Json::of(&MetricsView { revenue, ..metrics })
            }
            event::REQUEST_REVENUE => {
                self.may_see_money()?;
                Json::of(&analytics.revenue(self.whose, period(payload)?).await?)
            }
            event::REQUEST_HEATMAP => {
                Json::of(&analytics.heatmap(self.whose, period(payload)?).await?)
            }
            event::REQUEST_TIME_SERIES => {
                let Series { metric, opts } = read_object(payload.json()?.as_str())?;
                let metric = Metric::parse(&metric)?;
                if metric == Metric::Revenue {
                    self.may_see_money()?;
                }

                let opts = opts.unwrap_or_default();
                let period = Period::parse(opts.period.as_deref())?;
                let series = analytics
                    .time_series(self.whose, metric, period, opts.interval)
                    .await?;
                Json::of(&series)
            }
            event::SUBSCRIBE_ALERTS => {
                if self.alerts.is_none() {
                    self.alerts = Some(
                        socket
                            .core
                            .pubsub
                            .subscribe(subscriber.topic(), subscriber)
                            .await,
                    );
                }
                Json::empty_object()
            }
            _ => return Err(ErrorCode::UnknownEvent.into()),
        };
        Ok(Answer::Now(response))
    }

    fn may_see_money(&self) -> Result<(), Refusal> {
        if self.sees_money {
            return Ok(());
        }
        let message = "only the operator can read the revenue of all agents. The setting `analytics.global_money` controls this access";
        Err(Refusal::saying(ErrorCode::Forbidden, message))
    }
}

#[derive(Deserialize)]
struct PeriodPayload {
    period: Option<String>,
}

fn period(payload: &OwnedPayload) -> Result<Period, Refusal> {
    let PeriodPayload { period } = read_object(payload.json()?.as_str())?;
    Period::parse(period.as_deref())
}

#[derive(Deserialize)]
struct Series {
    metric: String,
    opts: Option<SeriesOptions>,
}

#[derive(Default, Deserialize)]
struct SeriesOptions {
    period: Option<String>,
    interval: Option<Interval>,
}
