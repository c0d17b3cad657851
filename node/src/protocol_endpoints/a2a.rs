//! Serves the Agent2Agent (A2A) protocol, by translating its calls into operations on Muster tasks.
//! An A2A context is a Muster conversation, and an A2A task is a turn of that conversation.
//!
//! The URL names the target. A task that has paused to ask its caller a question is reported with
//! the A2A state `input-required`.

use std::sync::Arc;

use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::header::{CONTENT_TYPE, HeaderValue};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::protocol_endpoints::a2a::encoder::TaskEncoder;
use muster_protocol::protocol_endpoints::a2a::error::{
    INVALID_PARAMS, NOT_CANCELABLE, RpcError, TASK_NOT_FOUND, UNSUPPORTED, result_response,
};
use muster_protocol::protocol_endpoints::a2a::request::{A2aCall, ListCall, ReplyMode, SendCall};
use muster_protocol::protocol_endpoints::a2a::view::{A2aTaskState, A2aTaskView};
use muster_protocol::protocol_endpoints::a2a::{A2A, error, request};
use muster_protocol::protocol_endpoints::follower::{ResponseFlow, SilentEncoder, TaskOutput};
use muster_protocol::protocol_endpoints::object::Object;
use muster_protocol::protocol_endpoints::target::TaskTarget;
use muster_protocol::tasks::record::{Task, TaskOutcome};
use muster_protocol::wire::topic::task_stream_topic;
use muster_store::types::{PageRequest, TaskFilter};

use super::client::{EndpointClient, ResponseStart, is_too_late};
use super::task_stream::{KEEP_ALIVE, TaskStreamReader};
use super::{json_response, task_stream, with_error_headers};
use crate::http::body::media_type;
use crate::http::event_stream::KeepAlive;
use crate::rest::common::extract::Id;

pub fn error_response(refusal: &Refusal) -> Response {
    let (status, body) = error::error_response(refusal);
    with_error_headers(json_response(status, body.encode()), refusal)
}

pub async fn handle_call(client: EndpointClient, Id(target): Id<String>, body: Bytes) -> Response {
    let header = |name| {
        client
            .headers
            .get(name)
            .and_then(|value| value.to_str().ok())
    };
    let version = header("a2a-version").unwrap_or_default();
    let (request_id, call) = request::parse_request(
        &body,
        &media_type(header("content-type")),
        version,
        client.app.config.limits.json_depth_max,
    );

    let dispatched = async { Box::pin(dispatch(client, &target, request_id.clone(), call?)).await };
    dispatched.await.unwrap_or_else(|error| {
        let response = json_response(error.http_status(), error.to_response(&request_id).encode());
        match &error.refusal {
            Some(refusal) => with_error_headers(response, refusal),
            None => response,
        }
    })
}

async fn dispatch(
    client: EndpointClient,
    target: &str,
    request_id: Json,
    call: A2aCall,
) -> Result<Response, RpcError> {
    let target = client.parse_target(target)?;
    let result = match call {
        A2aCall::Send(call) => return Box::pin(send(client, &target, request_id, *call)).await,
        A2aCall::Subscribe(task) => {
            client.admit_stream()?;
            let task = find_open_task(&client, &task).await?;
            let encoder = TaskEncoder::new(
                request_id,
                load_view(&client, &task, None).await?,
                ResponseFlow::Continue,
            );
            let start = client.load_start(&task).await?;
            return Ok(TaskStreamReader::new(client, start, encoder).respond());
        }
        A2aCall::Get {
            task,
            history_length,
        } => render_task(&client, &find_task(&client, &task).await?, history_length).await?,
        A2aCall::List(call) => list_tasks(&client, &call).await?,
        A2aCall::Cancel(task) => match client.cancel(find_task(&client, &task).await?.id).await {
            Err(refusal) if is_too_late(&refusal) => {
                return Err(NOT_CANCELABLE.with_message("the task has ended"));
            }
            cancelled => render_task(&client, &cancelled?, None).await?,
        },
    };
    Ok(json_response(
        200,
        result_response(&request_id, &result).encode(),
    ))
}

async fn find_task(client: &EndpointClient, id: &str) -> Result<Task, RpcError> {
    match client.get_task_by_text_id(id).await {
        Err(refusal) if refusal.code == ErrorCode::NotFound => {
            Err(TASK_NOT_FOUND.with_message("Task not found"))
        }
        found => Ok(found?),
    }
}

async fn find_open_task(client: &EndpointClient, id: &str) -> Result<Task, RpcError> {
    let task = find_task(client, id).await?;
    if task.status.is_final() {
        Err(UNSUPPORTED.with_message(
            "the task has ended. To start a new task, send a message without `taskId`",
        ))
    } else {
        Ok(task)
    }
}

/// Returns the A2A context id of a task. A task outside a conversation uses its own id.
async fn context_of(client: &EndpointClient, task: &Task) -> Result<String, Refusal> {
    let Some(conversation) = task.conversation_if_turn() else {
        return Ok(task.id.to_string());
    };
    match client.app.core.conversations.get(conversation).await {
        Err(refusal) if refusal.code == ErrorCode::NotFound => Ok(task.id.to_string()),
        found => Ok(found?.name),
    }
}

async fn load_view(
    client: &EndpointClient,
    task: &Task,
    history_length: Option<usize>,
) -> Result<A2aTaskView, Refusal> {
    let tasks = &client.app.core.tasks;
    let context = context_of(client, task).await?;
    if history_length == Some(0) {
        return Ok(A2aTaskView::for_task(
            task,
            context,
            client.respondent(),
            &[],
            history_length,
        ));
    }

    Ok(A2aTaskView::for_task(
        &client
            .requester()
            .visible_task(tasks.queries.with_input(task).await?.into_owned()),
        context,
        client.respondent(),
        &tasks.notes.steering_messages(task.id).await?,
        history_length,
    ))
}

async fn render_task(
    client: &EndpointClient,
    task: &Task,
    history_length: Option<usize>,
) -> Result<Object, Refusal> {
    Ok(load_view(client, task, history_length)
        .await?
        .render(&client.signed_output(task).await?))
}

async fn send(
    client: EndpointClient,
    target: &TaskTarget,
    request_id: Json,
    call: SendCall,
) -> Result<Response, RpcError> {
    if call.reply_mode != ReplyMode::Immediate {
        client.admit_stream()?;
    }

    let (start, view) = match &call.task_id {
        Some(task) => Box::pin(send_to_task(&client, task, &call)).await?,
        None => Box::pin(send_turn(&client, target, &call)).await?,
    };
    Ok(match call.reply_mode {
        ReplyMode::Streamed => TaskStreamReader::new(
            client,
            start,
            TaskEncoder::new(request_id, view, ResponseFlow::End),
        )
        .respond(),
        ReplyMode::Blocking => blocking_response(Arc::new(client), request_id, start, view),
        ReplyMode::Immediate if start.answered_question_ids.is_empty() => json_response(
            200,
            send_result_body(&request_id, &view.render(&start.output)),
        ),
        ReplyMode::Immediate => {
            // The answers have changed the task, so it is read again.
            let task = client.get_task(start.task_id).await?;
            let task_object = render_task(&client, &task, call.history_length).await?;
            json_response(200, send_result_body(&request_id, &task_object))
        }
    })
}

fn send_result_body(id: &Json, task: &Object) -> Vec<u8> {
    result_response(id, &Object::default().with("task", task)).encode()
}

async fn send_turn(
    client: &EndpointClient,
    target: &TaskTarget,
    call: &SendCall,
) -> Result<(ResponseStart, A2aTaskView), Refusal> {
    let environment = &client.app.core.environment;
    let context = call
        .context_id
        .clone()
        .unwrap_or_else(|| call.derived_context_id(target).to_string());
    client.conversation_id(&context, "contextId")?;
    let (start, turn) = client
        .send_turn(target, &context, call.to_turn_request())
        .await?;
    let view = match turn {
        Some(turn) => A2aTaskView::for_new_task(
            turn.into(),
            context,
            client.respondent(),
            environment.now(),
            call.history_length,
        ),
        None => {
            call.check_is_resend(start.task_id)?;
            load_view(
                client,
                &client.get_task(start.task_id).await?,
                call.history_length,
            )
            .await?
        }
    };
    Ok((start, view))
}

/// Sends a message to an existing task. If the task has an open question, the message answers it.
/// Otherwise it is delivered as a steering message, which is an extra instruction for a running
/// task.
async fn send_to_task(
    client: &EndpointClient,
    id: &str,
    call: &SendCall,
) -> Result<(ResponseStart, A2aTaskView), RpcError> {
    let core = &client.app.core;
    let task = find_open_task(client, id).await?;
    if let Some(context) = &call.context_id
        && *context != context_of(client, &task).await?
    {
        return Err(INVALID_PARAMS.with_message(
            "`contextId` does not match the task's context. Send the `contextId` that was returned with \
             the task, or omit the field",
        ));
    }

    let mut start = client.load_start(&task).await?;
    // If the client has sent this message before, there is nothing more to do.
    let is_repeated = call.is_repeated(start.output.parts());
    let answers = if is_repeated {
        Vec::new()
    } else {
        call.answers(&start.output.open_questions(), client.respondent())?
    };

    match answers {
        _ if is_repeated => {}
        answers if answers.is_empty() && call.has_files() => {
            return Err(INVALID_PARAMS.with_message(
                "a running task cannot receive files. To start a new task with these files, send the \
                 message without `taskId`",
            ));
        }
        answers if answers.is_empty() => {
            if let Some(user) = client.party.end_user() {
                core.conversations.check_end_user_rate(user)?;
            }

            Box::pin(core.tasks.replies.send_message_with_key(
                client.requester(),
                task.id,
                call.text(),
                Some(call.steering_key()),
            ))
            .await?;
        }
        // A resent steering message must not answer a question that has opened meanwhile.
        _ if has_steered(client, task.id, call).await? => {}
        answers => {
            start.answered_question_ids = client
                .answer(task.id, answers, Some((A2A, &call.options)))
                .await?
        }
    }

    Ok((start, load_view(client, &task, call.history_length).await?))
}

/// Returns whether the task has already received this message as a steering message.
async fn has_steered(
    client: &EndpointClient,
    task: TaskId,
    call: &SendCall,
) -> Result<bool, Refusal> {
    let notes = &client.app.core.tasks.notes;
    let earlier = notes
        .find_by_key(task, &call.steering_key(), &call.text())
        .await?;
    Ok(earlier.is_some())
}

/// Responds to a blocking call. It sends spaces to keep the connection alive until the task ends or
/// waits for input, and then sends the JSON.
fn blocking_response(
    client: Arc<EndpointClient>,
    request_id: Json,
    start: ResponseStart,
    mut view: A2aTaskView,
) -> Response {
    let topic = task_stream_topic(start.task_id);
    let interruption_body = RpcError::interrupted().to_response(&request_id).encode();
    let environment = client.app.core.environment.clone();
    let reader = TaskStreamReader::new(client.clone(), start, SilentEncoder);
    let reply = stream::once(async move {
        let output = reader.into_output(std::future::pending()).await.ok()?;
        view.updated_at = environment.now();
        Some((
            send_result_body(&request_id, &view.render(&output)).into(),
            true,
        ))
    });

    let mut response = task_stream::respond(
        &client,
        topic,
        KeepAlive {
            text: " ",
            ..KEEP_ALIVE
        },
        reply.flat_map(stream::iter),
        interruption_body,
    );

    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Lists tasks. The store cannot filter by every A2A state, so a page may have fewer tasks than
/// requested.
async fn list_tasks(client: &EndpointClient, call: &ListCall) -> Result<Object, Refusal> {
    let conversation = call
        .context_id
        .as_ref()
        .map(|name| client.conversation_id(name, "contextId"))
        .transpose()?;
    let filter = TaskFilter {
        // A conversation belongs to exactly one client. So when filtering by conversation,
        // filtering by client as well is unnecessary, and would only slow the query down.
        client: conversation.is_none().then_some(client.owner.client),
        external_client: client.owner.external_client.clone(),
        status: call.state.and_then(A2aTaskState::status),
        conversation,
        ..TaskFilter::default()
    };

    let request = PageRequest {
        limit: call.page_size,
        after: call.after.map(|task| *task.as_bytes()),
    };
    let page = client.app.core.tasks.queries.list(filter, request).await?;
    let (matching, excluded): (Vec<&Task>, Vec<&Task>) = page
        .items
        .iter()
        .partition(|task| client.requester().is_task_listed(task) && call.matches(task));

    let mut next = page.next.map(TaskId::from_bytes);
    let mut task_objects = Vec::new();
    let mut total_bytes = 0;
    for task in matching {
        // The output is loaded only if the response needs it.
        let needs_output = call.with_artifacts || task.server_part_count() != 0;
        let task_object = match TaskOutcome::from_task(task) {
            Some(ending) if !needs_output => load_view(client, task, call.history_length)
                .await?
                .render(&TaskOutput::Ended(
                    Vec::new(),
                    client.requester().visible_outcome(ending),
                )),
            _ => render_task(client, task, call.history_length).await?,
        };

        total_bytes += task_object.estimated_bytes();
        task_objects.push((
            task.updated_at,
            task_object.filter(|name| call.with_artifacts || name != "artifacts"),
        ));
        if total_bytes > client.app.config.limits.history_page_bytes_max {
            next = Some(task.id);
            break;
        }
    }

    task_objects.sort_by_key(|(updated_at, _)| std::cmp::Reverse(*updated_at));
    let task_objects: Vec<Object> = task_objects.into_iter().map(|(_, task)| task).collect();
    Ok(call.page(
        &task_objects,
        page.total.saturating_sub(excluded.len() as u64),
        next,
    ))
}
