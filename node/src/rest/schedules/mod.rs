//! Endpoints for schedules, which start tasks at set times. A schedule belongs to the agent that
//! created it, or to one of that agent's end users. [`delegation`] has the endpoints with which a
//! worker manages the schedules of its task's end user.
//!
//! To *declare* a schedule is to create or replace it. A schedule's `if_busy` policy says what
//! happens when a run is due before the previous run has ended.

pub mod delegation;

use muster_actors::schedules::Declarer;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::ScheduleId;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::schedules::request::{SchedulePatch, ScheduleRequest};
use muster_protocol::schedules::schedule::{Schedule, ScheduleRun};
use muster_protocol::schedules::view::ScheduleView;
use serde::Deserialize;
use utoipa::IntoParams;

use super::common::extract::{Body, Id, IdempotencyKeyHash, PageParams, Params, State};
use super::common::views::{Envelope, ErrorResponses, RemovedResponse};
use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiResponse, ApiResult};

/// The query parameter that says which end user the schedule belongs to.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ScheduleOwnerParams {
    /// Selects this end user's schedule instead of the agent's own schedule.
    external_client: Option<String>,
}

fn schedule_owner(
    app: &App,
    caller: &Caller,
    external_client: Option<String>,
) -> Result<ConversationOwner, Refusal> {
    ConversationOwner::new(
        caller.acting_agent()?.id,
        external_client,
        &app.config.limits,
    )
}

async fn resolve_schedule_id(
    app: &App,
    caller: &Caller,
    name: &str,
    query: ScheduleOwnerParams,
) -> Result<ScheduleId, Refusal> {
    let owner = schedule_owner(app, caller, query.external_client)?;
    Box::pin(app.core.schedules.resolve(&owner, name)).await
}

/// The query parameters for listing schedules.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ScheduleListParams {
    /// Lists this end user's schedules instead of the agent's own schedules.
    external_client: Option<String>,
    /// Maximum number of items.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

/// Lists the caller's schedules, in no particular order.
#[utoipa::path(get, path = "/api/v1/schedules", params(ScheduleListParams),
    responses((status = 200, body = Envelope<Vec<ScheduleView>>), ErrorResponses))]
pub async fn list_schedules(
    app: State,
    caller: Caller,
    Params(params): Params<ScheduleListParams>,
) -> ApiResult {
    let page = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .to_page_request(&app)?;
    let owner = schedule_owner(&app, &caller, params.external_client)?;
    ApiResponse::page(&app.core.schedules.list(owner, page).await?, Schedule::view)
}

/// Returns a schedule with its next times and its last runs.
#[utoipa::path(get, path = "/api/v1/schedules/{name}", params(("name" = String, Path, description = "The schedule's name or id."), ScheduleOwnerParams),
    responses((status = 200, body = Envelope<ScheduleView>), ErrorResponses))]
pub async fn show_schedule(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Params(query): Params<ScheduleOwnerParams>,
) -> ApiResult {
    let id = resolve_schedule_id(&app, &caller, &name, query).await?;
    let schedule = app.core.schedules.get(id).await?;
    ApiResponse::ok(&schedule.view())
}

/// Creates or replaces a schedule.
///
/// If the timing is unchanged, the next run time stays the same, so a program can send this request every time it starts.
#[utoipa::path(put, path = "/api/v1/schedules/{name}", request_body = ScheduleRequest,
    params(("name" = String, Path, description = "The schedule."), ScheduleOwnerParams),
    responses((status = 200, body = Envelope<ScheduleView>), ErrorResponses))]
pub async fn set_schedule(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Params(query): Params<ScheduleOwnerParams>,
    Body(request): Body<ScheduleRequest>,
) -> ApiResult {
    let declarer = Declarer {
        client: caller.acting_agent()?,
        owner: schedule_owner(&app, &caller, query.external_client)?,
        declaring_task: None,
    };
    ApiResponse::ok(&Box::pin(app.core.schedules.declare(declarer, name, request)).await?)
}

/// Pauses or resumes a schedule.
#[utoipa::path(patch, path = "/api/v1/schedules/{name}", request_body = SchedulePatch,
    params(("name" = String, Path, description = "The schedule's name or id."), ScheduleOwnerParams),
    responses((status = 200, body = Envelope<ScheduleView>), ErrorResponses))]
pub async fn pause_schedule(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Params(query): Params<ScheduleOwnerParams>,
    Body(patch): Body<SchedulePatch>,
) -> ApiResult {
    let id = resolve_schedule_id(&app, &caller, &name, query).await?;
    let schedule = app.core.schedules.set_paused(id, patch.paused).await?;
    ApiResponse::ok(&schedule.view())
}

/// Deletes a schedule.
///
/// Tasks that it already started keep running.
#[utoipa::path(delete, path = "/api/v1/schedules/{name}", params(("name" = String, Path, description = "The schedule's name or id."), ScheduleOwnerParams),
    responses((status = 200, body = Envelope<RemovedResponse>), ErrorResponses))]
pub async fn remove_schedule(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Params(query): Params<ScheduleOwnerParams>,
) -> ApiResult {
    let id = resolve_schedule_id(&app, &caller, &name, query).await?;
    app.core.schedules.delete(id).await?;
    ApiResponse::ok(&RemovedResponse { removed: true })
}

/// Runs a schedule now, even if it is paused.
///
/// The `if_busy` policy applies, and future run times do not change.
#[utoipa::path(post, path = "/api/v1/schedules/{name}/run", params(("name" = String, Path, description = "The schedule's name or id."), ScheduleOwnerParams),
    responses((status = 200, body = Envelope<ScheduleRun>), ErrorResponses))]
pub async fn run_schedule(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Params(query): Params<ScheduleOwnerParams>,
    IdempotencyKeyHash(key): IdempotencyKeyHash,
) -> ApiResult {
    let id = resolve_schedule_id(&app, &caller, &name, query).await?;
    let run = Box::pin(app.core.schedules.run(id, key)).await?;
    ApiResponse::ok(&run)
}
