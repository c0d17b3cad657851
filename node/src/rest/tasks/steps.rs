//! Endpoints for a task's steps. The endpoints serve the steps, the handler's log, and the data
//! that a worker needs to continue a parked task.
//!
//! A `TaskInspector` says who is looking, which decides whether results and log lines are shown. An
//! *assignment* is the JSON that a worker needs to run a task.

use muster_actors::tasks::access::{TaskInspector, TaskRequester};
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::step_records::log::LogLine;
use muster_protocol::step_records::record::RecordPage;
use muster_protocol::tasks::lifecycle::job::Assignment;
use muster_protocol::tasks::record::{NOBODY, Task};
use muster_protocol::tasks::steps::children::{ChildrenRequest, CreatedChild, QueuedChildren};
use muster_protocol::tasks::steps::view::{StepDetail, StepView};
use muster_store::types::{ResultPage, StepSelection};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::rest::common::extract::{Body, Id, IdPair, PageParams, Params, State};
use crate::rest::common::views::{Envelope, ErrorResponses};

/// Checks that the caller may inspect the task. The caller must have a role in the task, or act for
/// the worker that ran the task last. A waiting task has no current worker, so its last worker
/// would otherwise lose access while the task waits.
async fn require_inspectable(app: &App, caller: &Caller, task: &Task) -> Result<(), ApiRejection> {
    let tasks = &app.core.tasks;
    let is_party = !tasks
        .access
        .roles(TaskRequester::Account(&caller.principal), task)
        .await?
        .is_empty();
    if is_party
        || tasks
            .access
            .can_act_for_last_worker(TaskInspector::from_principal(&caller.principal), task)
            .await?
    {
        return Ok(());
    }

    Err(ErrorCode::NotFound.into())
}

/// Returns the task without its input, if the caller may see its steps.
pub(crate) async fn inspectable_task(
    app: &App,
    caller: &Caller,
    id: TaskId,
) -> Result<Task, ApiRejection> {
    let task = app.core.tasks.queries.get_without_input(id).await?;
    require_inspectable(app, caller, &task).await.map(|()| task)
}

/// One page of a task's steps.
pub async fn steps_page(
    app: &App,
    task: &Task,
    params: &PageParams,
    inspector: TaskInspector,
) -> Result<ResultPage<StepView>, ApiRejection> {
    let request = params.to_page_request(app)?;
    let number = request.after.map_or(0, |cursor| {
        u32::try_from(u128::from_be_bytes(cursor)).unwrap_or(u32::MAX)
    });

    // One extra step shows where the next page begins.
    let selection = StepSelection::From {
        number,
        limit: request.limit + 1,
    };
    let (mut items, total) = app
        .core
        .tasks
        .steps
        .list(task, selection, inspector)
        .await?;

    let next = items
        .get(request.limit)
        .map(|step| u128::from(step.number).to_be_bytes());
    items.truncate(request.limit);
    Ok(ResultPage { items, total, next })
}

/// Lists a task's steps, questions, calls and sleeps, in the order in which they were recorded.
///
/// The list is empty for a client whose owner is not the worker's owner.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/steps", params(("id" = TaskId, Path, description = "The task."), PageParams),
    responses((status = 200, body = Envelope<Vec<StepView>>), ErrorResponses))]
pub async fn list_steps(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Params(params): Params<PageParams>,
) -> ApiResult {
    let task = inspectable_task(&app, &caller, id).await?;
    let page = steps_page(
        &app,
        &task,
        &params,
        TaskInspector::from_principal(&caller.principal),
    )
    .await?;
    ApiResponse::page(&page, Json::from_value)
}

/// Returns one step.
///
/// Its result is visible only to the worker, the worker's owner, and that owner's other agents.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/steps/{number}",
    params(("id" = TaskId, Path, description = "The task."), ("number" = u32, Path, description = "The step.")),
    responses((status = 200, body = Envelope<StepDetail>), ErrorResponses))]
pub async fn show_step(
    app: State,
    caller: Caller,
    IdPair(id, number): IdPair<TaskId, u32>,
) -> ApiResult {
    let task = inspectable_task(&app, &caller, id).await?;
    let inspector = TaskInspector::from_principal(&caller.principal);
    let mut step = app.core.tasks.steps.get(&task, number, inspector).await?;
    if caller.principal.is_staff_viewer() {
        step.hide_received_event();
    }
    ApiResponse::ok(&step)
}

/// Returns the handler's log, oldest line first.
///
/// Each line is visible only to the worker that wrote it and to that worker's owner.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/logs", params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<Vec<LogLine>>), ErrorResponses))]
pub async fn logs(app: State, caller: Caller, Id(id): Id<TaskId>) -> ApiResult {
    inspectable_task(&app, &caller, id).await?;
    let inspector = TaskInspector::from_principal(&caller.principal);
    let lines = app.core.tasks.steps.log_lines(id, None, inspector).await?;
    ApiResponse::ok(&lines)
}

/// The query parameters for listing a task's step records.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct RecordParams {
    /// The `next` value from the previous page.
    from: Option<u32>,
    /// Returns only waiting records.
    waiting: Option<bool>,
}

/// Returns a page of full step records.
///
/// The caller must be the worker that is running the task, or be allowed to replay the task (to
/// test new code against its recorded steps).
#[utoipa::path(get, path = "/api/v1/tasks/{id}/records", params(("id" = TaskId, Path, description = "The task."), RecordParams),
    responses((status = 200, body = Envelope<RecordPage>), ErrorResponses))]
pub async fn records(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Params(params): Params<RecordParams>,
) -> ApiResult {
    let task = app.core.tasks.queries.get_without_input(id).await?;
    // `NOBODY` is an id that matches no agent. It stands for a user who is not acting as an agent.
    let agent = caller.principal.agent.unwrap_or(NOBODY);
    if !app.core.tasks.access.may_replay(&task, agent).await? {
        require_inspectable(&app, &caller, &task).await?;
    }

    let from = params.from.unwrap_or(0);
    let only_waiting = params.waiting == Some(true);
    let page = app
        .core
        .tasks
        .steps
        .records(&task, caller.acting_agent()?.id, from, only_waiting)
        .await?;
    ApiResponse::ok(&page)
}

/// Lists the children that cannot start yet.
///
/// A worker that waits for a child task can keep running the parent task meanwhile. This can cause
/// a deadlock: the child cannot start if the parent uses up the worker's capacity, or a limit that
/// a rule sets. The worker polls this endpoint to detect such a deadlock. It then releases (parks)
/// the parent, so that the child can run.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/children/queued", params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<QueuedChildren>), ErrorResponses))]
pub async fn queued_children(app: State, caller: Caller, Id(id): Id<TaskId>) -> ApiResult {
    let task = app.core.tasks.queries.get_without_input(id).await?;
    require_inspectable(&app, &caller, &task).await?;
    let children = app
        .core
        .tasks
        .steps
        .queued_children(&task, caller.acting_agent()?.id)
        .await?;
    ApiResponse::ok(&children)
}

/// A task that waits to be continued.
#[derive(Serialize, ToSchema)]
pub struct ParkedTask {
    pub id: TaskId,
    pub capability: String,
    /// The version that a worker needs to continue it.
    pub version: Option<u32>,
}

/// Lists the waiting tasks that the caller is allowed to replay, newest first. A page can have few
/// or no items even if more pages follow, so keep reading while the response has a cursor.
#[utoipa::path(get, path = "/api/v1/queues/parked", params(PageParams),
    responses((status = 200, body = Envelope<Vec<ParkedTask>>), ErrorResponses))]
pub async fn list_parked(
    app: State,
    caller: Caller,
    Params(params): Params<PageParams>,
) -> ApiResult {
    let page = app
        .core
        .tasks
        .assignments
        .list_parked_tasks(caller.acting_agent()?, params.to_page_request(&app)?)
        .await?;
    ApiResponse::page(&page, |task| ParkedTask {
        id: task.id,
        capability: task.capability.clone(),
        version: task.view().version,
    })
}

/// Returns what a worker would receive if it claimed this waiting task next. The request does not
/// claim the task.
///
/// The caller must be the task's last worker, or an agent with the same owner. These agents can also read the task's
/// `records`, `history` and `state`.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/replay", params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<Assignment<'static>>), ErrorResponses))]
pub async fn replay(app: State, caller: Caller, Id(id): Id<TaskId>) -> ApiResult {
    let assignment = app
        .core
        .tasks
        .assignments
        .assignment_for_replay(id, caller.acting_agent()?.id)
        .await?;
    ApiResponse::ok(&assignment)
}

/// Creates up to 100 children of a task that the caller is working on.
///
/// Each child is created or rejected separately, so a request can partly succeed. Set a `key` on
/// each child to make retries safe.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/children", request_body = ChildrenRequest,
    params(("id" = TaskId, Path, description = "The parent.")),
    responses((status = 200, body = Envelope<Vec<CreatedChild>>), ErrorResponses))]
pub async fn create_children(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(request): Body<ChildrenRequest>,
) -> ApiResult {
    let children = app
        .core
        .tasks
        .children
        .create_many(caller.acting_agent()?, id, request)
        .await?;
    ApiResponse::ok(&children)
}
