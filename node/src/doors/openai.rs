//! The protocol endpoint for OpenAI's Chat Completions API. Its clients can neither resume nor stop
//! a completion, so closing the connection cancels the task.

use std::sync::Arc;

use axum::Extension;
use axum::response::Response;
use http::HeaderValue;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::doors::follower::{Encoder, Output, Silent};
use muster_protocol::doors::object::Object;
use muster_protocol::doors::openai::encoder::CompletionEncoder;
use muster_protocol::doors::openai::request::Request;
use muster_protocol::doors::openai::{self, OPENAI};
use muster_protocol::doors::target::Target;
use muster_protocol::tasks::record::{Ending, TaskStatus};

use super::client::{Client, Start, is_too_late};
use super::files::BodyWithFiles;
use super::following::Following;
use super::{json_response, with_advice};
use crate::http::answer::Refused;
use crate::http::peer::HungUp;
use crate::rest::common::extract::Id;

pub fn refused(refusal: &Refusal) -> Response {
    let (status, body) = openai::refused(refusal);
    with_advice(json_response(status, body.encode()), refusal)
}

pub async fn models(client: Client) -> Result<Response, Refused> {
    let targets = client
        .app
        .core
        .conversations
        .targets(client.party.sender()?)
        .await?;
    Ok(json_response(200, openai::models(&targets).encode()))
}

pub async fn model(client: Client, Id(target): Id<String>) -> Result<Response, Refused> {
    client
        .app
        .core
        .conversations
        .require_target(client.party.sender()?, &Target::of(&target))
        .await?;
    Ok(json_response(200, openai::model(&target).encode()))
}

pub async fn complete(
    client: Client,
    Extension(HungUp(hung_up)): Extension<HungUp>,
    body: BodyWithFiles,
) -> Result<Response, Refused> {
    let body = Box::pin(client.read_with_files(body)).await?;
    let permit = client.store_permit(Some(body.len())).await?;
    let request = Request::read(&client.read(&body)?)?;
    let (start, after_seq) = Box::pin(enter(&client, &request)).await?;
    let mut encoder = CompletionEncoder::new(
        &request,
        start.task,
        after_seq,
        client.app.core.environment.now(),
    );

    if request.is_streamed {
        return Ok(Following::new(client, start, encoder)
            .cancelling()
            .respond());
    }

    // The wait can be long, so the store permit and the request's memory are released first.
    drop((permit, body, request));
    let client = Arc::new(client);
    let task_id = start.task;
    let wait_for_output = async {
        let output = Following::new(client.clone(), start, Silent)
            .cancelling()
            .wait(hung_up.cancelled())
            .await?;
        load_usage(&client, task_id, &output, &mut encoder).await?;
        Ok::<_, Refusal>(output)
    };

    let output = Box::pin(wait_for_output).await;
    Ok(match output.map(|output| encoder.whole(output)) {
        Ok(Ok(completion)) => json_response(200, completion.encode()),
        Ok(Err(error)) => Box::pin(failed(&client, task_id, error)).await,
        Err(refusal) => not_to_repeat(refused(&refusal)),
    })
}

/// Gives an encoder the usage of a task, if the task has ended and the encoder needs it.
pub async fn load_usage(
    client: &Client,
    task: TaskId,
    output: &Output,
    encoder: &mut impl Encoder,
) -> Result<(), Refusal> {
    if output.ending().is_some() && encoder.needs_usage(output.parts()) {
        let ended = client.task(task).await?;
        let usage = Box::pin(client.app.core.usage.of_task(&ended)).await?;
        encoder.set_usage(&ended, &usage.tree);
    }
    Ok(())
}

/// Builds the response for a task that did not complete. The status is 400 if a model provider
/// rejected the request, and otherwise 500 with `error` as the body.
///
/// The task is read again, because the error that an end user may see lacks the provider's status.
pub async fn failed(client: &Client, task: TaskId, error: Object) -> Response {
    let ending = client
        .app
        .core
        .tasks
        .queries
        .get_without_input(task)
        .await
        .ok()
        .and_then(|task| Ending::of(&task));
    not_to_repeat(match ending.filter(openai::is_rejection) {
        Some(ending) => json_response(
            400,
            openai::rejection(&client.requester().shown_ending(ending)).encode(),
        ),
        None => json_response(500, error.encode()),
    })
}

/// Tells clients and load balancers not to retry, because a retry would create another task.
pub fn not_to_repeat(mut response: Response) -> Response {
    response
        .headers_mut()
        .insert("x-should-retry", HeaderValue::from_static("false"));
    response.extensions_mut().insert(crate::hosted::MayHaveRun);
    response
}

/// Finds or creates the request's task. Also returns the sequence number up to which earlier
/// completions have delivered the output.
async fn enter(client: &Client, request: &Request) -> Result<(Start, u64), Refusal> {
    let target = client.target(&request.model)?;
    let is_trusted = client.party.end_user().is_none();
    client.admit_stream()?;
    if let Some(task) = request.continued() {
        match answer(client, request, task).await {
            // The request contains the whole history, so a new task can continue from it.
            Err(refusal)
                if is_trusted && (is_too_late(&refusal) || refusal.code == ErrorCode::NotFound) => {
            }
            answered => return answered,
        }
    }

    let start = client
        .send_alone(&target, request.task(is_trusted)?)
        .await?;
    Ok((start, 0))
}

async fn answer(client: &Client, request: &Request, id: TaskId) -> Result<(Start, u64), Refusal> {
    let task = client.task(id).await?;
    let start = client.start(&task).await?;
    let (answers, after_seq) = request.answers(id, start.output.parts());
    if answers.is_empty() || matches!(task.status, TaskStatus::Failed | TaskStatus::Cancelled) {
        return Err(Refusal::saying(
            ErrorCode::TaskNotActive,
            "the task is not waiting for these tool results. Check that each `tool_call_id` comes from \
             the latest response",
        ));
    }

    let is_trusted = client.party.end_user().is_none();
    if request.departs_from(
        &client.app.core.tasks.queries.get(id).await?,
        start.output.parts(),
        is_trusted,
    ) {
        // A new task would lack the tool results, because an end user's context keeps only text.
        if !is_trusted {
            let message = "must repeat the earlier messages unchanged, followed by the tool calls and their \
                           results. Also use the same `model` as in the previous request";
            return Err(Refusal::invalid(message).named("messages"));
        }

        if !task.status.is_final() {
            client.cancel(id).await?;
        }

        return Err(Refusal::saying(
            ErrorCode::TaskNotActive,
            "these tool results belong to another task. Check that each `tool_call_id` comes from the \
             latest response",
        ));
    }

    let answered = client
        .answer(id, answers, Some((OPENAI, &request.options)))
        .await?;
    Ok((Start { answered, ..start }, after_seq))
}
