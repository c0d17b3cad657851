//! The MCP handler of `/mcp/tools/<targets>`, which offers one tool for each target (a capability
//! or an agent). Calling a tool submits a task to its target. The handler also implements MCP's
//! Tasks extension, with which a client polls a call that takes long.
//!
//! The handler passes a task's questions on to the MCP client, and submits the client's answers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use muster_actors::runtime::span::Span;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::base::trace_parent::TraceParent;
use muster_protocol::protocol_endpoints::follower::{SilentEncoder, TaskOutput};
use muster_protocol::protocol_endpoints::mcp;
use muster_protocol::protocol_endpoints::mcp::ToolCallArguments;
use muster_protocol::protocol_endpoints::object::Object;
use muster_protocol::protocol_endpoints::questions::{first_question_for, text_answer};
use muster_protocol::protocol_endpoints::target::TaskTarget;
use muster_protocol::tasks::record::questions::TaskQuestion;
use muster_protocol::tasks::record::{Task, TaskStatus};
use rmcp::model::{
    CacheScope, CallToolRequestParams, CallToolResponse, CancelTaskParams, CreateTaskResult,
    ElicitationSchema, GetTaskParams, GetTaskResult, Implementation, ListToolsResult,
    PaginatedRequestParams, ServerCapabilities, ServerConfig, UpdateTaskParams,
};
use rmcp::service::RequestContext;
use rmcp::{ErrorData, RoleServer, ServerHandler};
use serde::de::DeserializeOwned;

use super::abandoned_calls::OpenCalls;
use super::envelope;
use crate::panic_guard::catch_panic;
use crate::protocol_endpoints::client::{EndpointClient, ResponseStart, is_too_late};
use crate::protocol_endpoints::task_stream::TaskStreamReader;

/// How long a call waits for its task if the client supports the Tasks extension. After this time,
/// the call returns a task handle, which the client has to poll.
const WAIT_BEFORE_TASK_HANDLE: Duration = Duration::from_millis(500);
/// How long a call waits for its task if the client does not support the Tasks extension. This is
/// less than a minute, because MCP clients give up after a minute.
const WAIT_MAX: Duration = Duration::from_secs(50);
const TOOLS_TTL_MS: u64 = 60_000;

/// The authenticated client, and the targets that its URL lists.
#[derive(Clone)]
pub(super) struct TargetToolCaller {
    pub client: Arc<EndpointClient>,
    pub targets: Vec<String>,
    pub open_calls: Arc<OpenCalls>,
}

impl TargetToolCaller {
    pub async fn require_targets(&self) -> Result<(), Refusal> {
        let _permit = self.client.store_permit(None).await?;
        for target in &self.targets {
            let found = self
                .client
                .app
                .core
                .conversations
                .require_target(self.client.party.sender()?, &TaskTarget::parse(target))
                .await;
            found.map_err(|refusal| refusal.for_field(mcp::tool_name(target)))?;
        }

        Ok(())
    }

    async fn schemas(&self) -> Result<BTreeMap<&str, Json>, Refusal> {
        let _permit = self.client.store_permit(None).await?;
        let mut schemas = BTreeMap::new();
        for target in &self.targets {
            if let Some(schema) = schema_of(&self.client, target).await? {
                schemas.insert(target.as_str(), schema);
            }
        }
        Ok(schemas)
    }
}

async fn schema_of(client: &EndpointClient, target: &str) -> Result<Option<Json>, Refusal> {
    Box::pin(
        client
            .app
            .core
            .conversations
            .input_schema(client.party.sender()?, &TaskTarget::parse(target)),
    )
    .await
}

pub(super) struct TargetTools;

/// The data that the transport attaches to each request.
type TransportContext = (TargetToolCaller, Option<envelope::RawToolArguments>, Span);

fn transport_context(context: &RequestContext<RoleServer>) -> Result<&TransportContext, ErrorData> {
    let head = context.extensions.get::<http::request::Parts>();
    head.and_then(|head| head.extensions.get())
        .ok_or_else(|| to_mcp_error(ErrorCode::Internal.into()))
}

fn to_mcp_error(refusal: Refusal) -> ErrorData {
    let message = refusal.message_or_default().to_owned();
    let details = refusal.response().parse().ok();
    if refusal.code.retryable() {
        ErrorData::internal_error(message, details)
    } else {
        ErrorData::invalid_params(message, details)
    }
}

/// Converts a JSON object to the corresponding rmcp type.
fn to_rmcp_type<T: DeserializeOwned>(object: &Object) -> Result<T, Refusal> {
    serde_json::from_slice(&object.encode()).map_err(|why| {
        Refusal::with_message(
            ErrorCode::Internal,
            format!("cannot build a valid MCP result: {why}"),
        )
    })
}

/// Returns whether an MCP client can show the schema to its user as an input form. MCP calls this
/// elicitation.
fn is_elicitation_form(schema: &Json) -> bool {
    schema
        .parse::<ElicitationSchema>()
        .is_ok_and(|schema| !schema.properties.is_empty())
}

/// Runs a method in the span of its request. A panic is turned into an error, because rmcp sends no
/// response when a handler panics.
async fn run_in_span<T>(
    span: Span,
    method: impl Future<Output = Result<T, Refusal>>,
) -> Result<T, Refusal> {
    span.instrument(catch_panic(Box::pin(method))).await?
}

/// Starts the work of a tool call. If the arguments name a task, the call answers that task.
/// Otherwise the call submits a new task.
async fn start_call(
    client: &EndpointClient,
    target: &str,
    arguments: &ToolCallArguments,
    raw_arguments: &Object,
) -> Result<ResponseStart, Refusal> {
    let _permit = client
        .store_permit(Some(raw_arguments.estimated_bytes()))
        .await?;
    if let Some(task) = &arguments.task_id {
        let task = client.get_task_by_text_id(task).await?;
        return answer_with_text(client, &task, arguments).await;
    }

    let turn = match schema_of(client, target).await? {
        Some(schema) => mcp::typed_turn_request(raw_arguments, &schema),
        None => arguments.to_turn_request(),
    };
    let Some(name) = &arguments.conversation else {
        return client
            .send_standalone(&TaskTarget::parse(target), turn)
            .await;
    };

    client.conversation_id(name, "conversation")?;
    Ok(client
        .send_turn(&TaskTarget::parse(target), name, turn)
        .await?
        .0)
}

/// Answers the question that the arguments name, or else the only question that the task has asked.
async fn answer_with_text(
    client: &EndpointClient,
    task: &Task,
    arguments: &ToolCallArguments,
) -> Result<ResponseStart, Refusal> {
    let open_questions: Vec<TaskQuestion> = task.open_questions().cloned().collect();
    let first_id = first_question_for(&open_questions, client.respondent()).map(|first| &first.id);
    if let Some(id) = first_id {
        arguments.check_names_question(task, id)?;
    }
    let question_id = arguments.question_id.as_ref().or(first_id);

    let answer = |question: &TaskQuestion| {
        if question_id != Some(&question.id) {
            return None;
        }
        Some(text_answer(question, arguments.text.as_ref()?))
    };
    client.answer_open_questions(task.id, None, answer).await
}

async fn call_target(
    caller: &TargetToolCaller,
    target: &str,
    raw_arguments: &Object,
    context: &RequestContext<RoleServer>,
) -> Result<CallToolResponse, Refusal> {
    let arguments = ToolCallArguments::parse(raw_arguments)?;
    let client = &caller.client;
    let call = caller
        .open_calls
        .begin(client, target, raw_arguments, context);
    let asks_for_new_task = arguments.task_id.is_none();
    let earlier_start = if asks_for_new_task {
        Box::pin(call.take_over_task(arguments.conversation.as_deref())).await?
    } else {
        None
    };

    let has_taken_over = earlier_start.is_some();
    let start = match earlier_start {
        Some(start) => start,
        None => Box::pin(start_call(client, target, &arguments, raw_arguments)).await?,
    };
    let task_id = start.task_id;
    let is_text_ignored = arguments.task_id.is_some()
        && arguments.text.is_some()
        && start.answered_question_ids.is_empty();
    let complete = |mut result| -> Result<CallToolResponse, Refusal> {
        if is_text_ignored {
            result = mcp::with_ignored_text_note(result);
        }
        if has_taken_over {
            result = mcp::with_earlier_call_note(result);
        }
        Ok(CallToolResponse::Complete(to_rmcp_type(&result)?))
    };

    // A task handle has no room for the note about an ignored text.
    let supports_tasks = !is_text_ignored
        && context
            .client_capabilities()
            .is_some_and(|capabilities| capabilities.supports_tasks());

    let wait_max = if supports_tasks {
        WAIT_BEFORE_TASK_HANDLE
    } else {
        WAIT_MAX
    };
    let deadline = async {
        _ = tokio::time::timeout(wait_max, call.wait_until_abandoned()).await;
    };

    let waited = TaskStreamReader::new(client.clone(), start, SilentEncoder)
        .wait_for_output(deadline)
        .await;
    if asks_for_new_task {
        Box::pin(call.mark_task_if_abandoned(task_id)).await;
    }

    let output = match waited {
        // The task keeps running, and the client can wait for it on another node.
        Err(refusal) if refusal.code.retryable() => {
            return match supports_tasks {
                true => task_handle_response(&client.get_task(task_id).await?),
                false => complete(mcp::interrupted_result(task_id)),
            };
        }
        output => output?,
    };

    if supports_tasks
        && output
            .ending()
            .is_none_or(|ending| ending.status != TaskStatus::Completed)
    {
        let task = client.get_task(task_id).await?;
        // If the task is still running, return a task handle, which the client polls with
        // `tasks/get`. Do the same if the task failed because it ran out of attempts or time. A
        // tool result cannot express that kind of failure, but `tasks/get` can.
        if output.ending().is_none() || task.queue.is_dead_letter {
            return task_handle_response(&task);
        }
    }

    complete(mcp::call_result(task_id, &output, client.respondent()))
}

fn task_handle_response(task: &Task) -> Result<CallToolResponse, Refusal> {
    Ok(CallToolResponse::Task(CreateTaskResult::new(to_rmcp_type(
        &mcp::common_task_fields(task),
    )?)))
}

impl ServerHandler for TargetTools {
    fn get_info(&self) -> ServerConfig {
        let mut info = ServerConfig::new(
            ServerCapabilities::builder()
                .enable_tools()
                .enable_tasks()
                .build(),
        );
        info.server_info = Implementation::new("muster", env!("CARGO_PKG_VERSION"));
        info
    }

    async fn list_tools(
        &self,
        _: Option<PaginatedRequestParams>,
        context: RequestContext<RoleServer>,
    ) -> Result<ListToolsResult, ErrorData> {
        let (caller, ..) = transport_context(&context)?;
        // A stateless client sends no `initialize`, so the targets are checked here too.
        caller.require_targets().await.map_err(to_mcp_error)?;
        let schemas = caller.schemas().await.map_err(to_mcp_error)?;
        let tools = mcp::tools(&caller.targets, &schemas)
            .iter()
            .map(to_rmcp_type)
            .collect::<Result<_, _>>()
            .map_err(to_mcp_error)?;
        Ok(ListToolsResult::with_all_items(tools)
            .with_ttl_ms(TOOLS_TTL_MS)
            .with_cache_scope(CacheScope::Private))
    }

    async fn call_tool(
        &self,
        request: CallToolRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<CallToolResponse, ErrorData> {
        let (caller, arguments, span) = transport_context(&context)?;
        let target = mcp::target_of(&caller.targets, &request.name).ok_or_else(|| {
            ErrorData::invalid_params(format!("unknown tool {}", request.name), None)
        })?;
        let arguments = Object::from_json(arguments.as_ref().map(|arguments| &arguments.0));
        let span = span.with_trace(context.meta.get_traceparent().and_then(TraceParent::parse));
        let calling = Box::pin(call_target(caller, target, &arguments, &context));
        let called = run_in_span(span, calling).await;
        called.or_else(|refusal| {
            to_rmcp_type(&mcp::error_result(&refusal))
                .map(CallToolResponse::Complete)
                .map_err(to_mcp_error)
        })
    }

    async fn get_task(
        &self,
        request: GetTaskParams,
        context: RequestContext<RoleServer>,
    ) -> Result<GetTaskResult, ErrorData> {
        let (TargetToolCaller { client, .. }, _, span) = transport_context(&context)?;
        let get = async {
            let _permit = client.store_permit(None).await?;
            let task = client.get_task_by_text_id(&request.task_id).await?;
            let output = if mcp::needs_output(&task) {
                client.signed_output(&task).await?
            } else {
                TaskOutput::default()
            };
            to_rmcp_type(&mcp::task_state(
                &task,
                &output,
                client.respondent(),
                is_elicitation_form,
            ))
            .map(GetTaskResult::new)
        };
        run_in_span(*span, get).await.map_err(to_mcp_error)
    }

    async fn update_task(
        &self,
        request: UpdateTaskParams,
        context: RequestContext<RoleServer>,
    ) -> Result<(), ErrorData> {
        let (TargetToolCaller { client, .. }, _, span) = transport_context(&context)?;
        let responses = Object::from_json(Some(&Json::from_value(&request.input_responses)));
        let update = async {
            let _permit = client
                .store_permit(Some(responses.estimated_bytes()))
                .await?;
            let task = client.get_task_by_text_id(&request.task_id).await?;
            let answer = |question: &TaskQuestion| {
                responses.has(&question.id).then(|| {
                    mcp::parse_elicitation_response(
                        question,
                        &responses.object(&question.id),
                        is_elicitation_form,
                    )
                })
            };

            // Validate every response before any of them is stored.
            for question in task.open_questions() {
                if let Some(parsed) = answer(question) {
                    parsed?;
                }
            }

            let valid_answer = |question: &TaskQuestion| answer(question)?.ok();
            let start = client
                .answer_open_questions(task.id, None, valid_answer)
                .await?;
            mcp::check_no_late_answer(start.output.parts(), valid_answer)
        };
        run_in_span(*span, Box::pin(update))
            .await
            .map_err(to_mcp_error)
    }

    async fn cancel_task(
        &self,
        request: CancelTaskParams,
        context: RequestContext<RoleServer>,
    ) -> Result<(), ErrorData> {
        let (TargetToolCaller { client, .. }, _, span) = transport_context(&context)?;
        let cancel = async {
            let _permit = client.store_permit(Some(0)).await?;
            match client
                .cancel(client.get_task_by_text_id(&request.task_id).await?.id)
                .await
            {
                Err(refusal) if !is_too_late(&refusal) => Err(refusal),
                _ => Ok(()),
            }
        };
        run_in_span(*span, cancel).await.map_err(to_mcp_error)
    }
}
