//! Endpoints for cleanups. A cleanup is a separate task that a worker registers in advance, and
//! that Muster submits once the worker's own task has ended.

use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::cleanups::{
    CleanupView, DeferRequest, WithdrawCleanupRequest, shown_id,
};
use serde::Serialize;
use utoipa::ToSchema;

use super::steps::visible;
use crate::auth::Caller;
use crate::http::answer::{Answer, Handled};
use crate::rest::common::extract::{Body, Id, State};
use crate::rest::common::views::{Envelope, Refusals};

/// A cleanup was stored.
#[derive(Serialize, ToSchema)]
pub struct DeferredCleanup {
    /// The id with which it can be withdrawn.
    id: String,
}

/// Registers a cleanup task, which the server submits when this task ends.
///
/// The caller must have claimed this task. The request is idempotent.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/cleanups", request_body = DeferRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<DeferredCleanup>), Refusals))]
pub async fn defer_cleanup(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(request): Body<DeferRequest>,
) -> Handled {
    let cleanup = app
        .core
        .tasks
        .cleanups
        .defer(caller.acting()?, id, request)
        .await?;
    Answer::ok(&DeferredCleanup {
        id: shown_id(cleanup),
    })
}

/// A cleanup was withdrawn.
#[derive(Serialize, ToSchema)]
pub struct WithdrawnCleanup {}

/// Withdraws a cleanup, so that it is not submitted.
///
/// The caller must have claimed the task.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/cleanups/withdraw", request_body = WithdrawCleanupRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<WithdrawnCleanup>), Refusals))]
pub async fn withdraw_cleanup(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(request): Body<WithdrawCleanupRequest>,
) -> Handled {
    app.core
        .tasks
        .cleanups
        .withdraw(caller.acting()?, id, request)
        .await?;
    Answer::ok(&WithdrawnCleanup {})
}

/// A task's cleanups.
#[derive(Serialize, ToSchema)]
pub struct CleanupList {
    /// In the order in which they were deferred.
    cleanups: Vec<CleanupView>,
}

/// Lists a task's cleanups with their status.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/cleanups", params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<CleanupList>), Refusals))]
pub async fn list_cleanups(app: State, caller: Caller, Id(id): Id<TaskId>) -> Handled {
    let task = visible(&app, &caller, id).await?;
    Answer::ok(&CleanupList {
        cleanups: app.core.tasks.cleanups.list(&task).await?,
    })
}
