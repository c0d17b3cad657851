//! Endpoints with which a worker acts on behalf of its task's end user. The worker's permission to
//! do so is called a *delegation*. The worker can manage the end user's schedules, add a turn to
//! their conversation, and set the conversation's title.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::LossyString;
use muster_protocol::conversations::request::{ConversationPatch, TurnRequest};
use muster_protocol::conversations::view::{ConversationView, TurnView};
use muster_protocol::schedules::request::ScheduleRequest;
use muster_protocol::schedules::schedule::Schedule;
use muster_protocol::schedules::view::ScheduleView;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use crate::auth::Caller;
use crate::http::api_response::{ApiResponse, ApiResult};
use crate::rest::common::extract::{Body, Id, IdPair, PageParams, Params, State};
use crate::rest::common::views::{Envelope, ErrorResponses, RemovedResponse};

/// Lists the schedules of a task's end user. If the task has no end user, lists the schedules of
/// the task's client.
///
/// The caller must be the task's worker, and have the same owner as the client.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/schedules", params(("id" = TaskId, Path, description = "The task."), PageParams),
    responses((status = 200, body = Envelope<Vec<ScheduleView>>), ErrorResponses))]
pub async fn list_task_schedules(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Params(page): Params<PageParams>,
) -> ApiResult {
    let delegation = Box::pin(app.core.schedules.delegation(caller.acting_agent()?, id)).await?;
    let page = app
        .core
        .schedules
        .list(delegation.owner, page.to_page_request(&app)?)
        .await?;
    ApiResponse::page(&page, Schedule::view)
}

/// Creates or replaces a schedule for a task's end user.
///
/// The caller must be the task's worker. Scheduled runs inherit the root task's tags. Unless the request
/// has a budget, each run gets a fresh copy of the task's budget.
/// A schedule for a conversation is named within that conversation.
#[utoipa::path(put, path = "/api/v1/tasks/{id}/schedules/{name}", request_body = ScheduleRequest,
    params(("id" = TaskId, Path, description = "The task."), ("name" = String, Path, description = "The schedule.")),
    responses((status = 200, body = Envelope<ScheduleView>), ErrorResponses))]
pub async fn set_task_schedule(
    app: State,
    caller: Caller,
    IdPair(id, name): IdPair<TaskId, String>,
    Body(request): Body<ScheduleRequest>,
) -> ApiResult {
    let delegation = Box::pin(app.core.schedules.delegation(caller.acting_agent()?, id)).await?;
    let schedule = Box::pin(app.core.schedules.declare_for(&delegation, name, request)).await?;
    ApiResponse::ok(&schedule)
}

/// Deletes a schedule of a task's end user.
///
/// The caller must be the task's worker. If the task is part of a conversation, a name never selects another
/// conversation's schedule. Pass that schedule's id in place of the name.
#[utoipa::path(delete, path = "/api/v1/tasks/{id}/schedules/{name}",
    params(("id" = TaskId, Path, description = "The task."), ("name" = String, Path, description = "The schedule.")),
    responses((status = 200, body = Envelope<RemovedResponse>), ErrorResponses))]
pub async fn remove_task_schedule(
    app: State,
    caller: Caller,
    IdPair(id, name): IdPair<TaskId, String>,
) -> ApiResult {
    let delegation = Box::pin(app.core.schedules.delegation(caller.acting_agent()?, id)).await?;
    Box::pin(app.core.schedules.delete_for(&delegation, &name)).await?;
    ApiResponse::ok(&RemovedResponse { removed: true })
}

/// The query parameter that selects the conversation to which the turn is added.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct PostParams {
    /// Another conversation of the task's end user. Defaults to the root task's conversation.
    conversation: Option<String>,
}

/// Adds a turn with an `instruction` to a task's conversation.
///
/// The caller must be the task's worker, and have the same owner as the client.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/turns", request_body = TurnRequest,
    params(("id" = TaskId, Path, description = "The task."), PostParams),
    responses((status = 201, body = Envelope<TurnView>),
        (status = 200, body = Envelope<TurnView>, description = "A turn with this `key` already exists, and is returned."), ErrorResponses))]
pub async fn post_turn(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Params(params): Params<PostParams>,
    Body(request): Body<TurnRequest>,
) -> ApiResult {
    let delegation = Box::pin(app.core.schedules.delegation(caller.acting_agent()?, id)).await?;
    let name = params
        .conversation
        .as_ref()
        .or(delegation.conversation.as_ref())
        .ok_or_else(no_conversation)?;

    let request = Box::pin(app.core.schedules.turn_request(&delegation, request)).await?;

    // The task for the new turn could add another turn, which could add another, without end. To
    // bound such a chain, all of its turns share one budget: the budget of the task that added the
    // first turn.
    let chain = Box::pin(app.core.schedules.post_chain(id)).await?;
    let (turn, is_new) =
        Box::pin(
            app.core
                .conversations
                .post(&delegation.client, name, request, id, chain),
        )
        .await?;
    if is_new {
        ApiResponse::created(&turn)
    } else {
        ApiResponse::ok(&turn)
    }
}

/// A conversation's new title.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewTitle {
    /// At most 200 characters.
    title: LossyString,
}

/// Sets the title of the conversation that a task or its root task belongs to.
///
/// The caller must be the task's worker, and have the same owner as the client.
#[utoipa::path(patch, path = "/api/v1/tasks/{id}/conversation", request_body = NewTitle,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<ConversationView>), ErrorResponses))]
pub async fn set_title(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(new): Body<NewTitle>,
) -> ApiResult {
    let delegation = Box::pin(app.core.schedules.delegation(caller.acting_agent()?, id)).await?;
    let name = delegation
        .conversation
        .as_ref()
        .ok_or_else(no_conversation)?;
    let conversation_id = delegation.owner.conversation_id(name)?;

    let patch = ConversationPatch {
        title: Some(new.title),
        metadata: None,
        head_task_id: None,
    };
    let conversation = app.core.conversations.patch(conversation_id, patch).await?;
    ApiResponse::ok(&conversation.view())
}

fn no_conversation() -> Refusal {
    Refusal::field(
        ErrorCode::InvalidPayload,
        "conversation",
        "is required, because this task is not part of a conversation",
    )
}
