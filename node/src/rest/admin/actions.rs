//! Administrative actions on tasks, messages, schedules and connections. The operator can act on
//! anybody's resources, and a user only on their own.
//!
//! Each resource belongs to an agent. For a task or a schedule, that agent is the client.
//! `caller_on_behalf_of(agent)` lets the operator act with that agent's rights. A user gains
//! nothing from the call, and acts with their own rights.

use muster_actors::tasks::access::{TaskInspector, TaskRequester};
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::{ConnectionId, MessageId, ScheduleId, TaskId};
use muster_protocol::messages::message::StatusView;
use muster_protocol::schedules::request::SchedulePatch;
use muster_protocol::schedules::schedule::{Schedule, ScheduleRun};
use muster_protocol::schedules::view::ScheduleView;
use muster_protocol::tasks::finish_requests::CancelRequest;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::questions::{AnswersRequest, OpenTaskQuestions};
use muster_protocol::tasks::record::task_hold::not_held_error;
use muster_protocol::tasks::record::{Task, TaskView};
use muster_protocol::tasks::steps::retry::RetryRequest;
use serde::Serialize;
use serde_json::json;
use utoipa::ToSchema;

use super::administrator::Administrator;
use crate::app::App;
use crate::audit::{AuditChange, created_id, summarize_answers};
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::rest::agents::require_own_agent;
use crate::rest::common::extract::{Body, Id, IdempotencyKeyHash, State};
use crate::rest::common::views::{Envelope, ErrorResponses, RemovedResponse};
use crate::rest::tasks::{self, NewTask, Reassignment, TaskRole, require_role};
use crate::rest::{messages, queues};

/// Cancels a task and refunds its escrow.
///
/// The caller must be the operator or the owner of the task's client.
#[utoipa::path(post, path = "/api/v1/admin/tasks/{id}/cancel", request_body = CancelRequest,
    params(("id" = TaskId, Path, description = "The task.")), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<TaskView<'static>>), ErrorResponses))]
pub async fn cancel_task(
    app: State,
    administrator: Administrator,
    Id(id): Id<TaskId>,
    Body(body): Body<CancelRequest>,
) -> ApiResult {
    let caller = administrator.caller_on_behalf_of(app.core.tasks.queries.get(id).await?.client);
    let task = require_role(&app, &caller, id, TaskRole::Client).await?;

    // No agent is recorded in the task's timeline, because an administrator cancelled the task.
    let cancellation = &app.core.tasks.cancellation;
    let task = Box::pin(cancellation.cancel_authorized(None, &task, body)).await?;
    administrator.audit("cancel task", &id);
    ApiResponse::ok(&task.client_view())
}

/// Releases a held task, so that it continues.
///
/// The caller must be the operator, or the owner of the task's client or worker. After a restore or a failover, the task may
/// repeat steps, with the same idempotency keys. If its replay has diverged, every worker may try it again.
#[utoipa::path(post, path = "/api/v1/admin/tasks/{id}/release",
    params(("id" = TaskId, Path, description = "The task.")), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<ReleasedTask>), ErrorResponses))]
pub async fn release_task(
    app: State,
    administrator: Administrator,
    Id(id): Id<TaskId>,
) -> ApiResult {
    let task = app.core.tasks.queries.get_without_input(id).await?;
    if let Some(user) = administrator
        .user()
        .filter(|user| task.client_owner != Some(*user))
    {
        let access = &app.core.tasks.access;
        if !access
            .can_act_for_last_worker(TaskInspector::User(user), &task)
            .await?
        {
            return Err(ErrorCode::NotFound.into());
        }
    }
    if task.current_hold().is_none() {
        return Err(not_held_error().into());
    }

    app.core
        .queues
        .calls
        .apply(id, JobEvent::ReleaseHold)
        .await?;
    administrator.audit("release task", &id);
    ApiResponse::ok(&ReleasedTask { id })
}

/// A task that is no longer held.
#[derive(Serialize, ToSchema)]
pub struct ReleasedTask {
    id: TaskId,
}

/// Answers a task's open questions.
///
/// The caller must be the operator or the owner of the task's client. For a question with `to: "provider"`, the caller must
/// be the operator or the worker's owner. Text is converted to the type that the question needs.
#[utoipa::path(post, path = "/api/v1/admin/tasks/{id}/answers", request_body = AnswersRequest,
    params(("id" = TaskId, Path, description = "The task.")), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<OpenTaskQuestions>), ErrorResponses))]
pub async fn answer_task(
    app: State,
    administrator: Administrator,
    Id(id): Id<TaskId>,
    Body(request): Body<AnswersRequest>,
) -> ApiResult {
    let task = app.core.tasks.queries.get_without_input(id).await?;
    ApiResponse::ok(&answer_questions(&app, &administrator, &task, request).await?)
}

/// Answers questions. The operator answers on behalf of whichever side the questions are for.
pub async fn answer_questions(
    app: &App,
    administrator: &Administrator,
    task: &Task,
    mut request: AnswersRequest,
) -> Result<OpenTaskQuestions, ApiRejection> {
    let mut respondent = task.client;
    for answer in &mut request.answers {
        let mut open_questions = task.all_open_questions();
        let Some(question) = open_questions.find(|open| open.id == answer.question) else {
            continue;
        };

        if let Some(value) = &mut answer.value
            && let Some(converted) = question.coerce_value(value)
        {
            *value = converted;
        }
        if let Some(side) = task.asked_provider().filter(|_| question.is_for_provider()) {
            respondent = side.agent;
        }
    }

    let decision = json!({ "answers": summarize_answers(&request) });
    let caller = administrator.caller_on_behalf_of(respondent);
    let requester = TaskRequester::Account(&caller.principal);
    let open_questions = app
        .core
        .tasks
        .replies
        .answer(requester, task.id, request)
        .await?;
    administrator.audit_decision("answer question", &task.id, &decision);
    Ok(open_questions)
}

/// Retries a failed, cancelled or held task as a new task.
///
/// The original client pays for the new task.
#[utoipa::path(post, path = "/api/v1/admin/tasks/{id}/retry", request_body = Option<RetryRequest>,
    params(("id" = TaskId, Path, description = "The task.")), security(("operator" = []), ("bearer" = [])),
    responses((status = 201, body = Envelope<NewTask<'static>>), ErrorResponses))]
pub async fn retry_task(
    app: State,
    administrator: Administrator,
    key: IdempotencyKeyHash,
    Id(id): Id<TaskId>,
    body: Body<RetryRequest>,
) -> ApiResult {
    let caller = administrator.caller_on_behalf_of(app.core.tasks.queries.get(id).await?.client);
    let response = queues::retry(app, caller, key, Id(id), body).await?;
    administrator.audit_change(&AuditChange {
        action: "retry task",
        id: Some(id.to_string()),
        created: created_id(&response.data()),
        ..AuditChange::default()
    });
    Ok(response)
}

/// Reassigns a pending task to another provider, on behalf of the task's client.
#[utoipa::path(post, path = "/api/v1/admin/tasks/{id}/reassign", request_body = Reassignment,
    params(("id" = TaskId, Path, description = "The task.")), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<TaskView<'static>>), ErrorResponses))]
pub async fn reassign_task(
    app: State,
    administrator: Administrator,
    Id(id): Id<TaskId>,
    body: Body<Reassignment>,
) -> ApiResult {
    let caller = administrator.caller_on_behalf_of(app.core.tasks.queries.get(id).await?.client);
    let response = tasks::reassign(app, caller, Id(id), body).await?;
    let decision = json!({ "provider_agent_id": response.data()["provider_agent_id"] });
    administrator.audit_decision("reassign task", &id, &decision);
    Ok(response)
}

/// Queues a dead letter (a message whose delivery failed) for delivery again.
#[utoipa::path(post, path = "/api/v1/admin/messages/{id}/redeliver",
    params(("id" = MessageId, Path, description = "The message.")), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<StatusView<'static>>), ErrorResponses))]
pub async fn redeliver_message(
    app: State,
    administrator: Administrator,
    Id(id): Id<MessageId>,
) -> ApiResult {
    let caller = administrator.caller_on_behalf_of(app.core.messages.get(id).await?.from);
    messages::redeliver(app, caller, Id(id))
        .await
        .inspect(|_| administrator.audit("redeliver message", &id))
}

/// Returns a schedule if the administrator is the operator, or owns the schedule's client.
async fn own_schedule(
    app: &App,
    administrator: &Administrator,
    id: ScheduleId,
) -> Result<Schedule, ApiRejection> {
    let schedule = app.core.schedules.get(id).await?;
    let client = schedule.owner.client;
    require_own_agent(app, &administrator.caller_on_behalf_of(client), client).await?;
    Ok(schedule)
}

/// Returns a schedule with its full task template.
///
/// The caller must be the operator or the owner of the schedule's client.
#[utoipa::path(get, path = "/api/v1/admin/schedules/{id}",
    params(("id" = ScheduleId, Path, description = "The schedule.")), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<ScheduleView>), ErrorResponses))]
pub async fn show_schedule_by_id(
    app: State,
    administrator: Administrator,
    Id(id): Id<ScheduleId>,
) -> ApiResult {
    ApiResponse::ok(&own_schedule(&app, &administrator, id).await?.view())
}

/// Pauses or resumes a schedule.
///
/// The caller must be the operator or the owner of the schedule's client.
#[utoipa::path(patch, path = "/api/v1/admin/schedules/{id}", request_body = SchedulePatch,
    params(("id" = ScheduleId, Path, description = "The schedule.")), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<ScheduleView>), ErrorResponses))]
pub async fn pause_schedule_by_id(
    app: State,
    administrator: Administrator,
    Id(id): Id<ScheduleId>,
    Body(patch): Body<SchedulePatch>,
) -> ApiResult {
    own_schedule(&app, &administrator, id).await?;
    let schedule = app.core.schedules.set_paused(id, patch.paused).await?;

    let action = if patch.paused {
        "pause schedule"
    } else {
        "resume schedule"
    };
    administrator.audit(action, &id);
    ApiResponse::ok(&schedule.view())
}

/// Deletes a schedule.
///
/// Tasks that it already started keep running. The caller must be the operator or the owner of the schedule's client.
#[utoipa::path(delete, path = "/api/v1/admin/schedules/{id}",
    params(("id" = ScheduleId, Path, description = "The schedule.")), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<RemovedResponse>), ErrorResponses))]
pub async fn remove_schedule_by_id(
    app: State,
    administrator: Administrator,
    Id(id): Id<ScheduleId>,
) -> ApiResult {
    own_schedule(&app, &administrator, id).await?;
    app.core.schedules.delete(id).await?;
    administrator.audit("delete schedule", &id);
    ApiResponse::ok(&RemovedResponse { removed: true })
}

/// Runs a schedule now, on behalf of its client.
///
/// The `if_busy` policy applies, and future run times do not change.
#[utoipa::path(post, path = "/api/v1/admin/schedules/{id}/run",
    params(("id" = ScheduleId, Path, description = "The schedule.")), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<ScheduleRun>), ErrorResponses))]
pub async fn run_schedule_by_id(
    app: State,
    administrator: Administrator,
    Id(id): Id<ScheduleId>,
) -> ApiResult {
    own_schedule(&app, &administrator, id).await?;
    let run = Box::pin(app.core.schedules.run(id, None)).await?;
    administrator.audit("run schedule", &id);
    ApiResponse::ok(&run)
}

/// Confirms that a connection was closed.
#[derive(Serialize, ToSchema)]
#[schema(as = Disconnected)]
pub struct DisconnectedResponse {
    /// Always true.
    disconnected: bool,
}

/// Closes a connection on any node. Its client may reconnect; revoke its key to keep it out.
#[utoipa::path(delete, path = "/api/v1/admin/connections/{id}",
    params(("id" = ConnectionId, Path, description = "The connection.")), security(("operator" = []), ("bearer" = [])),
    responses((status = 200, body = Envelope<DisconnectedResponse>), ErrorResponses))]
pub async fn disconnect(
    app: State,
    administrator: Administrator,
    Id(id): Id<ConnectionId>,
) -> ApiResult {
    if !app.admin.disconnect(id, administrator.user()).await? {
        return Err(ErrorCode::NotFound.into());
    }
    administrator.audit("disconnect", &id);
    ApiResponse::ok(&DisconnectedResponse { disconnected: true })
}
