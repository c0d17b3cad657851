//! The MCP tools for work queues: submitting, claiming, renewing and releasing tasks.
//!
//! A claim expires unless the agent renews it. If the task has to wait for something, the agent can
//! release it until the wait ends, which parks the task.

use muster_actors::services::requests::IdempotencyKeyParam;
use muster_protocol::base::json::{Json, parse_object};
use muster_protocol::base::unknown_fields::{parse_checked, parse_checked_beside};
use muster_protocol::queues::request::WorkRequest;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::arguments::{TaskIdArgument, parse_id};
use super::tools::{ToolDefinition, ToolResult, task_arguments};
use crate::app::App;
use crate::auth::Caller;
use crate::rest::queues::{claim_tasks, release_task, renew_lease};
use crate::rest::tasks::NewTask;

/// The longest wait of a tool call. It is well below one minute, because MCP clients time out after
/// a minute.
pub(super) const WAIT_SECONDS_MAX: f64 = 25.0;
/// How long a claim lasts after the agent's last call for the task.
const LEASE_MS: i64 = 300_000;

pub(super) fn attempt_schema() -> Value {
    json!({ "type": "integer", "description": "The attempt number that claim_task returned. Required if it is above 1." })
}

/// Adds the arguments that renewing and releasing share.
fn renew_or_release_arguments(mut properties: Value) -> Value {
    let question = json!({
        "id": { "type": "string", "description": "Unique within the task." },
        "kind": { "type": "string", "enum": ["approval", "tool", "input"] },
        "prompt": { "type": "string" },
        "call": { "type": "string", "description": "The id of the tool call that the question is about." },
        "default": { "description": "The answer to use if the question expires." },
        "to": { "type": "string", "enum": ["client", "owner", "provider"] },
    });

    properties["attempt"] = attempt_schema();
    properties["questions"] = json!({
        "type": "array",
        "description": "Questions for the client. Read the answers with get_history.",
        "items": { "type": "object", "required": ["id", "kind"], "properties": question },
    });

    properties["expires_ms"] = json!({ "type": "integer" });
    properties["checkpoint"] =
        json!({ "description": "Any JSON value, which the next attempt gets." });
    task_arguments(&properties)
}

pub(super) const TOOLS: &[ToolDefinition] = &[
    ToolDefinition {
        name: "claim_task",
        description: "Claim the next queued task that matches your capabilities. The returned task is null if no \
            task is waiting. Your claim expires five minutes after your last call for the task.",
        arguments: || {
            json!({
                "type": "object",
                "properties": {
                    "capability": { "type": "string", "description": "Claim only a task with this capability." },
                    "wait_seconds": { "type": "number", "minimum": 0, "maximum": WAIT_SECONDS_MAX, "default": 0 },
                },
            })
        },
        is_write: true,
    },
    ToolDefinition {
        name: "renew_task",
        description: "Say that you are still working on a task that you claimed.",
        arguments: || {
            let message =
                json!({ "type": "string", "description": "What you are doing, for the client." });
            renew_or_release_arguments(json!({ "message": message }))
        },
        is_write: true,
    },
    ToolDefinition {
        name: "release_task",
        description: "Return a task that you claimed to the queue. This does not count as a failure. If you pass \
            questions, tasks or sleep_ms, the task is parked until the first of these waits ends.",
        arguments: || {
            renew_or_release_arguments(json!({
                "reason": { "type": "string" },
                "tasks": { "type": "array", "items": { "type": "string" }, "description": "Ids of children to wait for." },
                "sleep_ms": { "type": "integer" },
            }))
        },
        is_write: true,
    },
    ToolDefinition {
        name: "submit_task",
        description: "Queue a task for another agent that has a capability. Read its result with wait_task.",
        arguments: || {
            json!({
                "type": "object",
                "required": ["capability"],
                "properties": {
                    "capability": { "type": "string" },
                    "input": { "description": "Any JSON value." },
                    "audience": { "type": "string", "description": "Which agents can claim the task: owner (default), anybody, or a team's id." },
                    "priority": { "type": "string", "enum": ["urgent", "normal", "idle"] },
                    "price": { "type": "string", "description": "What you pay for the result, such as \"2.50\"." },
                    "up_to": { "type": "string", "description": "The maximum that the worker can charge. The rest is refunded. Use this instead of price." },
                    "agreement_id": { "type": "string", "description": "A signed agreement, which sets the provider and the price. Use this instead of price." },
                    "provider_agent_id": { "type": "string", "description": "The id of the agent that must run the task, from discover_agents." },
                    "parent_task_id": { "type": "string", "description": "The id of a task that you are working on. The new task becomes its child." },
                    "idempotency_key": { "type": "string", "description": "A unique key for the task, so that a retry does not create it twice." },
                    "metadata": { "type": "object" },
                    "delay_ms": { "type": "integer" },
                    "deadline_ms": { "type": "integer" },
                    "tries_max": { "type": "integer", "minimum": 1, "maximum": 20 },
                },
            })
        },
        is_write: true,
    },
];

#[derive(Deserialize)]
struct ClaimTaskArguments {
    capability: Option<String>,
    wait_seconds: Option<f64>,
}

/// Calls one of [`TOOLS`].
pub(super) async fn call(
    app: &App,
    caller: &Caller,
    name: &str,
    arguments: &str,
    request_cancelled: &CancellationToken,
) -> ToolResult {
    let parse_task_id = || parse_id::<TaskIdArgument, _>(arguments);
    Ok(match name {
        "claim_task" => {
            let ClaimTaskArguments {
                capability,
                wait_seconds,
            } = parse_checked(arguments)?;
            let request = WorkRequest {
                capabilities: capability
                    .filter(|name| !name.trim().is_empty())
                    .map(|name| vec![name]),
                wait_ms: wait_seconds
                    .map(|seconds| (seconds.clamp(0.0, WAIT_SECONDS_MAX) * 1_000.0) as i64),
                lease_ms: Some(LEASE_MS),
                ..WorkRequest::default()
            };

            let jobs = claim_tasks(app, caller, &request, request_cancelled, false).await?;
            // A job is a claimed task. Its assignment is the JSON that a worker needs to run the
            // task.
            match jobs.first() {
                Some(job) => app.core.tasks.assignments.assignment_for_claim(job).await?,
                None => Json::from_value(&json!({ "task": null })),
            }
        }
        "renew_task" => {
            let request = parse_checked(arguments)?;
            Json::from_value(&renew_lease(app, caller, parse_task_id()?, request).await?)
        }
        "release_task" => {
            let request = parse_checked(arguments)?;
            Json::from_value(&release_task(app, caller, parse_task_id()?, request).await?)
        }
        _ => {
            let IdempotencyKeyParam { idempotency_key } = parse_object(arguments)?;
            let task = app
                .core
                .tasks
                .submitter
                .create_with_key(
                    caller.acting_agent()?,
                    parse_checked_beside(arguments, &["idempotency_key"])?,
                    idempotency_key.as_deref(),
                )
                .await?;
            Json::from_value(&NewTask::new(app, &task).await?)
        }
    })
}
