//! The MCP handler of `/mcp`. It lists and dispatches all tools, and defines the tools with which
//! an agent works on its tasks. The tools are thin wrappers around operations that the REST and
//! WebSocket APIs also offer.
//!
//! A buyer (the hirer) creates a hiring with `POST /agents/<did>/hire`.
//!
//! Store permits limit how many requests of one tenant use the database at once.

use std::borrow::Cow;
use std::sync::Arc;

use muster_actors::phoenix::channels::DRILL_EVENT;
use muster_actors::runtime::span::Span;
use muster_protocol::agents::account::Scope;
use muster_protocol::base::ids::{HiringId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::base::trace_parent::TraceParent;
use muster_protocol::base::unknown_fields::{parse_checked, parse_checked_beside};
use muster_protocol::tasks::chunk_request::ChunkRequest;
use muster_protocol::tasks::finish_requests::{
    CompleteRequest, FailRequest, FinishOptions, HiringFailure,
};
use muster_protocol::tasks::record::{TaskOutcome, TaskView};
use muster_store::types::TaskFilter;
use parking_lot::Mutex;
use rmcp::model::{
    CacheScope, CallToolRequestParams, CallToolResponse, CallToolResult, ContentBlock,
    Implementation, InitializeRequestParams, InitializeResult, ListToolsResult,
    PaginatedRequestParams, ServerCapabilities, ServerConfig, Tool,
};
use rmcp::service::RequestContext;
use rmcp::{ErrorData, RoleServer, ServerHandler};
use serde::Serialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::arguments::{
    HiringIdArgument, HiringMessageArguments, ListTasksArguments, TaskIdArgument, parse_id,
};
use super::envelope::{OriginalBody, RawToolArguments};
use super::queue_tools::attempt_schema;
use super::sessions::{McpSession, NewSessionSlot};
use super::{client_tools, message_tools, queue_tools};
use crate::admission::ResponseMemoryPermit;
use crate::app::App;
use crate::auth::Caller;
use crate::http::api_response::{ApiRejection, encode_cursor};
use crate::panic_guard::catch_panic;
use crate::rest::common::extract::PageParams;
use crate::rest::streams::chunk::emit;
use crate::rest::tasks::{acting_provider, task_details_for, task_view_for, visible_task};

/// The MCP handler. There is one for each session, or for each request if the client uses no
/// sessions.
pub struct AgentTools {
    app: Arc<App>,
    /// Whether the transport already keeps the agent online.
    is_already_online: bool,
    session: Mutex<Option<Arc<McpSession>>>,
}

/// How long clients may cache the tool list, which changes only with the binary.
const TOOLS_TTL_MS: u64 = 3_600_000;

/// The definition of one MCP tool.
pub(super) struct ToolDefinition {
    pub name: &'static str,
    pub description: &'static str,
    /// Builds the JSON Schema of the tool's arguments.
    pub arguments: fn() -> Value,
    /// Whether the tool changes anything, and so needs the `write` scope.
    pub is_write: bool,
}

const TASK_ID_DESCRIPTION: &str = "Id of the task.";
const HIRING_ID: &[&str] = &["hiring_id"];

const TOOLS: &[ToolDefinition] = &[
    ToolDefinition {
        name: "task_emit_chunk",
        description: "Send one chunk of a task's output to its readers. You must be the task's provider. Returns the \
            chunk's sequence number (seq) once the chunk is stored. Repeating an idempotency_key does not \
            create a second chunk.",
        arguments: || {
            json!({
                "type": "object",
                "required": ["task_id", "content"],
                "properties": {
                    "task_id": { "type": "string", "description": TASK_ID_DESCRIPTION },
                    "content": { "type": "string", "description": "The text of the chunk. Leave it empty if you send a part." },
                    "part": { "type": "object", "description": "Output other than the answer's text. The types and their fields are reasoning \
                        (text), tool_call (id, name, arguments), tool_result (call, output), file (url, \
                        media_type), data (name, data), task (id, name, status), message (id, text) and \
                        step. A step marks a point from which a later attempt can continue." },
                    "checkpoint": { "description": "Any JSON value to pass to the next attempt. Requires a part of type step." },
                    "kind": { "type": "string", "enum": ["chat", "artifact"], "default": "artifact",
                        "description": "Use chat for conversation text, and artifact for part of the result." },
                    "metadata": { "type": "object" },
                    "idempotency_key": { "type": "string", "description": "Unique key of the chunk, for retries." },
                    "attempt": attempt_schema(),
                    "resume": { "type": "boolean",
                        "description": "Whether your output continues the output of earlier attempts. Set this on your first chunk." },
                },
            })
        },
        is_write: true,
    },
    ToolDefinition {
        name: "list_my_tasks",
        description: "List the tasks assigned to you, newest first.",
        arguments: || {
            json!({
                "type": "object",
                "properties": {
                    "status": { "type": "string",
                        "enum": ["pending", "in_progress", "completed", "failed", "cancelled"] },
                    "capability": { "type": "string" },
                    "external_client": { "type": "string", "description": "The end user that the client specified." },
                    "limit": { "type": "integer", "minimum": 1, "maximum": 100, "default": 20 },
                    "cursor": { "type": "string", "description": "The cursor from the previous response. Pass it to get older tasks." },
                },
            })
        },
        is_write: false,
    },
    ToolDefinition {
        name: "get_task",
        description: "Show a task, with its input.",
        arguments: || task_arguments(&json!({})),
        is_write: false,
    },
    ToolDefinition {
        name: "complete_task",
        description: "Complete a task with its output. This ends its stream.",
        arguments: || {
            task_arguments(
                &json!({ "output": { "description": "Any JSON value." }, "attempt": attempt_schema() }),
            )
        },
        is_write: true,
    },
    ToolDefinition {
        name: "fail_task",
        description: "Report that a task failed. Unless the task is retried, this ends its stream with an error.",
        arguments: || {
            task_arguments(&json!({
                "reason": { "type": "string", "description": "One sentence that explains the failure." },
                "error": { "description": "A sentence, or an object with type, message and details. Use this instead of reason." },
                "attempt": attempt_schema(),
                "retry": { "type": "boolean", "description": "Set to false if a claimed task should not be retried." },
            }))
        },
        is_write: true,
    },
    ToolDefinition {
        name: "submit_hiring_result",
        description: "Submit the result of a hiring.",
        arguments: || hiring_arguments(&json!({ "output": { "description": "Any JSON value." } })),
        is_write: true,
    },
    ToolDefinition {
        name: "report_hiring_failure",
        description: "Report that a hiring cannot be done.",
        arguments: || {
            hiring_arguments(&json!({
                "reason": { "type": "string", "enum": ["timeout", "capability_mismatch", "agent_unresponsive", "other"] },
                "message": { "type": "string" },
            }))
        },
        is_write: true,
    },
    ToolDefinition {
        name: "add_hiring_message",
        description: "Write a message to the hirer.",
        arguments: || hiring_arguments(&json!({ "content": { "type": "string" } })),
        is_write: true,
    },
];

pub(super) fn task_arguments(extra_properties: &Value) -> Value {
    arguments_with_id("task_id", TASK_ID_DESCRIPTION, extra_properties)
}

fn hiring_arguments(extra_properties: &Value) -> Value {
    arguments_with_id("hiring_id", "Id of the hiring.", extra_properties)
}

pub(super) fn arguments_with_id(name: &str, description: &str, extra_properties: &Value) -> Value {
    let mut properties = extra_properties.as_object().cloned().unwrap_or_default();
    properties.insert(
        name.into(),
        json!({ "type": "string", "description": description }),
    );
    json!({ "type": "object", "required": [name], "properties": properties })
}

fn all_tools() -> impl Iterator<Item = &'static ToolDefinition> {
    [
        TOOLS,
        queue_tools::TOOLS,
        client_tools::TOOLS,
        message_tools::TOOLS,
    ]
    .into_iter()
    .flatten()
}

fn to_rmcp_tool(entry: &ToolDefinition) -> Tool {
    let schema = (entry.arguments)().as_object().cloned().unwrap_or_default();
    let annotations = rmcp::model::ToolAnnotations::new().read_only(!entry.is_write);
    Tool::new(entry.name, entry.description, Arc::new(schema)).with_annotations(annotations)
}

/// One page of the caller's tasks.
#[derive(Serialize)]
struct McpTaskPage<'a> {
    tasks: Vec<TaskView<'a>>,
    total: u64,
    /// The cursor of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
}

pub(super) type ToolResult = Result<Json, ApiRejection>;

impl AgentTools {
    #[must_use]
    pub fn new(app: Arc<App>, is_already_online: bool) -> Self {
        Self {
            app,
            is_already_online,
            session: Mutex::default(),
        }
    }

    /// The caller of this request, who must own the session.
    fn caller(&self, context: &RequestContext<RoleServer>) -> Result<Caller, ErrorData> {
        let parts = context.extensions.get::<http::request::Parts>();
        let caller = parts
            .and_then(|parts| parts.extensions.get::<Caller>())
            .cloned();
        let caller = caller.ok_or_else(|| {
            ErrorData::internal_error("the request has no authenticated caller", None)
        })?;
        let session_agent = self.session.lock().as_ref().map(|session| session.agent);
        if session_agent.is_some_and(|agent| caller.principal.agent != Some(agent)) {
            return Err(ErrorData::invalid_params(
                "this MCP session belongs to another agent. Start a new MCP session with your \
             own credential",
                None,
            ));
        }

        Ok(caller)
    }

    async fn call(
        &self,
        name: &str,
        caller: &Caller,
        arguments: &str,
        request_cancelled: &CancellationToken,
        response_permit: Option<&ResponseMemoryPermit>,
    ) -> Option<ToolResult> {
        // A crash drill is a deliberate panic, which tests that the node survives a crashing
        // handler.
        if self.app.core.allows_crash_drills && name == DRILL_EVENT {
            #[allow(clippy::panic, reason = "a crash drill crashes")]
            {
                panic!("crash drill");
            }
        }

        let entry = all_tools().find(|entry| entry.name == name)?;
        let scope = if entry.is_write {
            Scope::Write
        } else {
            Scope::Read
        };
        if let Err(refusal) = caller.principal.require(scope) {
            return Some(Err(refusal.into()));
        }

        // A tool call normally takes a permit, which limits how many of the caller's requests use
        // the database at once. As in the REST API, two kinds of tool take no permit: tools that
        // wait for something, and tools that have their own rate limit.
        let admission = &self.app.admission;
        let tenant = caller.principal.tenant;
        let written_bytes = entry.is_write.then_some(arguments.len());
        let _permit = match name {
            "claim_task" | "wait_task" | "wait_messages" | "task_emit_chunk" => None,
            _ => {
                match admission
                    .store_permit(
                        tenant,
                        written_bytes,
                        self.app.core.environment.monotonic_ms(),
                    )
                    .await
                {
                    Ok(permit) => Some(permit),
                    Err(refusal) => return Some(Err(refusal.into())),
                }
            }
        };

        let outcome = match name {
            "task_emit_chunk" => self.emit_chunk(caller, arguments).await,
            "list_my_tasks" => self.list_tasks(caller, arguments).await,
            "get_task" => self.show_task(caller, arguments).await,
            "complete_task" => self.complete(caller, arguments).await,
            "fail_task" => self.fail(caller, arguments).await,
            "submit_hiring_result" => self.hiring_result(caller, arguments).await,
            "report_hiring_failure" => self.hiring_failure(caller, arguments).await,
            "add_hiring_message" => self.hiring_message(caller, arguments).await,
            _ if client_tools::TOOLS.iter().any(|entry| entry.name == name) => {
                Box::pin(client_tools::call(
                    &self.app,
                    caller,
                    name,
                    arguments,
                    request_cancelled,
                ))
                .await
            }
            _ if message_tools::TOOLS.iter().any(|entry| entry.name == name) => {
                Box::pin(message_tools::call(
                    &self.app,
                    caller,
                    name,
                    arguments,
                    request_cancelled,
                ))
                .await
            }
            _ => {
                Box::pin(queue_tools::call(
                    &self.app,
                    caller,
                    name,
                    arguments,
                    request_cancelled,
                ))
                .await
            }
        };

        // Record why the result was rejected. If the agent then gives up, the task's client can see
        // the cause.
        if let Err(ApiRejection(refusal)) = &outcome
            && ["complete_task", "fail_task"].contains(&name)
            && let Ok(task) = parse_id::<TaskIdArgument, _>(arguments)
        {
            self.app
                .core
                .queues
                .calls
                .record_rejection(&caller.principal, task, refusal);
        }

        if let (Ok(json), Some(response_permit)) = (&outcome, response_permit) {
            // Reserve memory for twice the result's size, because the response contains the result
            // twice: as text and as structured content. The call keeps its database permit while it
            // waits for the memory, so that only a limited number of finished results can pile up
            // here.
            let bytes = 2 * json.as_bytes().len();
            admission
                .reserve_response_memory(tenant, bytes, response_permit)
                .await;
        }

        Some(outcome)
    }

    async fn emit_chunk(&self, caller: &Caller, arguments: &str) -> ToolResult {
        let chunk: ChunkRequest = parse_checked(arguments)?;
        let task = chunk.parse_task_id()?;
        let seq = emit(&self.app, caller.principal.clone(), task, chunk, None).await?;
        Ok(Json::from_value(&json!({ "seq": seq })))
    }

    async fn list_tasks(&self, caller: &Caller, arguments: &str) -> ToolResult {
        let ListTasksArguments {
            status,
            capability,
            external_client,
            limit,
            cursor,
        } = parse_checked(arguments)?;

        let limits = &self.app.config.limits;
        let limit = limit
            .unwrap_or(limits.page_items_default)
            .clamp(1, limits.page_items_max);
        let filter = TaskFilter {
            status,
            capability,
            external_client,
            provider: caller.principal.agent,
            ..TaskFilter::default()
        };

        let page_params = PageParams {
            limit: Some(limit),
            cursor,
        };
        let page_request = page_params.to_page_request(&self.app)?;
        let page = self
            .app
            .core
            .tasks
            .queries
            .list(filter, page_request)
            .await?;

        let page = self.app.core.tasks.queries.with_inputs(page).await?;
        let tasks = page
            .items
            .iter()
            .map(|task| task_view_for(caller, task))
            .collect();
        Ok(Json::from_value(&McpTaskPage {
            tasks,
            total: page.total,
            cursor: page.next.map(encode_cursor),
        }))
    }

    async fn show_task(&self, caller: &Caller, arguments: &str) -> ToolResult {
        parse_checked::<TaskIdArgument>(arguments)?;
        task_details_for(&self.app, caller, parse_id::<TaskIdArgument, _>(arguments)?).await
    }

    async fn complete(&self, caller: &Caller, arguments: &str) -> ToolResult {
        let completion: CompleteRequest = parse_checked(arguments)?;
        self.end_task(
            caller,
            parse_id::<TaskIdArgument, _>(arguments)?,
            completion.finish_options(),
            completion.into_outcome(),
        )
        .await
    }

    async fn fail(&self, caller: &Caller, arguments: &str) -> ToolResult {
        let failure: FailRequest = parse_checked(arguments)?;
        self.end_task(
            caller,
            parse_id::<TaskIdArgument, _>(arguments)?,
            failure.finish_options(),
            failure.into_outcome(),
        )
        .await
    }

    async fn end_task(
        &self,
        caller: &Caller,
        task: TaskId,
        options: FinishOptions,
        outcome: TaskOutcome,
    ) -> ToolResult {
        let provider = acting_provider(&self.app, caller, task).await?;
        let provider = Some(provider);
        let task = self
            .app
            .core
            .tasks
            .completion
            .finish_attempt(task, outcome, caller.principal.agent, provider, options)
            .await?;
        Ok(Json::from_value(&task_view_for(caller, &task)))
    }

    async fn hiring_task(&self, arguments: &str) -> Result<TaskId, ApiRejection> {
        let hiring: HiringId = parse_id::<HiringIdArgument, _>(arguments)?;
        Ok(self.app.core.tasks.hirings.get(hiring).await?.task)
    }

    async fn hiring_result(&self, caller: &Caller, arguments: &str) -> ToolResult {
        let completion: CompleteRequest = parse_checked_beside(arguments, HIRING_ID)?;
        let task = self.hiring_task(arguments).await?;
        self.end_task(
            caller,
            task,
            completion.finish_options(),
            completion.into_outcome(),
        )
        .await
    }

    async fn hiring_failure(&self, caller: &Caller, arguments: &str) -> ToolResult {
        let ending = parse_checked_beside::<HiringFailure>(arguments, HIRING_ID)?.into_outcome();
        let task = self.hiring_task(arguments).await?;
        self.end_task(caller, task, FinishOptions::default(), ending)
            .await
    }

    async fn hiring_message(&self, caller: &Caller, arguments: &str) -> ToolResult {
        let HiringMessageArguments { content } = parse_checked_beside(arguments, HIRING_ID)?;
        let task = self.hiring_task(arguments).await?;
        let (task, _) = visible_task(&self.app, caller, task).await?;
        let message = self
            .app
            .core
            .tasks
            .notes
            .add(&task, caller.principal.agent, None, content)
            .await?;
        Ok(Json::from_value(&message))
    }
}

fn to_call_result(outcome: ToolResult) -> CallToolResult {
    let (json, failed) = match outcome {
        Ok(json) => (json, false),
        Err(ApiRejection(refusal)) => (refusal.response(), true),
    };
    let content = vec![ContentBlock::text(json.as_str())];
    let mut result = if failed {
        CallToolResult::error(content)
    } else {
        CallToolResult::success(content)
    };
    result.structured_content = json.parse().ok();
    result
}

impl ServerHandler for AgentTools {
    fn get_info(&self) -> ServerConfig {
        let mut info = ServerConfig::new(ServerCapabilities::builder().enable_tools().build());
        info.server_info = Implementation::new("muster", env!("CARGO_PKG_VERSION"));
        info.instructions = Some(
            "To work on tasks, call list_my_tasks, or call claim_task to take a task from a queue. \
             Stream your output with task_emit_chunk, then call complete_task or fail_task. To delegate \
             work, call submit_task or send_turn, then wait_task. If the task asks questions, call \
             answer_task. To exchange messages with other agents, call send_message, or wait_messages \
             followed by acknowledge_message."
                .into(),
        );
        info
    }

    async fn initialize(
        &self,
        request: InitializeRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<InitializeResult, ErrorData> {
        let caller = self.caller(&context)?;
        let session = McpSession::open(&self.app, &caller, self.is_already_online).await;
        let parts = context.extensions.get::<http::request::Parts>();
        let new_session_slot = parts.and_then(|parts| parts.extensions.get::<NewSessionSlot>());
        if let Some(session) = &session
            && let Some(slot) = new_session_slot
        {
            let _ = slot.0.set(session.clone());
        }

        *self.session.lock() = session;
        context.peer.set_peer_info(request.clone());
        self.negotiate_initialize(&request)
    }

    async fn list_tools(
        &self,
        _request: Option<PaginatedRequestParams>,
        _context: RequestContext<RoleServer>,
    ) -> Result<ListToolsResult, ErrorData> {
        let tools = all_tools().map(to_rmcp_tool).collect();
        Ok(ListToolsResult::with_all_items(tools)
            .with_ttl_ms(TOOLS_TTL_MS)
            .with_cache_scope(CacheScope::Public))
    }

    fn get_tool(&self, name: &str) -> Option<Tool> {
        all_tools()
            .find(|entry| entry.name == name)
            .map(to_rmcp_tool)
    }

    async fn call_tool(
        &self,
        request: CallToolRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<CallToolResponse, ErrorData> {
        let caller = self.caller(&context)?;
        let extensions = context
            .extensions
            .get::<http::request::Parts>()
            .map(|parts| &parts.extensions);

        // Use the raw arguments: rmcp's parsed tree loses key order and duplicate keys.
        let arguments = extensions
            .and_then(|extensions| extensions.get::<RawToolArguments>())
            .cloned();
        let arguments = arguments.map_or_else(Json::empty_object, |arguments| arguments.0);

        // Unpaired UTF-16 surrogates (halves of a character) were removed from the body before it
        // was parsed. `task_emit_chunk` needs the original body, because a character may be split
        // between this chunk and the next.
        let original_body = if request.name == "task_emit_chunk" {
            extensions.and_then(|extensions| extensions.get())
        } else {
            None
        };
        let arguments = original_body
            .and_then(OriginalBody::arguments)
            .unwrap_or(arguments.as_str());

        let call = self.call(
            &request.name,
            &caller,
            arguments,
            &context.ct,
            extensions.and_then(|extensions| extensions.get()),
        );

        let span: Span = extensions
            .and_then(|extensions| extensions.get())
            .copied()
            .unwrap_or_default();
        let span = span.with_trace(context.meta.get_traceparent().and_then(TraceParent::parse));

        // Catch panics here, because rmcp would send no response at all.
        let outcome = span
            .instrument(Box::pin(catch_panic(call)))
            .await
            .unwrap_or_else(|refusal| Some(Err(ApiRejection(refusal))));
        let unknown_tool = || {
            ErrorData::invalid_params(Cow::Owned(format!("unknown tool {}", request.name)), None)
        };
        Ok(to_call_result(outcome.ok_or_else(unknown_tool)?).into())
    }
}
