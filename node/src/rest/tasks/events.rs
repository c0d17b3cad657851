//! Endpoints for task events: named notifications from other systems, for which a task can wait.
//! The endpoints send and list events, and serve the callback URLs through which another service
//! sends an event without a credential.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use http::{HeaderMap, Uri};
use muster_actors::files::holding::party_of;
use muster_actors::tasks::access::{TaskInspector, TaskRequester};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::tasks::events::event::{
    CallbackRequest, CallbackUrlRequest, EventRequest, NewEvent, NotifyRequest,
};
use muster_protocol::tasks::events::view::{EventReceipt, NotifyResult, TaskEvent};
use muster_store::types::{EventFilter, EventRecipients};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::steps::inspectable_task;
use crate::auth::Caller;
use crate::http::api_response::{ApiResponse, ApiResult, encode_cursor};
use crate::http::credentials::contains_credential;
use crate::http::public_address::PublicAddress;
use crate::http::revealed_secret::RevealedSecret;
use crate::rest::common::extract::{Body, Id, PageParams, Params, State, idempotency_key_text};
use crate::rest::common::request_key::callback_key;
use crate::rest::common::views::{Envelope, ErrorResponses};

/// Sends an event to a task.
///
/// The caller must be the task's client. The event is stored, and wakes the task if the task is
/// waiting for an event with this name. If the task has failed, the event is saved for a later
/// retry, or forwarded to an existing retry. If the task has finished in any other way, the request
/// returns 410.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/events", request_body = EventRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<EventReceipt>), ErrorResponses))]
pub async fn send_event(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    headers: HeaderMap,
    Body(request): Body<EventRequest>,
) -> ApiResult {
    let task = app
        .core
        .tasks
        .access
        .load_as_client(TaskRequester::Account(&caller.principal), id)
        .await?;

    let key = request.key.or(idempotency_key_text(&app, &headers)?);
    let event = NewEvent::from_client(
        request.name,
        request.body,
        key.as_deref(),
        &app.config.limits,
    )?;
    let sender = party_of(&caller.principal);
    ApiResponse::ok(&Box::pin(app.core.tasks.events.send(&task, event, sender)).await?)
}

/// The query parameters for listing a task's events.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct TaskEventParams {
    /// Filters by event name.
    name: Option<String>,
    /// Returns only events with a higher number.
    after: Option<u32>,
    /// Returns only events that the handler has not yet received.
    untaken: Option<bool>,
}

/// Lists a task's events, oldest first.
///
/// A page has up to 100 events or about 1 MiB. To get the next page, pass the last event's number
/// as `after`. An empty page marks the end of the list.
#[utoipa::path(get, path = "/api/v1/tasks/{id}/events", params(("id" = TaskId, Path, description = "The task."), TaskEventParams),
    responses((status = 200, body = Envelope<Vec<TaskEvent>>), ErrorResponses))]
pub async fn list_events(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    Params(params): Params<TaskEventParams>,
) -> ApiResult {
    let task = inspectable_task(&app, &caller, id).await?;
    let filter = EventFilter {
        name: params.name,
        after: params.after.unwrap_or(0),
        only_unconsumed: params.untaken == Some(true),
    };

    let inspector = TaskInspector::from_principal(&caller.principal);
    let events = Box::pin(app.core.tasks.events.list(&task, filter, inspector)).await?;
    ApiResponse::ok(&events)
}

/// Sends an event to up to 1,000 tasks that have the specified tags.
///
/// The event goes to open tasks, and to failed tasks that were not yet retried. An agent can reach
/// the tasks that it submitted and their descendants. A user can reach the tasks of all their
/// agents, and the operator can reach any task. With an idempotency key, the request is safe to
/// repeat.
#[utoipa::path(post, path = "/api/v1/events", request_body = NotifyRequest,
    responses((status = 200, body = Envelope<NotifyResult>), ErrorResponses))]
pub async fn notify(
    app: State,
    caller: Caller,
    headers: HeaderMap,
    Body(request): Body<NotifyRequest>,
) -> ApiResult {
    request.check_tags()?;
    let after = PageParams {
        limit: None,
        cursor: request.cursor,
    }
    .to_page_request(&app)?
    .after
    .unwrap_or_default();

    let key = request.key.or(idempotency_key_text(&app, &headers)?);
    let event = NewEvent::from_client(
        request.name,
        request.body,
        key.as_deref(),
        &app.config.limits,
    )?;

    let owner = caller
        .agent
        .as_ref()
        .map_or(caller.principal.user, |agent| agent.owner);
    let recipients = EventRecipients {
        client: caller.principal.agent,
        owner,
        tags: request.tags,
    };
    let (result, next) = Box::pin(app.core.tasks.events.notify_tagged(
        recipients,
        event,
        party_of(&caller.principal),
        after,
    ))
    .await?;

    ApiResponse::ok(&NotifyResult {
        cursor: next.map(encode_cursor),
        ..result
    })
}

/// A callback URL.
#[derive(Serialize, ToSchema)]
pub struct CallbackUrl {
    /// Anyone with this URL can send the named event to the task.
    #[schema(value_type = String)]
    pub url: RevealedSecret,
}

/// Returns the callback URL for an event name.
///
/// The caller must be the task's worker. The URL is always the same, and also works for a retry of the task.
#[utoipa::path(post, path = "/api/v1/tasks/{id}/callbacks", request_body = CallbackUrlRequest,
    params(("id" = TaskId, Path, description = "The task.")),
    responses((status = 200, body = Envelope<CallbackUrl>), ErrorResponses))]
pub async fn callback_url(
    app: State,
    caller: Caller,
    Id(id): Id<TaskId>,
    address: PublicAddress,
    Body(request): Body<CallbackUrlRequest>,
) -> ApiResult {
    let secret = Box::pin(app.core.tasks.events.callback_secret(
        caller.acting_agent()?.id,
        id,
        request.name,
    ))
    .await?;

    if app.config.http.public_url.is_none() {
        warn_once_if_private(&address);
    }
    let url = format!("{}/api/v1/callbacks/{secret}", address.0);
    ApiResponse::ok(&CallbackUrl { url: url.into() })
}

/// Logs the first callback URL of this process that a service on the internet could not call. The task
/// gets no warning, because its service may be on the same network.
fn warn_once_if_private(address: &PublicAddress) {
    static HAS_WARNED: AtomicBool = AtomicBool::new(false);
    if address.is_private() && !HAS_WARNED.swap(true, Ordering::Relaxed) {
        tracing::warn!(
            address = address.0,
            "a task has received a callback URL that only its own network can reach. If a service outside \
             that network must call back, set http.public_url"
        );
    }
}

/// The response to a callback.
#[derive(Serialize, ToSchema)]
pub struct CallbackReceipt {
    /// True if the callback was dropped as a duplicate. Duplicates are detected by `Idempotency-Key`, or by a delivery id
    /// such as `webhook-id`.
    pub existed: bool,
}

/// Delivers an HTTP request to a task as an event.
///
/// The body can have any type, and is stored unchanged with the headers and query string. A completed or cancelled task
/// returns 410.
#[utoipa::path(post, path = "/api/v1/callbacks/{secret}", request_body = Json, security(()),
    params(("secret" = String, Path, description = "The last path segment of the callback URL.")),
    responses((status = 200, body = Envelope<CallbackReceipt>), ErrorResponses))]
pub async fn call_back(
    app: State,
    Id(secret): Id<String>,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> ApiResult {
    // Headers and parameters that contain a Muster credential are not passed on to the task.
    let mut forwarded_headers = Vec::new();
    for (name, value) in &headers {
        // Convert each byte of the header to one character, as JavaScript's Fetch API does.
        let value: String = value.as_bytes().iter().copied().map(char::from).collect();
        if !contains_credential(&app, &value) {
            forwarded_headers.push((name.as_str().to_owned(), value));
        }
    }

    let parameters = uri.query().unwrap_or_default().split('&');
    let query = parameters
        .filter(|parameter| !contains_credential(&app, parameter))
        .collect::<Vec<_>>()
        .join("&");
    let callback = CallbackRequest {
        body: body.to_vec(),
        headers: forwarded_headers,
        query,
        key: callback_key(&headers, app.config.limits.idempotency_key_bytes_max)?,
    };

    let receipt = Box::pin(app.core.tasks.events.handle_callback(secret, callback)).await?;
    ApiResponse::ok(&CallbackReceipt {
        existed: receipt.existed,
    })
}
