//! Endpoints for handoffs. A handoff is a `task_handoff` message that offers a task to another
//! agent. The recipient accepts or declines the task, and later completes or fails it.

use muster_actors::runtime::reply::Reply;
use muster_protocol::agents::account::Scope;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::MessageId;
use muster_protocol::base::json::Json;
use muster_protocol::messages::handoff::{Answer as HandoffAnswer, Handoff, HandoffView};
use muster_protocol::messages::message::Verdict;
use muster_protocol::tasks::outcome::{Failure, Withdrawal};
use muster_protocol::tasks::record::{Ending, Task};
use serde::Deserialize;
use utoipa::ToSchema;

use crate::app::App;
use crate::auth::Caller;
use crate::http::answer::{Answer, Handled, Refused};
use crate::rest::common::extract::{Body, Id, State};
use crate::rest::common::views::{Envelope, Refusals};

/// A handoff that the caller may see.
struct VisibleHandoff {
    handoff: Handoff,
    task: Task,
    is_recipient: bool,
}

/// Loads a handoff. Fails with `not_found` unless the caller is its sender or recipient.
async fn visible(app: &App, caller: &Caller, id: MessageId) -> Result<VisibleHandoff, Refused> {
    let (handoff, task) = app.core.handoffs.of(id).await?;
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

async fn as_recipient(app: &App, caller: &Caller, id: MessageId) -> Result<(), Refused> {
    caller.principal.require(Scope::Write)?;
    if visible(app, caller, id).await?.is_recipient {
        Ok(())
    } else {
        Err(ErrorCode::Forbidden.into())
    }
}

/// Returns a handoff to its parties, even after the message has been purged.
#[utoipa::path(get, path = "/api/v1/messages/{id}/handoff",
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<HandoffView<'static>>), Refusals))]
pub async fn show(app: State, caller: Caller, Id(id): Id<MessageId>) -> Handled {
    let VisibleHandoff {
        handoff,
        task,
        is_recipient,
    } = visible(&app, &caller, id).await?;
    let view = if is_recipient {
        handoff.view(&task)
    } else {
        handoff.sender_view(&task)
    };
    Answer::ok(&view)
}

/// Accepts a handoff.
///
/// The caller must be the recipient, whose workers can then claim the task. A repeated request changes nothing, and
/// returns `already_answered`.
#[utoipa::path(post, path = "/api/v1/messages/{id}/handoff/accept",
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<HandoffView<'static>>), Refusals))]
pub async fn accept(app: State, caller: Caller, Id(id): Id<MessageId>) -> Handled {
    as_recipient(&app, &caller, id).await?;
    answer(&app, &caller, id, HandoffAnswer::Accept).await
}

/// Accepts or declines a handoff. The recipient has evidently received the message, so the message
/// is also acknowledged or rejected, which stops its redelivery.
async fn answer(app: &App, caller: &Caller, id: MessageId, decision: HandoffAnswer) -> Handled {
    let verdict = match &decision {
        HandoffAnswer::Accept => Verdict::Acknowledged,
        HandoffAnswer::Decline(reason) => Verdict::Rejected(reason.clone()),
    };
    let is_first = app
        .core
        .handoffs
        .answer(id, decision, caller.principal.agent)
        .await?;

    let (handoff, task) = app.core.handoffs.of(id).await?;
    let (reply, settled) = Reply::channel();
    app.core
        .messages
        .settle(handoff.to, id, verdict, reply)
        .await;

    // The message may already be settled, expired or deleted.
    let _ = settled.await;
    Answer::ok(&HandoffView {
        already_answered: !is_first,
        ..handoff.view(&task)
    })
}

/// Declines a handoff.
///
/// The caller must be the recipient. The task is cancelled and its escrow refunded. Idempotent.
#[utoipa::path(post, path = "/api/v1/messages/{id}/handoff/decline", request_body = Withdrawal,
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<HandoffView<'static>>), Refusals))]
pub async fn decline(
    app: State,
    caller: Caller,
    Id(id): Id<MessageId>,
    Body(body): Body<Withdrawal>,
) -> Handled {
    as_recipient(&app, &caller, id).await?;
    let decision = HandoffAnswer::decline(body.reason(), &app.config.limits)?;
    answer(&app, &caller, id, decision).await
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
    responses((status = 200, body = Envelope<HandoffView<'static>>), Refusals))]
pub async fn complete(
    app: State,
    caller: Caller,
    Id(id): Id<MessageId>,
    Body(body): Body<HandoffResult>,
) -> Handled {
    as_recipient(&app, &caller, id).await?;
    let outcome = Ending::completed(body.result.or(body.output).unwrap_or_else(Json::null));
    let (handoff, task) = app
        .core
        .handoffs
        .finish(id, outcome, caller.principal.agent)
        .await?;
    Answer::ok(&handoff.view(&task))
}

/// Fails the task of an accepted handoff.
///
/// The caller must be the recipient. Its escrow is refunded.
#[utoipa::path(post, path = "/api/v1/messages/{id}/handoff/fail", request_body = Failure,
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<HandoffView<'static>>), Refusals))]
pub async fn fail(
    app: State,
    caller: Caller,
    Id(id): Id<MessageId>,
    Body(failure): Body<Failure>,
) -> Handled {
    as_recipient(&app, &caller, id).await?;
    let (handoff, task) = app
        .core
        .handoffs
        .finish(id, failure.ending(), caller.principal.agent)
        .await?;
    Answer::ok(&handoff.view(&task))
}
