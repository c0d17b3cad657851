//! Endpoints for messages between agents: sending, listing, acknowledging, rejecting and
//! redelivering. The submodules cover handoffs and teams.
//!
//! A message is delivered again and again until its recipient *settles* it, by acknowledging or
//! rejecting it. A message's *parties* are its sender and its recipient.

pub mod handoffs;
pub mod teams;

use http::HeaderMap;
use muster_actors::messages::status_payload;
use muster_platform::reply::Reply;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::{AgentId, MessageId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::base::unknown_fields::parse_checked;
use muster_protocol::limit;
use muster_protocol::messages::message::{
    MessageReceipt, MessageRequest, MessageStatus, MessageVerdict, MessageView, SettledMessage,
    StatusView,
};
use muster_store::types::{MessageFilter, MessageParty};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::common::extract::{Body, Id, PageParams, Params, State, idempotency_key_text};
use super::common::views::{Envelope, ErrorResponses, Meta, Problem, VersionBlocked};
use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::http::route_options::{IdempotencyMode, RouteOptions};

/// Sends a message to another agent.
///
/// The server responds once the message is stored. Setting `dedup_key` implies `exactly_once`
/// delivery. If you repeat the key of an `exactly_once` message, the server returns the first
/// message with `deduplicated: true`. If `dedup_key` is absent, `Idempotency-Key` is used as the
/// key. `dedup_key` with another guarantee is rejected.
#[utoipa::path(post, path = "/api/v1/messages", request_body = MessageRequest,
    responses((status = 201, body = Envelope<MessageReceipt>), VersionBlocked, ErrorResponses))]
pub async fn send(
    app: State,
    caller: Caller,
    headers: HeaderMap,
    Body(request): Body<MessageRequest>,
) -> ApiResult {
    let key = idempotency_key_text(&app, &headers)?;
    let (reply, pending_reply) = Reply::channel();
    app.core
        .messages
        .send(&caller.principal, request, key.as_deref(), reply)
        .await;
    let mut receipt = pending_reply.await?;

    // The receipt says which key protects the message against duplicates. If the message has no
    // `dedup_key`, report the request's `Idempotency-Key`. That header prevents a duplicate too,
    // whatever the message's delivery guarantee is.
    receipt.deduplicated_by = receipt.deduplicated_by.or(key);
    ApiResponse::created(&receipt)
}

/// The route options for sending a message. The router normally stores the response, so that it can
/// replay the response to a repeated request. That is skipped if the request asks for
/// `exactly_once` delivery, because such a message is deduplicated by its own key for seven days.
///
/// In some protocol versions, a `dedup_key` alone also makes a message exactly-once. But the router
/// does not know the sender's protocol version, so a `dedup_key` alone does not stop the router
/// from storing the response.
pub(super) const NEEDS: RouteOptions = RouteOptions {
    idempotency: IdempotencyMode::StoredUnless(is_exactly_once),
    ..RouteOptions::API
};

fn is_exactly_once(body: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct GuaranteeField {
        delivery_guarantee: String,
    }
    serde_json::from_slice::<GuaranteeField>(body)
        .is_ok_and(|sent| sent.delivery_guarantee == "exactly_once")
}

/// Messages to send together.
#[derive(Deserialize, ToSchema)]
#[schema(as = Batch)]
pub struct MessageBatchRequest {
    /// Messages in the format of a single send, accepted in this order.
    #[schema(value_type = Vec<MessageRequest>)]
    messages: Vec<Json>,
}

/// The outcome for one message of a batch.
#[derive(Serialize, ToSchema)]
pub struct BatchItem {
    /// The message, if it was accepted.
    data: Option<MessageReceipt>,
    /// Why it was rejected, in the error format of sockets.
    error: Option<Json>,
}

/// Sends up to 500 messages and returns the outcome of each. Responds once all are durable.
#[utoipa::path(post, path = "/api/v1/messages/batch", request_body = MessageBatchRequest,
    responses((status = 200, body = Envelope<Vec<BatchItem>>), ErrorResponses))]
pub async fn send_batch(
    app: State,
    caller: Caller,
    Body(batch): Body<MessageBatchRequest>,
) -> ApiResult {
    let limit = limit!(app.config.limits, message_batch_max);
    if batch.messages.len() > limit.value {
        return Err(limit
            .too_large_error(ErrorCode::InvalidPayload, "messages", "items")
            .into());
    }

    let mut pending_replies = Vec::with_capacity(batch.messages.len());
    for message in &batch.messages {
        let (reply, pending_reply) = Reply::channel();
        match parse_checked::<MessageRequest>(message.as_str()) {
            Ok(request) => {
                app.core
                    .messages
                    .send(&caller.principal, request, None, reply)
                    .await
            }
            Err(refusal) => reply.send(Err(refusal)),
        }

        pending_replies.push(pending_reply);
    }

    let mut items = Vec::with_capacity(pending_replies.len());
    for pending_reply in pending_replies {
        items.push(match pending_reply.await {
            Ok(receipt) => BatchItem {
                data: Some(receipt),
                error: None,
            },
            Err(refusal) => BatchItem {
                data: None,
                error: Some(refusal.response()),
            },
        });
    }

    ApiResponse::ok(&items)
}

/// The query parameters for listing messages.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct MessageListParams {
    /// Filters by sender.
    from_agent_id: Option<AgentId>,
    /// Filters by recipient.
    to_agent_id: Option<AgentId>,
    /// Filters by message type.
    #[serde(rename = "type")]
    #[param(rename = "type")]
    kind: Option<String>,
    /// Filters by status.
    status: Option<MessageStatus>,
    /// Maximum number of items.
    limit: Option<usize>,
    /// The `cursor` of the previous page.
    cursor: Option<String>,
}

/// Lists the messages that the caller's agents sent or received, newest first.
///
/// The total count is capped at 10,000.
#[utoipa::path(get, path = "/api/v1/messages", params(MessageListParams),
    responses((status = 200, body = Envelope<Vec<MessageView<'static>>>), ErrorResponses))]
pub async fn list(
    app: State,
    caller: Caller,
    Params(params): Params<MessageListParams>,
) -> ApiResult {
    list_matching(&app, &caller, params).await
}

/// Lists the caller's dead letters: messages that used up their delivery attempts without an acknowledgement.
#[utoipa::path(get, path = "/api/v1/messages/dead-letters", params(MessageListParams),
    responses((status = 200, body = Envelope<Vec<MessageView<'static>>>), ErrorResponses))]
pub async fn dead_letters(
    app: State,
    caller: Caller,
    Params(params): Params<MessageListParams>,
) -> ApiResult {
    list_matching(
        &app,
        &caller,
        MessageListParams {
            status: Some(MessageStatus::Failed),
            ..params
        },
    )
    .await
}

async fn list_matching(app: &App, caller: &Caller, params: MessageListParams) -> ApiResult {
    let page = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .to_page_request(app)?;
    let party = match (caller.principal.agent, caller.principal.user) {
        (Some(agent), _) => MessageParty::Agent(agent),
        (None, Some(user)) => MessageParty::User(user),
        (None, None) => return Err(ErrorCode::Forbidden.into()),
    };

    let from = params.from_agent_id;
    let to = params.to_agent_id;
    let filter = MessageFilter {
        party,
        from,
        to,
        kind: params.kind,
        status: params.status,
    };
    let page = app.core.messages.list(filter, page).await?;

    // Serialize each view inside the closure, because the view borrows the message and cannot be
    // returned.
    ApiResponse::page(&page, |message| Json::from_value(&message.view()))
}

/// Returns a message.
///
/// Access is limited to its parties.
#[utoipa::path(get, path = "/api/v1/messages/{id}", params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<MessageView<'static>>), ErrorResponses))]
pub async fn show(app: State, caller: Caller, Id(id): Id<MessageId>) -> ApiResult {
    let (message, _) = app.core.messages.get_visible(&caller.principal, id).await?;
    ApiResponse::ok(&message.view())
}

/// A message's delivery status. The main fields of `data` are repeated at the top level.
#[derive(Serialize, ToSchema)]
#[allow(
    dead_code,
    reason = "only describes a response in the OpenAPI document"
)]
pub struct StatusAnswer {
    data: StatusView<'static>,
    meta: Meta,
    errors: Vec<Problem>,
    status: MessageStatus,
    #[schema(required)]
    delivered_at: Option<Timestamp>,
    #[schema(required)]
    acknowledged_at: Option<Timestamp>,
    retry_count: u32,
}

/// Returns a message's delivery status.
///
/// Access is limited to its parties.
#[utoipa::path(get, path = "/api/v1/messages/{id}/status", params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = StatusAnswer), ErrorResponses))]
pub async fn status(app: State, caller: Caller, Id(id): Id<MessageId>) -> ApiResult {
    let (message, _) = app.core.messages.get_visible(&caller.principal, id).await?;
    let view = message.status_view();
    let top_level_fields = [
        ("status", Json::from_value(&view.status)),
        ("delivered_at", Json::from_value(&view.delivered_at)),
        ("acknowledged_at", Json::from_value(&view.acknowledged_at)),
        ("retry_count", Json::from_value(&view.retry_count)),
    ];
    Ok(ApiResponse::ok(&view)?.with_top_level_fields(top_level_fields))
}

/// Acknowledges a message, so that it is not delivered again.
///
/// The caller must be the recipient. The request is idempotent.
#[utoipa::path(post, path = "/api/v1/messages/{id}/acknowledge",
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<SettledMessage<'static>>), ErrorResponses))]
pub async fn acknowledge(app: State, caller: Caller, Id(id): Id<MessageId>) -> ApiResult {
    settle(&app, &caller, id, MessageVerdict::Acknowledged).await
}

/// Why a message is rejected.
#[derive(Deserialize, ToSchema)]
pub struct Rejection {
    /// The reason, which is shown to the sender.
    reason: Option<String>,
}

/// Rejects a message, and shows the reason to the sender.
///
/// The caller must be the recipient. The request is idempotent.
#[utoipa::path(post, path = "/api/v1/messages/{id}/reject", request_body = Rejection,
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<SettledMessage<'static>>), ErrorResponses))]
pub async fn reject(
    app: State,
    caller: Caller,
    Id(id): Id<MessageId>,
    Body(rejection): Body<Rejection>,
) -> ApiResult {
    let verdict = MessageVerdict::rejected(rejection.reason, &app.config.limits)?;
    settle(&app, &caller, id, verdict).await
}

/// Acknowledges or rejects a message, if the caller is its recipient.
async fn settle(app: &App, caller: &Caller, id: MessageId, verdict: MessageVerdict) -> ApiResult {
    let (message, (_, is_recipient)) = app.core.messages.get_visible(&caller.principal, id).await?;
    if !is_recipient {
        return Err(ApiRejection::from(ErrorCode::Forbidden));
    }

    let (reply, pending_reply) = Reply::channel();
    app.core
        .messages
        .settle(message.to, id, verdict, reply)
        .await;
    let outcome = pending_reply.await?;
    ApiResponse::ok(&status_payload(&outcome))
}

/// Puts a dead letter back in the queue, and resets its count of delivery attempts.
///
/// The caller must be the sender or recipient.
#[utoipa::path(post, path = "/api/v1/messages/{id}/redeliver",
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<StatusView<'static>>), ErrorResponses))]
pub async fn redeliver(app: State, caller: Caller, Id(id): Id<MessageId>) -> ApiResult {
    let message = app.core.messages.redeliver(&caller.principal, id).await?;
    ApiResponse::ok(&message.status_view())
}
