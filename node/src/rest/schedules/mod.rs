//! Endpoints for schedules, which start tasks at set times. A schedule belongs to the agent that
//! created it, or to one of that agent's end users. [`delegation`] has the endpoints with which a
//! worker manages the schedules of its task's end user.

pub mod delegation;

use muster_actors::schedules::Declarer;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::ScheduleId;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::schedules::request::{SchedulePatch, ScheduleRequest};
use muster_protocol::schedules::schedule::{Run, Schedule, schedule_id};
use muster_protocol::schedules::view::ScheduleView;
use serde::Deserialize;
use utoipa::IntoParams;

use super::common::extract::{Body, Id, PageParams, Params, State};
use super::common::views::{Envelope, Refusals, Removed};
use crate::app::App;
use crate::auth::Caller;
use crate::http::answer::{Answer, Handled};

/// Whose schedule.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct OwnerParams {
    /// Selects this end user's schedule instead of the agent's own schedule.
    external_client: Option<String>,
}

fn owner_of(
    app: &App,
    caller: &Caller,
    external_client: Option<String>,
) -> Result<ConversationOwner, Refusal> {
    ConversationOwner::new(caller.acting()?.id, external_client, &app.config.limits)
}

fn id_of(
    app: &App,
    caller: &Caller,
    name: &str,
    query: OwnerParams,
) -> Result<ScheduleId, Refusal> {
    schedule_id(&owner_of(app, caller, query.external_client)?, name)
}

/// Which schedules.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ListParams {
    /// Lists this end user's schedules instead of the agent's own schedules.
    external_client: Option<String>,
    /// Maximum number of items.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

/// Lists the caller's schedules, in no particular order.
#[utoipa::path(get, path = "/api/v1/schedules", params(ListParams),
    responses((status = 200, body = Envelope<Vec<ScheduleView>>), Refusals))]
pub async fn list_schedules(
    app: State,
    caller: Caller,
    Params(params): Params<ListParams>,
) -> Handled {
    let page = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .request(&app)?;
    let owner = owner_of(&app, &caller, params.external_client)?;
    Answer::page(&app.core.schedules.list(owner, page).await?, Schedule::view)
}

/// Returns a schedule with its next times and its last runs.
#[utoipa::path(get, path = "/api/v1/schedules/{name}", params(("name" = String, Path, description = "The schedule."), OwnerParams),
    responses((status = 200, body = Envelope<ScheduleView>), Refusals))]
pub async fn show_schedule(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Params(query): Params<OwnerParams>,
) -> Handled {
    let id = id_of(&app, &caller, &name, query)?;
    let schedule = app.core.schedules.get(id).await?;
    Answer::ok(&schedule.view())
}

/// Creates or replaces a schedule.
///
/// If the timing is unchanged, the next run time stays the same, so a program can send this request every time it starts.
#[utoipa::path(put, path = "/api/v1/schedules/{name}", request_body = ScheduleRequest,
    params(("name" = String, Path, description = "The schedule."), OwnerParams),
    responses((status = 200, body = Envelope<ScheduleView>), Refusals))]
pub async fn set_schedule(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Params(query): Params<OwnerParams>,
    Body(request): Body<ScheduleRequest>,
) -> Handled {
    let declarer = Declarer {
        client: caller.acting()?,
        owner: owner_of(&app, &caller, query.external_client)?,
        by: None,
    };
    Answer::ok(&Box::pin(app.core.schedules.declare(declarer, name, request)).await?)
}

/// Pauses or resumes a schedule.
#[utoipa::path(patch, path = "/api/v1/schedules/{name}", request_body = SchedulePatch,
    params(("name" = String, Path, description = "The schedule."), OwnerParams),
    responses((status = 200, body = Envelope<ScheduleView>), Refusals))]
pub async fn pause_schedule(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Params(query): Params<OwnerParams>,
    Body(patch): Body<SchedulePatch>,
) -> Handled {
    let id = id_of(&app, &caller, &name, query)?;
    let schedule = app.core.schedules.set_paused(id, patch.paused).await?;
    Answer::ok(&schedule.view())
}

/// Deletes a schedule.
///
/// Tasks that it already started keep running.
#[utoipa::path(delete, path = "/api/v1/schedules/{name}", params(("name" = String, Path, description = "The schedule."), OwnerParams),
    responses((status = 200, body = Envelope<Removed>), Refusals))]
pub async fn remove_schedule(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Params(query): Params<OwnerParams>,
) -> Handled {
    app.core
        .schedules
        .delete(id_of(&app, &caller, &name, query)?)
        .await?;
    Answer::ok(&Removed { removed: true })
}

/// Runs a schedule now, even if it is paused.
///
/// The `if_busy` policy applies, and future run times do not change.
#[utoipa::path(post, path = "/api/v1/schedules/{name}/run", params(("name" = String, Path, description = "The schedule."), OwnerParams),
    responses((status = 200, body = Envelope<Run>), Refusals))]
pub async fn run_schedule(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Params(query): Params<OwnerParams>,
) -> Handled {
    let id = id_of(&app, &caller, &name, query)?;
    let run = Box::pin(app.core.schedules.run(id)).await?;
    Answer::ok(&run)
}
