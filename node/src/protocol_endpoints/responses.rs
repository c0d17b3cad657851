//! The protocol endpoint for OpenAI's Responses API. Closing the connection cancels the task,
//! unless the client has requested a background response.
//!
//! Each response comes from a Muster task. A task outside any conversation is called *standalone*.
//!
//! The request's `model` field names the target.
//!
//! One task can produce several responses. When the task calls one of the client's tools, the task
//! pauses and the current response ends. The client then sends the tool's result, which continues
//! the task in a new response. A `ResponseId` therefore consists of a task id and a response
//! number.

use std::sync::Arc;

use axum::Extension;
use axum::response::Response;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::conversations::request::{TurnBusyPolicy, TurnRequest};
use muster_protocol::limit;
use muster_protocol::protocol_endpoints::follower::TaskOutput;
use muster_protocol::protocol_endpoints::history::Turn;
use muster_protocol::protocol_endpoints::object::Object;
use muster_protocol::protocol_endpoints::responses::continuation::ResponseContinuation;
use muster_protocol::protocol_endpoints::responses::encoder::{ResponseEncoder, error_body_for};
use muster_protocol::protocol_endpoints::responses::head::ResponseHead;
use muster_protocol::protocol_endpoints::responses::ids::ResponseId;
use muster_protocol::protocol_endpoints::responses::references::ReferenceResolver;
use muster_protocol::protocol_endpoints::responses::request::{
    ResponsesRequest, compaction_not_supported, previous_response_not_found,
};
use muster_protocol::protocol_endpoints::responses::{RESPONSES, supports_retraction};
use muster_protocol::protocol_endpoints::target::TaskTarget;
use muster_protocol::tasks::record::Task;
use serde::Deserialize;

use super::client::{EndpointClient, ResponseStart, is_too_late};
use super::files::BodyWithFiles;
use super::json_response;
use super::openai::{error_response, failed_task_response, forbid_retry, load_usage};
use super::task_stream::TaskStreamReader;
use crate::http::api_response::ApiRejection;
use crate::http::connection_info::ClientDisconnected;
use crate::rest::common::extract::{Id, Params};

#[derive(Deserialize)]
pub struct RetrieveParams {
    stream: Option<bool>,
    starting_after: Option<u64>,
}

pub async fn create(
    client: EndpointClient,
    Extension(ClientDisconnected(hung_up)): Extension<ClientDisconnected>,
    body: BodyWithFiles,
) -> Result<Response, ApiRejection> {
    let body = Box::pin(client.read_with_files(body)).await?;
    let permit = client.store_permit(Some(body.len())).await?;
    let mut request = ResponsesRequest::parse(
        &Box::pin(client.resolve_references(client.parse_body(&body)?)).await?,
    )?;
    Box::pin(client.describe_files(&mut request)).await?;

    let repeatable = client.repeatable_request(&body);
    let response_id = match Box::pin(client.take_over_task(repeatable)).await? {
        Some(task) => ResponseId::first(task),
        None => Box::pin(create_or_continue_task(&client, &request)).await?,
    };
    let task = client.get_task(response_id.task_id).await?;
    let head = load_head(&client, &task, response_id).await?;

    if request.is_streamed {
        let encoder = ResponseEncoder::new(
            head,
            None,
            client.supports_retraction(request.is_background),
        );
        let mut reader = TaskStreamReader::new(client, from_first_chunk(response_id), encoder);
        if !request.is_background {
            reader = reader.cancel_on_drop();
        }
        return Ok(reader.respond());
    }

    if request.is_background {
        let output = client.load_start(&task).await?.output;
        return Ok(json_response(
            200,
            response_object(&client, head, response_id, &output)
                .await?
                .encode(),
        ));
    }

    // The wait can be long, so the store permit and the request's memory are released first.
    drop((permit, body, request));
    let client = Arc::new(client);
    let wait_for_response = async {
        let reader = TaskStreamReader::new(
            client.clone(),
            from_first_chunk(response_id),
            ResponseEncoder::silent(head.clone()),
        );
        let has_created_task = response_id == ResponseId::first(response_id.task_id);
        let output = reader
            .abandon_on_drop(repeatable, has_created_task)
            .wait_for_output(hung_up.cancelled())
            .await?;
        response_object(&client, head, response_id, &output).await
    };

    Ok(match Box::pin(wait_for_response).await {
        Ok(response) => match error_body_for(&response) {
            None => json_response(200, response.encode()),
            Some(error) => {
                Box::pin(failed_task_response(&client, response_id.task_id, error)).await
            }
        },
        Err(refusal) => forbid_retry(error_response(&refusal)),
    })
}

pub async fn retrieve(
    client: EndpointClient,
    Id(id): Id<String>,
    Params(RetrieveParams {
        stream,
        starting_after,
    }): Params<RetrieveParams>,
) -> Result<Response, ApiRejection> {
    let LoadedResponse {
        id,
        task,
        head,
        output,
    } = Box::pin(load_response(&client, &id)).await?;

    if stream != Some(true) {
        return Ok(json_response(
            200,
            response_object(&client, head, id, &output).await?.encode(),
        ));
    }

    client.admit_stream()?;
    // After a restore or a lossy failover, the client's sequence number may refer to lost output.
    let streams = &client.app.core.streams;
    if starting_after.is_some() && Box::pin(streams.may_have_reused_seqs(task.id)).await? {
        return Err(Refusal::new(ErrorCode::StreamRestored).into());
    }

    // Streaming needs the task's original chunks, so it is impossible once those have expired. A
    // conversation turn still has its output then, but only in merged form. Events built from the
    // merged output would not have the sequence numbers that the client saw earlier.
    if client.has_expired_chunks(&task) {
        let message = "cannot be true, because this response's stream has expired. Retrieve the response \
                       without streaming";
        return Err(Refusal::invalid(message).for_field("stream").into());
    }

    let encoder = ResponseEncoder::new(head, starting_after, client.supports_retraction(true));
    Ok(TaskStreamReader::new(client, from_first_chunk(id), encoder).respond())
}

/// Cancels the task that produced this response. If the task has already moved on to a later
/// response, it is not cancelled.
pub async fn cancel(
    client: EndpointClient,
    Id(text): Id<String>,
) -> Result<Response, ApiRejection> {
    let mut found = Box::pin(load_response(&client, &text)).await?;
    if found.head.is_current_in(&found.task, found.output.parts()) {
        client.cancel_if_open(&found.task).await?;
        found = Box::pin(load_response(&client, &text)).await?;
    }

    Ok(json_response(
        200,
        response_object(&client, found.head, found.id, &found.output)
            .await?
            .encode(),
    ))
}

pub async fn compact(_: EndpointClient) -> Result<Response, ApiRejection> {
    Err(compaction_not_supported().into())
}

impl EndpointClient {
    /// Returns whether the caller is an app's backend, rather than an end user.
    fn is_trusted(&self) -> bool {
        self.party.end_user().is_none()
    }

    /// Returns whether the client's SDK can replace text that it has already received. When a task
    /// is retried, the text of the failed attempt becomes invalid, and the client has to replace
    /// it.
    fn supports_retraction(&self, is_resumable: bool) -> bool {
        let header = |name| {
            self.headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default()
        };
        supports_retraction(
            header("user-agent"),
            header("x-stainless-helper-method"),
            is_resumable,
        )
    }

    fn has_expired_chunks(&self, task: &Task) -> bool {
        let retention_ms = i64::try_from(self.app.config.stream.retention_ms).unwrap_or(i64::MAX);
        task.ended_at
            .is_some_and(|at| self.app.core.environment.now().ms_since(at) >= retention_ms)
    }

    /// Reads a task. Fails if the task's output has expired, because the response would otherwise
    /// look empty. This never happens to a conversation turn, which keeps its output after its
    /// chunks have expired.
    async fn task_with_output(&self, id: TaskId) -> Result<Task, Refusal> {
        let task = self.get_task(id).await?;
        if task.conversation_if_turn().is_none() && self.has_expired_chunks(&task) {
            return Err(Refusal::with_message(
                ErrorCode::NotFound,
                "the response has expired. Create a new response",
            ));
        }
        Ok(task)
    }

    /// Replaces each `item_reference` in a request's body with the item that it refers to.
    /// Together, the inserted items must not exceed the size limit of a request body.
    async fn resolve_references(&self, body: Object) -> Result<Object, Refusal> {
        let Some(mut references) = ReferenceResolver::find(&body)? else {
            return Ok(body);
        };

        while let Some((id, not_found)) = references.next_task() {
            let task = match self.task_with_output(id).await {
                Err(refusal) if refusal.code == ErrorCode::NotFound => return Err(not_found),
                task => task?,
            };
            let output = self.load_start(&task).await?.output;
            references.resolve(&task, &output)?;
            let limit = limit!(self.app.config.limits, http_body_bytes_max);
            if references.added_bytes > limit.value {
                return Err(limit.refusal(ErrorCode::PayloadTooLarge));
            }
        }

        Ok(body.with("input", &references.into_input()))
    }

    async fn cancel_if_open(&self, task: &Task) -> Result<(), Refusal> {
        match self.cancel(task.id).await {
            Err(refusal) if !is_too_late(&refusal) => Err(refusal),
            _ => Ok(()),
        }
    }

    /// Adds the media type and name to each part that refers to a stored file. Files that are
    /// missing or over the limit are skipped here, and rejected when the task is created.
    async fn describe_files(&self, request: &mut ResponsesRequest) -> Result<(), Refusal> {
        for (id, part) in request
            .stored_file_parts()
            .into_iter()
            .take(self.app.config.limits.files_per_task_max)
        {
            let file = match self
                .app
                .core
                .tasks
                .files
                .load_readable(self.requester(), id, None)
                .await
            {
                Err(refusal) if refusal.code == ErrorCode::NotFound => continue,
                file => file?,
            };

            part.set("media_type", &file.media_type);
            if part.get("name").is_none() && !file.name.is_empty() {
                part.set("name", &file.name);
            }
        }

        Ok(())
    }

    /// Creates the first turn of a new conversation with a generated name.
    async fn start_conversation(
        &self,
        target: &TaskTarget,
        turn: TurnRequest,
    ) -> Result<ResponseStart, Refusal> {
        let environment = &self.app.core.environment;
        let name = format!(
            "responses-{}",
            ConversationId::new(environment.now(), environment.id_entropy())
        );
        Ok(Box::pin(self.send_turn(target, &name, turn)).await?.0)
    }
}

struct LoadedResponse {
    id: ResponseId,
    task: Task,
    head: ResponseHead,
    output: TaskOutput,
}

async fn load_response(client: &EndpointClient, id: &str) -> Result<LoadedResponse, Refusal> {
    let id = ResponseId::parse(id).ok_or(ErrorCode::NotFound)?;
    let task = client.task_with_output(id.task_id).await?;
    let head = load_head(client, &task, id).await?;
    let output = client.load_start(&task).await?.output;
    if head.exists_in(output.parts()) {
        Ok(LoadedResponse {
            id,
            task,
            head,
            output,
        })
    } else {
        Err(ErrorCode::NotFound.into())
    }
}

async fn load_head(
    client: &EndpointClient,
    task: &Task,
    id: ResponseId,
) -> Result<ResponseHead, Refusal> {
    let task = client.app.core.tasks.queries.get(task.id).await?;
    Ok(ResponseHead::for_task(
        &client.requester().visible_task(task),
        id.number,
    ))
}

fn from_first_chunk(id: ResponseId) -> ResponseStart {
    ResponseStart {
        task_id: id.task_id,
        output: TaskOutput::default(),
        answered_question_ids: Vec::new(),
    }
}

async fn response_object(
    client: &EndpointClient,
    head: ResponseHead,
    id: ResponseId,
    output: &TaskOutput,
) -> Result<Object, Refusal> {
    let mut encoder = ResponseEncoder::silent(head);
    Box::pin(load_usage(client, id.task_id, output, &mut encoder)).await?;
    Ok(encoder.into_response(output))
}

/// Creates or answers the request's task.
async fn create_or_continue_task(
    client: &EndpointClient,
    request: &ResponsesRequest,
) -> Result<ResponseId, Refusal> {
    let target = client.parse_target(&request.model)?;
    if request.is_streamed || !request.is_background {
        client.admit_stream()?;
    }

    if let Some(previous) = request.previous_response_id {
        let task = client.task_with_output(previous.task_id).await;
        let task = task.map_err(|refusal| {
            if refusal.code == ErrorCode::NotFound {
                previous_response_not_found()
            } else {
                refusal
            }
        })?;
        return Box::pin(handle_new_items(client, &target, request, task)).await;
    }

    let Some(name) = &request.conversation else {
        return Box::pin(handle_full_history(client, &target, request)).await;
    };

    match client
        .app
        .core
        .conversations
        .current_turn(client.conversation_id(name, "conversation")?)
        .await?
    {
        Some(turn) => {
            Box::pin(handle_new_items(
                client,
                &target,
                request,
                client.get_task(turn).await?,
            ))
            .await
        }
        None => {
            let turn = request.first_turn(client.is_trusted())?;
            Ok(ResponseId::first(
                Box::pin(client.send_turn(&target, name, turn))
                    .await?
                    .0
                    .task_id,
            ))
        }
    }
}

/// Handles a request that contains its whole history.
async fn handle_full_history(
    client: &EndpointClient,
    target: &TaskTarget,
    request: &ResponsesRequest,
) -> Result<ResponseId, Refusal> {
    let mut abandoned_task = None;
    if let Some(id) = request.answered_task_id() {
        let answered = async {
            let task = client.task_with_output(id).await?;
            let output = client.load_start(&task).await?.output;
            let task_with_input = client.app.core.tasks.queries.get(id).await?;
            let Some(continuation) = request
                .continue_with_history(&task_with_input, output.parts())
                .transpose()?
            else {
                let is_waiting = task.open_questions().next().is_some();
                abandoned_task = is_waiting.then(|| task.clone());
                return Ok(None);
            };

            client
                .answer(
                    id,
                    continuation.answers,
                    Some((RESPONSES, &request.options)),
                )
                .await?;
            Ok::<_, Refusal>(continuation.next_response)
        };

        match Box::pin(answered).await {
            Ok(Some(response)) => return Ok(response),
            Err(refusal) if !is_too_late(&refusal) && refusal.code != ErrorCode::NotFound => {
                return Err(refusal);
            }
            // The old task cannot be continued, so create a new task below from the request's
            // history. `first_turn` checks that this client may send a history.
            _ => {}
        }
    }

    let turn = request.first_turn(client.is_trusted())?;
    if let Some(task) = request.answered_task_id() {
        Box::pin(client.check_may_restart(task, "input")).await?;
    }

    if let Some(task) = abandoned_task {
        client.cancel_if_open(&task).await?;
    } else if let Some(task) = request.interrupted_task_id() {
        Box::pin(client.cancel_if_waiting(task)).await?;
    } else if let Some(reply) = request.text_reply() {
        Box::pin(client.check_text_reply(target, &reply, "input")).await?;
    }

    let start = match request.begins_conversation() {
        true => client.start_conversation(target, turn).await?,
        false => Box::pin(client.send_standalone(target, turn)).await?,
    };
    Ok(ResponseId::first(start.task_id))
}

/// Handles a request that contains only the items that are new since `task`.
async fn handle_new_items(
    client: &EndpointClient,
    target: &TaskTarget,
    request: &ResponsesRequest,
    task: Task,
) -> Result<ResponseId, Refusal> {
    let is_trusted = client.is_trusted();
    // From the task's output, only the questions and answers are needed here. They are called
    // "server parts", because the server writes them rather than the worker. So if the task has no
    // server parts, the output is not loaded.
    let output = if task.server_part_count() > 0 {
        client.load_start(&task).await?.output
    } else {
        TaskOutput::default()
    };

    let ResponseContinuation {
        answers,
        next_response: response,
        is_missed_reply,
    } = request.continue_from(&task, output.parts())?;
    if let Some(response) = response {
        let options = request.options_for_answers(
            is_trusted,
            &client.app.core.tasks.queries.get(task.id).await?,
        );
        client
            .answer(task.id, answers, Some((RESPONSES, &options)))
            .await?;
        return Ok(response);
    }

    let name = conversation_name(client, &task).await?;
    if is_missed_reply {
        Box::pin(client.check_may_restart(task.id, "input")).await?;
    }

    // The request starts a new turn, but it can also carry tool results for the old task. Those
    // results are stored so that they appear in the history. The new turn then interrupts the old
    // task.
    let has_answered =
        !task.status.is_final() && !client.answer(task.id, answers, None).await?.is_empty();
    let Some(name) = name else {
        let turn = request.later_turn(
            is_trusted,
            Some(Box::pin(standalone_task_as_turn(client, task)).await?),
        );
        return Ok(ResponseId::first(
            client.start_conversation(target, turn).await?.task_id,
        ));
    };

    let mut turn = request.later_turn(is_trusted, None);
    turn.previous_task_id = request
        .previous_response_id
        .map(|previous| Some(previous.task_id));
    turn.if_busy = has_answered.then_some(TurnBusyPolicy::Interrupt);
    Ok(ResponseId::first(
        Box::pin(client.send_turn(target, &name, turn))
            .await?
            .0
            .task_id,
    ))
}

/// Returns the name of a task's conversation, if it has one.
async fn conversation_name(
    client: &EndpointClient,
    task: &Task,
) -> Result<Option<String>, Refusal> {
    let Some(id) = task.conversation_if_turn() else {
        return Ok(None);
    };

    let name = client.app.core.conversations.get(id).await?.name;
    // Conversation names are unique only per end user, and an app's backend can read the tasks of
    // all its end users. So when this caller uses `name`, it might reach a different conversation
    // than the one that the task belongs to. Reject the request in that case.
    if client.owner.conversation_id(&name)? != id {
        let message = "this response belongs to another agent or another end user. Use the same agent key and \
         `external_client` as in the original request";
        return Err(Refusal::invalid(message).for_field("previous_response_id"));
    }

    Ok(Some(name))
}

/// Converts a standalone task into a turn, so that a new conversation can use it as history. If the
/// task is still waiting for answers, it is cancelled first, just as a new message in a
/// conversation cancels a turn that is waiting.
async fn standalone_task_as_turn(client: &EndpointClient, mut task: Task) -> Result<Turn, Refusal> {
    if task.open_questions().next().is_some() {
        client.cancel_if_open(&task).await?;
        task = client.get_task(task.id).await?;
    }

    if !task.status.is_final() {
        return Err(Refusal::field(
            ErrorCode::ConversationBusy,
            "previous_response_id",
            "this id refers to a response that is still in progress. Wait for that response to finish, then retry",
        ));
    }

    let parts = client.load_start(&task).await?.output.parts().to_vec();
    // `client.requester()` would hide the system messages that the app's backend added, because end
    // users must not see them. This history goes only to the worker, which needs those messages. So
    // use `party.requester()`, which keeps them.
    let task = client
        .party
        .requester()
        .visible_task(client.app.core.tasks.queries.get(task.id).await?);

    Ok(Turn {
        parts,
        ..Turn::from_task(&task)
    })
}
