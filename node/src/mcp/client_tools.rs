//! The MCP tools for an agent that submits tasks. They discover agents, manage conversations, and
//! wait for, answer or cancel tasks.
//!
//! A new turn is added after the conversation's *head*, which is normally the latest turn.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use muster_actors::phoenix::channels::find;
use muster_actors::services::requests::AgentRequest;
use muster_actors::streams::{ReaderOptions, StreamEvent};
use muster_actors::tasks::access::TaskRequester;
use muster_protocol::agents::discovery::{
    AvailabilityFilter, DiscoveryFilters, DiscoveryQuery, SortBy,
};
use muster_protocol::base::amount::Amount;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::unknown_fields::{parse_checked, parse_checked_beside};
use muster_protocol::streams::chunk::ChunkHeader;
use muster_protocol::streams::part::PartKind;
use muster_protocol::tasks::record::TaskView;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::arguments::{TaskIdArgument, parse_id};
use super::queue_tools::WAIT_SECONDS_MAX;
use super::tools::{ToolDefinition, ToolResult, task_arguments};
use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::ApiRejection;
use crate::rest::tasks::{task_view_for, visible_task};

fn conversation_arguments(required: &[&str], mut properties: Value) -> Value {
    properties["conversation"] =
        json!({ "type": "string", "description": "The conversation's name, which you choose." });
    properties["external_client"] = json!({ "type": "string", "description": "The end user that the conversation belongs to, if any." });
    json!({ "type": "object", "required": ([&["conversation"], required].concat()), "properties": properties })
}

pub(super) const TOOLS: &[ToolDefinition] = &[
    ToolDefinition {
        name: "discover_agents",
        description: "Find agents, with their capabilities and the price of each. Online agents are listed first.",
        arguments: || {
            let properties = json!({
                "capability": { "type": "string" },
                "max_price": { "type": "string", "description": "The highest price of the capability, such as \"2.50\"." },
                "online_only": { "type": "boolean" },
                "sort_by": { "type": "string", "enum": ["reputation", "price", "name"] },
            });
            json!({ "type": "object", "properties": properties })
        },
        is_write: false,
    },
    ToolDefinition {
        name: "wait_task",
        description: "Wait until a task ends or asks questions. Returns the task, with its output so far in parts. \
            If the task is still running, call this tool again.",
        arguments: || {
            let seconds = json!({ "type": "number", "minimum": 0, "maximum": WAIT_SECONDS_MAX, "default": WAIT_SECONDS_MAX });
            task_arguments(&json!({ "wait_seconds": seconds }))
        },
        is_write: false,
    },
    ToolDefinition {
        name: "answer_task",
        description: "Answer questions from a task that you submitted. Returns the questions that are still open.",
        arguments: || {
            let answer = json!({
                "question": { "type": "string", "description": "The question's id." },
                "value": { "description": "true or false for an approval; otherwise any JSON value." },
                "error": { "description": "The reason why you cannot answer. Send this instead of value." },
                "reason": { "type": "string" },
            });
            let item = json!({ "type": "object", "required": ["question"], "properties": answer });
            task_arguments(&json!({ "answers": { "type": "array", "items": item } }))
        },
        is_write: true,
    },
    ToolDefinition {
        name: "cancel_task",
        description: "Cancel a task that you submitted, and its open children.",
        arguments: || task_arguments(&json!({ "reason": { "type": "string" } })),
        is_write: true,
    },
    ToolDefinition {
        name: "add_task_message",
        description: "Send a message to a task's client or provider. A message from the client answers a question, \
            or steers a running turn.",
        arguments: || task_arguments(&json!({ "content": { "type": "string" } })),
        is_write: true,
    },
    ToolDefinition {
        name: "get_history",
        description: "Read the turns of a conversation up to a task, oldest first, with their messages, output and answers.",
        arguments: || {
            let cursor = json!({ "type": "string", "description": "The cursor from the previous response. Pass it to get older turns." });
            task_arguments(
                &json!({ "limit": { "type": "integer", "minimum": 1 }, "cursor": cursor }),
            )
        },
        is_write: false,
    },
    ToolDefinition {
        name: "send_turn",
        description: "Send a message in a conversation with another agent. Pass the returned id to wait_task.",
        arguments: || {
            let properties = json!({
                "message": { "description": "A string, or an object with parts." },
                "capability": { "type": "string", "description": "The capability that should answer. Required in the first turn." },
                "provider_agent_id": { "type": "string", "description": "The agent that should answer. Use this instead of capability." },
                "options": { "description": "Any JSON value, for the worker." },
                "key": { "type": "string", "description": "A unique key for the turn, so that a retry does not create it twice." },
                "previous_task_id": { "type": "string", "description": "The turn to branch from." },
                "if_busy": { "type": "string", "enum": ["queue", "interrupt", "reject"] },
            });
            conversation_arguments(&["message"], properties)
        },
        is_write: true,
    },
    ToolDefinition {
        name: "list_conversations",
        description: "List your conversations, newest first. Pass a head_task_id to get_history.",
        arguments: || {
            let properties =
                json!({ "external_client": { "type": "string" }, "cursor": { "type": "string" } });
            json!({ "type": "object", "properties": properties })
        },
        is_write: false,
    },
    ToolDefinition {
        name: "get_conversation",
        description: "Show a conversation. Pass its head_task_id to get_history.",
        arguments: || conversation_arguments(&[], json!({})),
        is_write: false,
    },
    ToolDefinition {
        name: "update_conversation",
        description: "Set a conversation's title or metadata, or switch it to another branch.",
        arguments: || {
            let properties = json!({
                "title": { "type": "string" },
                "metadata": { "description": "Any JSON value." },
                "head_task_id": { "type": "string", "description": "The turn that the next turn will follow." },
            });
            conversation_arguments(&[], properties)
        },
        is_write: true,
    },
    ToolDefinition {
        name: "stop_conversation",
        description: "Cancel the open turns of a conversation.",
        arguments: || conversation_arguments(&[], json!({})),
        is_write: true,
    },
    ToolDefinition {
        name: "delete_conversation",
        description: "Stop a conversation, and erase all of its content.",
        arguments: || conversation_arguments(&[], json!({})),
        is_write: true,
    },
];

/// Calls one of [`TOOLS`].
pub(super) async fn call(
    app: &App,
    caller: &Caller,
    name: &str,
    arguments: &str,
    request_cancelled: &CancellationToken,
) -> ToolResult {
    let agent = caller.acting_agent()?;
    let request = match name {
        "discover_agents" => return discover_agents(app, caller, arguments).await,
        "wait_task" => return wait_task(app, caller, arguments, request_cancelled).await,
        "list_conversations" => AgentRequest::ListConversations,
        "get_conversation" => AgentRequest::GetConversation,
        "update_conversation" => AgentRequest::UpdateConversation,
        "delete_conversation" => AgentRequest::DeleteConversation,
        "answer_task" => AgentRequest::Answer,
        "cancel_task" => AgentRequest::Cancel,
        "add_task_message" => AgentRequest::Message,
        "get_history" => AgentRequest::History,
        "send_turn" => AgentRequest::SendTurn,
        _ => AgentRequest::StopConversation,
    };
    Ok(Box::pin(request.run(&app.core, &caller.principal, agent, arguments)).await?)
}

async fn discover_agents(app: &App, caller: &Caller, arguments: &str) -> ToolResult {
    #[derive(Deserialize)]
    struct Discover {
        capability: Option<String>,
        max_price: Option<Amount>,
        online_only: Option<bool>,
        sort_by: Option<SortBy>,
    }

    let search = parse_checked::<Discover>(arguments)?;
    let status = if search.online_only == Some(true) {
        AvailabilityFilter::Connected
    } else {
        AvailabilityFilter::Any
    };
    let query = DiscoveryQuery {
        capability: search.capability.filter(|name| !name.trim().is_empty()),
        filters: Some(DiscoveryFilters {
            status,
            max_price: search.max_price,
            ..DiscoveryFilters::default()
        }),
        sort_by: search.sort_by.unwrap_or_default(),
    };

    let agents = find(
        &app.core,
        &caller.principal,
        &query,
        app.config.limits.page_items_default,
    )
    .await?;
    Ok(Json::from_value(&BTreeMap::from([("agents", agents)])))
}

async fn wait_task(
    app: &App,
    caller: &Caller,
    arguments: &str,
    request_cancelled: &CancellationToken,
) -> ToolResult {
    #[derive(Deserialize)]
    struct Wait {
        wait_seconds: Option<f64>,
    }
    #[derive(Serialize)]
    struct WithParts<'a> {
        #[serde(flatten)]
        task: TaskView<'a>,
        parts: Option<Json>,
    }

    let wait: Wait = parse_checked_beside(arguments, &["task_id"])?;
    let task_id = parse_id::<TaskIdArgument, _>(arguments)?;
    let seconds = wait
        .wait_seconds
        .unwrap_or(WAIT_SECONDS_MAX)
        .clamp(0.0, WAIT_SECONDS_MAX);
    app.core.cluster_usage.may_open_stream(&caller.principal)?;

    let wait_guard = app.core.connections.register_waiting_request(
        &caller.principal,
        "task",
        app.closing.child_token(),
    );
    tokio::select! {
            followed = until_end_or_question(app, caller, task_id) => followed?,
            () = tokio::time::sleep(Duration::from_secs_f64(seconds)) => {}
            () = request_cancelled.cancelled() => {}
    () = wait_guard.cancellation().cancelled() => {
        let code = if app.closing.is_cancelled() { ErrorCode::Draining } else { ErrorCode::Unauthenticated };
        return Err(code.into());
    }
        }

    let (task, _) = visible_task(app, caller, task_id).await?;
    let parts = app.core.conversations.output_parts(&task).await?;
    let current_warnings = app.admin.current_warnings(&task).await?;
    let mut view = task_view_for(caller, &task);
    view.warnings.extend(current_warnings);
    Ok(Json::from_value(&WithParts { task: view, parts }))
}

/// Follows the task's stream until the task ends or needs an answer to a question.
async fn until_end_or_question(
    app: &App,
    caller: &Caller,
    task_id: TaskId,
) -> Result<(), ApiRejection> {
    let reader = app
        .core
        .tasks
        .access
        .authorize_stream_reader(TaskRequester::Account(&caller.principal), task_id)
        .await?;

    let options = ReaderOptions {
        identity: reader,
        after: None,
        reads_parts: true,
        generation: None,
    };
    let mut batches = app.core.streams.follow(options, task_id).await?.boxed();

    // Two events can mean that the task has a question. A new question arrives as a chunk of the
    // kind `Wait`. A question that was asked before this reader subscribed sends no new chunk, so
    // the `Joined` event triggers a check too.
    let may_signal_question = |event: &StreamEvent| match event {
        StreamEvent::Chunk { body, .. } => ChunkHeader::parse(body).kind == PartKind::Wait,
        other => matches!(other, StreamEvent::Joined { .. }),
    };

    while let Some(events) = batches.next().await {
        if events.contains(&StreamEvent::Held) {
            break;
        }
        if !events.iter().any(may_signal_question) {
            continue;
        }

        let task = app.core.tasks.queries.get_without_input(task_id).await?;
        if task.view().input_needed {
            break;
        }
    }

    Ok(())
}
