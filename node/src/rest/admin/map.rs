//! Serves the data of the console's fleet map, which shows who hired, messaged and paid whom.

use muster_protocol::admin::map::{FleetMap, MapQuery, RawMapQuery};
use serde::Deserialize;
use utoipa::IntoParams;

use super::administrator::Administrator;
use crate::http::api_response::{ApiResponse, ApiResult};
use crate::rest::common::extract::{Params, State};
use crate::rest::common::views::{Envelope, ErrorResponses};

/// What the map shows.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct FleetMapParams {
    /// `1h`, `24h`, `7d` or `30d`. Default: `24h`.
    period: Option<String>,
    /// Shows the agents whose name or DID contains this text, or that have this id, with their counterparties.
    q: Option<String>,
    /// Shows this agent with its counterparties.
    agent_id: Option<String>,
    /// The maximum number of agents, from 2 to 200. Default: 40.
    #[param(value_type = Option<u32>)]
    limit: Option<String>,
}

/// Sums who hired, messaged and paid whom.
///
/// The result has the busiest agents of a period, and the totals of what it leaves out. Check `coverage` before you rely on
/// the sums. Users see only their own agents, and those agents' dealings with others.
#[utoipa::path(get, path = "/api/v1/admin/map", params(FleetMapParams), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<FleetMap>), ErrorResponses))]
pub async fn fleet_map(
    app: State,
    who: Administrator,
    Params(params): Params<FleetMapParams>,
) -> ApiResult {
    let raw_query = RawMapQuery {
        period: params.period.as_deref(),
        q: params.q.as_deref(),
        agent_id: params.agent_id.as_deref(),
        limit: params.limit.as_deref(),
    };
    let query = MapQuery::parse(who.user(), raw_query)?;
    ApiResponse::ok(&app.admin.fleet_map(query).await?)
}
