//! Endpoints for analytics. They return the same data as the `analytics:…` WebSocket topics.
//!
//! A `CounterScope` says whose statistics are read: one agent's, or the whole server's.

use muster_actors::reports::analytics::{CounterScope, TimeSeriesResponse};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::join_rules::may_see_analytics;
use muster_protocol::reports::analytics::{
    AnalyticsInterval, AnalyticsMetric, AnalyticsPeriod, HeatmapView, MetricsView, Point,
    RevenueView,
};
use muster_protocol::reports::benchmarks::BenchmarksView;
use muster_protocol::wire::topic::AnalyticsScope;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::rest::common::extract::{AgentInPath, Operator, Params, State};
use crate::rest::common::views::{Envelope, ErrorResponses};

/// The time period that the analytics cover.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct PeriodParams {
    /// `1h`, `24h` (default), `7d`, `30d`, `90d` or `all`.
    period: Option<String>,
}

/// Selects the metric, the time period and the interval of a time series.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SeriesParams {
    /// Name of the metric.
    metric: String,
    /// `1h`, `24h` (default), `7d`, `30d`, `90d` or `all`.
    period: Option<String>,
    /// `minute`, `hour` or `day`. The server uses a longer interval if there would be more than 1000 points.
    interval: Option<AnalyticsInterval>,
}

/// Selects the capability and the time period of a comparison.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct BenchmarkParams {
    /// One of the agent's capabilities. You can omit it if the agent has only one.
    capability: Option<String>,
    /// `1h`, `24h` (default), `7d`, `30d`, `90d` or `all`.
    period: Option<String>,
}

/// A time series.
#[derive(Serialize, ToSchema)]
pub struct SeriesView {
    pub metric: &'static str,
    pub interval: AnalyticsInterval,
    pub points: Vec<Point>,
}

/// Checks that the caller may see this agent's analytics. Fails with `not_found` otherwise.
async fn authorized_scope(
    app: &App,
    caller: &Caller,
    agent: AgentId,
) -> Result<CounterScope, ApiRejection> {
    let owner = app.core.agents.owner_of(agent).await?;
    may_see_analytics(&caller.principal, AnalyticsScope::Agent(Some(agent)), owner)
        .map_err(|_| Refusal::from(ErrorCode::NotFound))?;
    Ok(CounterScope::Agent(agent))
}

/// Checks the caller's access to the agent's analytics, and parses the period.
async fn scope_and_period(
    app: &App,
    caller: &Caller,
    agent: AgentId,
    period: Option<&str>,
) -> Result<(CounterScope, AnalyticsPeriod), ApiRejection> {
    Ok((
        authorized_scope(app, caller, agent).await?,
        AnalyticsPeriod::parse(period)?,
    ))
}

/// Returns an agent's metric totals.
///
/// Access is limited to the agent and its owner.
#[utoipa::path(get, path = "/api/v1/analytics/agents/{id}/metrics", params(("id" = AgentId, Path, description = "The agent."), PeriodParams),
    responses((status = 200, body = Envelope<MetricsView>), ErrorResponses))]
pub async fn metrics(
    app: State,
    caller: Caller,
    AgentInPath(agent): AgentInPath,
    Params(params): Params<PeriodParams>,
) -> ApiResult {
    let (scope, period) = scope_and_period(&app, &caller, agent, params.period.as_deref()).await?;
    ApiResponse::ok(&app.core.analytics.metrics(scope, period).await?)
}

/// Returns metric totals across all agents.
///
/// Requires the operator token.
#[utoipa::path(get, path = "/api/v1/admin/analytics/metrics", params(PeriodParams),
    responses((status = 200, body = Envelope<MetricsView>), ErrorResponses))]
pub async fn all_metrics(
    app: State,
    _: Operator,
    Params(params): Params<PeriodParams>,
) -> ApiResult {
    let period = AnalyticsPeriod::parse(params.period.as_deref())?;
    let metrics = app
        .core
        .analytics
        .metrics(CounterScope::Global, period)
        .await?;
    ApiResponse::ok(&metrics)
}

/// Returns the revenue of all agents.
///
/// Requires the operator token.
#[utoipa::path(get, path = "/api/v1/admin/analytics/revenue", params(PeriodParams),
    responses((status = 200, body = Envelope<RevenueView>), ErrorResponses))]
pub async fn all_revenue(
    app: State,
    _: Operator,
    Params(params): Params<PeriodParams>,
) -> ApiResult {
    let period = AnalyticsPeriod::parse(params.period.as_deref())?;
    let revenue = app
        .core
        .analytics
        .revenue(CounterScope::Global, period)
        .await?;
    ApiResponse::ok(&revenue)
}

/// Returns one of an agent's metrics as a time series.
#[utoipa::path(get, path = "/api/v1/analytics/agents/{id}/time-series", params(("id" = AgentId, Path, description = "The agent."), SeriesParams),
    responses((status = 200, body = Envelope<SeriesView>), ErrorResponses))]
pub async fn time_series(
    app: State,
    caller: Caller,
    AgentInPath(agent): AgentInPath,
    Params(params): Params<SeriesParams>,
) -> ApiResult {
    let scope = authorized_scope(&app, &caller, agent).await?;
    let metric = AnalyticsMetric::parse(&params.metric)?;
    let period = AnalyticsPeriod::parse(params.period.as_deref())?;
    let TimeSeriesResponse {
        metric,
        interval,
        points,
    } = app
        .core
        .analytics
        .time_series(scope, metric, period, params.interval)
        .await?;

    ApiResponse::ok(&SeriesView {
        metric,
        interval,
        points,
    })
}

/// Returns an agent's revenue.
#[utoipa::path(get, path = "/api/v1/analytics/agents/{id}/revenue", params(("id" = AgentId, Path, description = "The agent."), PeriodParams),
    responses((status = 200, body = Envelope<RevenueView>), ErrorResponses))]
pub async fn revenue(
    app: State,
    caller: Caller,
    AgentInPath(agent): AgentInPath,
    Params(params): Params<PeriodParams>,
) -> ApiResult {
    let (scope, period) = scope_and_period(&app, &caller, agent, params.period.as_deref()).await?;
    ApiResponse::ok(&app.core.analytics.revenue(scope, period).await?)
}

/// Counts an agent's tasks by day of the week and hour.
#[utoipa::path(get, path = "/api/v1/analytics/agents/{id}/heatmap", params(("id" = AgentId, Path, description = "The agent."), PeriodParams),
    responses((status = 200, body = Envelope<HeatmapView>), ErrorResponses))]
pub async fn heatmap(
    app: State,
    caller: Caller,
    AgentInPath(agent): AgentInPath,
    Params(params): Params<PeriodParams>,
) -> ApiResult {
    let (scope, period) = scope_and_period(&app, &caller, agent, params.period.as_deref()).await?;
    ApiResponse::ok(&app.core.analytics.heatmap(scope, period).await?)
}

/// Compares an agent's success rate, speed and price with the medians for a capability.
///
/// The medians cover the public agents of other owners, and do not reveal the figures of any one of them.
#[utoipa::path(get, path = "/api/v1/analytics/agents/{id}/benchmarks", params(("id" = AgentId, Path, description = "The agent."), BenchmarkParams),
    responses((status = 200, body = Envelope<BenchmarksView>), ErrorResponses))]
pub async fn benchmarks(
    app: State,
    caller: Caller,
    AgentInPath(agent): AgentInPath,
    Params(params): Params<BenchmarkParams>,
) -> ApiResult {
    let (_, period) = scope_and_period(&app, &caller, agent, params.period.as_deref()).await?;
    let analytics = &app.core.analytics;
    ApiResponse::ok(
        &analytics
            .benchmarks(agent, params.capability, period)
            .await?,
    )
}
