//! Endpoints with which a recipient accepts, declines or ends a task sent in a `task_handoff`
//! message.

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

/// The handoff, if the caller may see it, and whether the caller is its recipient.
async fn visible(
    app: &App,
    caller: &Caller,
    id: MessageId,
) -> Result<((Handoff, Task), bool), Refused> {
    let found = app.core.handoffs.of(id).await?;
    let messages = &app.core.messages;
    let received = messages.is_own(&caller.principal, found.0.to).await?;
    if received || messages.is_own(&caller.principal, found.0.from).await? {
        Ok((found, received))
    } else {
        Err(ErrorCode::NotFound.into())
    }
}

async fn as_recipient(app: &App, caller: &Caller, id: MessageId) -> Result<(), Refused> {
    caller.principal.require(Scope::Write)?;
    let (_, received) = visible(app, caller, id).await?;
    if received {
        Ok(())
    } else {
        Err(ErrorCode::Forbidden.into())
    }
}

fn view(found: &(Handoff, Task), received: bool) -> Handled {
    let (handoff, task) = found;
    Answer::ok(&if received {
        handoff.view(task)
    } else {
        handoff.sender_view(task)
    })
}

/// Returns a handoff to its parties, even after the message has been purged.
#[utoipa::path(get, path = "/api/v1/messages/{id}/handoff",
    params(("id" = MessageId, Path, description = "The message.")),
    responses((status = 200, body = Envelope<HandoffView<'static>>), Refusals))]
pub async fn show(app: State, caller: Caller, Id(id): Id<MessageId>) -> Handled {
    let (found, received) = visible(&app, &caller, id).await?;
    view(&found, received)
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

/// Answering a handoff implies receipt, so this also settles its message and stops redelivery.
async fn answer(app: &App, caller: &Caller, id: MessageId, given: HandoffAnswer) -> Handled {
    let verdict = match &given {
        HandoffAnswer::Accept => Verdict::Acknowledged,
        HandoffAnswer::Decline(reason) => Verdict::Rejected(reason.clone()),
    };
    let is_first = app
        .core
        .handoffs
        .answer(id, given, caller.principal.agent)
        .await?;

    let (handoff, task) = app.core.handoffs.of(id).await?;
    let (reply, settled) = Reply::channel();
    app.core
        .messages
        .settle(handoff.to, id, verdict, reply)
        .await;

    // The message may already be settled, expired or deleted.
    let _settled = settled.await;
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
    let given = HandoffAnswer::decline(body.reason(), &app.config.limits)?;
    answer(&app, &caller, id, given).await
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
    let ending = Ending::completed(body.result.or(body.output).unwrap_or_else(Json::null));
    view(
        &app.core
            .handoffs
            .finish(id, ending, caller.principal.agent)
            .await?,
        true,
    )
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
    view(
        &app.core
            .handoffs
            .finish(id, failure.ending(), caller.principal.agent)
            .await?,
        true,
    )
}
