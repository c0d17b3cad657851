//! The protocol endpoint for OpenAI's Chat Completions API. Its clients can neither resume nor stop
//! a completion, so closing the connection cancels the task.
//!
//! Each completion is a Muster task. The request's `model` field names the target. If the task
//! calls one of the client's tools, the task pauses and the response ends. The client's next
//! request carries the tool's result, and continues the same task.
//!
//! A caller is *trusted* if it is an app's backend, and not one of the app's end users.

use std::sync::Arc;

use axum::Extension;
use axum::response::Response;
use http::HeaderValue;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::protocol_endpoints::follower::{Encoder, SilentEncoder, TaskOutput};
use muster_protocol::protocol_endpoints::object::Object;
use muster_protocol::protocol_endpoints::openai;
use muster_protocol::protocol_endpoints::openai::OPENAI;
use muster_protocol::protocol_endpoints::openai::encoder::CompletionEncoder;
use muster_protocol::protocol_endpoints::openai::request::CompletionRequest;
use muster_protocol::protocol_endpoints::target::TaskTarget;
use muster_protocol::tasks::record::{TaskOutcome, TaskReader, TaskStatus};

use super::client::{EndpointClient, ResponseStart, is_too_late};
use super::files::BodyWithFiles;
use super::task_stream::TaskStreamReader;
use super::{json_response, with_error_headers};
use crate::http::api_response::ApiRejection;
use crate::http::connection_info::ClientDisconnected;
use crate::rest::common::extract::Id;

pub fn error_response(refusal: &Refusal) -> Response {
    let (status, body) = openai::error_response(refusal);
    with_error_headers(json_response(status, body.encode()), refusal)
}

pub async fn list_models(client: EndpointClient) -> Result<Response, ApiRejection> {
    let targets = client
        .app
        .core
        .conversations
        .targets(client.party.sender()?)
        .await?;
    Ok(json_response(200, openai::model_list(&targets).encode()))
}

pub async fn get_model(
    client: EndpointClient,
    Id(target): Id<String>,
) -> Result<Response, ApiRejection> {
    client
        .app
        .core
        .conversations
        .require_target(client.party.sender()?, &TaskTarget::parse(&target))
        .await?;
    Ok(json_response(200, openai::model_object(&target).encode()))
}

pub async fn complete(
    client: EndpointClient,
    Extension(ClientDisconnected(hung_up)): Extension<ClientDisconnected>,
    body: BodyWithFiles,
) -> Result<Response, ApiRejection> {
    let body = Box::pin(client.read_with_files(body)).await?;
    let permit = client.store_permit(Some(body.len())).await?;
    let request = CompletionRequest::parse(&client.parse_body(&body)?)?;
    let repeatable = client.repeatable_request(&body);
    let (start, after_seq) = match Box::pin(client.take_over_task(repeatable)).await? {
        Some(task) => (client.load_start(&client.get_task(task).await?).await?, 0),
        None => Box::pin(find_or_create_task(&client, &request)).await?,
    };
    let has_created_task = request.continued_task_id() != Some(start.task_id);
    let mut encoder = CompletionEncoder::new(
        &request,
        start.task_id,
        after_seq,
        client.respondent(),
        client.app.core.environment.now(),
    );

    if request.is_streamed {
        return Ok(TaskStreamReader::new(client, start, encoder)
            .cancel_on_drop()
            .respond());
    }

    // The wait can be long, so the store permit and the request's memory are released first.
    drop((permit, body, request));
    let client = Arc::new(client);
    let task_id = start.task_id;
    let wait_for_output = async {
        let output = TaskStreamReader::new(client.clone(), start, SilentEncoder)
            .abandon_on_drop(repeatable, has_created_task)
            .wait_for_output(hung_up.cancelled())
            .await?;
        load_usage(&client, task_id, &output, &mut encoder).await?;
        Ok::<_, Refusal>(output)
    };

    let output = Box::pin(wait_for_output).await;
    Ok(match output.map(|output| encoder.into_completion(output)) {
        Ok(Ok(completion)) => json_response(200, completion.encode()),
        Ok(Err(error)) => Box::pin(failed_task_response(&client, task_id, error)).await,
        Err(refusal) => forbid_retry(error_response(&refusal)),
    })
}

/// Gives an encoder the usage of a task, if the task has ended and the encoder needs it.
pub async fn load_usage(
    client: &EndpointClient,
    task: TaskId,
    output: &TaskOutput,
    encoder: &mut impl Encoder,
) -> Result<(), Refusal> {
    if output.ending().is_some() && encoder.needs_usage(output.parts()) {
        let ended = client.get_task(task).await?;
        let reader = TaskReader::Account(ended.client_viewer());
        let usage = Box::pin(client.app.core.usage.task_usage(&ended, reader)).await?;
        // `tree` is the usage (such as tokens) of the task together with all tasks that it started.
        encoder.set_usage(&ended, &usage.tree);
    }
    Ok(())
}

/// Builds the response for a task that did not complete. The status is 400 if a model provider
/// rejected the request, and otherwise 500 with `error` as the body.
///
/// The model provider's HTTP status can be missing from `error`, because error details are hidden
/// from end users. This function therefore reads the task from the store again to get that status.
pub async fn failed_task_response(
    client: &EndpointClient,
    task: TaskId,
    error: Object,
) -> Response {
    let ending = client
        .app
        .core
        .tasks
        .queries
        .get_without_input(task)
        .await
        .ok()
        .and_then(|task| TaskOutcome::from_task(&task));
    forbid_retry(match ending.filter(openai::is_provider_rejection) {
        Some(ending) => json_response(
            400,
            openai::provider_rejection_body(&client.requester().visible_outcome(ending)).encode(),
        ),
        None => json_response(500, error.encode()),
    })
}

/// Tells clients and load balancers not to retry, because a retry would create another task.
pub fn forbid_retry(mut response: Response) -> Response {
    response
        .headers_mut()
        .insert("x-should-retry", HeaderValue::from_static("false"));
    response.extensions_mut().insert(crate::hosted::MayHaveRun);
    response
}

/// Creates a task, or continues the task whose tool calls the request answers. Also returns the
/// sequence number of the last chunk that earlier responses delivered.
async fn find_or_create_task(
    client: &EndpointClient,
    request: &CompletionRequest,
) -> Result<(ResponseStart, u64), Refusal> {
    let target = client.parse_target(&request.model)?;
    let is_trusted = client.party.end_user().is_none();
    client.admit_stream()?;
    if let Some(task) = request.continued_task_id() {
        match answer_tool_calls(client, request, task).await {
            // The old task cannot be continued. Create a new task below, which works because the
            // request contains the whole history.
            Err(refusal)
                if is_trusted && (is_too_late(&refusal) || refusal.code == ErrorCode::NotFound) => {
            }
            answered => return answered,
        }
    }

    let turn = request.to_turn_request(is_trusted)?;
    if let Some(task) = request.continued_task_id() {
        Box::pin(client.check_may_restart(task, "messages")).await?;
    }
    if let Some(task) = request.interrupted_task_id() {
        Box::pin(client.cancel_if_waiting(task)).await?;
    }
    if let Some(reply) = request.text_reply() {
        Box::pin(client.check_text_reply(&target, &reply, "messages")).await?;
    }

    let start = client.send_standalone(&target, turn).await?;
    Ok((start, 0))
}

async fn answer_tool_calls(
    client: &EndpointClient,
    request: &CompletionRequest,
    id: TaskId,
) -> Result<(ResponseStart, u64), Refusal> {
    let task = client.get_task(id).await?;
    let start = client.load_start(&task).await?;
    let (answers, after_seq) = request.answers(id, start.output.parts());
    if answers.is_empty() || matches!(task.status, TaskStatus::Failed | TaskStatus::Cancelled) {
        return Err(Refusal::with_message(
            ErrorCode::TaskNotActive,
            "the task is not waiting for these tool results. Check that each `tool_call_id` comes from \
             the latest response",
        ));
    }

    let is_trusted = client.party.end_user().is_none();
    if request.differs_from(
        &client.app.core.tasks.queries.get(id).await?,
        start.output.parts(),
        is_trusted,
    ) {
        // The client has changed the earlier messages or the model, so the old task cannot
        // continue. If the caller is an app's backend, a new task is created from the request's
        // history. An end user gets an error instead, because the server accepts only the plain
        // text of an end user's history, so a new task would lose the tool results.
        if !is_trusted {
            let message = "must repeat the earlier messages unchanged, followed by the tool calls and their \
                           results. Also use the same `model` as in the previous request";
            return Err(Refusal::invalid(message).for_field("messages"));
        }

        Box::pin(client.check_may_restart(id, "messages")).await?;
        if !task.status.is_final() {
            client.cancel(id).await?;
        }

        return Err(Refusal::with_message(
            ErrorCode::TaskNotActive,
            "these tool results belong to another task. Check that each `tool_call_id` comes from the \
             latest response",
        ));
    }

    let answered = client
        .answer(id, answers, Some((OPENAI, &request.options)))
        .await?;
    Ok((
        ResponseStart {
            answered_question_ids: answered,
            ..start
        },
        after_seq,
    ))
}
