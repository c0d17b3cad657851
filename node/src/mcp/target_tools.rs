//! The MCP handler of `/mcp/tools/<targets>`, which offers one tool for each target (a capability
//! or an agent). Calling a tool submits a task to its target. The handler also implements MCP's
//! Tasks extension, with which a client polls a call that takes long.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use muster_actors::runtime::span::Span;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::base::trace_parent::TraceParent;
use muster_protocol::doors::follower::{Output, Silent};
use muster_protocol::doors::mcp::{self, Arguments};
use muster_protocol::doors::object::Object;
use muster_protocol::doors::questions::{first_for, text_answer};
use muster_protocol::doors::target::Target;
use muster_protocol::tasks::record::questions::Question;
use muster_protocol::tasks::record::{Task, TaskStatus};
use rmcp::model::{
    CacheScope, CallToolRequestParams, CallToolResponse, CancelTaskParams, CreateTaskResult,
    ElicitationSchema, GetTaskParams, GetTaskResult, Implementation, ListToolsResult,
    PaginatedRequestParams, ServerCapabilities, ServerConfig, UpdateTaskParams,
};
use rmcp::service::RequestContext;
use rmcp::{ErrorData, RoleServer, ServerHandler};
use serde::de::DeserializeOwned;

use super::envelope;
use crate::contained::contained;
use crate::doors::client::{Client, Start, is_too_late};
use crate::doors::following::Following;

/// How long a call waits before it returns a task handle to a client that supports the Tasks
/// extension. If the task finishes sooner, the client does not have to poll.
const TASK_AFTER: Duration = Duration::from_millis(500);
/// How long a call waits for any other client. MCP clients give up after a minute.
const WAIT_MAX: Duration = Duration::from_secs(50);
const TOOLS_TTL_MS: u64 = 60_000;

/// The authenticated client, and the targets that its URL lists.
#[derive(Clone)]
pub(super) struct Caller {
    pub client: Arc<Client>,
    pub targets: Vec<String>,
}

impl Caller {
    pub async fn require_targets(&self) -> Result<(), Refusal> {
        let _permit = self.client.store_permit(None).await?;
        for target in &self.targets {
            let found = self
                .client
                .app
                .core
                .conversations
                .require_target(self.client.party.sender()?, &Target::of(target))
                .await;
            found.map_err(|refusal| refusal.named(mcp::tool_name(target)))?;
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

async fn schema_of(client: &Client, target: &str) -> Result<Option<Json>, Refusal> {
    Box::pin(
        client
            .app
            .core
            .conversations
            .input_schema(client.party.sender()?, &Target::of(target)),
    )
    .await
}

pub(super) struct TargetTools;

/// The data that the transport attaches to each request.
type TransportContext = (Caller, Option<envelope::Arguments>, Span);

fn sent(context: &RequestContext<RoleServer>) -> Result<&TransportContext, ErrorData> {
    let head = context.extensions.get::<http::request::Parts>();
    head.and_then(|head| head.extensions.get())
        .ok_or_else(|| error(ErrorCode::Internal.into()))
}

fn error(refusal: Refusal) -> ErrorData {
    let message = refusal.sentence().to_owned();
    let details = refusal.response().parse().ok();
    if refusal.code.retryable() {
        ErrorData::internal_error(message, details)
    } else {
        ErrorData::invalid_params(message, details)
    }
}

/// Converts a JSON object to the corresponding rmcp type.
fn typed<T: DeserializeOwned>(object: &Object) -> Result<T, Refusal> {
    serde_json::from_slice(&object.encode()).map_err(|why| {
        Refusal::saying(
            ErrorCode::Internal,
            format!("cannot build a valid MCP result: {why}"),
        )
    })
}

/// Returns whether an MCP client can show the schema as an elicitation form.
fn is_form(schema: &Json) -> bool {
    schema
        .parse::<ElicitationSchema>()
        .is_ok_and(|schema| !schema.properties.is_empty())
}

/// Runs a method in the span of its request. A panic is turned into an error, because rmcp sends no
/// response when a handler panics.
async fn run<T>(
    span: Span,
    method: impl Future<Output = Result<T, Refusal>>,
) -> Result<T, Refusal> {
    span.instrument(contained(Box::pin(method))).await?
}

/// Starts the work of a tool call. If the arguments name a task, the call answers that task's first
/// open question. Otherwise the call submits a new task.
async fn enter(client: &Client, target: &str, raw_arguments: &Object) -> Result<Start, Refusal> {
    let _permit = client.store_permit(Some(raw_arguments.bytes())).await?;
    let arguments = Arguments::read(raw_arguments)?;
    if let Some(task) = &arguments.task {
        let task = client.task_named(task).await?;
        let open_questions: Vec<Question> = task.questions().cloned().collect();
        let first_question = first_for(&open_questions, client.respondent());
        let answer = |question: &Question| {
            if first_question != Some(question) {
                return None;
            }
            Some(text_answer(question, arguments.text.as_ref()?))
        };
        return client.answer_open(task.id, None, answer).await;
    }

    let turn = match schema_of(client, target).await? {
        Some(schema) => mcp::typed_turn(raw_arguments, &schema),
        None => arguments.turn(),
    };
    let Some(name) = &arguments.conversation else {
        return client.send_alone(&Target::of(target), turn).await;
    };

    client.conversation(name, "conversation")?;
    Ok(client.send(&Target::of(target), name, turn).await?.0)
}

async fn call(
    client: &Arc<Client>,
    target: &str,
    raw_arguments: &Object,
    context: &RequestContext<RoleServer>,
) -> Result<CallToolResponse, Refusal> {
    let supports_tasks = context
        .client_capabilities()
        .is_some_and(|capabilities| capabilities.supports_tasks());
    let start = Box::pin(enter(client, target, raw_arguments)).await?;
    let task_id = start.task;

    let wait_max = if supports_tasks { TASK_AFTER } else { WAIT_MAX };
    let deadline = async {
        _ = tokio::time::timeout(wait_max, context.ct.cancelled()).await;
    };

    let output = match Following::new(client.clone(), start, Silent)
        .wait(deadline)
        .await
    {
        // The task keeps running, and the client can wait for it on another node.
        Err(refusal) if refusal.code.retryable() => {
            return Ok(match supports_tasks {
                true => created(&client.task(task_id).await?)?,
                false => CallToolResponse::Complete(typed(&mcp::interrupted_call(task_id))?),
            });
        }
        output => output?,
    };

    if supports_tasks
        && output
            .ending()
            .is_none_or(|ending| ending.status != TaskStatus::Completed)
    {
        let task = client.task(task_id).await?;
        // Only `tasks/get` can report that a task has run out of tries or time, so such a task is
        // returned as a handle, like a task that is still running.
        if output.ending().is_none()
            || task
                .queue
                .as_ref()
                .is_some_and(|record| record.is_dead_letter)
        {
            return created(&task);
        }
    }

    Ok(CallToolResponse::Complete(typed(&mcp::result(
        task_id, &output,
    ))?))
}

fn created(task: &Task) -> Result<CallToolResponse, Refusal> {
    Ok(CallToolResponse::Task(CreateTaskResult::new(typed(
        &mcp::task_head(task),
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
        let (caller, ..) = sent(&context)?;
        // A stateless client sends no `initialize`, so the targets are checked here too.
        caller.require_targets().await.map_err(error)?;
        let schemas = caller.schemas().await.map_err(error)?;
        let tools = mcp::tools(&caller.targets, &schemas)
            .iter()
            .map(typed)
            .collect::<Result<_, _>>()
            .map_err(error)?;
        Ok(ListToolsResult::with_all_items(tools)
            .with_ttl_ms(TOOLS_TTL_MS)
            .with_cache_scope(CacheScope::Private))
    }

    async fn call_tool(
        &self,
        request: CallToolRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<CallToolResponse, ErrorData> {
        let (Caller { client, targets }, arguments, span) = sent(&context)?;
        let target = mcp::target_of(targets, &request.name).ok_or_else(|| {
            ErrorData::invalid_params(format!("unknown tool {}", request.name), None)
        })?;
        let arguments = Object::of(arguments.as_ref().map(|arguments| &arguments.0));
        let span = span.with_trace(context.meta.get_traceparent().and_then(TraceParent::parse));
        let called = run(span, call(client, target, &arguments, &context)).await;
        called.or_else(|refusal| {
            typed(&mcp::refused_call(&refusal))
                .map(CallToolResponse::Complete)
                .map_err(error)
        })
    }

    async fn get_task(
        &self,
        request: GetTaskParams,
        context: RequestContext<RoleServer>,
    ) -> Result<GetTaskResult, ErrorData> {
        let (Caller { client, .. }, _, span) = sent(&context)?;
        let get = async {
            let _permit = client.store_permit(None).await?;
            let task = client.task_named(&request.task_id).await?;
            let output = if mcp::needs_output(&task) {
                client.signed_output(&task).await?
            } else {
                Output::default()
            };
            typed(&mcp::task(&task, &output, client.respondent(), is_form)).map(GetTaskResult::new)
        };
        run(*span, get).await.map_err(error)
    }

    async fn update_task(
        &self,
        request: UpdateTaskParams,
        context: RequestContext<RoleServer>,
    ) -> Result<(), ErrorData> {
        let (Caller { client, .. }, _, span) = sent(&context)?;
        let responses = Object::of(Some(&Json::of(&request.input_responses)));
        let update = async {
            let _permit = client.store_permit(Some(responses.bytes())).await?;
            let task = client.task_named(&request.task_id).await?;
            let answer = |question: &Question| {
                responses
                    .has(&question.id)
                    .then(|| mcp::elicited(question, &responses.object(&question.id), is_form))
            };

            // Validate every response before any of them is stored.
            for question in task.questions() {
                if let Some(parsed) = answer(question) {
                    parsed?;
                }
            }

            client
                .answer_open(task.id, None, |question| answer(question)?.ok())
                .await
                .map(drop)
        };
        run(*span, Box::pin(update)).await.map_err(error)
    }

    async fn cancel_task(
        &self,
        request: CancelTaskParams,
        context: RequestContext<RoleServer>,
    ) -> Result<(), ErrorData> {
        let (Caller { client, .. }, _, span) = sent(&context)?;
        let cancel = async {
            let _permit = client.store_permit(Some(0)).await?;
            match client
                .cancel(client.task_named(&request.task_id).await?.id)
                .await
            {
                Err(refusal) if !is_too_late(&refusal) => Err(refusal),
                _ => Ok(()),
            }
        };
        run(*span, cancel).await.map_err(error)
    }
}
