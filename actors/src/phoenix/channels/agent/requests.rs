//! The events on `agent:<id>` that mirror REST requests. With them, an agent creates and reads
//! tasks and conversation turns, and answers a task's questions.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::wire::topic::event;

use super::{PushReply, current_agent};
use crate::phoenix::channels::{ClientPush, EndingEvent};
use crate::runtime::span;
use crate::services::requests::AgentRequest;

pub(super) fn request_for_event(name: &str) -> Option<AgentRequest> {
    Some(match name {
        event::TASK_CREATE => AgentRequest::CreateTask,
        event::TASK_ANSWER => AgentRequest::Answer,
        event::TASK_MESSAGE => AgentRequest::Message,
        event::TASK_CANCEL => AgentRequest::Cancel,
        event::TASK_HISTORY => AgentRequest::History,
        event::CONVERSATION_SEND => AgentRequest::SendTurn,
        event::CONVERSATION_STOP => AgentRequest::StopConversation,
        event::CONVERSATION_LIST => AgentRequest::ListConversations,
        event::CONVERSATION_GET => AgentRequest::GetConversation,
        event::CONVERSATION_UPDATE => AgentRequest::UpdateConversation,
        event::CONVERSATION_DELETE => AgentRequest::DeleteConversation,
        _ => return None,
    })
}

/// Runs a request. It counts against the REST rate limit and, like a REST request, runs to
/// completion even if the socket closes. `is_exempt` means that the request is already known to be
/// the first ending of a task.
pub(super) async fn run(
    push: ClientPush<'_>,
    event_name: &str,
    request: AgentRequest,
    is_exempt: bool,
) -> Result<PushReply, Refusal> {
    let ClientPush {
        socket, payload, ..
    } = push;
    let core = socket.core.clone();
    let principal = socket.principal.clone();
    let rate_check = core
        .cluster_usage
        .check_request_rate(principal.credential, principal.tenant);
    let payload = payload.json()?.clone();
    if !is_exempt && let Err(refusal) = rate_check {
        let target = EndingEvent::parse(event_name).and_then(|ending| ending.named_target(push));
        if !socket.is_first_ending(target).await {
            return Err(refusal);
        }
    }

    let agent = current_agent(socket).await?;

    let running = span::spawn(async move {
        Box::pin(request.run(&core, &principal, &agent, payload.as_str())).await
    });
    running
        .await
        .map_err(|_panicked| ErrorCode::Internal)?
        .map(PushReply::Now)
}
