//! Deletes tasks, end users, agents and users, with their content.
//!
//! The API calls an end user an `external_client`.

use muster_actors::erasure::{ErasureRemainders, ErasureReport};
use muster_protocol::base::ids::{AgentId, AppId, TaskId, UserId};
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::tasks::record::tags;
use muster_store::types::{ErasureSubject, LISTED_RECORDS_MAX, LISTED_SELLERS_MAX};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};

use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiResponse, ApiResult};
use crate::rest::agents::require_own_agent;
use crate::rest::common::extract::{AgentInPath, Id, Operator, Params, State};
use crate::rest::common::views::{Envelope, ErrorResponses};
use crate::rest::tasks::{TaskRole, require_role};

/// The progress of an erasure.
#[derive(Serialize, ToSchema)]
#[schema(as = Erased)]
pub struct ErasedResponse {
    /// Whether the erasure is complete. False while a large erasure continues in the background.
    removed: bool,
    /// The number of tasks deleted, including conversation turns and child tasks. Null while the
    /// erasure is in progress.
    tasks_deleted: Option<usize>,
    /// Whether the agent had any data for the end user's name. This field is present only when you
    /// delete an end user. If you delete an agent or a user that does not exist, the response is a
    /// 404 instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    found: Option<bool>,
    /// The cleanups of the deleted tasks that have not completed. Each keeps its input until it completes or you delete
    /// it. Lists at most 20 tasks, and is absent if there are none. Present only when you delete an end user, once the
    /// deletion has finished. If the request finds no tasks, it lists the cleanups of all your deleted tasks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    remaining_cleanups: Vec<TaskId>,
    /// The agents of other owners that keep child tasks of the deleted tasks, and the agents that keep a deleted agent's
    /// messages as the input of their handlers' tasks. Lists at most 1,000 agents, and is absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    remaining_with_sellers: Vec<AgentId>,
    /// Present if the search for `remaining_with_sellers` did not finish, because the account has too many tasks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    sellers_unknown: bool,
    /// The owner's classes of hosted agents that have instances, which may contain the end user's data. Lists at most
    /// 20 classes, and is absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    remaining_in_classes: Vec<String>,
    /// The owner's apps that store messages of realtime channels, or questions to a peer with the end user's name.
    /// Lists at most 20 apps, and is absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    remaining_in_apps: Vec<AppId>,
    /// Present if a list has reached its maximum length, so it may be incomplete.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    lists_truncated: bool,
}

/// Confirms the deletion of a task.
#[derive(Serialize, ToSchema)]
#[schema(as = RemovedTask)]
pub struct RemovedTaskResponse {
    /// Always true.
    removed: bool,
    /// How many schedules were deleted, because the task was the only turn of their conversation. Absent if none were.
    #[serde(skip_serializing_if = "Option::is_none")]
    schedules_deleted: Option<usize>,
    /// The tasks that still have a copy of the deleted task's data: its retries, the tasks that it retried, and their
    /// other retries. Lists at most 20 tasks, and is absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    remaining_copies: Vec<TaskId>,
    /// The cleanups of the deleted tasks that have not completed. Each keeps its input until it completes or you delete
    /// it. Lists at most 20 tasks, and is absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    remaining_cleanups: Vec<TaskId>,
    /// The agents of other owners that keep child tasks of the deleted tasks. Lists at most 1,000 agents, and is absent
    /// if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    remaining_with_sellers: Vec<AgentId>,
    /// Present if a list has reached its maximum length, so it may be incomplete.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    lists_truncated: bool,
}

/// Confirms the deletion of a conversation.
#[derive(Serialize, ToSchema)]
#[schema(as = RemovedConversation)]
pub struct RemovedConversationResponse {
    /// Always true.
    removed: bool,
    /// How many schedules were deleted with the conversation. Absent if it had none.
    #[serde(skip_serializing_if = "Option::is_none")]
    schedules_deleted: Option<usize>,
    /// The agents of other owners that keep child tasks of the conversation's turns. Lists at most 1,000 agents. Absent if
    /// there are none, or if the caller is an end user.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    remaining_with_sellers: Vec<AgentId>,
    /// Present if the list has reached its maximum length, so it may be incomplete.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    lists_truncated: bool,
}

impl RemovedConversationResponse {
    pub(crate) fn new(sellers: Vec<AgentId>, schedules: usize) -> Self {
        Self {
            removed: true,
            schedules_deleted: (schedules > 0).then_some(schedules),
            lists_truncated: is_any_list_full(&sellers, &[]),
            remaining_with_sellers: sellers,
        }
    }
}

fn is_any_list_full(sellers: &[AgentId], other_lengths: &[usize]) -> bool {
    sellers.len() >= LISTED_SELLERS_MAX
        || other_lengths
            .iter()
            .any(|length| *length >= LISTED_RECORDS_MAX)
}

/// The fields of an erasure's response that report what is left, with an explanation of each.
const REMAINDER_FIELDS: [(&str, &str); 7] = [
    (
        "remaining_copies",
        "Because of a retry, these tasks still have a copy of the task's data. To erase it, delete them too",
    ),
    (
        "remaining_cleanups",
        "These cleanups keep their input until they complete. If one has failed, retry it or delete it",
    ),
    (
        "remaining_with_sellers",
        "These agents keep tasks that may contain the data. Ask their owners to erase them",
    ),
    (
        "sellers_unknown",
        "Agents of other owners may keep child tasks that contain the data. The account had too many tasks to list them",
    ),
    (
        "remaining_in_classes",
        "The instances of these hosted classes may contain the person's data. Remove it from them too",
    ),
    (
        "remaining_in_apps",
        "These apps keep realtime messages or questions that may contain the person's data, until those expire",
    ),
    (
        "lists_truncated",
        "One of these lists has reached its maximum length, so it may be incomplete",
    ),
];

/// Explains what an erasure has left, according to its response. The commands and the console show
/// these texts.
pub(crate) fn describe_remainders(response: &Value) -> Vec<String> {
    let mut descriptions = Vec::new();
    for (field, explanation) in REMAINDER_FIELDS {
        if let Some(items) = response[field].as_array() {
            let items: Vec<&str> = items.iter().filter_map(Value::as_str).collect();
            descriptions.push(format!("{explanation}: {}", items.join(", ")));
        } else if response[field] == true {
            descriptions.push(format!("{explanation}."));
        }
    }

    if response["removed"] == false {
        let in_progress = "There is a lot of data to delete. The server continues the deletion in the background.";
        descriptions.push(in_progress.to_owned());
    }
    descriptions
}

async fn erase(app: &App, subject: ErasureSubject, usage_tags: Vec<String>) -> ApiResult {
    let is_end_user = matches!(subject, ErasureSubject::EndUser(..));
    // There are no counts yet if the erasure continues in the background.
    let ErasureReport {
        counts,
        sellers,
        unattributed,
        identifying_record,
    } = app.erasure.erase(subject, usage_tags).await?;
    let tasks_deleted = counts.as_ref().map(|counts| counts.tasks);
    let may_have_data = counts
        .as_ref()
        .is_none_or(|counts| counts.tasks + counts.files + counts.schedules > 0);
    let found = is_end_user.then_some(may_have_data);
    let remaining_cleanups = counts
        .map(|counts| counts.remaining_cleanups)
        .unwrap_or_default();

    let list_lengths = [
        remaining_cleanups.len(),
        unattributed.classes.len(),
        unattributed.apps.len(),
    ];
    let erased = ErasedResponse {
        lists_truncated: is_any_list_full(sellers.as_deref().unwrap_or_default(), &list_lengths),
        removed: tasks_deleted.is_some(),
        tasks_deleted,
        found,
        remaining_cleanups,
        sellers_unknown: sellers.is_none(),
        remaining_with_sellers: sellers.unwrap_or_default(),
        remaining_in_classes: unattributed.classes.into_iter().map(String::from).collect(),
        remaining_in_apps: unattributed.apps,
    };

    let response = if erased.removed {
        ApiResponse::ok(&erased)?
    } else {
        ApiResponse::accepted(&erased)?
    };
    Ok(response.with_audited_record(identifying_record))
}

/// Deletes a finished task with its output, checkpoints, messages and children.
///
/// The caller must be the client, the client's owner or the operator. A deleted turn is removed from its conversation.
/// A task whose payment is in review or disputed cannot be deleted, nor can a task that an undo or a waiting retry needs.
#[utoipa::path(delete, path = "/api/v1/tasks/{id}", params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<RemovedTaskResponse>), ErrorResponses))]
pub async fn remove_task(app: State, caller: Caller, Id(id): Id<TaskId>) -> ApiResult {
    let task = require_role(&app, &caller, id, TaskRole::Client).await?;
    let ErasureRemainders {
        copies,
        cleanups,
        sellers,
        schedules_deleted,
    } = app.erasure.erase_task(&task).await?;
    let list_lengths = [copies.len(), cleanups.len()];
    ApiResponse::ok(&RemovedTaskResponse {
        removed: true,
        lists_truncated: is_any_list_full(&sellers, &list_lengths),
        schedules_deleted: (schedules_deleted > 0).then_some(schedules_deleted),
        remaining_copies: copies,
        remaining_cleanups: cleanups,
        remaining_with_sellers: sellers,
    })
}

#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct EndUserErasureParams {
    /// The names of the tags that identify the end user, separated by commas. The user's usage stays in the owner's
    /// totals without these tags, and without the tags `user` and `conversation`.
    usage_tags: Option<String>,
}

/// Deletes all conversations, tasks and files of one of the calling agent's end users, and ends their tokens.
///
/// Open tasks are cancelled first. The end user cannot be deleted while the payment for one of their tasks is in
/// review or disputed, or while one of their tasks has an unfinished undo.
#[utoipa::path(delete, path = "/api/v1/external-clients/{name}",
    params(("name" = String, Path, description = "The end user's id. This is the `sub` claim of the user's token, and the `external_client` of the user's tasks."), EndUserErasureParams),
    responses((status = 200, body = Envelope<ErasedResponse>), (status = 202, body = Envelope<ErasedResponse>), ErrorResponses))]
pub async fn remove_external_client(
    app: State,
    caller: Caller,
    Id(name): Id<String>,
    Params(params): Params<EndUserErasureParams>,
) -> ApiResult {
    let owner = ConversationOwner::new(
        caller.principal.acting_agent()?,
        Some(name.clone()),
        &app.config.limits,
    )?;

    let mut usage_tags = Vec::new();
    for tag in params.usage_tags.iter().flat_map(|names| names.split(',')) {
        tags::check_name(tag, "usage_tags")?;
        usage_tags.push(tag.to_owned());
    }
    erase(
        &app,
        ErasureSubject::EndUser(owner.client, name),
        usage_tags,
    )
    .await
}

/// Deletes an agent and all its data, and cancels its open tasks.
///
/// The caller must be the agent, its owner or the operator. The agent cannot be deleted while it
/// has a balance, money in escrow or an unclosed payment channel, or awaits a payment that is in review or disputed.
/// The cleanups that it has registered must also have ended.
#[utoipa::path(delete, path = "/api/v1/agents/{id}", params(("id" = AgentId, Path, description = "The agent.")),
    responses((status = 200, body = Envelope<ErasedResponse>), (status = 202, body = Envelope<ErasedResponse>), ErrorResponses))]
pub async fn remove_agent(app: State, caller: Caller, AgentInPath(id): AgentInPath) -> ApiResult {
    require_own_agent(&app, &caller, id).await?;
    erase(&app, ErasureSubject::Agent(id), Vec::new()).await
}

/// Deletes a user with their agents, apps, hosted classes and all related data.
///
/// Open tasks are cancelled. The user cannot be deleted while they or their agents have a balance,
/// money in escrow or an unclosed payment channel, or await a payment that is in review or disputed.
/// The cleanups that their agents have registered must also have ended.
#[utoipa::path(delete, path = "/api/v1/admin/users/{id}", params(("id" = UserId, Path, description = "The user.")),
    responses((status = 200, body = Envelope<ErasedResponse>), (status = 202, body = Envelope<ErasedResponse>), ErrorResponses))]
pub async fn remove_user(app: State, _: Operator, Id(id): Id<UserId>) -> ApiResult {
    erase(&app, ErasureSubject::User(id), Vec::new()).await
}
