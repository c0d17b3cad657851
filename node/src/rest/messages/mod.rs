//! Endpoints for messages between agents: sending, listing, acknowledging, rejecting and
//! redelivering. The submodules cover handoffs (messages that offer a task) and teams.

pub mod handoffs;
pub mod teams;

use http::HeaderMap;
use muster_actors::messages::status_of;
use muster_actors::ports::store::{MessageFilter, Party};
use muster_actors::runtime::reply::Reply;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::{AgentId, MessageId};
use muster_protocol::base::json::{Json, read_object};
use muster_protocol::base::time::Timestamp;
use muster_protocol::base::unknown_fields::unread;
use muster_protocol::limit;
use muster_protocol::messages::message::{
    MessageRequest, MessageStatus, MessageView, Receipt, Settled, StatusView, Verdict,
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::common::extract::{Body, Id, PageParams, Params, State, key_text};
use super::common::views::{Envelope, Meta, Problem, Refusals, VersionBlocked};
use crate::app::App;
use crate::auth::Caller;
use crate::http::answer::{Answer, Handled, Refused};
use crate::http::needs::{Idempotency, Needs};

/// Sends a message to another agent.
///
/// The server responds once the message is stored. Setting `dedup_key` implies `exactly_once`. With that guarantee, a
/// repeated key returns the first message with `deduplicated: true`. If `dedup_key` is absent, `Idempotency-Key` is used
/// as the key.
#[utoipa::path(post, path = "/api/v1/messages", request_body = MessageRequest,
    responses((status = 201, body = Envelope<Receipt>), VersionBlocked, Refusals))]
pub async fn send(
    app: State,
    caller: Caller,
    headers: HeaderMap,
    Body(request): Body<MessageRequest>,
) -> Handled {
    let key = key_text(&app, &headers)?;
    let (reply, pending_reply) = Reply::channel();
    app.core
        .messages
        .send(&caller.principal, request, key.as_deref(), reply)
        .await;
    let mut receipt = pending_reply.await?;
    // The request's key deduplicates it regardless of the delivery guarantee.
    receipt.deduplicated_by = receipt.deduplicated_by.or(key);
    Ok(Answer::created(&receipt)?.deprecated(receipt.deprecation))
}

/// An exactly-once message is deduplicated by its own key for seven days, so its response is not
/// stored. A message that only has a `dedup_key` may be exactly-once too, but that depends on the
/// negotiated protocol version, which is unknown here. The response to such a message is therefore
/// stored as usual.
pub(super) const NEEDS: Needs = Needs {
    idempotency: Idempotency::StoredUnless(is_exactly_once),
    ..Needs::API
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
pub struct Batch {
    /// Messages in the format of a single send, accepted in this order.
    #[schema(value_type = Vec<MessageRequest>)]
    messages: Vec<Json>,
}

/// The outcome for one message of a batch.
#[derive(Serialize, ToSchema)]
pub struct BatchItem {
    /// The message, if it was accepted.
    data: Option<Receipt>,
    /// Why it was rejected, in the error format of sockets.
    error: Option<Json>,
}

/// Sends up to 500 messages and returns the outcome of each. Responds once all are durable.
#[utoipa::path(post, path = "/api/v1/messages/batch", request_body = Batch,
    responses((status = 200, body = Envelope<Vec<BatchItem>>), Refusals))]
pub async fn send_batch(app: State, caller: Caller, Body(batch): Body<Batch>) -> Handled {
    let limit = limit!(app.config.limits, message_batch_max);
    if batch.messages.len() > limit.value {
        return Err(limit
            .passed_by(ErrorCode::InvalidPayload, "messages", "items")
            .into());
    }

    let mut pending_replies = Vec::with_capacity(batch.messages.len());
    for message in &batch.messages {
        let (reply, pending_reply) = Reply::channel();
        let parsed =
            unread::<MessageRequest>(message.as_str()).and_then(|_| read_object(message.as_str()));
        match parsed {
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

    Answer::ok(&items)
}

/// Which messages.
#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ListParams {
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
#[utoipa::path(get, path = "/api/v1/messages", params(ListParams),
    responses((status = 200, body = Envelope<Vec<MessageView<'static>>>), Refusals))]
pub async fn list(app: State, caller: Caller, Params(params): Params<ListParams>) -> Handled {
    list_of(&app, &caller, params).await
}

/// Lists the caller's dead letters: messages that used up their delivery attempts without an acknowledgement.
#[utoipa::path(get, path = "/api/v1/messages/dead-letters", params(ListParams),
    responses((status = 200, body = Envelope<Vec<MessageView<'static>>>), Refusals))]
pub async fn dead_letters(
    app: State,
    caller: Caller,
    Params(params): Params<ListParams>,
) -> Handled {
    list_of(
        &app,
        &caller,
        ListParams {
            status: Some(MessageStatus::Failed),
            ..params
        },
    )
    .await
}

async fn list_of(app: &App, caller: &Caller, params: ListParams) -> Handled {
    let page = PageParams {
        limit: params.limit,
        cursor: params.cursor,
    }
    .request(app)?;
    let party = match (caller.principal.agent, caller.principal.user) {
        (Some(agent), _) => Party::Agent(agent),
        (None, Some(user)) => Party::User(user),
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

    // Serialized here, because a view borrows its message.
    Answer::page(&page, |message| Json::of(&message.view()))
}

/// Returns a message.
///
/// Access is limited to its parties.
#[utoipa::path(get, path = "/api/v1/messages/{id}", params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<MessageView<'static>>), Refusals))]
pub async fn show(app: State, caller: Caller, Id(id): Id<MessageId>) -> Handled {
    let (message, _) = app.core.messages.visible(&caller.principal, id).await?;
    Answer::ok(&message.view())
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
    responses((status = 200, body = StatusAnswer), Refusals))]
pub async fn status(app: State, caller: Caller, Id(id): Id<MessageId>) -> Handled {
    let (message, _) = app.core.messages.visible(&caller.principal, id).await?;
    let view = message.status_view();
    let top_level_fields = [
        ("status", Json::of(&view.status)),
        ("delivered_at", Json::of(&view.delivered_at)),
        ("acknowledged_at", Json::of(&view.acknowledged_at)),
        ("retry_count", Json::of(&view.retry_count)),
    ];
    Ok(Answer::ok(&view)?.beside(top_level_fields))
}

/// Acknowledges a message, so that it is not delivered again.
///
/// The caller must be the recipient. The request is idempotent.
#[utoipa::path(post, path = "/api/v1/messages/{id}/acknowledge",
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<Settled<'static>>), Refusals))]
pub async fn acknowledge(app: State, caller: Caller, Id(id): Id<MessageId>) -> Handled {
    settle(&app, &caller, id, Verdict::Acknowledged).await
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
    responses((status = 200, body = Envelope<Settled<'static>>), Refusals))]
pub async fn reject(
    app: State,
    caller: Caller,
    Id(id): Id<MessageId>,
    Body(rejection): Body<Rejection>,
) -> Handled {
    let verdict = Verdict::rejected(rejection.reason, &app.config.limits)?;
    settle(&app, &caller, id, verdict).await
}

/// Acknowledges or rejects a message, if the caller is its recipient.
async fn settle(app: &App, caller: &Caller, id: MessageId, verdict: Verdict) -> Handled {
    let (message, (_, is_recipient)) = app.core.messages.visible(&caller.principal, id).await?;
    if !is_recipient {
        return Err(Refused::from(ErrorCode::Forbidden));
    }

    let (reply, pending_reply) = Reply::channel();
    app.core
        .messages
        .settle(message.to, id, verdict, reply)
        .await;
    let outcome = pending_reply.await?;
    Answer::ok(&status_of(&outcome))
}

/// Requeues a dead letter with its attempts reset.
///
/// The caller must be the sender or recipient.
#[utoipa::path(post, path = "/api/v1/messages/{id}/redeliver",
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<StatusView<'static>>), Refusals))]
pub async fn redeliver(app: State, caller: Caller, Id(id): Id<MessageId>) -> Handled {
    let message = app.core.messages.redeliver(&caller.principal, id).await?;
    Answer::ok(&message.status_view())
}
