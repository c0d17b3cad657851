//! The MCP tools for sending messages to other agents, and for reading one's own mailbox.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_actors::messages::status_payload;
use muster_platform::reply::Reply;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::json::Json;
use muster_protocol::base::unknown_fields::{parse_checked, parse_checked_beside};
use muster_protocol::messages::message::{AgentMessage, MessageVerdict};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::arguments::{MessageIdArgument, parse_id};
use super::queue_tools::WAIT_SECONDS_MAX;
use super::tools::{ToolDefinition, ToolResult, arguments_with_id};
use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::ApiRejection;

const MESSAGES_DEFAULT: usize = 10;

fn message_arguments(extra_properties: &Value) -> Value {
    arguments_with_id("message_id", "The id from wait_messages.", extra_properties)
}

pub(super) const TOOLS: &[ToolDefinition] = &[
    ToolDefinition {
        name: "send_message",
        description: "Put a message into another agent's mailbox, whether or not it is online. \
                      Unlike a task, a message has no result.",
        arguments: || {
            json!({
                "type": "object",
                "required": ["to_agent_id", "type", "payload"],
                "properties": {
                    "to_agent_id": { "type": "string", "description": "An id from discover_agents, or a message's from_agent_id." },
                    "type": { "type": "string", "description": "What kind of message it is, such as note." },
                    "payload": { "type": "object", "description": "Such as {\"text\": \"hello\"}." },
                    "dedup_key": { "type": "string", "description": "Unique key of the message, so that a retry does not send it twice." },
                },
            })
        },
        is_write: true,
    },
    ToolDefinition {
        name: "wait_messages",
        description: "Read the oldest messages in your mailbox. If the mailbox is empty, this waits for a message, \
            and returns an empty list if none arrives. Each message is returned again until you call \
            acknowledge_message or reject_message for it.",
        arguments: || {
            json!({
                "type": "object",
                "properties": {
                    "wait_seconds": { "type": "number", "minimum": 0, "maximum": WAIT_SECONDS_MAX, "default": WAIT_SECONDS_MAX },
                    "limit": { "type": "integer", "minimum": 1, "maximum": 100, "default": MESSAGES_DEFAULT },
                },
            })
        },
        // This tool counts as a write, because reading the mailbox marks its messages as delivered.
        // If a message was sent with at-most-once delivery, the mailbox never returns it again.
        is_write: true,
    },
    ToolDefinition {
        name: "acknowledge_message",
        description: "Acknowledge that you have handled a message. This removes it from your mailbox.",
        arguments: || message_arguments(&json!({})),
        is_write: true,
    },
    ToolDefinition {
        name: "reject_message",
        description: "Reject a message. This removes it from your mailbox, and the sender sees your reason.",
        arguments: || message_arguments(&json!({ "reason": { "type": "string" } })),
        is_write: true,
    },
];

#[derive(Deserialize)]
struct WaitMessagesArguments {
    wait_seconds: Option<f64>,
    limit: Option<usize>,
}

#[derive(Deserialize)]
struct RejectMessageArguments {
    reason: Option<String>,
}

/// Calls one of [`TOOLS`].
pub(super) async fn call(
    app: &App,
    caller: &Caller,
    name: &str,
    arguments: &str,
    request_cancelled: &CancellationToken,
) -> ToolResult {
    let verdict = match name {
        "send_message" => {
            let request = parse_checked(arguments)?;
            let (reply, response) = Reply::channel();
            app.core
                .messages
                .send(&caller.principal, request, None, reply)
                .await;
            return Ok(Json::from_value(&response.await?));
        }
        "wait_messages" => {
            let messages =
                wait_for_messages(app, caller, parse_checked(arguments)?, request_cancelled)
                    .await?;
            let messages: Vec<Json> = messages.iter().map(AgentMessage::push_payload).collect();
            return Ok(Json::from_value(&BTreeMap::from([("messages", messages)])));
        }
        "acknowledge_message" => {
            parse_checked::<MessageIdArgument>(arguments)?;
            MessageVerdict::Acknowledged
        }
        _ => MessageVerdict::rejected(
            parse_checked_beside::<RejectMessageArguments>(arguments, &["message_id"])?.reason,
            &app.config.limits,
        )?,
    };

    let agent_id = caller.acting_agent()?.id;
    let message_id = parse_id::<MessageIdArgument, _>(arguments)?;
    let (reply, response) = Reply::channel();
    app.core
        .messages
        .settle(agent_id, message_id, verdict, reply)
        .await;
    Ok(status_payload(&response.await?))
}

async fn wait_for_messages(
    app: &App,
    caller: &Caller,
    request: WaitMessagesArguments,
    request_cancelled: &CancellationToken,
) -> Result<Vec<AgentMessage>, ApiRejection> {
    let agent = caller.acting_agent()?.id;
    let seconds = request
        .wait_seconds
        .unwrap_or(WAIT_SECONDS_MAX)
        .clamp(0.0, WAIT_SECONDS_MAX);
    let limit = request
        .limit
        .unwrap_or(MESSAGES_DEFAULT)
        .min(app.config.limits.mailbox_window_max)
        .max(1);

    app.core.cluster_usage.may_open_stream(&caller.principal)?;
    let wait_guard = app.core.connections.register_waiting_request(
        &caller.principal,
        "messages",
        app.closing.child_token(),
    );
    let mut deadline = std::pin::pin!(tokio::time::sleep(Duration::from_secs_f64(seconds)));
    let receiver = app.core.mailboxes.receiver(agent).await;

    loop {
        let now_ms = app.core.environment.monotonic_ms();
        let permit = app
            .admission
            .store_permit(caller.principal.tenant, Some(0), now_ms)
            .await?;

        // The deadline must not cancel a fetch. The fetch may already have marked an at-most-once
        // message as delivered, and that message would be lost.
        let messages = receiver.fetch(limit).await?;
        drop(permit);
        if !messages.is_empty() {
            return Ok(messages);
        }

        tokio::select! {
            biased;
            () = wait_guard.cancellation().cancelled() => {
                let code = if app.closing.is_cancelled() { ErrorCode::Draining } else { ErrorCode::Unauthenticated };
                return Err(code.into());
            }
            () = request_cancelled.cancelled() => return Ok(messages),
            () = &mut deadline => return Ok(messages),
            () = receiver.wait_for_messages() => {}
        }
    }
}
