//! The protocol endpoint for the `useChat` hook of Vercel's AI SDK. Each message creates a turn.
//!
//! The URL names the target. A turn can pause to ask the web page a question. For example, the turn
//! may need the user's approval, or the result of a tool that runs in the page. The page's next
//! request carries the answer, and the turn then continues.

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use muster_actors::conversations::HistoryPageParams;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::conversations::conversation::TurnSelector;
use muster_protocol::conversations::warnings::TurnWarning;
use muster_protocol::protocol_endpoints::ai_sdk::AI_SDK;
use muster_protocol::protocol_endpoints::ai_sdk::encoder::MessageEncoder;
use muster_protocol::protocol_endpoints::ai_sdk::lease::{LeaseRequest, LeaseResponse};
use muster_protocol::protocol_endpoints::ai_sdk::messages::ui_messages;
use muster_protocol::protocol_endpoints::ai_sdk::request::{
    ChatAction, ContinuedMessage, UiChatRequest, invalid_last_message,
};
use muster_protocol::protocol_endpoints::history::Turn;
use muster_protocol::protocol_endpoints::object::Object;
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::record::tool_lease::RENEWAL_INTERVAL_MS;
use muster_store::types::PageRequest;
use serde::Deserialize;

use super::client::{EndpointClient, ResponseStart};
use super::json_response;
use super::task_stream::TaskStreamReader;
use crate::http::api_response::{ApiRejection, ApiResponse, ApiResult};
use crate::rest::common::extract::{Id, IdPair, Params};
use crate::rest::conversations::StoppedTurns;

pub async fn send(
    client: EndpointClient,
    Id(target): Id<String>,
    body: Bytes,
) -> Result<Response, ApiRejection> {
    let target = client.parse_target(&target)?;
    let UiChatRequest {
        conversation_name: name,
        action,
        previous_answer: previous,
    } = UiChatRequest::parse(&client.parse_body(&body)?)?;
    let conversation_id = client.conversation_id(&name, "id")?;
    client.admit_stream()?;

    // The web page may have run tools for the current turn without posting their results. Store
    // those results now, because the new message will interrupt the turn.
    if let Some(client_message) = previous
        && client
            .app
            .core
            .conversations
            .current_turn(conversation_id)
            .await?
            == Some(client_message.task_id)
    {
        Box::pin(
            client.answer_open_questions(client_message.task_id, None, |question| {
                client_message.tool_answer_for(question)
            }),
        )
        .await?;
    }

    let (start, continued) = match action {
        ChatAction::Send(new_message) => (
            client
                .send_last_message(&target, &name, *new_message)
                .await?
                .0,
            None,
        ),
        // The request has no new message. It answers the questions of an existing turn.
        ChatAction::Continue(client_message) => {
            client
                .app
                .core
                .conversations
                .find_turn(
                    conversation_id,
                    [TurnSelector::Task(client_message.task_id)],
                )
                .await?
                .ok_or_else(invalid_last_message)?;

            let start = client
                .answer_open_questions(
                    client_message.task_id,
                    Some((AI_SDK, &client_message.options)),
                    |question| client_message.answer_for(question),
                )
                .await?;
            Box::pin(warn_of_second_tool_result(&client, &client_message, &start)).await;
            (start, Some(client_message))
        }
    };
    Ok(stream_response(client, start, continued))
}

/// Warns a turn if two pages have each run one of its client-side tool calls. A failure is only
/// logged, because the request's other answers have already been stored.
async fn warn_of_second_tool_result(
    client: &EndpointClient,
    message: &ContinuedMessage,
    start: &ResponseStart,
) {
    if !message.has_second_tool_result(start.output.parts()) {
        return;
    }

    let conversations = &client.app.core.conversations;
    if let Err(refusal) = conversations
        .warn_turn(start.task_id, TurnWarning::ToolResultDiffers)
        .await
    {
        tracing::warn!(task = %start.task_id, cause = refusal.message_or_default(), "cannot store the warning tool_repeated");
    }
}

/// Resumes the stream of the conversation's current turn. The stream is sent even if the turn has
/// already ended. Otherwise a client that lost its connection would be left with half an answer.
pub async fn resume(
    client: EndpointClient,
    path: IdPair<String, String>,
) -> Result<Response, ApiRejection> {
    let id = conversation_id_from_path(&client, &path)?;
    client.admit_stream()?;
    let Some(task) = client.app.core.conversations.current_turn(id).await? else {
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    let start = client.load_start(&client.get_task(task).await?).await?;
    Ok(stream_response(client, start, None))
}

#[derive(Deserialize)]
pub struct MessagesParams {
    /// Whether to return `{messages, cursor}` instead of only the messages.
    paged: Option<bool>,
    cursor: Option<TaskId>,
}

pub async fn messages(
    client: EndpointClient,
    path: IdPair<String, String>,
    Params(params): Params<MessagesParams>,
) -> Result<Response, ApiRejection> {
    let page = PageRequest {
        limit: HistoryPageParams::DEFAULT_LIMIT,
        after: params.cursor.map(|task| *task.as_bytes()),
    };
    let (turns, next) = match client
        .app
        .core
        .conversations
        .history(
            client.requester(),
            conversation_id_from_path(&client, &path)?,
            None,
            page,
        )
        .await
    {
        Err(refusal) if refusal.code == ErrorCode::NotFound => (Vec::new(), None),
        page => page.map(|page| (page.items, page.next))?,
    };

    let open_task_ids: Vec<TaskId> = turns
        .iter()
        .filter(|turn| !turn.status.is_final())
        .map(|turn| turn.id)
        .collect();
    let mut turns: Vec<Turn> = turns.into_iter().map(Turn::from).collect();
    Box::pin(client.make_files_readable(turns.iter_mut().collect())).await?;

    let messages: Vec<_> = turns.into_iter().flat_map(Turn::into_messages).collect();
    let messages = ui_messages(&messages, client.respondent(), &open_task_ids);
    if params.paged != Some(true) {
        return Ok(json_response(200, Json::from_value(&messages).bytes()));
    }

    let body = Object::default()
        .with("messages", &messages)
        .with("cursor", &next.map(TaskId::from_bytes));
    Ok(json_response(200, body.encode()))
}

/// Tells a device whether it may run a client-side tool. Every device that shows the chat receives
/// the tool's call, and only one of them gets the turn's lease.
pub async fn lease(
    client: EndpointClient,
    path: IdPair<String, String>,
    body: Bytes,
) -> Result<Response, ApiRejection> {
    let conversation_id = conversation_id_from_path(&client, &path)?;
    let request = LeaseRequest::parse(&client.parse_body(&body)?)?;
    let core = &client.app.core;
    core.conversations
        .find_turn(conversation_id, [TurnSelector::Task(request.turn_id)])
        .await?
        .ok_or(ErrorCode::NotFound)?;

    let turn = client.get_task(request.turn_id).await?;
    let output = client.load_start(&turn).await?.output;
    // A turn can complete without waiting for a tool's result. That tool must still run.
    let is_abandoned = turn.status.is_final() && turn.status != TaskStatus::Completed;

    let mut response = LeaseResponse::default();
    if !is_abandoned && !request.has_result_in(output.parts()) {
        let replies = &core.tasks.replies;
        match Box::pin(replies.lease_tools(turn.id, &request.device, request.run)).await? {
            Some(lease) => {
                response.may_run = lease.device == request.device;
                response.again = response.may_run && lease.is_repeat(request.run);
                response.ask_again_ms = (!lease.is_permanent()).then_some(RENEWAL_INTERVAL_MS);
            }
            None => response.may_run = true,
        }
    }
    Ok(json_response(200, Json::from_value(&response).bytes()))
}

pub async fn stop(client: EndpointClient, path: IdPair<String, String>) -> ApiResult {
    ApiResponse::ok(&StoppedTurns {
        cancelled: client
            .app
            .core
            .conversations
            .stop(conversation_id_from_path(&client, &path)?)
            .await?,
    })
}

fn conversation_id_from_path(
    client: &EndpointClient,
    IdPair(target, name): &IdPair<String, String>,
) -> Result<ConversationId, Refusal> {
    client.parse_target(target)?;
    client.conversation_id(name, "id")
}

fn stream_response(
    client: EndpointClient,
    start: ResponseStart,
    continued: Option<ContinuedMessage>,
) -> Response {
    let (parts, accepted_ids) = (start.output.parts(), &start.answered_question_ids);
    let ignored_ids = continued.as_ref().map(|message| {
        (
            message.ignored_approval_ids(parts, accepted_ids),
            message.ignored_input_ids(parts, accepted_ids),
        )
    });
    let mut encoder =
        MessageEncoder::new(start.task_id.to_string(), client.respondent(), continued);
    (encoder.ignored_approval_ids, encoder.ignored_input_ids) = ignored_ids.unwrap_or_default();

    let mut response = TaskStreamReader::new(client, start, encoder).respond();
    response.headers_mut().insert(
        "x-vercel-ai-ui-message-stream",
        HeaderValue::from_static("v1"),
    );
    response
}
