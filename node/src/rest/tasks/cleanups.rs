//! Endpoints for cleanups. A cleanup is a separate task that a worker registers in advance, and
//! that Muster submits once the worker's own task has ended.

use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::cleanups::{
    CleanupView, DeferRequest, WithdrawCleanupRequest, format_id,
};
use serde::Serialize;
use utoipa::ToSchema;

use super::steps::inspectable_task;
use crate::auth::Caller;
use crate::http::api_response::{ApiResponse, ApiResult};
use crate::rest::common::extract::{Body, Id, State};
use crate::rest::common::views::{Envelope, ErrorResponses};

/// A cleanup was stored.
#[derive(Serialize, ToSchema)]
pub struct DeferredCleanup {
    /// The id with which it can be withdrawn.
    id: String,
}

/// Registers a cleanup for a task. The server submits the cleanup as a new task when the original
/// task ends.
///
/// The caller must be the worker that is running the original task. The request is idempotent.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/cleanups", request_body = DeferRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<DeferredCleanup>), ErrorResponses))]
pub async fn defer_cleanup(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(request): Body<DeferRequest>,
) -> ApiResult {
    let cleanup = app
        .core
        .tasks
        .cleanups
        .defer(caller.acting_agent()?, id, request)
        .await?;
    ApiResponse::ok(&DeferredCleanup {
        id: format_id(cleanup),
    })
}

/// A cleanup was withdrawn.
#[derive(Serialize, ToSchema)]
pub struct WithdrawnCleanup {}

/// Withdraws a cleanup, so that it is not submitted.
///
/// The caller must be the worker that is running the task.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/cleanups/withdraw", request_body = WithdrawCleanupRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<WithdrawnCleanup>), ErrorResponses))]
pub async fn withdraw_cleanup(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(request): Body<WithdrawCleanupRequest>,
) -> ApiResult {
    app.core
        .tasks
        .cleanups
        .withdraw(caller.acting_agent()?, id, request)
        .await?;
    ApiResponse::ok(&WithdrawnCleanup {})
}

/// A task's cleanups.
#[derive(Serialize, ToSchema)]
pub struct CleanupList {
    /// In the order in which they were deferred.
    cleanups: Vec<CleanupView>,
}

/// Lists a task's cleanups with their status.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/cleanups", params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<CleanupList>), ErrorResponses))]
pub async fn list_cleanups(app: State, caller: Caller, Id(id): Id<TaskId>) -> ApiResult {
    let task = inspectable_task(&app, &caller, id).await?;
    ApiResponse::ok(&CleanupList {
        cleanups: app.core.tasks.cleanups.list(&task).await?,
    })
}
