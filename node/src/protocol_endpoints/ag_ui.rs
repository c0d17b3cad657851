//! Serves the AG-UI protocol, which connects web pages to agents. AG-UI calls each request a *run*.
//! A run does one of three things: it creates a turn, it answers the questions of a paused turn, or
//! it streams an existing turn again.
//!
//! The URL names the target. AG-UI's word for the questions of a paused turn is *interrupts*.

use axum::response::Response;
use bytes::Bytes;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::conversations::conversation::TurnSelector;
use muster_protocol::conversations::request::{TurnBusyPolicy, TurnInput};
use muster_protocol::protocol_endpoints::ag_ui::AG_UI;
use muster_protocol::protocol_endpoints::ag_ui::encoder::{RunEncoder, empty_run, is_up_to_date};
use muster_protocol::protocol_endpoints::ag_ui::request::RunInput;
use muster_protocol::protocol_endpoints::follower::encode_as_sse;
use muster_protocol::protocol_endpoints::target::TaskTarget;
use muster_protocol::tasks::record::Task;
use serde::Deserialize;

use super::client::{EndpointClient, ResponseStart};
use super::task_stream::{TaskStreamReader, load_history};
use crate::http::api_response::ApiRejection;
use crate::http::event_stream;
use crate::rest::common::extract::{Id, Params};

#[derive(Deserialize)]
pub struct RunParams {
    replay: Option<bool>,
}

pub async fn run(
    client: EndpointClient,
    Id(target): Id<String>,
    Params(params): Params<RunParams>,
    body: Bytes,
) -> Result<Response, ApiRejection> {
    let target = client.parse_target(&target)?;
    let run = RunInput::parse(&client.parse_body(&body)?)?;
    client.admit_stream()?;

    let mut ignored_interrupt_ids = Vec::new();
    let run_start = start_run(&client, &target, &run, &mut ignored_interrupt_ids);
    let Some(AgUiRunStart {
        start,
        snapshot_task,
    }) = Box::pin(run_start).await?
    else {
        client
            .app
            .core
            .conversations
            .require_target(client.party.sender()?, &target)
            .await?;
        let mut response =
            Response::new(encode_as_sse::<RunEncoder>(&empty_run(&run), true).into());
        event_stream::set_headers(response.headers_mut());
        return Ok(response);
    };

    let mut encoder = RunEncoder::new(
        &run,
        start.task_id,
        snapshot_task.is_some(),
        client.respondent(),
    );
    // With `?replay=true`, the newest message is sent again together with its tool calls.
    encoder.replays_calls = params.replay == Some(true);
    encoder.ignored_interrupt_ids = ignored_interrupt_ids;
    if let Some(task) = snapshot_task {
        load_history(&client, task, &mut encoder).await?;
    }

    Ok(TaskStreamReader::new(client, start, encoder).respond())
}

/// The point in a task's output at which a run starts.
struct AgUiRunStart {
    start: ResponseStart,
    /// Set to the run's task if the client must first receive a snapshot of the conversation.
    snapshot_task: Option<Task>,
}

/// Finds, answers or creates the run's task. Returns `None` if the conversation has no turn and the
/// run does not create one. Adds the interrupts that the run answers too late to `ignored_ids`.
async fn start_run(
    client: &EndpointClient,
    target: &TaskTarget,
    run: &RunInput,
    ignored_ids: &mut Vec<String>,
) -> Result<Option<AgUiRunStart>, Refusal> {
    let conversations = &client.app.core.conversations;
    let conversation_id = client.conversation_id(&run.thread_id, "threadId")?;
    // A repeated run id means that the client is retrying, so it joins the same turn.
    if let Some(existing_turn) = conversations
        .find_turn(conversation_id, [TurnSelector::Key(run.id.clone())])
        .await?
    {
        let joined = join_turn(client, existing_turn.position.task).await?;
        Box::pin(check_is_retry(client, conversation_id, run, &joined)).await?;
        return Ok(Some(joined));
    }

    let mut new_message = run.new_message()?;
    // A client may send a message that is already stored. Normally this means that the client wants
    // a new response to that message, so a new turn is created. But a client also sends the stored
    // message again when it answers the questions of a paused turn. Such a request must not create
    // a turn.
    if run.is_resuming()
        && conversations
            .find_turn(conversation_id, run.last_turn())
            .await?
            .is_some()
    {
        new_message = None;
    }

    // A follow-up is a new user message that comes after earlier messages of the conversation.
    let has_follow_up = new_message
        .as_ref()
        .is_some_and(|new_message| !new_message.earlier_messages.is_empty());
    // If the request contains answers, pass them to the current turn. If the request also contains
    // a new user message (a follow-up), that message waits until the current turn has ended.
    //
    // The exception is a request that dismisses all of the questions and has a follow-up. Its
    // answers are skipped here, and the follow-up interrupts the current turn.
    if run.has_answers()
        && !(has_follow_up && run.cancels_all_interrupts())
        && let Some(answered) =
            answer_current_turn(client, conversation_id, run, ignored_ids).await?
    {
        if has_follow_up && let Some(mut new_message) = new_message {
            new_message.request.if_busy = Some(TurnBusyPolicy::Queue);
            client
                .send_last_message(target, &run.thread_id, new_message)
                .await?;
        }
        return Ok(Some(answered));
    }

    // The new message will interrupt the current turn. First store the results of the tools that
    // the web page has already run, so that they appear in the history.
    if has_follow_up
        && run.tool_results().next().is_some()
        && let Some(task) = conversations.current_turn(conversation_id).await?
    {
        client
            .answer_open_questions(task, None, |question| run.tool_answer_for(question))
            .await?;
    }

    let task_to_join = match new_message {
        None => conversations.current_turn(conversation_id).await?,
        Some(new_message) => match client
            .send_last_message(target, &run.thread_id, new_message)
            .await?
        {
            // The flag is true if the turn is new, and false if the request repeats an earlier one.
            (start, true) => {
                return Ok(Some(AgUiRunStart {
                    start,
                    snapshot_task: None,
                }));
            }
            (repeated, false) => Some(repeated.task_id),
        },
    };
    let Some(task) = task_to_join else {
        return Ok(None);
    };
    join_turn(client, task).await.map(Some)
}

/// Rejects a run that reuses the id of an earlier run, but has a new message or answer. The run would
/// otherwise only join the earlier run's turn, and its content would be lost.
async fn check_is_retry(
    client: &EndpointClient,
    conversation: ConversationId,
    run: &RunInput,
    joined: &AgUiRunStart,
) -> Result<(), Refusal> {
    let conversations = &client.app.core.conversations;
    let has_other_text = match (run.last_user_text(), &joined.snapshot_task) {
        (Some(text), Some(turn)) => text != TurnInput::from_task(turn).text,
        _ => false,
    };
    let has_new_id = run.last_turn().is_some()
        && conversations
            .find_turn(conversation, run.last_turn())
            .await?
            .is_none();

    if has_other_text || has_new_id || Box::pin(has_new_answer(client, run, joined)).await? {
        let message = "belongs to an earlier run, so this run's new message or answer would be \
                       ignored. Send a new `runId`";
        return Err(Refusal::invalid(message).for_field("runId"));
    }
    Ok(())
}

/// Returns whether a run that has joined its own turn answers one of that turn's open questions.
async fn has_new_answer(
    client: &EndpointClient,
    run: &RunInput,
    joined: &AgUiRunStart,
) -> Result<bool, Refusal> {
    let open = joined.start.output.open_questions();
    if !run.answers_own_turn(&open, &[]) {
        return Ok(false);
    }

    let turn = joined.snapshot_task.as_ref();
    let Some(previous_id) = turn.and_then(|turn| turn.queue.links.previous) else {
        return Ok(true);
    };
    let previous = join_turn(client, previous_id).await?;
    Ok(run.answers_own_turn(&open, previous.start.output.parts()))
}

/// Answers the open questions of the current turn. Returns `None` if the run answers none of them.
async fn answer_current_turn(
    client: &EndpointClient,
    conversation: ConversationId,
    run: &RunInput,
    ignored_ids: &mut Vec<String>,
) -> Result<Option<AgUiRunStart>, Refusal> {
    let Some(id) = client
        .app
        .core
        .conversations
        .current_turn(conversation)
        .await?
    else {
        return Ok(None);
    };

    // Read the task before answering its questions. If the client needs a snapshot of the
    // conversation, that snapshot must show the state before the answers.
    let task = client.app.core.tasks.queries.get(id).await?;
    let start = client
        .answer_open_questions(id, Some((AG_UI, &run.options)), |question| {
            run.answer_for(question)
        })
        .await?;

    ignored_ids.extend(Box::pin(find_ignored_ids(client, run, &task, &start)).await);
    if start.answered_question_ids.is_empty() {
        return Ok(None);
    }

    let needs_snapshot = !is_up_to_date(run, id, start.output.parts());
    Ok(Some(AgUiRunStart {
        start,
        snapshot_task: needs_snapshot.then_some(task),
    }))
}

/// Returns the interrupts whose answers had no effect on the current turn, which is `task`.
async fn find_ignored_ids(
    client: &EndpointClient,
    run: &RunInput,
    task: &Task,
    start: &ResponseStart,
) -> Vec<String> {
    let parts = start.output.parts();
    let ignored_ids = run.ignored_interrupt_ids(&[parts], &start.answered_question_ids);
    if ignored_ids.is_empty() {
        return ignored_ids;
    }

    // The client may be resending answers that the previous turn has accepted. If that turn cannot be
    // read, the run must still go on, because it may have answered other questions.
    let Some(previous_id) = task.queue.links.previous else {
        return ignored_ids;
    };
    let Ok(previous) = join_turn(client, previous_id).await else {
        return ignored_ids;
    };

    let turn_outputs = [previous.start.output.parts(), parts];
    run.ignored_interrupt_ids(&turn_outputs, &start.answered_question_ids)
}

async fn join_turn(client: &EndpointClient, id: TaskId) -> Result<AgUiRunStart, Refusal> {
    let task = client.app.core.tasks.queries.get(id).await?;
    Ok(AgUiRunStart {
        start: client.load_start(&task).await?,
        snapshot_task: Some(task),
    })
}
