//! Endpoints for tasks: creating, listing and ending them, and their messages and timelines. The
//! submodules cover bulk actions, cleanups, events, hirings, questions and steps.
//!
//! Access depends on the caller's role in a task. Anyone with a role is a party to the task.
//!
//! Tasks and their children form a tree, and a task's *descendants* are the tasks below it. The
//! agent that submitted the task at the top of the tree has the role `RootClient` (stored in
//! `tree_client`). A task's end user is named in `external_client`.

pub mod bulk;
pub mod cleanups;
pub mod events;
pub mod hirings;
pub mod questions;
pub mod steps;

use http::header::HeaderMap;
pub use muster_actors::tasks::access::TaskRole;
use muster_actors::tasks::access::{TaskInspector, TaskRequester};
use muster_actors::tasks::factory::CreatedTask;
use muster_protocol::agents::audience::Viewer;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, HiringId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::conversations::steering;
use muster_protocol::outsiders::child::outline_of_child;
use muster_protocol::outsiders::end_user::messages_for_end_user;
use muster_protocol::outsiders::errors::error_for_outsider;
use muster_protocol::queues::view::QueueOutlook;
use muster_protocol::streams::part::StreamPart;
use muster_protocol::tasks::access::{self as policy, Actor};
use muster_protocol::tasks::damage;
use muster_protocol::tasks::finish_requests::{CancelRequest, CompleteRequest, FailRequest};
use muster_protocol::tasks::record::progress::Checkpoint;
use muster_protocol::tasks::record::questions::{AnswersRequest, OpenTaskQuestions};
use muster_protocol::tasks::record::{
    Task, TaskMessage, TaskReader, TaskRequest, TaskStatus, TaskView, TimelineEntry,
};
use muster_protocol::tasks::selection::RawTaskFilters;
use muster_store::types::TaskFilter;
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::{IntoParams, ToSchema};

use super::common::extract::{
    Body, FrequentCaller, Id, IdempotencyKeyHash, PageParams, Params, State, idempotency_key_text,
};
use super::common::party::AccountOrEndUser;
use super::common::views::{Envelope, ErrorResponses};
use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};

/// Returns the task and the caller's roles in it. Fails with `not_found` if the caller has no role.
pub async fn visible_task(
    app: &App,
    caller: &Caller,
    id: TaskId,
) -> Result<(Task, Vec<TaskRole>), ApiRejection> {
    let task = app.core.tasks.queries.get(id).await?;
    let roles = roles(app, caller, &task).await?;
    if roles.is_empty() {
        Err(ErrorCode::NotFound.into())
    } else {
        Ok((task, roles))
    }
}

/// Whether the caller is the task's client or that agent's owner.
fn is_client_or_its_owner(caller: &Caller, task: &Task) -> bool {
    Actor::from(&caller.principal).acts_for(task.client_side())
}

/// Narrows a filter to the tasks that the caller has submitted, and their descendants. A descendant
/// is included only if the agent that submitted it has the same owner as the caller.
pub fn submitted_by(caller: &Caller, filter: TaskFilter) -> TaskFilter {
    match (
        caller.principal.agent,
        caller.agent.as_ref().and_then(|agent| agent.owner),
    ) {
        (Some(agent), None) => TaskFilter {
            agent: Some(agent),
            tree_client: Some(agent),
            ..filter
        },
        (Some(agent), client_owner) => TaskFilter {
            client_owner,
            tree_client: Some(agent),
            ..filter
        },
        (None, _) => TaskFilter {
            client_owner: caller.principal.user,
            ..filter
        },
    }
}

/// A task as the caller sees it.
pub fn task_view_for<'a>(caller: &Caller, task: &'a Task) -> TaskView<'a> {
    let mut view = task.view_for(TaskReader::Account(viewer_of(caller)));
    if is_client_or_its_owner(caller, task) {
        view.max_price = task.max_price;
    }
    view
}

fn viewer_of(caller: &Caller) -> Viewer {
    let agents_owner = caller.agent.as_ref().and_then(|agent| agent.owner);
    Viewer {
        agent: caller.principal.agent,
        owner: caller.principal.user.or(agents_owner),
    }
}

/// Hides the sender's user id on each task message, unless that user is the caller or the caller's
/// owner.
pub fn hide_other_user_ids(caller: &Caller, messages: Vec<TaskMessage>) -> Vec<TaskMessage> {
    let own_user = viewer_of(caller).owner;
    let redact = |message: TaskMessage| TaskMessage {
        from_user_id: message.from_user_id.filter(|user| own_user == Some(*user)),
        ..message
    };
    messages.into_iter().map(redact).collect()
}

async fn roles(app: &App, caller: &Caller, task: &Task) -> Result<Vec<TaskRole>, Refusal> {
    app.core
        .tasks
        .access
        .roles(TaskRequester::Account(&caller.principal), task)
        .await
}

/// Returns the task if the caller has the given role in it. Fails with `forbidden` if the caller
/// has only other roles, and with `not_found` if the caller has none.
pub async fn require_role(
    app: &App,
    caller: &Caller,
    id: TaskId,
    role: TaskRole,
) -> Result<Task, ApiRejection> {
    let (task, roles) = visible_task(app, caller, id).await?;
    policy::require_role(&roles, role)?;
    Ok(task)
}

/// Returns the agent on whose behalf the caller completes or fails a task. This is normally the
/// task's provider, which is the agent that is running the task. It can also be an agent that ran
/// the task earlier, because a worker's result can still be accepted after the worker's claim has
/// expired.
pub async fn acting_provider(
    app: &App,
    caller: &Caller,
    id: TaskId,
) -> Result<AgentId, ApiRejection> {
    let task = app.core.tasks.queries.get_without_input(id).await?;
    let has_claimed_task = |agent: &AgentId| task.queue.recent_workers.contains(agent);
    if let Some(worker) = caller.principal.agent.filter(has_claimed_task) {
        return Ok(worker);
    }

    match roles(app, caller, &task).await?.as_slice() {
        [] => Err(ErrorCode::NotFound.into()),
        [TaskRole::Client | TaskRole::RootClient] => Err(ErrorCode::Forbidden.into()),
        _ => Ok(task.provider),
    }
}

/// A task that was just created.
#[derive(Serialize, ToSchema)]
pub struct NewTask<'a> {
    #[serde(flatten)]
    task: TaskView<'a>,
    /// The state of the task's queue. Present if the task specifies no provider.
    #[serde(skip_serializing_if = "Option::is_none")]
    queue: Option<QueueOutlook>,
}

impl<'a> NewTask<'a> {
    /// Builds the view for the task's client.
    pub async fn new(app: &App, created: &'a CreatedTask) -> Result<Self, Refusal> {
        let latest_retry = app.core.tasks.queries.latest_retry(&created.task).await?;
        Ok(Self {
            queue: app.core.queues.stats.outlook(&created.task).await,
            task: TaskView {
                latest_retry,
                ..created.view()
            },
        })
    }
}

/// Returns whether the request creates a child task. The idempotency key of such a request is
/// scoped to the parent task instead of the caller.
pub(super) fn has_parent_task(body: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Child {
        parent_task_id: Option<TaskId>,
    }
    serde_json::from_slice(body).is_ok_and(|Child { parent_task_id }| parent_task_id.is_some())
}

/// Creates a task.
///
/// The task goes to the specified provider, or is queued for any worker with the capability.
#[utoipa::path(post, path = "/api/v1/tasks", request_body = TaskRequest,
    responses((status = 201, body = Envelope<NewTask<'static>>), ErrorResponses))]
pub async fn create(
    app: State,
    FrequentCaller(caller): FrequentCaller,
    IdempotencyKeyHash(key): IdempotencyKeyHash,
    headers: HeaderMap,
    Body(request): Body<TaskRequest>,
) -> ApiResult {
    let tasks = &app.core.tasks;
    let client = caller.acting_agent()?;
    let task = if request.key.is_some() || request.parent_task_id.is_some() {
        tasks
            .submitter
            .create_with_key(
                client,
                request,
                idempotency_key_text(&app, &headers)?.as_deref(),
            )
            .await?
    } else {
        tasks.submitter.create(client, request, key).await?
    };
    ApiResponse::created(&NewTask::new(&app, &task).await?)
}

/// The query parameters for listing tasks.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct TaskListParams {
    /// Filters by status.
    status: Option<TaskStatus>,
    /// Returns only tasks in which the calling agent has this role: `client` or `provider`.
    #[param(inline)]
    role: Option<ListRole>,
    /// Only tasks with this provider.
    #[param(value_type = Option<AgentId>)]
    provider_agent_id: Option<AgentId>,
    /// Only tasks with this client.
    #[param(value_type = Option<AgentId>)]
    client_agent_id: Option<AgentId>,
    /// Only tasks with this client or provider.
    #[param(value_type = Option<AgentId>)]
    agent_id: Option<AgentId>,
    /// Only tasks that ask for this capability.
    capability: Option<String>,
    /// Only tasks made for this external client.
    external_client: Option<String>,
    /// Only the tasks of this hiring.
    #[param(value_type = Option<HiringId>)]
    hiring_id: Option<HiringId>,
    /// Returns the children of this task. The caller must be a party to it. A client does not see the children of
    /// another owner's worker.
    #[param(value_type = Option<TaskId>)]
    parent_task_id: Option<TaskId>,
    /// Lists the tasks that the caller has submitted, together with their descendants.
    descendants: Option<bool>,
    /// If true, returns only the tasks that have an open dispute.
    disputed: Option<bool>,
    /// Only tasks with all of these tags. Use comma-separated `name=value` pairs, or a JSON object.
    tags: Option<String>,
    /// Only tasks whose error has this `type`, or whose last try has failed with it.
    error_type: Option<String>,
    /// Only tasks that have failed in the step of this name.
    failed_step: Option<String>,
    /// Only tasks created at or after this time. Also accepts a date, or an age such as `2h`.
    created_after: Option<String>,
    /// Only tasks created before this time.
    created_before: Option<String>,
    /// Maximum number of items. A page may have fewer items if the tasks are large.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

/// An agent's role in a task.
#[derive(Clone, Copy, Deserialize, PartialEq, Eq, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ListRole {
    /// The agent that wants the task done.
    Client,
    /// The agent that does the task.
    Provider,
}

/// Lists the caller's tasks, newest first.
#[utoipa::path(get, path = "/api/v1/tasks", params(TaskListParams),
    responses((status = 200, body = Envelope<Vec<TaskView<'static>>>), ErrorResponses))]
pub async fn list(app: State, caller: Caller, Params(params): Params<TaskListParams>) -> ApiResult {
    let page = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .to_page_request(&app)?;
    let raw_selection = RawTaskFilters {
        tags: params.tags.as_deref(),
        error_type: params.error_type.as_deref(),
        failed_step: params.failed_step.as_deref(),
        created_after: params.created_after.as_deref(),
        created_before: params.created_before.as_deref(),
    };

    let mut filter = TaskFilter {
        selection: raw_selection.parse(app.core.environment.now())?,
        status: params.status,
        provider: params.provider_agent_id,
        client: params.client_agent_id,
        other_agent: params.agent_id,
        capability: params.capability,
        external_client: params.external_client,
        hiring: params.hiring_id,
        is_disputed: params.disputed == Some(true),
        parent: params.parent_task_id,
        ..TaskFilter::default()
    };

    let parent = match params.parent_task_id {
        Some(id) => load_if_visible(&app, &caller, id).await?,
        None => None,
    };

    // A caller with a role in the parent task may list children in which it has no role. The tags
    // of those children are hidden from the caller, but filtering by tag would reveal them. So if
    // the request filters by tag, ignore the caller's roles in the parent.
    let (lists_all_children, parent_roles) = match parent {
        Some((parent, roles)) if filter.selection.tags.is_empty() => {
            (policy::may_list_all_children(&roles, &parent), roles)
        }
        _ => (false, Vec::new()),
    };

    match (caller.principal.agent, caller.principal.user) {
        _ if lists_all_children => {}
        (agent, _) if !parent_roles.is_empty() => match viewer_of(&caller).owner {
            Some(owner) => filter.user = Some(owner),
            None => filter.agent = agent,
        },
        _ if params.descendants == Some(true) => filter = submitted_by(&caller, filter),
        (Some(agent), _) => filter.agent = Some(agent),
        (None, user) => filter.user = user,
    }

    match (params.role, caller.principal.agent) {
        (None, _) => {}
        (Some(role), Some(agent)) => {
            let (role_filter, parameter_name) = match role {
                ListRole::Provider => (&mut filter.provider, "provider_agent_id"),
                ListRole::Client => (&mut filter.client, "client_agent_id"),
            };
            if role_filter
                .replace(agent)
                .is_some_and(|requested| requested != agent)
            {
                let message = format!(
                    "conflicts with the agent id in `{parameter_name}`. Remove one of the two parameters"
                );
                return Err(Refusal::field(ErrorCode::InvalidPayload, "role", message).into());
            }
        }
        (Some(_), None) => {
            let message = "to use this filter, set the X-Agent-ID header to the agent whose tasks you want to list";
            return Err(Refusal::field(ErrorCode::InvalidPayload, "role", message).into());
        }
    }

    let page = app.core.tasks.queries.list(filter, page).await?;
    let page = app.core.tasks.queries.with_inputs(page).await?;

    // Serialize each view inside the closure, because the view borrows the task and cannot be
    // returned.
    ApiResponse::page(&page, |task| {
        let is_only_parents_client =
            matches!(parent_roles[..], [TaskRole::Client | TaskRole::RootClient]);
        let is_party =
            is_client_or_its_owner(&caller, task) || caller.principal.agent == Some(task.provider);
        if is_party || !is_only_parents_client {
            return Json::from_value(&task_view_for(&caller, task));
        }

        // The caller submitted the parent, but has no role in this child. Show the child without
        // its input, metadata, tags and payment.
        let outline = outline_of_child(task.clone());
        Json::from_value(&TaskView {
            warnings: Vec::new(),
            ..outline.view()
        })
    })
}

/// Loads a task with the caller's roles in it. Returns `None` if the task is missing or hidden from
/// the caller.
async fn load_if_visible(
    app: &App,
    caller: &Caller,
    id: TaskId,
) -> Result<Option<(Task, Vec<TaskRole>)>, Refusal> {
    match app
        .core
        .tasks
        .access
        .load_with_roles(TaskRequester::Account(&caller.principal), id)
        .await
    {
        Err(refusal) if refusal.code == ErrorCode::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// A task with its latest checkpoint.
#[derive(Serialize, ToSchema)]
pub struct TaskWithCheckpoint<'a> {
    #[serde(flatten)]
    task: TaskView<'a>,
    /// The latest checkpoint, if any. A checkpoint is a value that a worker saves for the task's
    /// next attempt. The task's client sees a checkpoint only if the worker wrote it through the
    /// task's WebSocket channel.
    #[serde(skip_serializing_if = "Option::is_none")]
    checkpoint: Option<Checkpoint>,
}

/// Returns a task.
///
/// Access is limited to its parties.
#[utoipa::path(get, path = "/api/v1/tasks/{id}", params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<TaskWithCheckpoint<'static>>), ErrorResponses))]
pub async fn show(app: State, caller: Caller, Id(id): Id<TaskId>) -> ApiResult {
    ApiResponse::ok(&task_details_for(&app, &caller, id).await?)
}

/// Returns a task as the caller sees it, with its input and latest checkpoint.
pub async fn task_details_for(
    app: &App,
    caller: &Caller,
    id: TaskId,
) -> Result<Json, ApiRejection> {
    let (task, _) = visible_task(app, caller, id).await?;
    let tasks = &app.core.tasks;
    let is_worker = caller.principal.agent == Some(task.provider);
    let checkpoint = if is_worker {
        tasks.queries.worker_checkpoint(id).await?
    } else {
        tasks.queries.checkpoint(id).await?
    };

    // A worker cannot run a task whose stored data is damaged, so the task is ended here.
    let may_end_task = is_worker && !caller.principal.is_staff_viewer();
    if may_end_task && damage::must_end_task(&task, checkpoint.as_ref()) {
        return Err(tasks.completion.cancel_corrupt_task(id).await.into());
    }

    let current_warnings = app.admin.current_warnings(&task).await?;
    let task = tasks.queries.with_input(&task).await?;
    let mut view = task_view_for(caller, &task);
    view.warnings.extend(current_warnings);
    if is_client_or_its_owner(caller, &task) {
        view.latest_retry = tasks.queries.latest_retry(&task).await?;
    }

    Ok(Json::from_value(&TaskWithCheckpoint {
        task: view,
        checkpoint,
    }))
}

/// Completes a task.
///
/// The caller must be the provider. Its stream ends with `stream.done`.
#[utoipa::path(put, path = "/api/v1/tasks/{id}/complete", request_body = CompleteRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<TaskView<'static>>), ErrorResponses))]
pub async fn complete(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(completion): Body<CompleteRequest>,
) -> ApiResult {
    let provider = acting_provider(&app, &caller, id).await?;
    let options = completion.finish_options();
    let task = app
        .core
        .tasks
        .completion
        .finish_attempt(
            id,
            completion.into_outcome(),
            caller.principal.agent,
            Some(provider),
            options,
        )
        .await?;
    ApiResponse::ok(&task_view_for(&caller, &task))
}

/// Fails a task.
///
/// The caller must be the provider. The task's stream ends with `stream.error`, unless the queue
/// retries the task.
#[utoipa::path(put, path = "/api/v1/tasks/{id}/fail", request_body = FailRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<TaskView<'static>>), ErrorResponses))]
pub async fn fail(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(failure): Body<FailRequest>,
) -> ApiResult {
    let provider = acting_provider(&app, &caller, id).await?;
    let options = failure.finish_options();
    let task = app
        .core
        .tasks
        .completion
        .finish_attempt(
            id,
            failure.into_outcome(),
            caller.principal.agent,
            Some(provider),
            options,
        )
        .await?;
    ApiResponse::ok(&task_view_for(&caller, &task))
}

/// Cancels a task and its open children.
///
/// The caller must be the client. The stream ends with a `stream.error` of type `cancelled`. An end user receives only the
/// task's `id`, `status` and `error`.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/cancel", request_body = CancelRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<TaskView<'static>>), ErrorResponses))]
pub async fn cancel(
    app: State,
    party: AccountOrEndUser,
    Id(id): Id<TaskId>,
    Body(body): Body<CancelRequest>,
) -> ApiResult {
    let task = app
        .core
        .tasks
        .cancellation
        .handle_cancel_request(party.requester(), id, body)
        .await?;

    match party {
        AccountOrEndUser::Account(caller) => ApiResponse::ok(&task_view_for(&caller, &task)),
        AccountOrEndUser::EndUser(_) => ApiResponse::ok(
            &json!({ "id": id, "status": task.status, "error": task.error.as_ref().map(error_for_outsider) }),
        ),
    }
}

/// Answers some or all of a task's open questions.
///
/// The caller must be the client. A question with `to: "provider"` is answered by the worker's owner or one of that owner's
/// agents instead. The first answer to a question is final. Repeating that answer has no effect, and a different answer
/// is rejected.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/answers", request_body = AnswersRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<OpenTaskQuestions>), ErrorResponses))]
pub async fn answer(
    app: State,
    party: AccountOrEndUser,
    Id(id): Id<TaskId>,
    Body(request): Body<AnswersRequest>,
) -> ApiResult {
    let open_questions = app
        .core
        .tasks
        .replies
        .answer(party.requester(), id, request)
        .await?;
    ApiResponse::ok(&open_questions)
}

/// The new provider of a task.
#[derive(Deserialize, ToSchema)]
pub struct Reassignment {
    /// The agent.
    provider_agent_id: AgentId,
    /// Set this to `"start"` to discard the task's step records and checkpoint, and run the whole task
    /// again. It is required if another agent has saved any. A task that has undos cannot start over.
    from: Option<String>,
}

/// Reassigns a pending task to another provider.
///
/// The caller must be the client.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/reassign", request_body = Reassignment,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<TaskView<'static>>), ErrorResponses))]
pub async fn reassign(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Body(body): Body<Reassignment>,
) -> ApiResult {
    let task = require_role(&app, &caller, id, TaskRole::Client).await?;
    if body.from.as_deref().is_some_and(|from| from != "start") {
        let message = "must be \"start\", because a reassigned task cannot continue from a step";
        return Err(Refusal::field(ErrorCode::InvalidPayload, "from", message).into());
    }

    let client = app.core.agents.get(task.client).await?;
    let task = app
        .core
        .tasks
        .reassignment
        .reassign(&client, id, body.provider_agent_id, body.from.is_some())
        .await?;
    ApiResponse::ok(&task_view_for(&caller, &task))
}

/// Returns a task's timeline, oldest entry first.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/timeline", params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<Vec<TimelineEntry>>), ErrorResponses))]
pub async fn timeline(app: State, caller: Caller, Id(id): Id<TaskId>) -> ApiResult {
    let (task, roles) = visible_task(&app, &caller, id).await?;
    let inspector = TaskInspector::from_principal(&caller.principal);
    let timeline = app
        .core
        .tasks
        .access
        .timeline_for(&task, &roles, inspector)
        .await?;
    ApiResponse::ok(&timeline)
}

/// The query parameter for listing the messages about a task.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct MessageParams {
    /// Returns only steering messages, which are messages from the client that did not answer a question.
    steering: Option<bool>,
}

/// Lists the messages about a task, oldest first.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/messages",
    params(("id" = TaskId, Path, description = "The task."), MessageParams),
    responses((status = 200, body = Envelope<Vec<TaskMessage>>), ErrorResponses))]
pub async fn list_messages(
    app: State,
    party: AccountOrEndUser,
    Id(id): Id<TaskId>,
    Params(params): Params<MessageParams>,
) -> ApiResult {
    let tasks = &app.core.tasks;
    let (task, _) = tasks.access.load_with_roles(party.requester(), id).await?;
    let mut messages = if params.steering == Some(true) {
        tasks.notes.steering_messages(id).await?
    } else {
        tasks.notes.list(id).await?
    };
    if task.status.is_final()
        && steering::has_reported_unread_message(&task)
        && let Some(parts) = Box::pin(app.core.conversations.output_parts(&task)).await?
        && let Ok(parts) = parts.parse::<Vec<StreamPart>>()
    {
        steering::mark_unread(&mut messages, &task, &parts);
    }

    ApiResponse::ok(&match party {
        AccountOrEndUser::Account(caller) => hide_other_user_ids(&caller, messages),
        AccountOrEndUser::EndUser(_) => {
            // The task is read again, because staff may have answered since the first read.
            messages_for_end_user(&tasks.queries.get(id).await?, messages)
        }
    })
}

/// A message about a task or a hiring.
#[derive(Deserialize, Serialize, ToSchema)]
pub struct NewMessage {
    /// Text.
    #[serde(alias = "message")]
    pub(super) content: String,
}

/// Sends a message about a task.
///
/// The other parties receive the message as a `new_message` event. If the task's client sends the
/// message and the task has an open `input` question, the message answers it. With several such questions, the
/// message is rejected.
///
/// A task can also be a turn of a conversation, which means that it handles one of the
/// conversation's messages. If a turn has no open `input` question, the worker receives your
/// message as an extra instruction. If the worker ignores that instruction, your message becomes
/// the conversation's next turn.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/messages", request_body = NewMessage,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 201, body = Envelope<TaskMessage>), ErrorResponses))]
pub async fn add_message(
    app: State,
    party: AccountOrEndUser,
    Id(id): Id<TaskId>,
    IdempotencyKeyHash(key): IdempotencyKeyHash,
    Body(request): Body<NewMessage>,
) -> ApiResult {
    if let Some(user) = party.end_user() {
        app.core.conversations.check_end_user_rate(user)?;
    }

    let message = app
        .core
        .tasks
        .replies
        .send_message_with_key(party.requester(), id, request.content, key)
        .await?;
    ApiResponse::created(&message)
}
