//! Endpoints for conversations, their turns, history and events.
//!
//! Editing a message or regenerating an answer starts a new *branch* of the conversation. The
//! *head* is the last turn of the current branch.
//!
//! The caller is either an end user or an agent. An agent can act for one of its end users, by
//! naming that user in `external_client`.

pub mod end_users;
pub mod states;

use std::time::Duration;

use axum::Extension;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::header::HeaderMap;
use muster_actors::conversations::HistoryPageParams;
use muster_actors::conversations::listing::ListRequest;
use muster_actors::erasure::log_remaining_copies;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::conversations::attachments::InlineFileFormat;
use muster_protocol::conversations::conversation::Conversation;
use muster_protocol::conversations::listing::{TitleSearch, revision};
use muster_protocol::conversations::request::{ConversationPatch, ConversationStop, TurnRequest};
use muster_protocol::conversations::view::{ConversationView, TurnView};
use muster_protocol::conversations::window::HistoryWindow;
use muster_protocol::wire::event_stream::{ResumeCursor, write_event, write_retry};
use muster_store::types::{IdentifyingRecord, PageRequest, ResultPage};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::accounts::erasure::RemovedConversationResponse;
use super::common::extract::{Body, Id, PageParams, Params, State, idempotency_key_text};
use super::common::party::AccountOrEndUser;
use super::common::views::{Envelope, ErrorResponses};
use super::streams::events;
use crate::app::App;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::http::connection_info::{ClientDisconnected, RequestOrigin};
use crate::http::event_stream::KeepAlive;

const WAIT_MS_MAX: u64 = 30_000;

/// The query parameter that says which end user the conversation belongs to.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ConversationOwnerParams {
    /// Lets an agent access this end user's conversation instead of the agent's own conversation.
    external_client: Option<String>,
}

fn conversation_id(
    app: &App,
    caller: &AccountOrEndUser,
    name: &str,
    external_client: Option<String>,
) -> Result<ConversationId, Refusal> {
    caller
        .conversation_owner(app, external_client)?
        .conversation_id(name)
}

/// The query parameters for listing conversations.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ConversationListParams {
    /// Lets an agent list this end user's conversations instead of the agent's own conversations.
    external_client: Option<String>,
    /// Returns only conversations whose title contains all these words, ignoring case. One request searches up to 10,000
    /// titles.
    search: Option<String>,
    /// Maximum number of items.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
    /// The `meta.revision` from your previous response. Use it with `wait_ms`.
    after: Option<String>,
    /// How long to wait for the list to change from the revision in `after`. At most 30 seconds.
    wait_ms: Option<u64>,
}

/// Lists the caller's conversations, with the most recently active first.
#[utoipa::path(get, path = "/api/v1/conversations", params(ConversationListParams),
    responses((status = 200, body = Envelope<Vec<ConversationView>>), ErrorResponses))]
pub async fn list(
    app: State,
    caller: AccountOrEndUser,
    Extension(ClientDisconnected(client_disconnected)): Extension<ClientDisconnected>,
    Params(params): Params<ConversationListParams>,
) -> ApiResult {
    let request = ListRequest {
        owner: caller.conversation_owner(&app, params.external_client)?,
        search: params.search.as_deref().and_then(TitleSearch::new),
        page: PageParams {
            limit: params.limit,
            cursor: params.cursor,
        }
        .to_page_request(&app)?,
    };

    let page = match params.after.zip(params.wait_ms) {
        None => app.core.conversations.list(request).await?,
        Some((known_revision, wait_ms)) => {
            let wait_guard = app.core.connections.register_waiting_request(
                caller.principal(),
                "conversations",
                app.closing.child_token(),
            );
            let deadline = async {
                tokio::select! {
                    () = tokio::time::sleep(Duration::from_millis(wait_ms.min(WAIT_MS_MAX))) => {}
                    () = client_disconnected.cancelled() => {}
                    () = wait_guard.cancellation().cancelled() => {}
                    () = app.end_users.wait_until_invalid(caller.end_user()) => {}
                }
            };

            Box::pin(
                app.core
                    .conversations
                    .list_when_changed(request, &known_revision, deadline),
            )
            .await?
        }
    };
    Ok(ApiResponse::page(&page, Conversation::view)?
        .with_revision(revision(&page.items, page.total)))
}

/// Returns a conversation.
#[utoipa::path(get, path = "/api/v1/conversations/{name}",
    params(("name" = String, Path, description = "The conversation."), ConversationOwnerParams),
    responses((status = 200, body = Envelope<ConversationView>), ErrorResponses))]
pub async fn show(
    app: State,
    caller: AccountOrEndUser,
    Id(name): Id<String>,
    Params(query): Params<ConversationOwnerParams>,
) -> ApiResult {
    let id = conversation_id(&app, &caller, &name, query.external_client)?;
    let conversation = app.core.conversations.get(id).await?;
    ApiResponse::ok(&conversation.view())
}

/// Sets a conversation's title, metadata or head.
#[utoipa::path(patch, path = "/api/v1/conversations/{name}", request_body = ConversationPatch,
    params(("name" = String, Path, description = "The conversation."), ConversationOwnerParams),
    responses((status = 200, body = Envelope<ConversationView>), ErrorResponses))]
pub async fn update(
    app: State,
    caller: AccountOrEndUser,
    Id(name): Id<String>,
    Params(query): Params<ConversationOwnerParams>,
    Body(patch): Body<ConversationPatch>,
) -> ApiResult {
    let id = conversation_id(&app, &caller, &name, query.external_client)?;
    let conversation = app.core.conversations.patch(id, patch).await?;
    ApiResponse::ok(&conversation.view())
}

/// Stops and deletes a conversation.
///
/// This erases the input, output, chunks and messages of its turns and their children. Its schedules are also deleted.
#[utoipa::path(delete, path = "/api/v1/conversations/{name}",
    params(("name" = String, Path, description = "The conversation."), ConversationOwnerParams),
    responses((status = 200, body = Envelope<RemovedConversationResponse>), ErrorResponses))]
pub async fn remove(
    app: State,
    caller: AccountOrEndUser,
    Id(name): Id<String>,
    Params(query): Params<ConversationOwnerParams>,
) -> ApiResult {
    let id = conversation_id(&app, &caller, &name, query.external_client)?;
    let oldest_turn = app.erasure.oldest_turn(id).await?;
    let mut sellers = app.erasure.sellers_in(id).await?;
    let schedules = app.core.conversations.delete(id).await?;
    if let Some(turn) = oldest_turn {
        log_remaining_copies(&turn, &sellers);
    }

    // An end user cannot ask a seller to erase anything, and need not learn who the sellers are.
    if matches!(caller, AccountOrEndUser::EndUser(_)) {
        sellers.clear();
    }
    let response = ApiResponse::ok(&RemovedConversationResponse::new(sellers, schedules))?;
    Ok(response.with_audited_record(oldest_turn.map(IdentifyingRecord::Task)))
}

/// The query parameters for adding a turn. They say which end user the conversation belongs to, and
/// how files appear in the response.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SendParams {
    /// Lets an agent access this end user's conversation instead of the agent's own conversation.
    external_client: Option<String>,
    /// Controls how files that were sent inline are returned. Set it to `reference` to get file
    /// references instead of `data:` URLs.
    #[param(inline)]
    files: Option<InlineFileFormat>,
}

/// Adds a turn to a conversation.
///
/// The first turn creates the conversation. A turn's id is also a task id, so read the answer from that task's stream.
#[utoipa::path(post, path = "/api/v1/conversations/{name}/turns", request_body = TurnRequest,
    params(("name" = String, Path, description = "The conversation."), SendParams),
    responses((status = 201, body = Envelope<TurnView>),
        (status = 200, body = Envelope<TurnView>, description = "A turn with this `key` or `Idempotency-Key` already exists, and is returned."), ErrorResponses))]
pub async fn send(
    app: State,
    caller: AccountOrEndUser,
    headers: HeaderMap,
    Id(name): Id<String>,
    Params(query): Params<SendParams>,
    Body(mut request): Body<TurnRequest>,
) -> ApiResult {
    if let Some(in_query) = &query.external_client
        && let Some(in_body) = &request.external_client
        && in_query != in_body
    {
        return Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "external_client",
            "must have the same value in the query string and the body",
        )
        .into());
    }

    request.external_client = caller
        .conversation_owner(&app, query.external_client.or(request.external_client))?
        .external_client;
    request.key = request.key.or(idempotency_key_text(&app, &headers)?);

    let (turn, is_new) = app
        .core
        .conversations
        .send(caller.sender()?, &name, request)
        .await?;
    let turn = Box::pin(
        app.core
            .files
            .format_turn_files(turn, query.files.unwrap_or_default()),
    )
    .await?;

    if is_new {
        ApiResponse::created(&turn)
    } else {
        ApiResponse::ok(&turn)
    }
}

/// The query parameters for reading a conversation's turns.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct TurnsParams {
    /// Lets an agent access this end user's conversation instead of the agent's own conversation.
    external_client: Option<String>,
    /// The turn whose history to read. Defaults to the head, which is the latest turn of the current branch.
    #[param(value_type = Option<TaskId>)]
    task_id: Option<TaskId>,
    /// Maximum number of items. Defaults to 50. A page may have fewer items if the turns are large.
    limit: Option<usize>,
    /// The `cursor` of the previous page, which leads to older turns.
    cursor: Option<String>,
    /// Controls how files that were sent inline are returned. Set it to `reference` to get file
    /// references instead of `data:` URLs.
    #[param(inline)]
    files: Option<InlineFileFormat>,
    /// If true, a `file` part with a `data:` URL has a `charset` if the file is text in another encoding than UTF-8.
    charsets: Option<bool>,
}

fn history_page(app: &App, params: &PageParams) -> Result<PageRequest, Refusal> {
    Ok(PageRequest {
        limit: params.limit.unwrap_or(HistoryPageParams::DEFAULT_LIMIT),
        ..params.to_page_request(app)?
    })
}

/// Responds with a page of turns, whose files have the requested form.
async fn turns_response(
    app: &App,
    page: ResultPage<TurnView>,
    files: Option<InlineFileFormat>,
    charsets: Option<bool>,
) -> ApiResult {
    let mut page = app
        .core
        .conversations
        .format_files(page, files.unwrap_or_default())
        .await?;
    if charsets == Some(true) {
        page.items = app.core.files.with_charsets(page.items).await?;
    }
    ApiResponse::page(&page, Json::from_value)
}

/// Returns the latest turns of the conversation's current branch, oldest first.
#[utoipa::path(get, path = "/api/v1/conversations/{name}/turns",
    params(("name" = String, Path, description = "The conversation."), TurnsParams),
    responses((status = 200, body = Envelope<Vec<TurnView>>), ErrorResponses))]
pub async fn turns(
    app: State,
    caller: AccountOrEndUser,
    Id(name): Id<String>,
    Params(params): Params<TurnsParams>,
) -> ApiResult {
    let page = history_page(
        &app,
        &PageParams {
            limit: params.limit,
            cursor: params.cursor,
        },
    )?;

    let id = conversation_id(&app, &caller, &name, params.external_client)?;
    let page = app
        .core
        .conversations
        .history(caller.requester(), id, params.task_id, page)
        .await?;
    turns_response(&app, page, params.files, params.charsets).await
}

/// The query parameters that select turns from a task's history.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct WindowParams {
    /// Only the turns after this one.
    #[param(value_type = Option<TaskId>)]
    after: Option<TaskId>,
    /// The maximum number of earlier turns to return. The system messages of the conversation's
    /// first turn are still returned, in the `context` of the oldest returned turn, unless you set
    /// `after`.
    last: Option<u32>,
    /// Maximum number of items. Defaults to 50. A page may have fewer items if the turns are large.
    limit: Option<usize>,
    /// The `cursor` of the previous page, which leads to older turns.
    cursor: Option<String>,
    /// Controls how files that were sent inline are returned. Set it to `reference` to get file
    /// references instead of `data:` URLs.
    #[param(inline)]
    files: Option<InlineFileFormat>,
    /// If true, a `file` part with a `data:` URL has a `charset` if the file is text in another encoding than UTF-8.
    charsets: Option<bool>,
}

/// Returns the turns up to a task, oldest first.
///
/// The caller must be a party to the task. For a task outside a conversation, the history contains
/// only that task.
///
/// If a task is still open, its output is returned only up to its last `step` or `answer` part,
/// because a new attempt to run the task would continue from that point.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/history", params(("id" = TaskId, Path, description = "The task."), WindowParams),
    responses((status = 200, body = Envelope<Vec<TurnView>>), ErrorResponses))]
pub async fn history(
    app: State,
    caller: AccountOrEndUser,
    Id(id): Id<TaskId>,
    Params(WindowParams {
        after,
        last,
        limit,
        cursor,
        files,
        charsets,
    }): Params<WindowParams>,
) -> ApiResult {
    let window = HistoryWindow { after, last };
    let page = history_page(&app, &PageParams { limit, cursor })?;
    let page = app
        .core
        .conversations
        .history_of_task(caller.requester(), id, window, page)
        .await?;
    turns_response(&app, page, files, charsets).await
}

/// A conversation was stopped.
#[derive(Serialize, ToSchema)]
pub struct StoppedTurns {
    /// The turns that were open, oldest first.
    pub cancelled: Vec<TaskId>,
}

/// Cancels all open turns and their open children.
///
/// A turn that a task or a schedule started (an instruction turn) is not cancelled if it is still
/// queued behind another turn.
#[utoipa::path(post, path = "/api/v1/conversations/{name}/stop", request_body = Option<ConversationStop>,
    params(("name" = String, Path, description = "The conversation."), ConversationOwnerParams),
    responses((status = 200, body = Envelope<StoppedTurns>), ErrorResponses))]
pub async fn stop(
    app: State,
    caller: AccountOrEndUser,
    Id(name): Id<String>,
    Params(query): Params<ConversationOwnerParams>,
    Body(request): Body<ConversationStop>,
) -> ApiResult {
    let conversations = &app.core.conversations;
    let id = conversation_id(&app, &caller, &name, query.external_client)?;
    let cancelled = match request.descendants {
        Some(true) => conversations.stop_with_descendants(id).await?,
        _ => conversations.stop(id).await?,
    };
    ApiResponse::ok(&StoppedTurns { cancelled })
}

/// The query parameters for streaming a conversation's events.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct EventsParams {
    /// Lets an agent access this end user's conversation instead of the agent's own conversation.
    external_client: Option<String>,
    /// A version of the conversation. The stream starts with the current state of each turn that
    /// has changed since that version.
    after_version: Option<u64>,
    /// Like `Last-Event-ID`, for clients that cannot set headers.
    #[serde(rename = "lastEventId", alias = "last_event_id")]
    last_event_id: Option<String>,
    /// An end user's token, for clients that cannot set headers.
    #[serde(rename = "token")]
    _token: Option<String>,
    /// Controls how files that were sent inline are returned. Set it to `reference` to get file
    /// references instead of `data:` URLs.
    #[param(inline)]
    files: Option<InlineFileFormat>,
}

/// Streams a conversation's changes as server-sent events.
///
/// You can subscribe before the first turn exists. An event's id is the conversation's version.
#[utoipa::path(get, path = "/api/v1/conversations/{name}/events",
    params(("name" = String, Path, description = "The conversation."), EventsParams,
        ("last-event-id" = Option<String>, Header, description = "Resumes after this version.")),
    responses((status = 200, content_type = "text/event-stream", body = String, description = "An event stream. `conversation.turn` contains a turn without its parts. `conversation.updated` \
        reports a change. `conversation.reset` means that the store was restored, so reload the \
        conversation. `conversation.deleted` ends the stream."), ErrorResponses))]
pub async fn events(
    app: State,
    caller: AccountOrEndUser,
    origin: RequestOrigin,
    headers: HeaderMap,
    Id(name): Id<String>,
    Params(params): Params<EventsParams>,
) -> Result<Response, ApiRejection> {
    let id = conversation_id(&app, &caller, &name, params.external_client)?;
    events::admit(&app, caller.principal())?;

    let last_event_id = headers
        .get("last-event-id")
        .and_then(|id| id.to_str().ok())
        .or(params.last_event_id.as_deref());
    let after_version = last_event_id
        .and_then(|id| id.trim().parse().ok())
        .or(params.after_version);

    let (version, events) = app
        .core
        .conversations
        .follow(
            id,
            after_version,
            caller.end_user().is_some(),
            params.files.unwrap_or_default(),
        )
        .await?;

    // Send an event id at once. If the connection is lost before the first event, the client can
    // then resume from this version.
    let mut opening = format!("id: {version}\n").into_bytes();
    write_retry(&mut opening, events::RETRY_MS);
    opening.push(b'\n');
    let encoded = events.map(|event| {
        let mut out = Vec::new();
        write_event(
            &mut out,
            Some(ResumeCursor::After(event.version)),
            event.name,
            event.data.as_bytes(),
        );
        out
    });

    let encoded = stream::iter([opening]).chain(encoded).map(Bytes::from);
    Ok(events::respond(
        &app,
        &caller,
        &origin,
        &headers,
        format!("conversation:{id}"),
        KeepAlive::COMMENT,
        encoded,
    ))
}
