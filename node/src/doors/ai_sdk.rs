//! The protocol endpoint for the `useChat` hook of Vercel's AI SDK.

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use muster_actors::conversations::HistoryParams;
use muster_actors::ports::store::PageRequest;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::conversations::conversation::TurnName;
use muster_protocol::doors::ai_sdk::AI_SDK;
use muster_protocol::doors::ai_sdk::encoder::MessageEncoder;
use muster_protocol::doors::ai_sdk::messages::ui_messages;
use muster_protocol::doors::ai_sdk::request::{Action, Continuation, Request, unknown_answer};
use muster_protocol::doors::history::Turn;

use super::client::{Client, Start};
use super::following::Following;
use super::json_response;
use crate::http::answer::{Answer, Handled, Refused};
use crate::rest::common::extract::{Id, Pair};
use crate::rest::conversations::StoppedTurns;

pub async fn send(
    client: Client,
    Id(target): Id<String>,
    body: Bytes,
) -> Result<Response, Refused> {
    let target = client.target(&target)?;
    let Request {
        conversation: name,
        action,
        previous,
    } = Request::read(&client.read(&body)?)?;
    let conversation_id = client.conversation(&name, "id")?;
    client.admit_stream()?;

    // The page may have run tools without posting their results. The results are stored before the
    // new message stops that turn.
    if let Some(client_message) = previous
        && client
            .app
            .core
            .conversations
            .current_turn(conversation_id)
            .await?
            == Some(client_message.task)
    {
        Box::pin(client.answer_open(client_message.task, None, |question| {
            client_message.tool_answer(question)
        }))
        .await?;
    }

    let (start, continued) = match action {
        Action::Send(new_message) => (
            client.send_last(&target, &name, *new_message).await?.0,
            None,
        ),
        Action::Continue(client_message) => {
            client
                .app
                .core
                .conversations
                .find_turn(conversation_id, [TurnName::Task(client_message.task)])
                .await?
                .ok_or_else(unknown_answer)?;

            let start = client
                .answer_open(
                    client_message.task,
                    Some((AI_SDK, &client_message.options)),
                    |question| client_message.answer(question),
                )
                .await?;
            (start, Some(client_message))
        }
    };
    Ok(stream(client, start, continued))
}

/// Resumes the stream of the current turn. A turn that has ended is also sent again, because a
/// client that lost its connection would otherwise keep half an answer.
pub async fn resume(client: Client, path: Pair<String, String>) -> Result<Response, Refused> {
    let id = conversation(&client, &path)?;
    client.admit_stream()?;
    let Some(task) = client.app.core.conversations.current_turn(id).await? else {
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    let start = client.start(&client.task(task).await?).await?;
    Ok(stream(client, start, None))
}

pub async fn messages(client: Client, path: Pair<String, String>) -> Result<Response, Refused> {
    let page = PageRequest {
        limit: HistoryParams::TURNS,
        after: None,
    };
    let turns = match client
        .app
        .core
        .conversations
        .history(
            client.requester(),
            conversation(&client, &path)?,
            None,
            page,
        )
        .await
    {
        Err(refusal) if refusal.code == ErrorCode::NotFound => Vec::new(),
        page => page?.items,
    };

    let open_task_ids: Vec<TaskId> = turns
        .iter()
        .filter(|turn| !turn.status.is_final())
        .map(|turn| turn.id)
        .collect();
    let mut turns: Vec<Turn> = turns.into_iter().map(Turn::from).collect();
    Box::pin(client.show_files(turns.iter_mut().collect())).await?;

    let messages: Vec<_> = turns.into_iter().flat_map(Turn::into_messages).collect();
    Ok(json_response(
        200,
        Json::of(&ui_messages(&messages, client.respondent(), &open_task_ids)).bytes(),
    ))
}

pub async fn stop(client: Client, path: Pair<String, String>) -> Handled {
    Answer::ok(&StoppedTurns {
        cancelled: client
            .app
            .core
            .conversations
            .stop(conversation(&client, &path)?)
            .await?,
    })
}

fn conversation(
    client: &Client,
    Pair(target, name): &Pair<String, String>,
) -> Result<ConversationId, Refusal> {
    client.target(target)?;
    client.conversation(name, "id")
}

fn stream(client: Client, start: Start, continued: Option<Continuation>) -> Response {
    let encoder = MessageEncoder::new(start.task.to_string(), client.respondent(), continued);
    let mut response = Following::new(client, start, encoder).respond();
    response.headers_mut().insert(
        "x-vercel-ai-ui-message-stream",
        HeaderValue::from_static("v1"),
    );
    response
}
