//! The protocol endpoint for OpenAI's Responses API. Closing the connection cancels the task,
//! unless the client has requested a background response.

use std::sync::Arc;

use axum::Extension;
use axum::response::Response;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::conversations::request::{IfBusy, TurnRequest};
use muster_protocol::doors::follower::Output;
use muster_protocol::doors::history::Turn;
use muster_protocol::doors::object::Object;
use muster_protocol::doors::responses::continuation::Continuation;
use muster_protocol::doors::responses::encoder::{ResponseEncoder, error_of};
use muster_protocol::doors::responses::head::Head;
use muster_protocol::doors::responses::ids::ResponseId;
use muster_protocol::doors::responses::references::References;
use muster_protocol::doors::responses::request::{Request, no_compaction, no_such_previous};
use muster_protocol::doors::responses::{RESPONSES, takes_text_back};
use muster_protocol::doors::target::Target;
use muster_protocol::limit;
use muster_protocol::tasks::record::Task;
use serde::Deserialize;

use super::client::{Client, Start, is_too_late};
use super::files::BodyWithFiles;
use super::following::Following;
use super::json_response;
use super::openai::{failed, load_usage, not_to_repeat, refused};
use crate::http::answer::Refused;
use crate::http::peer::HungUp;
use crate::rest::common::extract::{Id, Params};

#[derive(Deserialize)]
pub struct RetrieveParams {
    stream: Option<bool>,
    starting_after: Option<u64>,
}

pub async fn create(
    client: Client,
    Extension(HungUp(hung_up)): Extension<HungUp>,
    body: BodyWithFiles,
) -> Result<Response, Refused> {
    let body = Box::pin(client.read_with_files(body)).await?;
    let permit = client.store_permit(Some(body.len())).await?;
    let mut request =
        Request::read(&Box::pin(client.resolve_references(client.read(&body)?)).await?)?;
    Box::pin(client.describe_files(&mut request)).await?;

    let response_id = Box::pin(enter(&client, &request)).await?;
    let task = client.task(response_id.task).await?;
    let head = head_of(&client, &task, response_id).await?;

    if request.is_streamed {
        let encoder =
            ResponseEncoder::new(head, None, client.takes_text_back(request.is_background));
        let mut reader = Following::new(client, from_first_chunk(response_id), encoder);
        if !request.is_background {
            reader = reader.cancelling();
        }
        return Ok(reader.respond());
    }

    if request.is_background {
        let output = client.start(&task).await?.output;
        return Ok(json_response(
            200,
            whole(&client, head, response_id, &output).await?.encode(),
        ));
    }

    // The wait can be long, so the store permit and the request's memory are released first.
    drop((permit, body, request));
    let client = Arc::new(client);
    let wait_for_response = async {
        let reader = Following::new(
            client.clone(),
            from_first_chunk(response_id),
            ResponseEncoder::silent(head.clone()),
        );
        let output = reader.cancelling().wait(hung_up.cancelled()).await?;
        whole(&client, head, response_id, &output).await
    };

    Ok(match Box::pin(wait_for_response).await {
        Ok(response) => match error_of(&response) {
            None => json_response(200, response.encode()),
            Some(error) => Box::pin(failed(&client, response_id.task, error)).await,
        },
        Err(refusal) => not_to_repeat(refused(&refusal)),
    })
}

pub async fn retrieve(
    client: Client,
    Id(id): Id<String>,
    Params(RetrieveParams {
        stream,
        starting_after,
    }): Params<RetrieveParams>,
) -> Result<Response, Refused> {
    let Found {
        id,
        task,
        head,
        output,
    } = Box::pin(find(&client, &id)).await?;

    if stream != Some(true) {
        return Ok(json_response(
            200,
            whole(&client, head, id, &output).await?.encode(),
        ));
    }

    client.admit_stream()?;
    if starting_after.is_some() && task.stream_generation() != 0 {
        return Err(Refusal::new(ErrorCode::StreamRestored).into());
    }

    // The stored turn still has the output, but encoding it would produce different events under
    // the sequence numbers that the client already has.
    if client.has_expired_chunks(&task) {
        let message = "cannot be true, because this response's stream has expired. Retrieve the response \
                       without streaming";
        return Err(Refusal::invalid(message).named("stream").into());
    }

    let encoder = ResponseEncoder::new(head, starting_after, client.takes_text_back(true));
    Ok(Following::new(client, from_first_chunk(id), encoder).respond())
}

/// Cancels the task, unless the task has moved on to a later response.
pub async fn cancel(client: Client, Id(text): Id<String>) -> Result<Response, Refused> {
    let mut found = Box::pin(find(&client, &text)).await?;
    if found.head.is_current_in(&found.task, found.output.parts()) {
        client.cancel_if_open(&found.task).await?;
        found = Box::pin(find(&client, &text)).await?;
    }

    Ok(json_response(
        200,
        whole(&client, found.head, found.id, &found.output)
            .await?
            .encode(),
    ))
}

pub async fn compact(_: Client) -> Result<Response, Refused> {
    Err(no_compaction().into())
}

impl Client {
    fn is_trusted(&self) -> bool {
        self.party.end_user().is_none()
    }

    fn takes_text_back(&self, is_resumable: bool) -> bool {
        let header = |name| {
            self.headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default()
        };
        takes_text_back(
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

    /// Reads a task, and fails if its output has expired. Only a conversation turn keeps its output
    /// after its chunks expire. The response of any other task would appear to be empty.
    async fn task_with_output(&self, id: TaskId) -> Result<Task, Refusal> {
        let task = self.task(id).await?;
        if task.turn_of().is_none() && self.has_expired_chunks(&task) {
            return Err(Refusal::saying(
                ErrorCode::NotFound,
                "the response has expired. Create a new response",
            ));
        }
        Ok(task)
    }

    /// Replaces each `item_reference` in a request's body. The added items are subject to the limit
    /// on the size of a request.
    async fn resolve_references(&self, body: Object) -> Result<Object, Refusal> {
        let Some(mut references) = References::find(&body)? else {
            return Ok(body);
        };

        while let Some((id, not_found)) = references.next_task() {
            let task = match self.task_with_output(id).await {
                Err(refusal) if refusal.code == ErrorCode::NotFound => return Err(not_found),
                task => task?,
            };
            let output = self.start(&task).await?.output;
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
    async fn describe_files(&self, request: &mut Request) -> Result<(), Refusal> {
        for (id, part) in request
            .named_files()
            .into_iter()
            .take(self.app.config.limits.files_per_task_max)
        {
            let file = match self
                .app
                .core
                .tasks
                .files
                .readable(self.requester(), id, None)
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
    async fn send_first(&self, target: &Target, turn: TurnRequest) -> Result<Start, Refusal> {
        let environment = &self.app.core.environment;
        let name = format!(
            "responses-{}",
            ConversationId::new(environment.now(), environment.id_entropy())
        );
        Ok(Box::pin(self.send(target, &name, turn)).await?.0)
    }
}

struct Found {
    id: ResponseId,
    task: Task,
    head: Head,
    output: Output,
}

async fn find(client: &Client, id: &str) -> Result<Found, Refusal> {
    let id = ResponseId::read(id).ok_or(ErrorCode::NotFound)?;
    let task = client.task_with_output(id.task).await?;
    let head = head_of(client, &task, id).await?;
    let output = client.start(&task).await?.output;
    if head.exists_in(output.parts()) {
        Ok(Found {
            id,
            task,
            head,
            output,
        })
    } else {
        Err(ErrorCode::NotFound.into())
    }
}

async fn head_of(client: &Client, task: &Task, id: ResponseId) -> Result<Head, Refusal> {
    let task = client.app.core.tasks.queries.get(task.id).await?;
    Ok(Head::of(&client.requester().shown_task(task), id.number))
}

fn from_first_chunk(id: ResponseId) -> Start {
    Start {
        task: id.task,
        output: Output::default(),
        answered: Vec::new(),
    }
}

async fn whole(
    client: &Client,
    head: Head,
    id: ResponseId,
    output: &Output,
) -> Result<Object, Refusal> {
    let mut encoder = ResponseEncoder::silent(head);
    Box::pin(load_usage(client, id.task, output, &mut encoder)).await?;
    Ok(encoder.whole(output))
}

/// Creates or answers the request's task.
async fn enter(client: &Client, request: &Request) -> Result<ResponseId, Refusal> {
    let target = client.target(&request.model)?;
    if request.is_streamed || !request.is_background {
        client.admit_stream()?;
    }

    if let Some(previous) = request.previous {
        let task = client.task_with_output(previous.task).await;
        let task = task.map_err(|refusal| {
            if refusal.code == ErrorCode::NotFound {
                no_such_previous()
            } else {
                refusal
            }
        })?;
        return Box::pin(follow(client, &target, request, task)).await;
    }

    let Some(name) = &request.conversation else {
        return Box::pin(with_history(client, &target, request)).await;
    };

    match client
        .app
        .core
        .conversations
        .current_turn(client.conversation(name, "conversation")?)
        .await?
    {
        Some(turn) => Box::pin(follow(client, &target, request, client.task(turn).await?)).await,
        None => {
            let turn = request.first_turn(client.is_trusted())?;
            Ok(ResponseId::first(
                Box::pin(client.send(&target, name, turn)).await?.0.task,
            ))
        }
    }
}

/// Handles a request that contains its whole history.
async fn with_history(
    client: &Client,
    target: &Target,
    request: &Request,
) -> Result<ResponseId, Refusal> {
    let mut abandoned_task = None;
    if let Some(id) = request.answered_task() {
        let answered = async {
            let task = client.task_with_output(id).await?;
            let output = client.start(&task).await?.output;
            let task_with_input = client.app.core.tasks.queries.get(id).await?;
            let Some(continuation) = request
                .with_history(&task_with_input, output.parts())
                .transpose()?
            else {
                let is_waiting = task.questions().next().is_some();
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
            Ok::<_, Refusal>(continuation.response)
        };

        match Box::pin(answered).await {
            Ok(Some(response)) => return Ok(response),
            Err(refusal) if !is_too_late(&refusal) && refusal.code != ErrorCode::NotFound => {
                return Err(refusal);
            }
            // A new task continues from the request's history. `first_turn` checks that this client
            // may send such a history.
            _ => {}
        }
    }

    let turn = request.first_turn(client.is_trusted())?;
    if let Some(task) = abandoned_task {
        client.cancel_if_open(&task).await?;
    }

    let start = match request.begins_conversation() {
        true => client.send_first(target, turn).await?,
        false => Box::pin(client.send_alone(target, turn)).await?,
    };
    Ok(ResponseId::first(start.task))
}

/// Handles a request that contains only the items that are new since `task`.
async fn follow(
    client: &Client,
    target: &Target,
    request: &Request,
    task: Task,
) -> Result<ResponseId, Refusal> {
    let is_trusted = client.is_trusted();
    let output = if task.server_parts() > 0 {
        client.start(&task).await?.output
    } else {
        Output::default()
    };

    let Continuation { answers, response } = request.after(&task, output.parts())?;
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

    let name = name_of(client, &task).await?;

    // Any tool results are stored for the history, and the new message then interrupts the task.
    let has_answered =
        !task.status.is_final() && !client.answer(task.id, answers, None).await?.is_empty();
    let Some(name) = name else {
        let turn = request.later_turn(is_trusted, Some(Box::pin(ended_turn(client, task)).await?));
        return Ok(ResponseId::first(
            client.send_first(target, turn).await?.task,
        ));
    };

    let mut turn = request.later_turn(is_trusted, None);
    turn.previous_task_id = request.previous.map(|previous| Some(previous.task));
    turn.if_busy = has_answered.then_some(IfBusy::Interrupt);
    Ok(ResponseId::first(
        Box::pin(client.send(target, &name, turn)).await?.0.task,
    ))
}

/// Returns the name of a task's conversation, if it has one.
async fn name_of(client: &Client, task: &Task) -> Result<Option<String>, Refusal> {
    let Some(id) = task.turn_of() else {
        return Ok(None);
    };

    let name = client.app.core.conversations.get(id).await?.name;
    // A backend can read the tasks of its end users. Without this check, the name would refer to a
    // different conversation, which belongs to the backend itself.
    if client.owner.conversation(&name)? != id {
        let message = "this response belongs to another agent or another end user. Use the same agent key and \
         `external_client` as in the original request";
        return Err(Refusal::invalid(message).named("previous_response_id"));
    }

    Ok(Some(name))
}

/// Converts a task outside a conversation into the history for a new conversation. If the task is
/// waiting for answers, it is cancelled, just as a turn would be.
async fn ended_turn(client: &Client, mut task: Task) -> Result<Turn, Refusal> {
    if task.questions().next().is_some() {
        client.cancel_if_open(&task).await?;
        task = client.task(task.id).await?;
    }

    if !task.status.is_final() {
        return Err(Refusal::field(
            ErrorCode::ConversationBusy,
            "previous_response_id",
            "this id refers to a response that is still in progress. Wait for that response to finish, then retry",
        ));
    }

    let parts = client.start(&task).await?.output.parts().to_vec();
    // The history goes to the worker and not to a web page, so a backend's system messages are
    // retained.
    let task = client
        .party
        .requester()
        .shown_task(client.app.core.tasks.queries.get(task.id).await?);

    Ok(Turn {
        parts,
        ..Turn::of(&task)
    })
}
