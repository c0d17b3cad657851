//! The protocol endpoint for A2A. An A2A context is a Muster conversation, and an A2A task is one
//! turn of that conversation.

use std::sync::Arc;

use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::header::{CONTENT_TYPE, HeaderValue};
use muster_actors::ports::store::{PageRequest, TaskFilter};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::doors::a2a::A2A;
use muster_protocol::doors::a2a::encoder::TaskEncoder;
use muster_protocol::doors::a2a::error::{
    self, Error, INVALID_PARAMS, NOT_CANCELABLE, TASK_NOT_FOUND, UNSUPPORTED, response,
};
use muster_protocol::doors::a2a::request::{self, Call, ListCall, Reply, SendCall};
use muster_protocol::doors::a2a::view::{State, TaskView};
use muster_protocol::doors::follower::{Flow, Output, Silent};
use muster_protocol::doors::object::Object;
use muster_protocol::doors::target::Target;
use muster_protocol::tasks::record::{Ending, Task};
use muster_protocol::wire::topic::task_stream_topic;

use super::client::{Client, Start, is_too_late};
use super::following::{self, Following, KEEP_ALIVE};
use super::{json_response, with_advice};
use crate::http::body::essence;
use crate::http::event_stream::KeepAlive;
use crate::rest::common::extract::Id;

pub fn refused(refusal: &Refusal) -> Response {
    let (status, body) = error::refused(refusal);
    with_advice(json_response(status, body.encode()), refusal)
}

pub async fn call(client: Client, Id(target): Id<String>, body: Bytes) -> Response {
    let header = |name| {
        client
            .headers
            .get(name)
            .and_then(|value| value.to_str().ok())
    };
    let version = header("a2a-version").unwrap_or_default();
    let (request_id, call) = request::read(
        &body,
        &essence(header("content-type")),
        version,
        client.app.config.limits.json_depth_max,
    );

    let dispatched = async { Box::pin(dispatch(client, &target, request_id.clone(), call?)).await };
    dispatched.await.unwrap_or_else(|error| {
        let response = json_response(error.status(), error.response(&request_id).encode());
        match &error.refusal {
            Some(refusal) => with_advice(response, refusal),
            None => response,
        }
    })
}

async fn dispatch(
    client: Client,
    target: &str,
    request_id: Json,
    call: Call,
) -> Result<Response, Error> {
    let target = client.target(target)?;
    let result = match call {
        Call::Send(call) => return Box::pin(send(client, &target, request_id, *call)).await,
        Call::Subscribe(task) => {
            client.admit_stream()?;
            let task = open_task(&client, &task).await?;
            let encoder = TaskEncoder::new(
                request_id,
                view(&client, &task, None).await?,
                Flow::Continue,
            );
            let start = client.start(&task).await?;
            return Ok(Following::new(client, start, encoder).respond());
        }
        Call::Get {
            task,
            history_length,
        } => show(&client, &find(&client, &task).await?, history_length).await?,
        Call::List(call) => list(&client, &call).await?,
        Call::Cancel(task) => match client.cancel(find(&client, &task).await?.id).await {
            Err(refusal) if is_too_late(&refusal) => {
                return Err(NOT_CANCELABLE.saying("the task has ended"));
            }
            cancelled => show(&client, &cancelled?, None).await?,
        },
    };
    Ok(json_response(200, response(&request_id, &result).encode()))
}

async fn find(client: &Client, id: &str) -> Result<Task, Error> {
    match client.task_named(id).await {
        Err(refusal) if refusal.code == ErrorCode::NotFound => {
            Err(TASK_NOT_FOUND.saying("Task not found"))
        }
        found => Ok(found?),
    }
}

async fn open_task(client: &Client, id: &str) -> Result<Task, Error> {
    let task = find(client, id).await?;
    if task.status.is_final() {
        Err(UNSUPPORTED
            .saying("the task has ended. To start a new task, send a message without `taskId`"))
    } else {
        Ok(task)
    }
}

/// Returns the A2A context id of a task. A task outside a conversation uses its own id.
async fn context_of(client: &Client, task: &Task) -> Result<String, Refusal> {
    let Some(conversation) = task.turn_of() else {
        return Ok(task.id.to_string());
    };
    match client.app.core.conversations.get(conversation).await {
        Err(refusal) if refusal.code == ErrorCode::NotFound => Ok(task.id.to_string()),
        found => Ok(found?.name),
    }
}

async fn view(
    client: &Client,
    task: &Task,
    history_length: Option<usize>,
) -> Result<TaskView, Refusal> {
    let tasks = &client.app.core.tasks;
    let context = context_of(client, task).await?;
    if history_length == Some(0) {
        return Ok(TaskView::of(task, context, &[], history_length));
    }

    Ok(TaskView::of(
        &client
            .requester()
            .shown_task(tasks.queries.with_input(task).await?.into_owned()),
        context,
        &tasks.notes.steering(task.id).await?,
        history_length,
    ))
}

async fn show(
    client: &Client,
    task: &Task,
    history_length: Option<usize>,
) -> Result<Object, Refusal> {
    Ok(view(client, task, history_length)
        .await?
        .show(&client.signed_output(task).await?))
}

async fn send(
    client: Client,
    target: &Target,
    request_id: Json,
    call: SendCall,
) -> Result<Response, Error> {
    if call.reply != Reply::AtOnce {
        client.admit_stream()?;
    }

    let (start, view) = match &call.task {
        Some(task) => Box::pin(send_to_task(&client, task, &call)).await?,
        None => Box::pin(send_turn(&client, target, &call)).await?,
    };
    Ok(match call.reply {
        Reply::Streamed => {
            Following::new(client, start, TaskEncoder::new(request_id, view, Flow::End)).respond()
        }
        Reply::AtEndOrWait => blocking(Arc::new(client), request_id, start, view),
        Reply::AtOnce if start.answered.is_empty() => {
            json_response(200, sent(&request_id, &view.show(&start.output)))
        }
        Reply::AtOnce => {
            // The answers have changed the task, so it is read again.
            let task = client.task(start.task).await?;
            let task_object = show(&client, &task, call.history_length).await?;
            json_response(200, sent(&request_id, &task_object))
        }
    })
}

fn sent(id: &Json, task: &Object) -> Vec<u8> {
    response(id, &Object::default().with("task", task)).encode()
}

async fn send_turn(
    client: &Client,
    target: &Target,
    call: &SendCall,
) -> Result<(Start, TaskView), Refusal> {
    let environment = &client.app.core.environment;
    let context = call.context.clone().unwrap_or_else(|| {
        ConversationId::new(environment.now(), environment.id_entropy()).to_string()
    });
    client.conversation(&context, "contextId")?;
    let (start, turn) = client.send(target, &context, call.turn()).await?;
    let view = match turn {
        Some(turn) => {
            TaskView::of_new(turn.into(), context, environment.now(), call.history_length)
        }
        None => view(client, &client.task(start.task).await?, call.history_length).await?,
    };
    Ok((start, view))
}

/// Sends a message to an existing task. The message answers the task's open question, or else is
/// delivered as a steering message.
async fn send_to_task(
    client: &Client,
    id: &str,
    call: &SendCall,
) -> Result<(Start, TaskView), Error> {
    let core = &client.app.core;
    let task = open_task(client, id).await?;
    if let Some(context) = &call.context
        && *context != context_of(client, &task).await?
    {
        return Err(INVALID_PARAMS.saying(
            "`contextId` does not match the task's context. Send the `contextId` that was returned with \
             the task, or omit the field",
        ));
    }

    let mut start = client.start(&task).await?;
    match call.answers(&start.output.questions(), client.respondent())? {
        _ if call.is_repeated(start.output.parts()) => {}
        answers if answers.is_empty() && call.has_files() => {
            return Err(INVALID_PARAMS.saying(
                "a running task cannot receive files. To start a new task with these files, send the \
                 message without `taskId`",
            ));
        }
        answers if answers.is_empty() => {
            if let Some(user) = client.party.end_user() {
                core.conversations.take_rate(user)?;
            }

            Box::pin(
                core.tasks
                    .replies
                    .send_message(client.requester(), task.id, call.text()),
            )
            .await?;
        }
        answers => {
            start.answered = client
                .answer(task.id, answers, Some((A2A, &call.options)))
                .await?
        }
    }

    Ok((start, view(client, &task, call.history_length).await?))
}

/// Responds to a blocking call. It sends spaces to keep the connection alive until the task ends or
/// waits for input, and then sends the JSON.
fn blocking(client: Arc<Client>, request_id: Json, start: Start, mut view: TaskView) -> Response {
    let topic = task_stream_topic(start.task);
    let interruption_body = Error::interrupted().response(&request_id).encode();
    let environment = client.app.core.environment.clone();
    let reader = Following::new(client.clone(), start, Silent);
    let reply = stream::once(async move {
        let output = reader.output(std::future::pending()).await.ok()?;
        view.updated_at = environment.now();
        Some((sent(&request_id, &view.show(&output)).into(), true))
    });

    let mut response = following::respond(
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
async fn list(client: &Client, call: &ListCall) -> Result<Object, Refusal> {
    let conversation = call
        .context
        .as_ref()
        .map(|name| client.conversation(name, "contextId"))
        .transpose()?;
    let filter = TaskFilter {
        // A conversation id already implies the client, and the query is faster with that id alone.
        client: conversation.is_none().then_some(client.owner.client),
        external_client: client.owner.external_client.clone(),
        status: call.state.and_then(State::status),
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
        .partition(|task| client.requester().lists(task) && call.matches(task));

    let mut next = page.next.map(TaskId::from_bytes);
    let mut task_objects = Vec::new();
    let mut total_bytes = 0;
    for task in matching {
        // The output is loaded only if the response needs it.
        let needs_output = call.with_artifacts || task.server_parts() != 0;
        let task_object =
            match Ending::of(task) {
                Some(ending) if !needs_output => view(client, task, call.history_length)
                    .await?
                    .show(&Output::Ended(
                        Vec::new(),
                        client.requester().shown_ending(ending),
                    )),
                _ => show(client, task, call.history_length).await?,
            };

        total_bytes += task_object.bytes();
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
