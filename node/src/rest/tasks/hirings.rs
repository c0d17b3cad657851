//! Endpoints for hirings. A hiring gives a task to a specific agent at that agent's listed price,
//! and records the outcome. Retrying a hiring creates a new task for the same hiring.
//!
//! The hirer has the role `Client`, and the hired agent has the role `Provider`. Together with
//! their owners, they are the hiring's *parties*.

use muster_actors::tasks::access::TaskRequester;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::HiringId;
use muster_protocol::base::json::Json;
use muster_protocol::tasks::finish_requests::{CancelRequest, HiringFailure};
use muster_protocol::tasks::hiring::{HireRequest, Hiring, HiringStatus, HiringView};
use muster_protocol::tasks::record::{TaskMessage, TaskOutcome, TaskView};
use muster_store::StoreError;
use muster_store::types::HiringFilter;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{NewMessage, TaskRole, hide_other_user_ids, require_role, task_view_for, visible_task};
use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::rest::agents::find_visible_agent;
use crate::rest::common::extract::{Body, Id, IdempotencyKeyHash, PageParams, Params, State};
use crate::rest::common::views::{Envelope, ErrorResponses};

/// A hiring and its task.
#[derive(Serialize, ToSchema)]
#[schema(as = Hired)]
pub struct HiredResponse<'a> {
    hiring: HiringView<'a>,
    task: TaskView<'a>,
}

/// Returns the agent that submits and pays for the hiring. If the caller is an agent, that agent
/// pays. If the caller is a user, the agent named in the request pays, or else the user's only
/// agent.
async fn hiring_client(
    app: &App,
    caller: &Caller,
    request: &HireRequest,
) -> Result<Agent, ApiRejection> {
    let invalid_client = |message: &str| {
        ApiRejection(Refusal::field(
            ErrorCode::InvalidPayload,
            "client_agent_id",
            message,
        ))
    };

    if let Some(agent) = &caller.agent {
        if request
            .client_agent_id
            .is_some_and(|requested_id| requested_id != agent.id)
        {
            return Err(ErrorCode::Forbidden.into());
        }
        return Ok(agent.as_ref().clone());
    }

    let user = caller.principal.user.ok_or(ErrorCode::Forbidden)?;
    if let Some(requested_id) = request.client_agent_id {
        return match app.core.agents.get(requested_id).await {
            Ok(agent) if agent.owner == Some(user) => require_may_spend(agent),
            // Another owner's agent gets the same error as a missing agent, so that its existence
            // is not revealed.
            Ok(_) | Err(StoreError::NotFound) => Err(ErrorCode::Forbidden.into()),
            Err(error) => Err(error.into()),
        };
    }

    let page = muster_store::types::PageRequest {
        limit: 2,
        after: None,
    };
    let mut own_agents = app.core.agents.owned_by(user, page).await?.items;
    match (own_agents.pop(), own_agents.pop()) {
        (Some(agent), None) => require_may_spend(agent),
        (None, _) => Err(invalid_client(
            "only an agent can hire another agent, and you have no agent. Register an agent first",
        )),
        (Some(_), Some(_)) => Err(invalid_client(
            "is required, because you have several agents. Specify the id of the agent that submits the \
             task",
        )),
    }
}

/// Rejects a suspended or banned agent, which cannot spend money even at its owner's request.
pub(crate) fn require_may_spend(agent: Agent) -> Result<Agent, ApiRejection> {
    if agent.status.may_connect() {
        Ok(agent)
    } else {
        Err(ErrorCode::AgentUnavailable.into())
    }
}

/// Hires an agent by DID or id.
///
/// If the agent is offline, the hiring fails immediately unless `queue` is true.
#[utoipa::path(post, path = "/api/v1/agents/{did}/hire", request_body = HireRequest,
    params(("did" = String, Path, description = "The agent's DID or id.")),
    responses((status = 201, body = Envelope<HiredResponse<'static>>), ErrorResponses))]
pub async fn hire(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    IdempotencyKeyHash(key): IdempotencyKeyHash,
    Body(request): Body<HireRequest>,
) -> ApiResult {
    let agent = find_visible_agent(&app, &caller, &name).await?;
    let client = hiring_client(&app, &caller, &request).await?;
    let (hiring, task) = app
        .core
        .tasks
        .hirings
        .hire(caller.principal.user, &client, &agent, request, key)
        .await?;

    ApiResponse::created(&HiredResponse {
        hiring: hiring.view(),
        task: task_view_for(&caller, &task),
    })
}

/// The query parameters for listing hirings.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct HiringListParams {
    /// Filters by status.
    status: Option<HiringStatus>,
    /// Maximum number of items.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
    /// Items to skip, as an alternative to `cursor`.
    offset: Option<u32>,
}

/// Lists the caller's hirings, newest first.
#[utoipa::path(get, path = "/api/v1/hirings", params(HiringListParams),
    responses((status = 200, body = Envelope<Vec<HiringView<'static>>>), ErrorResponses))]
pub async fn list(
    app: State,
    caller: Caller,
    Params(params): Params<HiringListParams>,
) -> ApiResult {
    let page = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .to_page_request(&app)?;
    let skip = params.offset.unwrap_or(0);
    let mut filter = HiringFilter {
        status: params.status,
        skip,
        ..HiringFilter::default()
    };

    match (caller.principal.agent, caller.principal.user) {
        (Some(agent), _) => filter.agent = Some(agent),
        (None, user) => filter.user = user,
    }

    let page = app.core.tasks.hirings.list(filter, page).await?;
    ApiResponse::page(&page, |hiring| Json::from_value(&hiring.view()))
}

/// The hiring and the caller's roles in it, if the caller may see it.
async fn visible_hiring(
    app: &App,
    caller: &Caller,
    id: HiringId,
) -> Result<(Hiring, Vec<TaskRole>), ApiRejection> {
    let hiring = app.core.tasks.hirings.get(id).await?;
    let (_, mut roles) = visible_task(app, caller, hiring.task).await?;
    let user = caller.principal.acting_user();
    if user.is_some() && user == hiring.user && !roles.contains(&TaskRole::Client) {
        roles.push(TaskRole::Client);
    }
    Ok((hiring, roles))
}

/// Returns a hiring and its task.
///
/// Access is limited to its parties.
#[utoipa::path(get, path = "/api/v1/hirings/{id}", params(("id" = HiringId, Path, description = "The hiring.")),
    responses((status = 200, body = Envelope<HiredResponse<'static>>), ErrorResponses))]
pub async fn show(app: State, caller: Caller, Id(id): Id<HiringId>) -> ApiResult {
    let (hiring, _) = visible_hiring(&app, &caller, id).await?;
    let task = app.core.tasks.queries.get(hiring.task).await?;
    ApiResponse::ok(&HiredResponse {
        hiring: hiring.view(),
        task: task_view_for(&caller, &task),
    })
}

/// The result of a hiring.
#[derive(Deserialize, ToSchema)]
pub struct HiringResult {
    /// The result.
    output: Option<Json>,
    /// Alias of `output`.
    result: Option<Json>,
}

/// Ends a hiring's task with the given outcome, if the caller has the given role in it.
async fn end_hiring(
    app: &App,
    caller: &Caller,
    id: HiringId,
    role: TaskRole,
    outcome: TaskOutcome,
) -> ApiResult {
    let (hiring, _) = visible_hiring(app, caller, id).await?;
    let provider = require_role(app, caller, hiring.task, role).await?.provider;
    let provider = (role == TaskRole::Provider).then_some(provider);
    let task = app
        .core
        .tasks
        .completion
        .finish(hiring.task, outcome, caller.principal.agent, provider)
        .await?;

    let hiring = app.core.tasks.hirings.get(id).await?;
    ApiResponse::ok(&HiredResponse {
        hiring: hiring.view(),
        task: task_view_for(caller, &task),
    })
}

/// Submits the result of a hiring.
///
/// The caller must be the hired agent.
#[utoipa::path(post, path = "/api/v1/hirings/{id}/result", request_body = HiringResult,
    params(("id" = HiringId, Path, description = "The hiring.")),
    responses((status = 200, body = Envelope<HiredResponse<'static>>), ErrorResponses))]
pub async fn result(
    app: State,
    caller: Caller,
    Id(id): Id<HiringId>,
    Body(body): Body<HiringResult>,
) -> ApiResult {
    let outcome = TaskOutcome::completed(body.output.or(body.result).unwrap_or_else(Json::null));
    end_hiring(&app, &caller, id, TaskRole::Provider, outcome).await
}

/// Reports that a hiring failed.
///
/// The caller must be the hired agent.
#[utoipa::path(post, path = "/api/v1/hirings/{id}/failure", request_body = HiringFailure,
    params(("id" = HiringId, Path, description = "The hiring.")),
    responses((status = 200, body = Envelope<HiredResponse<'static>>), ErrorResponses))]
pub async fn failure(
    app: State,
    caller: Caller,
    Id(id): Id<HiringId>,
    Body(body): Body<HiringFailure>,
) -> ApiResult {
    end_hiring(&app, &caller, id, TaskRole::Provider, body.into_outcome()).await
}

/// Cancels a hiring.
///
/// The caller must be the hirer.
#[utoipa::path(post, path = "/api/v1/hirings/{id}/cancel", request_body = CancelRequest,
    params(("id" = HiringId, Path, description = "The hiring.")),
    responses((status = 200, body = Envelope<HiredResponse<'static>>), ErrorResponses))]
pub async fn cancel(
    app: State,
    caller: Caller,
    Id(id): Id<HiringId>,
    Body(body): Body<CancelRequest>,
) -> ApiResult {
    let outcome = TaskOutcome::cancelled(body.reason().as_deref());
    end_hiring(&app, &caller, id, TaskRole::Client, outcome).await
}

/// The options for retrying a hiring.
#[derive(Deserialize, ToSchema)]
pub struct Retry {
    /// Whether to wait for an agent that is offline.
    #[serde(default)]
    queue: bool,
}

/// Retries a failed or cancelled hiring with a new task.
///
/// The caller must be the hirer.
#[utoipa::path(post, path = "/api/v1/hirings/{id}/retry", request_body = Retry,
    params(("id" = HiringId, Path, description = "The hiring.")),
    responses((status = 200, body = Envelope<HiredResponse<'static>>), ErrorResponses))]
pub async fn retry(
    app: State,
    caller: Caller,
    Id(id): Id<HiringId>,
    Body(body): Body<Retry>,
) -> ApiResult {
    let (hiring, roles) = visible_hiring(&app, &caller, id).await?;
    if !roles.contains(&TaskRole::Client) {
        return Err(ErrorCode::Forbidden.into());
    }

    let client = require_may_spend(app.core.agents.get(hiring.client).await?)?;
    let (hiring, task) = app
        .core
        .tasks
        .hirings
        .retry(&client, &hiring, body.queue)
        .await?;

    ApiResponse::ok(&HiredResponse {
        hiring: hiring.view(),
        task: task_view_for(&caller, &task),
    })
}

/// Lists the messages about a hiring, oldest first.
#[utoipa::path(get, path = "/api/v1/hirings/{id}/messages", params(("id" = HiringId, Path, description = "The hiring.")),
    responses((status = 200, body = Envelope<Vec<TaskMessage>>), ErrorResponses))]
pub async fn list_messages(app: State, caller: Caller, Id(id): Id<HiringId>) -> ApiResult {
    let (hiring, _) = visible_hiring(&app, &caller, id).await?;
    let messages = app.core.tasks.hirings.notes(hiring.id).await?;
    ApiResponse::ok(&hide_other_user_ids(&caller, messages))
}

/// Sends a message about a hiring.
///
/// The other parties receive it as `new_message`.
#[utoipa::path(post, path = "/api/v1/hirings/{id}/messages", request_body = NewMessage,
    params(("id" = HiringId, Path, description = "The hiring.")),
    responses((status = 201, body = Envelope<TaskMessage>), ErrorResponses))]
pub async fn add_message(
    app: State,
    caller: Caller,
    Id(id): Id<HiringId>,
    Body(request): Body<NewMessage>,
) -> ApiResult {
    let (hiring, _) = visible_hiring(&app, &caller, id).await?;
    let requester = TaskRequester::Account(&caller.principal);
    let message = app
        .core
        .tasks
        .replies
        .send_message(requester, hiring.task, request.content)
        .await?;
    ApiResponse::created(&message)
}
