//! Serves the A2A agent card of a target. Anyone can read the card without a credential. But the
//! input schema of a private target is included only if the request has a credential.

use axum::response::Response;
use http::Uri;
use http::header::{
    CACHE_CONTROL, ETAG, HeaderMap, HeaderValue, IF_NONE_MATCH, LAST_MODIFIED, VARY,
};
use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::input_schemas::InputSchema;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::protocol_endpoints::a2a::CARD_PATH;
use muster_protocol::protocol_endpoints::a2a::card::card;
use muster_protocol::protocol_endpoints::target::TaskTarget;
use muster_protocol::tasks::record::questions::fingerprint;
use muster_store::{StoreError, StoreResult};

use super::json_response;
use crate::app::App;
use crate::http::api_response::ApiRejection;
use crate::http::connection_info::RequestOrigin;
use crate::http::forwarded;
use crate::rest::common::extract::{Id, State};
use crate::rest::common::party::AccountOrEndUser;

pub async fn get_card(
    app: State,
    party: Result<AccountOrEndUser, ApiRejection>,
    origin: RequestOrigin,
    uri: Uri,
    headers: HeaderMap,
    Id(target): Id<String>,
) -> Result<Response, ApiRejection> {
    let agent = match TaskTarget::parse(&target) {
        TaskTarget::Agent(id) => public_agent(&app, id).await?,
        TaskTarget::Capability(_) => None,
    };
    let schema = match (&agent, party) {
        (Some(agent), _) => app.core.conversations.input_schema_of_agent(agent).await?,
        (None, Ok(party)) => Box::pin(schema_for(&app, &party, &target)).await?,
        (None, Err(_)) => None,
    };

    let base_url = forwarded::base_url(
        &headers,
        &uri,
        origin.is_proxied,
        app.config.http.tls_certificate.is_some(),
    );

    let url = format!("{base_url}{}/", uri.path().trim_end_matches(CARD_PATH));
    let card = Json::from_value(&card(&target, &url, agent.as_ref(), schema.as_slice()));
    let etag = format!("\"{:x}\"", fingerprint(&card));
    let is_cached = headers
        .get(IF_NONE_MATCH)
        .and_then(|tags| tags.to_str().ok())
        .is_some_and(|tags| tags.contains(&etag));
    let mut response = if is_cached {
        json_response(304, ())
    } else {
        json_response(200, card.bytes())
    };

    let modified = agent
        .map(|agent| agent.updated_at)
        .unwrap_or_default()
        .http_date();

    // Forbid shared caches. The URL in the card comes from request headers, so one client could
    // forge it, and a shared cache would serve the forged card to other clients.
    let caching = [
        (CACHE_CONTROL, "private, max-age=300".into()),
        (ETAG, etag),
        (LAST_MODIFIED, modified),
    ];
    response.headers_mut().extend(
        caching
            .into_iter()
            .filter_map(|(name, value)| Some((name, HeaderValue::try_from(value).ok()?))),
    );

    response
        .headers_mut()
        .append(VARY, HeaderValue::from_static("authorization, x-api-key"));
    Ok(response)
}

/// Returns the target's input schema, or `None` if the caller may not send tasks to that target.
async fn schema_for(
    app: &App,
    party: &AccountOrEndUser,
    target: &str,
) -> Result<Option<InputSchema>, Refusal> {
    let Ok(sender) = party.sender() else {
        return Ok(None);
    };

    match app
        .core
        .conversations
        .input_schema(sender, &TaskTarget::parse(target))
        .await
    {
        Err(refusal) if refusal.code.retryable() => Err(refusal),
        found => Ok(found.ok().flatten().map(|schema| InputSchema {
            capability: target.to_owned(),
            schema,
        })),
    }
}

async fn public_agent(app: &App, id: AgentId) -> StoreResult<Option<Agent>> {
    let is_public = |agent: &Agent| {
        agent.status.is_discoverable()
            && agent.is_visible_to(&Viewer {
                agent: None,
                owner: None,
            })
    };

    match app.core.agents.get(id).await {
        Err(StoreError::NotFound) => Ok(None),
        found => Ok(Some(found?).filter(is_public)),
    }
}

/// Rejects a request for a card whose path names no target. The error points out a common cause:
/// the JavaScript A2A client drops the target from the path if it was given a URL without a
/// trailing slash.
pub async fn without_target() -> ApiRejection {
    Refusal::with_message(
        ErrorCode::NotFound,
        "no A2A agent card exists at this path. Check that the URL you gave the A2A client has a trailing \
         slash, as in `/a2a/<target>/`",
    )
    .into()
}
