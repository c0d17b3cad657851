//! Endpoints for workers that use REST instead of a WebSocket. A worker claims a task, which
//! gives it a lease: the right to run the task for a limited time. The worker renews the lease
//! until it finishes or releases the task.
//!
//! This module also has the endpoints for retrying a task, accepting a result, and listing queues
//! and dead letters.
//!
//! In this file, a `Job` is the in-memory state of a task. An *assignment* is the JSON that
//! a worker receives with a claimed task, and has everything that the worker needs to run it.

use std::sync::Arc;

use axum::Extension;
use muster_actors::tasks::access::TaskInspector;
use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::agents::audience::Viewer;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::request::{
    LeaseRequest, ReleaseRequest, RenewRequest, UnbegunWorkRequest, WorkRequest,
};
use muster_protocol::queues::view::QueueView;
use muster_protocol::tasks::lifecycle::event::{JobEvent, WorkerIdentity};
use muster_protocol::tasks::lifecycle::job::{Assignment, Job};
use muster_protocol::tasks::record::TaskView;
use muster_protocol::tasks::steps::retry::RetryRequest;
use muster_store::types::PageRequest;
use serde::Serialize;
use tokio_util::sync::CancellationToken;
use utoipa::ToSchema;

use super::common::extract::{Body, Id, IdempotencyKeyHash, PageParams, Params, State};
use super::common::views::{Envelope, ErrorResponses};
use super::tasks::{NewTask, TaskRole, require_role, task_view_for};
use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::http::connection_info::ClientDisconnected;

/// Claims tasks for the caller. The wait for a task ends early if the client disconnects.
///
/// If the client has disconnected, the claimed tasks normally go back to their queues. But if the
/// request has an idempotency key (`is_repeatable`), the tasks stay claimed, because the client can
/// repeat the request and receive them in the stored response.
pub async fn claim_tasks(
    app: &App,
    caller: &Caller,
    request: &WorkRequest,
    client_disconnected: &CancellationToken,
    is_repeatable: bool,
) -> Result<Vec<Arc<Job>>, ApiRejection> {
    let queues = &app.core.queues;
    let agent = caller.acting_agent()?.id;
    let wait_guard = app.core.connections.register_waiting_request(
        &caller.principal,
        "claim",
        app.closing.child_token(),
    );

    let stop_waiting = async {
        client_disconnected
            .run_until_cancelled(wait_guard.cancellation().cancelled())
            .await
            .unwrap_or_default()
    };
    let jobs = queues
        .workers
        .claim(agent, caller.principal.credential, request, stop_waiting)
        .await?;

    if client_disconnected.is_cancelled() && (jobs.is_empty() || !is_repeatable) {
        queues.calls.release_undelivered(&jobs).await;
        // The client has disconnected, so nobody will read this error. Its purpose is to keep an
        // empty list from being stored under the idempotency key. Otherwise a retry with the same
        // key would get that empty list instead of claiming tasks.
        return Err(ErrorCode::ReaderStalled.into());
    }
    Ok(jobs)
}

/// Claims tasks for the calling agent, and can wait until a task is available.
///
/// Each later request for a claimed task renews its lease.
#[utoipa::path(post, path = "/api/v1/tasks/claim", request_body = WorkRequest,
    responses((status = 200, body = Envelope<Vec<Assignment<'static>>>), ErrorResponses))]
pub async fn claim(
    app: State,
    caller: Caller,
    IdempotencyKeyHash(key): IdempotencyKeyHash,
    Extension(ClientDisconnected(client_disconnected)): Extension<ClientDisconnected>,
    Body(request): Body<WorkRequest>,
) -> ApiResult {
    let jobs = claim_tasks(&app, &caller, &request, &client_disconnected, key.is_some()).await?;
    let mut assignments = Vec::new();
    for job in &jobs {
        match app.core.tasks.assignments.assignment_for_claim(job).await {
            // This task's stored data was damaged, so the task has been ended. Leave it out of the
            // response.
            Err(refusal) if refusal.code == ErrorCode::TaskNotActive => {}
            assignment => assignments.push(assignment?),
        }
    }
    ApiResponse::ok(&assignments)
}

/// Claims one task.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/claim", request_body = LeaseRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<Assignment<'static>>), ErrorResponses))]
pub async fn claim_one(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(lease): Body<LeaseRequest>,
) -> ApiResult {
    let worker = WorkerIdentity {
        agent: caller.acting_agent()?.id,
        socket: None,
    };
    let (job, _) = app
        .core
        .queues
        .calls
        .apply(id, JobEvent::Claim(worker, lease.validate()?))
        .await?;
    ApiResponse::ok(
        &app.core
            .tasks
            .assignments
            .assignment_for_claim(&job)
            .await?,
    )
}

/// A renewed claim.
#[derive(Serialize, ToSchema)]
#[schema(as = Renewed)]
pub struct RenewedClaimResponse {
    /// When the lease expires unless it is renewed. `null` if the task was claimed over a socket.
    pub lease_expires_at: Option<Timestamp>,
}

pub async fn renew_lease(
    app: &App,
    caller: &Caller,
    id: TaskId,
    mut renewal: RenewRequest,
) -> Result<RenewedClaimResponse, ApiRejection> {
    if let Some(claim) = renewal.take_testimony(id) {
        let agent = caller.acting_agent()?.id;
        Box::pin(app.core.queues.witnesses.hear_worker(agent, &claim)).await?;
    }

    let (attempt, action) = renewal.into_action(&app.config.limits)?;
    let (job, _) = app
        .core
        .queues
        .calls
        .call(caller.acting_agent()?.id.into(), id, attempt, action)
        .await?;
    Ok(RenewedClaimResponse {
        lease_expires_at: job.state.lease_expires_at(),
    })
}

/// Renews the lease on a task, and may report progress, ask questions or save a checkpoint.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/renew", request_body = RenewRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<RenewedClaimResponse>), ErrorResponses))]
pub async fn renew(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(renewal): Body<RenewRequest>,
) -> ApiResult {
    ApiResponse::ok(&renew_lease(&app, &caller, id, renewal).await?)
}

/// Confirms that a task was released.
#[derive(Serialize, ToSchema)]
#[schema(as = Released)]
pub struct ReleasedClaimResponse {}

pub async fn release_task(
    app: &App,
    caller: &Caller,
    id: TaskId,
    release: ReleaseRequest,
) -> Result<ReleasedClaimResponse, ApiRejection> {
    let (attempt, action) = release.into_action(&app.config.limits)?;
    app.core
        .queues
        .calls
        .call(caller.acting_agent()?.id.into(), id, attempt, action)
        .await?;
    Ok(ReleasedClaimResponse {})
}

/// Returns a task to its queue. This does not count as a failed try.
///
/// Set `questions`, `tasks` or `sleep_ms` to make the task wait for answers, other tasks or a
/// delay. The task is then parked, which means that it occupies no worker, until the first of these
/// waits ends.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/release", request_body = ReleaseRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<ReleasedClaimResponse>), ErrorResponses))]
pub async fn release(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(release): Body<ReleaseRequest>,
) -> ApiResult {
    ApiResponse::ok(&release_task(&app, &caller, id, release).await?)
}

/// The tasks that went back to their queues.
#[derive(Serialize, ToSchema)]
pub struct ReleasedTasks {
    pub released: Vec<TaskId>,
}

/// Returns a socket's tasks to their queues if their handlers have not begun. This does not count as a failed try.
///
/// Use this endpoint when a worker's socket is blocked or closed, and may hold assignments that the worker has not read.
/// The worker must not begin those tasks afterwards. A claim that has moved to a newer socket is not affected.
#[utoipa::path(post, path = "/api/v1/unbegun-work", request_body = UnbegunWorkRequest,
    responses((status = 200, body = Envelope<ReleasedTasks>), ErrorResponses))]
pub async fn release_unbegun(
    app: State,
    caller: Caller,
    Body(request): Body<UnbegunWorkRequest>,
) -> ApiResult {
    let agent = caller.acting_agent()?.id;
    let workers = &app.core.queues.workers;
    let released = workers.release_unbegun(agent, &request).await?;
    ApiResponse::ok(&ReleasedTasks { released })
}

/// Lists the caller's tasks that ran out of tries or time and were not retried, newest first.
#[utoipa::path(get, path = "/api/v1/tasks/dead-letters", params(PageParams),
    responses((status = 200, body = Envelope<Vec<TaskView<'static>>>), ErrorResponses))]
pub async fn dead_letters(
    app: State,
    caller: Caller,
    Params(page): Params<PageParams>,
) -> ApiResult {
    let owner = match (caller.principal.agent, caller.principal.user) {
        (Some(agent), _) => CredentialOwner::Agent(agent),
        (None, Some(user)) => CredentialOwner::User(user),
        (None, None) => return Err(ErrorCode::Forbidden.into()),
    };

    let page = app
        .core
        .tasks
        .queries
        .dead_letters(owner, page.to_page_request(&app)?)
        .await?;
    ApiResponse::page(&page, |task| {
        Json::from_value(&task_view_for(&caller, task))
    })
}

/// Retries a failed or cancelled task.
///
/// The caller must be the task's client. The retry is a new task whose `retry_of` field names the
/// original. The price is placed in escrow again, and completed steps do not run again.
///
/// If you omit `from` and the task has already been retried, the existing retry is returned with
/// `existed: true`. However, if the existing retry has failed too, the server starts a new retry of
/// that failed retry.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/retry", request_body = Option<RetryRequest>, params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 201, body = Envelope<NewTask<'static>>), ErrorResponses))]
pub async fn retry(
    app: State,
    caller: Caller,
    IdempotencyKeyHash(key): IdempotencyKeyHash,
    Id(id): Id<TaskId>,
    Body(request): Body<RetryRequest>,
) -> ApiResult {
    let original_task = require_role(&app, &caller, id, TaskRole::Client).await?;
    let client = app.core.agents.get(original_task.client).await?;
    if !client.status.may_connect() {
        return Err(ErrorCode::AgentUnavailable.into());
    }

    // The operator gets here through `/admin`, and sees both sides.
    let inspector = if caller.is_operator() {
        TaskInspector::Operator
    } else {
        TaskInspector::Agent(client.id)
    };
    let retry = app
        .core
        .tasks
        .retries
        .retry(&client, inspector, original_task, &request, key)
        .await?;
    ApiResponse::created(&NewTask::new(&app, &retry).await?)
}

/// Accepts the result of a task that has a review period (`review_ms`), and pays the worker
/// immediately.
///
/// The caller must be the client.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/accept", params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<TaskView<'static>>), ErrorResponses))]
pub async fn accept(app: State, caller: Caller, Id(id): Id<TaskId>) -> ApiResult {
    let task = require_role(&app, &caller, id, TaskRole::Client).await?;
    let task = app.core.tasks.completion.accept_result(task).await?;
    ApiResponse::ok(&task_view_for(&caller, &task))
}

/// Lists queues.
///
/// A queue is included if the caller's owner has open tasks in it, or if the calling agent could claim its tasks. `limit`
/// defaults to 200.
#[utoipa::path(get, path = "/api/v1/queues", params(PageParams), responses((status = 200, body = Envelope<Vec<QueueView>>), ErrorResponses))]
pub async fn list_queues(
    app: State,
    caller: Caller,
    Params(page): Params<PageParams>,
) -> ApiResult {
    const QUEUES_PER_PAGE: usize = 200;
    let page = PageRequest {
        limit: page.limit.unwrap_or(QUEUES_PER_PAGE),
        ..page.to_page_request(&app)?
    };
    let viewer = match &caller.agent {
        Some(agent) => agent.viewer(),
        None => Viewer {
            agent: None,
            owner: caller.principal.user,
        },
    };

    ApiResponse::page(
        &app.core.queues.stats.list(&viewer, page).await?,
        Json::from_value,
    )
}
