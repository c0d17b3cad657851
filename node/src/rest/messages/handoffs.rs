//! Endpoints for handoffs. A handoff is a `task_handoff` message that offers a task to another
//! agent. The recipient accepts or declines the task, and later completes or fails it.

use muster_platform::reply::Reply;
use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::MessageId;
use muster_protocol::base::json::Json;
use muster_protocol::messages::handoff::{Handoff, HandoffResponse as HandoffAnswer, HandoffView};
use muster_protocol::messages::message::MessageVerdict;
use muster_protocol::tasks::finish_requests::{CancelRequest, FailRequest};
use muster_protocol::tasks::record::{Task, TaskOutcome};
use serde::Deserialize;
use utoipa::ToSchema;

use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::rest::common::extract::{Body, Id, State};
use crate::rest::common::views::{Envelope, ErrorResponses};

/// A handoff that the caller may see.
struct VisibleHandoff {
    handoff: Handoff,
    task: Task,
    is_recipient: bool,
}

/// Loads a handoff. Fails with `not_found` unless the caller is its sender or recipient.
async fn load_visible(
    app: &App,
    caller: &Caller,
    id: MessageId,
) -> Result<VisibleHandoff, ApiRejection> {
    let (handoff, task) = app.core.handoffs.load_with_task(id).await?;
    let messages = &app.core.messages;
    let is_recipient = messages.is_own(&caller.principal, handoff.to).await?;
    if !is_recipient && !messages.is_own(&caller.principal, handoff.from).await? {
        return Err(ErrorCode::NotFound.into());
    }

    Ok(VisibleHandoff {
        handoff,
        task,
        is_recipient,
    })
}

async fn require_recipient(app: &App, caller: &Caller, id: MessageId) -> Result<(), ApiRejection> {
    caller.principal.require(Scope::Write)?;
    if load_visible(app, caller, id).await?.is_recipient {
        Ok(())
    } else {
        Err(ErrorCode::Forbidden.into())
    }
}

/// Returns a handoff to its parties, even after the message has been purged.
#[utoipa::path(get, path = "/api/v1/messages/{id}/handoff",
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<HandoffView<'static>>), ErrorResponses))]
pub async fn show(app: State, caller: Caller, Id(id): Id<MessageId>) -> ApiResult {
    let VisibleHandoff {
        handoff,
        task,
        is_recipient,
    } = load_visible(&app, &caller, id).await?;
    let view = if is_recipient {
        handoff.view(&task)
    } else {
        handoff.sender_view(&task)
    };
    ApiResponse::ok(&view)
}

/// Accepts a handoff.
///
/// The caller must be the recipient, whose workers can then claim the task. A repeated request changes nothing, and
/// returns `already_answered`.
#[utoipa::path(post, path = "/api/v1/messages/{id}/handoff/accept",
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<HandoffView<'static>>), ErrorResponses))]
pub async fn accept(app: State, caller: Caller, Id(id): Id<MessageId>) -> ApiResult {
    require_recipient(&app, &caller, id).await?;
    Box::pin(accept_or_decline(&app, &caller, id, HandoffAnswer::Accept)).await
}

/// Accepts or declines a handoff. The recipient has evidently received the message, so the message
/// is also acknowledged or rejected, which stops its redelivery.
async fn accept_or_decline(
    app: &App,
    caller: &Caller,
    id: MessageId,
    decision: HandoffAnswer,
) -> ApiResult {
    let verdict = match &decision {
        HandoffAnswer::Accept => MessageVerdict::Acknowledged,
        HandoffAnswer::Decline(reason) => MessageVerdict::Rejected(reason.clone()),
    };
    let is_first = app
        .core
        .handoffs
        .answer(id, decision, caller.principal.agent)
        .await?;

    let (handoff, task) = app.core.handoffs.load_with_task(id).await?;
    let (reply, settled) = Reply::channel();
    app.core
        .messages
        .settle(handoff.to, id, verdict, reply)
        .await;

    // The message may already be settled, expired or deleted.
    let _ = settled.await;
    ApiResponse::ok(&HandoffView {
        already_answered: !is_first,
        ..handoff.view(&task)
    })
}

/// Declines a handoff.
///
/// The caller must be the recipient. The task is cancelled and its escrow refunded. Idempotent.
#[utoipa::path(post, path = "/api/v1/messages/{id}/handoff/decline", request_body = CancelRequest,
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<HandoffView<'static>>), ErrorResponses))]
pub async fn decline(
    app: State,
    caller: Caller,
    Id(id): Id<MessageId>,
    Body(body): Body<CancelRequest>,
) -> ApiResult {
    require_recipient(&app, &caller, id).await?;
    let decision = HandoffAnswer::decline(body.reason(), &app.config.limits)?;
    Box::pin(accept_or_decline(&app, &caller, id, decision)).await
}

/// The result of a handed-off task.
#[derive(Deserialize, ToSchema)]
pub struct HandoffResult {
    /// The result to return to the sender.
    result: Option<Json>,
    /// Alias of `result`.
    output: Option<Json>,
}

/// Completes the task of an accepted handoff.
///
/// The caller must be the recipient, and is paid from escrow.
#[utoipa::path(post, path = "/api/v1/messages/{id}/handoff/complete", request_body = HandoffResult,
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<HandoffView<'static>>), ErrorResponses))]
pub async fn complete(
    app: State,
    caller: Caller,
    Id(id): Id<MessageId>,
    Body(body): Body<HandoffResult>,
) -> ApiResult {
    require_recipient(&app, &caller, id).await?;
    let outcome = TaskOutcome::completed(body.result.or(body.output).unwrap_or_else(Json::null));
    let (handoff, task) = app
        .core
        .handoffs
        .finish(id, outcome, caller.principal.agent)
        .await?;
    ApiResponse::ok(&handoff.view(&task))
}

/// Fails the task of an accepted handoff.
///
/// The caller must be the recipient. The task's escrow is refunded.
#[utoipa::path(post, path = "/api/v1/messages/{id}/handoff/fail", request_body = FailRequest,
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<HandoffView<'static>>), ErrorResponses))]
pub async fn fail(
    app: State,
    caller: Caller,
    Id(id): Id<MessageId>,
    Body(failure): Body<FailRequest>,
) -> ApiResult {
    require_recipient(&app, &caller, id).await?;
    let (handoff, task) = app
        .core
        .handoffs
        .finish(id, failure.into_outcome(), caller.principal.agent)
        .await?;
    ApiResponse::ok(&handoff.view(&task))
}
