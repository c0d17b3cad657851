//! Endpoints for interventions: questions that an app's backend asks a person who connects to the
//! realtime API.
//!
//! A question is addressed to a peer id.

use std::time::Duration;

use crate::http::list_filters::ListFilters;
use axum::extract::Query;
use bytes::Bytes;
use http::{HeaderMap, Uri};
use muster_protocol::base::ids::InterventionId;
use muster_protocol::base::json::Json;
use muster_protocol::base::unknown_fields::fields;
use muster_protocol::realtime::app::AppPermission;
use muster_protocol::realtime::intervention::{
    Intervention, InterventionRequest, InterventionStatus,
};
use muster_protocol::realtime::names::check_peer;
use muster_protocol::realtime::problem::Problem;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::caller::{AppBackend, PathName, SERVER_PEER_ID, parse_body};
use super::header_key::key_from_header;
use super::response::{RealtimeErrorResponses, RealtimeResponse, RealtimeResult};
use crate::rest::common::extract::State;

/// Maximum open questions per response.
const OPEN_PER_PAGE_MAX: usize = 1_000;
/// Maximum wait for an answer.
const WAIT_MS_MAX: u64 = 30_000;
/// A long wait is split into steps of this length. Between the steps, the handler checks whether
/// the node is shutting down.
const WAIT_STEP_MS: u64 = 1_000;

fn parse_intervention_id(PathName(id): PathName) -> Result<InterventionId, Problem> {
    id.parse().map_err(|_| Problem::NoQuestion)
}

/// Asks a person a question. The question is delivered to each of the person's open connections.
/// Until the question is answered, it is also delivered to each new connection that the person
/// opens.
#[utoipa::path(post, path = "/v1/interventions", request_body = InterventionRequest, security(("realtime" = [])),
    responses((status = 201, body = Intervention), RealtimeErrorResponses))]
pub async fn create_intervention(
    app: State,
    backend: AppBackend,
    headers: HeaderMap,
    body: Bytes,
) -> RealtimeResult {
    backend.require_action(AppPermission::Send)?;
    let mut question: InterventionRequest = parse_body(&app, &body)?;
    let from = question
        .from
        .clone()
        .unwrap_or_else(|| SERVER_PEER_ID.into());
    backend.check_peer_id(&from)?;
    if question.key.is_none() {
        question.key = key_from_header(&headers, &from, &body)?;
    }

    // Update this node's usage counter (meter) for the app with the app's current limits.
    app.realtime.meters.configure(&backend.app_key.app);

    let intervention = app
        .realtime
        .interventions
        .ask(backend.app_id(), question, &from)
        .await?;
    RealtimeResponse::created(&intervention)
}

/// The query parameters for listing open questions.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct OpenInterventionParams {
    /// Returns only the questions addressed to this peer.
    to: Option<String>,
    /// The `next` of the previous page.
    #[param(value_type = Option<InterventionId>)]
    after: Option<InterventionId>,
}

/// Open questions.
#[derive(Serialize, ToSchema)]
pub struct OpenQuestions {
    /// Oldest first, 1,000 at most.
    interventions: Vec<Intervention>,
    /// Pass as `after` for the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<InterventionId>,
}

/// Lists the open questions to people.
#[utoipa::path(get, path = "/v1/interventions", params(OpenInterventionParams), security(("realtime" = [])),
    responses((status = 200, body = OpenQuestions), RealtimeErrorResponses))]
pub async fn list_interventions(
    app: State,
    backend: AppBackend,
    Query(params): Query<OpenInterventionParams>,
    uri: Uri,
) -> RealtimeResult {
    backend.require_action(AppPermission::Send)?;
    if let Some(peer) = &params.to {
        check_peer(peer)?;
    }

    let mut interventions = app
        .realtime
        .interventions
        .list_open(
            backend.app_id(),
            params.to,
            params.after,
            OPEN_PER_PAGE_MAX + 1,
        )
        .await?;
    let has_more = interventions.len() > OPEN_PER_PAGE_MAX;
    interventions.truncate(OPEN_PER_PAGE_MAX);

    let next = if has_more {
        interventions.last().map(|last| last.id)
    } else {
        None
    };
    let filters = ListFilters::from_query(&uri, |name| {
        fields::<Intervention>().is_some_and(|fields| fields.contains(&name))
    });
    interventions.retain(|intervention| {
        filters.is_empty() || filters.matches(&Json::from_value(intervention))
    });
    RealtimeResponse::new(&OpenQuestions {
        interventions,
        next,
    })
}

/// The query parameter that makes the request wait for the answer.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct WaitParams {
    /// How long to wait for the answer, in milliseconds, up to 30,000.
    wait_ms: Option<u64>,
}

/// Returns a question to a person, and its answer.
#[utoipa::path(get, path = "/v1/interventions/{id}",
    params(WaitParams, ("id" = InterventionId, Path, description = "The question.")),
    security(("realtime" = [])), responses((status = 200, body = Intervention), RealtimeErrorResponses))]
pub async fn show_intervention(
    app: State,
    id: PathName,
    backend: AppBackend,
    Query(params): Query<WaitParams>,
) -> RealtimeResult {
    backend.require_action(AppPermission::Send)?;
    let id = parse_intervention_id(id)?;
    let mut remaining_ms = params.wait_ms.unwrap_or_default().min(WAIT_MS_MAX);
    loop {
        let step_ms = remaining_ms.min(WAIT_STEP_MS);
        let step = Duration::from_millis(step_ms);
        let intervention = match step_ms {
            0 => app.realtime.interventions.get(backend.app_id(), id).await?,
            _ => {
                app.realtime
                    .interventions
                    .wait_for_answer(backend.app_id(), id, step)
                    .await?
            }
        };

        // The key may have been revoked during the wait.
        app.realtime
            .keys
            .find(backend.app_key.key.id)
            .await?
            .ok_or(Problem::Unauthorized)?;

        remaining_ms -= step_ms;
        if remaining_ms == 0
            || intervention.status != InterventionStatus::Open
            || app.core.is_draining()
        {
            return RealtimeResponse::new(&intervention);
        }
    }
}

/// Cancels an unanswered question.
#[utoipa::path(delete, path = "/v1/interventions/{id}",
    params(("id" = InterventionId, Path, description = "The question.")),
    security(("realtime" = [])), responses((status = 200, body = Intervention), RealtimeErrorResponses))]
pub async fn cancel_intervention(app: State, id: PathName, backend: AppBackend) -> RealtimeResult {
    backend.require_action(AppPermission::Send)?;
    let intervention = app
        .realtime
        .interventions
        .cancel(backend.app_id(), parse_intervention_id(id)?)
        .await?;
    RealtimeResponse::new(&intervention)
}
