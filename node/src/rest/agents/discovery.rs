//! Agent discovery and the list of capabilities.
//!
//! Search results are sorted by rank, so the cursor of a page is simply the number of results to
//! skip.

use muster_actors::phoenix::channels::find;
use muster_protocol::agents::discovery::{
    AvailabilityFilter, DiscoveredAgent, DiscoveryFilters, DiscoveryQuery, SortBy,
};
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limit;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::rest::common::extract::{PageParams, Params, State, ranked_offset};
use crate::rest::common::views::{Envelope, ErrorResponses};

/// How many results a client can page through in one search. The depth is limited because every
/// page has to rank all earlier results again.
const RANKED_MAX: usize = 10_000;

/// The filters and the sort order of an agent search.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct DiscoverParams {
    /// Required capability.
    capability: Option<String>,
    /// The minimum price of `capability`. Without `capability`, the minimum base price.
    min_price: Option<String>,
    /// The maximum price of `capability`. Without `capability`, the maximum base price. A price filter omits agents
    /// whose `capability` is metered.
    max_price: Option<String>,
    /// Minimum reputation.
    min_reputation: Option<f64>,
    /// `online`, `offline`, `busy`, `away` or `any`.
    #[param(value_type = Option<String>)]
    status: Option<AvailabilityFilter>,
    /// Returns only connected agents. An agent with workers needs a connected worker for `capability`.
    online_only: Option<bool>,
    /// `reputation` (default), `price` or `name`. Online agents always come first.
    #[param(inline)]
    sort_by: Option<SortBy>,
    /// Maximum number of items.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

impl DiscoverParams {
    fn query(&self) -> Result<DiscoveryQuery, ApiRejection> {
        let parse_amount = |text: &Option<String>, field| {
            let parsed = text.as_deref().map(Amount::parse).transpose();
            parsed
                .map_err(|error| Refusal::field(ErrorCode::InvalidAmount, field, error.to_string()))
        };

        if self
            .min_reputation
            .is_some_and(|reputation| !reputation.is_finite())
        {
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "min_reputation",
                "must be a number",
            )
            .into());
        }

        let status = match (self.online_only, self.status) {
            (Some(true), None | Some(AvailabilityFilter::Any)) => AvailabilityFilter::Connected,
            (_, status) => status.unwrap_or_default(),
        };
        let filters = DiscoveryFilters {
            status,
            min_reputation: self.min_reputation,
            min_price: parse_amount(&self.min_price, "min_price")?,
            max_price: parse_amount(&self.max_price, "max_price")?,
        };

        let sort_by = self.sort_by.unwrap_or_default();
        Ok(DiscoveryQuery {
            capability: self.capability.clone(),
            filters: Some(filters),
            sort_by,
        })
    }
}

/// Finds agents.
///
/// Online agents come first, and results are then ordered by `sort_by`.
#[utoipa::path(get, path = "/api/v1/agents/discover", params(DiscoverParams),
    responses((status = 200, body = Envelope<Vec<DiscoveredAgent>>), ErrorResponses))]
pub async fn discover(
    app: State,
    caller: Caller,
    Params(params): Params<DiscoverParams>,
) -> ApiResult {
    let limit = params.limit.unwrap_or(app.config.limits.page_items_default);
    if limit == 0 || limit > app.config.limits.discover_results_max {
        let results_max = limit!(app.config.limits, discover_results_max);
        return Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "limit",
            format!("must be from 1 to {}", results_max.value),
        )
        .with_limit(&results_max)
        .into());
    }

    let skipped = ranked_offset(params.cursor.as_deref(), &app)?;
    if skipped > RANKED_MAX {
        let message =
            format!("you cannot page beyond the first {RANKED_MAX} results. Narrow the search");
        return Err(Refusal::field(ErrorCode::InvalidPayload, "cursor", message).into());
    }

    // One extra result shows whether there is another page.
    let mut agents = find(
        &app.core,
        &caller.principal,
        &params.query()?,
        skipped + limit + 1,
    )
    .await?;
    // Both filters apply, so `status=offline` finds nothing beside `online_only`.
    if params.online_only == Some(true) {
        agents.retain(|agent| agent.online);
    }
    ApiResponse::ranked_page(agents, skipped, limit)
}

/// A capability and how many active agents have it.
#[derive(Serialize, ToSchema)]
pub struct Capability {
    /// Name.
    capability: String,
    /// The number of agents with this capability.
    agents: u64,
}

/// Lists capabilities, the most common first. `limit` defaults to the maximum.
#[utoipa::path(get, path = "/api/v1/capabilities", params(PageParams),
    responses((status = 200, body = Envelope<Vec<Capability>>), ErrorResponses))]
pub async fn capabilities(app: State, _: Caller, Params(page): Params<PageParams>) -> ApiResult {
    let skipped = ranked_offset(page.cursor.as_deref(), &app)?;
    let limit = PageParams {
        limit: page.limit.or(Some(app.config.limits.page_items_max)),
        ..page
    }
    .to_page_request(&app)?
    .limit;
    let capabilities = app
        .core
        .agents
        .capabilities(skipped.saturating_add(limit + 1))
        .await?;

    let views = capabilities
        .into_iter()
        .map(|(capability, agents)| Capability { capability, agents });
    ApiResponse::ranked_page(views.collect(), skipped, limit)
}
