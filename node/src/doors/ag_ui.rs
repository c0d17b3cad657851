//! The protocol endpoint for AG-UI. Each request, called a run, either creates a conversation turn,
//! answers a turn's questions or joins an existing turn.

use axum::response::Response;
use bytes::Bytes;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::conversations::conversation::TurnName;
use muster_protocol::conversations::request::IfBusy;
use muster_protocol::doors::ag_ui::AG_UI;
use muster_protocol::doors::ag_ui::encoder::{RunEncoder, empty_run, is_up_to_date};
use muster_protocol::doors::ag_ui::request::Run;
use muster_protocol::doors::follower::encode;
use muster_protocol::doors::target::Target;
use muster_protocol::tasks::record::Task;
use serde::Deserialize;

use super::client::{Client, Start};
use super::following::{Following, load_history};
use crate::http::answer::Refused;
use crate::http::event_stream;
use crate::rest::common::extract::{Id, Params};

#[derive(Deserialize)]
pub struct RunParams {
    replay: Option<bool>,
}

pub async fn run(
    client: Client,
    Id(target): Id<String>,
    Params(params): Params<RunParams>,
    body: Bytes,
) -> Result<Response, Refused> {
    let target = client.target(&target)?;
    let run = Run::read(&client.read(&body)?)?;
    client.admit_stream()?;

    let Some(RunStart {
        start,
        snapshot_task,
    }) = Box::pin(enter(&client, &target, &run)).await?
    else {
        client
            .app
            .core
            .conversations
            .require_target(client.party.sender()?, &target)
            .await?;
        let mut response = Response::new(encode::<RunEncoder>(&empty_run(&run), true).into());
        event_stream::set_headers(response.headers_mut());
        return Ok(response);
    };

    let mut encoder = RunEncoder::new(
        &run,
        start.task,
        snapshot_task.is_some(),
        client.respondent(),
    );
    encoder.replays = params.replay == Some(true);
    if let Some(task) = snapshot_task {
        load_history(&client, task, &mut encoder).await?;
    }

    Ok(Following::new(client, start, encoder).respond())
}

/// The point in a task's output at which a run starts.
struct RunStart {
    start: Start,
    /// The task, if the client needs a snapshot of the conversation.
    snapshot_task: Option<Task>,
}

/// Finds, answers or creates the run's task. Returns `None` if the conversation has no turn and the
/// run does not create one.
async fn enter(client: &Client, target: &Target, run: &Run) -> Result<Option<RunStart>, Refusal> {
    let conversations = &client.app.core.conversations;
    let conversation_id = client.conversation(&run.thread, "threadId")?;
    // A repeated run id means that the client is retrying, so it joins the same turn.
    if let Some(existing_turn) = conversations
        .find_turn(conversation_id, [TurnName::Key(run.id.clone())])
        .await?
    {
        return join(client, existing_turn.position.task).await.map(Some);
    }

    let mut new_message = run.new_message()?;
    // If the run carries answers, a last message that is already stored is not a request to
    // regenerate.
    if run.resumes()
        && conversations
            .find_turn(conversation_id, run.last_turn())
            .await?
            .is_some()
    {
        new_message = None;
    }

    let has_follow_up = new_message
        .as_ref()
        .is_some_and(|new_message| !new_message.sent.is_empty());
    if run.has_answers()
        && !(has_follow_up && run.cancels_all())
        && let Some(answered) = answer(client, conversation_id, run).await?
    {
        if has_follow_up && let Some(mut new_message) = new_message {
            new_message.request.if_busy = Some(IfBusy::Queue);
            client.send_last(target, &run.thread, new_message).await?;
        }
        return Ok(Some(answered));
    }

    // The page has already run its tools. Their results are stored for the history before the new
    // message stops the turn.
    if has_follow_up
        && run.tool_results().next().is_some()
        && let Some(task) = conversations.current_turn(conversation_id).await?
    {
        client
            .answer_open(task, None, |question| run.tool_answer(question))
            .await?;
    }

    let task_to_join = match new_message {
        None => conversations.current_turn(conversation_id).await?,
        Some(new_message) => match client.send_last(target, &run.thread, new_message).await? {
            (start, true) => {
                return Ok(Some(RunStart {
                    start,
                    snapshot_task: None,
                }));
            }
            (repeated, false) => Some(repeated.task),
        },
    };
    let Some(task) = task_to_join else {
        return Ok(None);
    };
    join(client, task).await.map(Some)
}

/// Answers the open questions of the current turn. Returns `None` if the run answers none of them.
async fn answer(
    client: &Client,
    conversation: ConversationId,
    run: &Run,
) -> Result<Option<RunStart>, Refusal> {
    let Some(id) = client
        .app
        .core
        .conversations
        .current_turn(conversation)
        .await?
    else {
        return Ok(None);
    };

    // The task is read first, because a snapshot must start from the state before the answer.
    let task = client.app.core.tasks.queries.get(id).await?;
    let start = client
        .answer_open(id, Some((AG_UI, &run.options)), |question| {
            run.answer(question)
        })
        .await?;

    if start.answered.is_empty() {
        return Ok(None);
    }

    let needs_snapshot = !is_up_to_date(run, id, start.output.parts());
    Ok(Some(RunStart {
        start,
        snapshot_task: needs_snapshot.then_some(task),
    }))
}

async fn join(client: &Client, id: TaskId) -> Result<RunStart, Refusal> {
    let task = client.app.core.tasks.queries.get(id).await?;
    Ok(RunStart {
        start: client.start(&task).await?,
        snapshot_task: Some(task),
    })
}
