//! The MCP tools for sending messages to other agents, and for reading one's own mailbox.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_actors::messages::status_of;
use muster_actors::runtime::reply::Reply;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::json::Json;
use muster_protocol::base::unknown_fields::read;
use muster_protocol::messages::message::{Message, Verdict};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::arguments::{OfMessage, id};
use super::queues::WAIT_SECONDS_MAX;
use super::tools::{Entry, Outcome, with_id};
use crate::app::App;
use crate::auth::Caller;
use crate::http::answer::Refused;

const MESSAGES_DEFAULT: usize = 10;

fn message_arguments(extra_properties: &Value) -> Value {
    with_id("message_id", "The id from wait_messages.", extra_properties)
}

pub(super) const TOOLS: &[Entry] = &[
    Entry {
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
        changes: true,
    },
    Entry {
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
        // The tool marks messages as delivered, so a message with at-most-once delivery is never
        // returned again.
        changes: true,
    },
    Entry {
        name: "acknowledge_message",
        description: "Acknowledge that you have handled a message. This removes it from your mailbox.",
        arguments: || message_arguments(&json!({})),
        changes: true,
    },
    Entry {
        name: "reject_message",
        description: "Reject a message. This removes it from your mailbox, and the sender sees your reason.",
        arguments: || message_arguments(&json!({ "reason": { "type": "string" } })),
        changes: true,
    },
];

#[derive(Deserialize)]
struct Wait {
    wait_seconds: Option<f64>,
    limit: Option<usize>,
}

#[derive(Deserialize)]
struct Rejection {
    reason: Option<String>,
}

/// Calls one of [`TOOLS`].
pub(super) async fn call(
    app: &App,
    caller: &Caller,
    name: &str,
    arguments: &str,
    request_cancelled: &CancellationToken,
) -> Outcome {
    let verdict = match name {
        "send_message" => {
            let request = read(arguments)?;
            let (reply, response) = Reply::channel();
            app.core
                .messages
                .send(&caller.principal, request, None, reply)
                .await;
            return Ok(Json::of(&response.await?));
        }
        "wait_messages" => {
            let messages = wait(app, caller, read(arguments)?, request_cancelled).await?;
            let messages: Vec<Json> = messages.iter().map(Message::push).collect();
            return Ok(Json::of(&BTreeMap::from([("messages", messages)])));
        }
        "acknowledge_message" => Verdict::Acknowledged,
        _ => Verdict::rejected(read::<Rejection>(arguments)?.reason, &app.config.limits)?,
    };

    let agent_id = caller.acting()?.id;
    let message_id = id::<OfMessage, _>(arguments)?;
    let (reply, response) = Reply::channel();
    app.core
        .messages
        .settle(agent_id, message_id, verdict, reply)
        .await;
    Ok(status_of(&response.await?))
}

async fn wait(
    app: &App,
    caller: &Caller,
    request: Wait,
    request_cancelled: &CancellationToken,
) -> Result<Vec<Message>, Refused> {
    let agent = caller.acting()?.id;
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
    let wait_guard =
        app.core
            .connections
            .waiting(&caller.principal, "messages", app.closing.child_token());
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
            () = wait_guard.ended().cancelled() => {
                let code = if app.closing.is_cancelled() { ErrorCode::Draining } else { ErrorCode::Unauthenticated };
                return Err(code.into());
            }
            () = request_cancelled.cancelled() => return Ok(messages),
            () = &mut deadline => return Ok(messages),
            () = receiver.news() => {}
        }
    }
}
