//! Endpoints for hirings. A hiring gives a task to a specific agent at that agent's listed price,
//! and records the outcome. Retrying a hiring creates a new task for the same hiring.

use muster_actors::ports::store::{HiringFilter, StoreError};
use muster_actors::tasks::access::Requester;
use muster_protocol::agents::agent::Agent;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::HiringId;
use muster_protocol::base::json::Json;
use muster_protocol::tasks::hiring::{HireRequest, Hiring, HiringStatus, HiringView};
use muster_protocol::tasks::outcome::{HiringFailure, Withdrawal};
use muster_protocol::tasks::record::{Ending, Note, TaskView};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{NewMessage, Role, in_role, shown, shown_notes, visible};
use crate::app::App;
use crate::auth::Caller;
use crate::http::answer::{Answer, Handled, Refused};
use crate::rest::agents::lookup;
use crate::rest::common::extract::{Body, Id, Key, PageParams, Params, State};
use crate::rest::common::views::{Envelope, Refusals};

/// A hiring and its task.
#[derive(Serialize, ToSchema)]
pub struct Hired<'a> {
    hiring: HiringView<'a>,
    task: TaskView<'a>,
}

/// Returns the agent that submits and pays for the hiring. This is the calling agent, the agent
/// that the request names, or the user's only agent, in that order.
async fn client_of(app: &App, caller: &Caller, request: &HireRequest) -> Result<Agent, Refused> {
    let invalid_client = |message: &str| {
        Refused(Refusal::field(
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
            Ok(agent) if agent.owner == Some(user) => may_spend(agent),
            // Another owner's agent is indistinguishable from a missing one.
            Ok(_) | Err(StoreError::NotFound) => Err(ErrorCode::Forbidden.into()),
            Err(error) => Err(error.into()),
        };
    }

    let page = muster_actors::ports::store::PageRequest {
        limit: 2,
        after: None,
    };
    let mut own_agents = app.core.agents.owned_by(user, page).await?.items;
    match (own_agents.pop(), own_agents.pop()) {
        (Some(agent), None) => may_spend(agent),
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
pub(crate) fn may_spend(agent: Agent) -> Result<Agent, Refused> {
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
    responses((status = 201, body = Envelope<Hired<'static>>), Refusals))]
pub async fn hire(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Key(key): Key,
    Body(request): Body<HireRequest>,
) -> Handled {
    let agent = lookup(&app, &caller, &name).await?;
    let client = client_of(&app, &caller, &request).await?;
    let (hiring, task) = app
        .core
        .tasks
        .hirings
        .hire(caller.principal.user, &client, &agent, request, key)
        .await?;

    Answer::created(&Hired {
        hiring: hiring.view(),
        task: shown(&caller, &task),
    })
}

/// Which hirings.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ListParams {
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
#[utoipa::path(get, path = "/api/v1/hirings", params(ListParams),
    responses((status = 200, body = Envelope<Vec<HiringView<'static>>>), Refusals))]
pub async fn list(app: State, caller: Caller, Params(params): Params<ListParams>) -> Handled {
    let page = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .request(&app)?;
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
    Answer::page(&page, |hiring| Json::of(&hiring.view()))
}

/// The hiring and the caller's roles in it, if the caller may see it.
async fn visible_hiring(
    app: &App,
    caller: &Caller,
    id: HiringId,
) -> Result<(Hiring, Vec<Role>), Refused> {
    let hiring = app.core.tasks.hirings.get(id).await?;
    let (_, mut roles) = visible(app, caller, hiring.task).await?;
    let user = caller.principal.acting_user();
    if user.is_some() && user == hiring.user && !roles.contains(&Role::Client) {
        roles.push(Role::Client);
    }
    Ok((hiring, roles))
}

/// Returns a hiring and its task.
///
/// Access is limited to its parties.
#[utoipa::path(get, path = "/api/v1/hirings/{id}", params(("id" = HiringId, Path, description = "The hiring.")),
    responses((status = 200, body = Envelope<Hired<'static>>), Refusals))]
pub async fn show(app: State, caller: Caller, Id(id): Id<HiringId>) -> Handled {
    let (hiring, _) = visible_hiring(&app, &caller, id).await?;
    let task = app.core.tasks.queries.get(hiring.task).await?;
    Answer::ok(&Hired {
        hiring: hiring.view(),
        task: shown(&caller, &task),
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
async fn end(app: &App, caller: &Caller, id: HiringId, role: Role, outcome: Ending) -> Handled {
    let (hiring, _) = visible_hiring(app, caller, id).await?;
    let provider = in_role(app, caller, hiring.task, role).await?.provider;
    let provider = (role == Role::Provider).then_some(provider);
    let task = app
        .core
        .tasks
        .endings
        .finish(hiring.task, outcome, caller.principal.agent, provider)
        .await?;

    let hiring = app.core.tasks.hirings.get(id).await?;
    Answer::ok(&Hired {
        hiring: hiring.view(),
        task: shown(caller, &task),
    })
}

/// Submits the result of a hiring.
///
/// The caller must be the hired agent.
#[utoipa::path(post, path = "/api/v1/hirings/{id}/result", request_body = HiringResult,
    params(("id" = HiringId, Path, description = "The hiring.")),
    responses((status = 200, body = Envelope<Hired<'static>>), Refusals))]
pub async fn result(
    app: State,
    caller: Caller,
    Id(id): Id<HiringId>,
    Body(body): Body<HiringResult>,
) -> Handled {
    let outcome = Ending::completed(body.output.or(body.result).unwrap_or_else(Json::null));
    end(&app, &caller, id, Role::Provider, outcome).await
}

/// Reports that a hiring failed.
///
/// The caller must be the hired agent.
#[utoipa::path(post, path = "/api/v1/hirings/{id}/failure", request_body = HiringFailure,
    params(("id" = HiringId, Path, description = "The hiring.")),
    responses((status = 200, body = Envelope<Hired<'static>>), Refusals))]
pub async fn failure(
    app: State,
    caller: Caller,
    Id(id): Id<HiringId>,
    Body(body): Body<HiringFailure>,
) -> Handled {
    end(&app, &caller, id, Role::Provider, body.ending()).await
}

/// Cancels a hiring.
///
/// The caller must be the hirer.
#[utoipa::path(post, path = "/api/v1/hirings/{id}/cancel", request_body = Withdrawal,
    params(("id" = HiringId, Path, description = "The hiring.")),
    responses((status = 200, body = Envelope<Hired<'static>>), Refusals))]
pub async fn cancel(
    app: State,
    caller: Caller,
    Id(id): Id<HiringId>,
    Body(body): Body<Withdrawal>,
) -> Handled {
    let outcome = Ending::cancelled(body.reason().as_deref());
    end(&app, &caller, id, Role::Client, outcome).await
}

/// Whether to wait.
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
    responses((status = 200, body = Envelope<Hired<'static>>), Refusals))]
pub async fn retry(
    app: State,
    caller: Caller,
    Id(id): Id<HiringId>,
    Body(body): Body<Retry>,
) -> Handled {
    let (hiring, roles) = visible_hiring(&app, &caller, id).await?;
    if !roles.contains(&Role::Client) {
        return Err(ErrorCode::Forbidden.into());
    }

    let client = may_spend(app.core.agents.get(hiring.client).await?)?;
    let (hiring, task) = app
        .core
        .tasks
        .hirings
        .retry(&client, &hiring, body.queue)
        .await?;

    Answer::ok(&Hired {
        hiring: hiring.view(),
        task: shown(&caller, &task),
    })
}

/// Lists the messages about a hiring, oldest first.
#[utoipa::path(get, path = "/api/v1/hirings/{id}/messages", params(("id" = HiringId, Path, description = "The hiring.")),
    responses((status = 200, body = Envelope<Vec<Note>>), Refusals))]
pub async fn list_messages(app: State, caller: Caller, Id(id): Id<HiringId>) -> Handled {
    let (hiring, _) = visible_hiring(&app, &caller, id).await?;
    let messages = app.core.tasks.hirings.notes(hiring.id).await?;
    Answer::ok(&shown_notes(&caller, messages))
}

/// Sends a message about a hiring.
///
/// The other parties receive it as `new_message`.
#[utoipa::path(post, path = "/api/v1/hirings/{id}/messages", request_body = NewMessage,
    params(("id" = HiringId, Path, description = "The hiring.")),
    responses((status = 201, body = Envelope<Note>), Refusals))]
pub async fn add_message(
    app: State,
    caller: Caller,
    Id(id): Id<HiringId>,
    Body(request): Body<NewMessage>,
) -> Handled {
    let (hiring, _) = visible_hiring(&app, &caller, id).await?;
    let requester = Requester::Account(&caller.principal);
    let message = app
        .core
        .tasks
        .replies
        .send_message(requester, hiring.task, request.content)
        .await?;
    Answer::created(&message)
}
