//! Endpoints for cleanups. A cleanup waits for the ended task's steps to stop, so the workers'
//! reports on their steps are here too.

use muster_actors::tasks::access::TaskInspector;
use muster_protocol::admin::report::CleanupRow;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::cleanups::stopping::{StoppedRequest, StoppingRequest};
use muster_protocol::tasks::cleanups::undos::UndoRequest;
use muster_protocol::tasks::cleanups::{DeferRequest, WithdrawCleanupRequest, format_id};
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

/// Registers the undo of a step. An undo is a cleanup that runs if the task fails or is cancelled, and that receives the
/// step's idempotency key and result. A retry of the task then runs the step again.
///
/// The caller must be the worker that is running the task, and must not begin the step until this request has succeeded.
/// The request is idempotent.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/undos", request_body = UndoRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<DeferredCleanup>), ErrorResponses))]
pub async fn register_undo(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(request): Body<UndoRequest>,
) -> ApiResult {
    let cleanups = &app.core.tasks.cleanups;
    let undo = Box::pin(cleanups.register_undo(caller.acting_agent()?, id, request)).await?;
    ApiResponse::ok(&DeferredCleanup {
        id: format_id(undo),
    })
}

/// A worker's report on its steps was stored.
#[derive(Serialize, ToSchema)]
pub struct StoredStopReport {}

/// Reports that an attempt leaves a step running. The cleanups of the task and of its ancestors then wait for the step,
/// for up to a minute.
///
/// The caller must have worked on the task. Send this request before the request that ends the attempt.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/stopping", request_body = StoppingRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<StoredStopReport>), ErrorResponses))]
pub async fn report_stopping(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(request): Body<StoppingRequest>,
) -> ApiResult {
    let cleanups = &app.core.tasks.cleanups;
    cleanups
        .report_stopping(caller.acting_agent()?, id, request.attempt)
        .await?;
    ApiResponse::ok(&StoredStopReport {})
}

/// Reports that no step of an ended attempt is running any more, so that cleanups may start.
///
/// The caller must have worked on the task. The request is idempotent.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/stopped", request_body = StoppedRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<StoredStopReport>), ErrorResponses))]
pub async fn report_stopped(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(request): Body<StoppedRequest>,
) -> ApiResult {
    let cleanups = &app.core.tasks.cleanups;
    cleanups
        .report_stopped(caller.acting_agent()?, id, request)
        .await?;
    ApiResponse::ok(&StoredStopReport {})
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
    cleanups: Vec<CleanupRow>,
}

/// Lists a task's cleanups with their status.
///
/// A client does not see the cleanups of another owner's worker.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/cleanups", params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<CleanupList>), ErrorResponses))]
pub async fn list_cleanups(app: State, caller: Caller, Id(id): Id<TaskId>) -> ApiResult {
    let task = inspectable_task(&app, &caller, id).await?;
    let inspector = TaskInspector::from_principal(&caller.principal);
    ApiResponse::ok(&CleanupList {
        cleanups: app.core.tasks.cleanups.list(&task, inspector).await?,
    })
}
