//! The door for AG-UI. A run joins a turn, answers one or makes one.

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
    let Some((start, joined)) = Box::pin(enter(&client, &target, &run)).await? else {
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

    let mut encoder = RunEncoder::new(&run, start.task, joined.is_some(), client.respondent());
    encoder.replays = params.replay == Some(true);
    if let Some(task) = joined {
        load_history(&client, task, &mut encoder).await?;
    }
    Ok(Following::new(client, start, encoder).respond())
}

/// Where a run begins, with the task if the client needs a snapshot of it.
type Entered = (Start, Option<Task>);

/// `None` if the thread has no turn, and gets none.
async fn enter(client: &Client, target: &Target, run: &Run) -> Result<Option<Entered>, Refusal> {
    let conversations = &client.app.core.conversations;
    let id = client.conversation(&run.thread, "threadId")?;
    if let Some(known) = conversations
        .find_turn(id, [TurnName::Key(run.id.clone())])
        .await?
    {
        return join(client, known.position.task).await.map(Some);
    }

    let mut new = run.new_message()?;
    // With answers, a known message is not one to regenerate.
    if run.resumes()
        && conversations
            .find_turn(id, run.last_turn())
            .await?
            .is_some()
    {
        new = None;
    }

    let says_more = new.as_ref().is_some_and(|new| !new.sent.is_empty());
    if run.has_answers()
        && !(says_more && run.cancels_all())
        && let Some(answered) = answer(client, id, run).await?
    {
        if let Some(mut new) = new.filter(|_| says_more) {
            new.request.if_busy = Some(IfBusy::Queue);
            client.send_last(target, &run.thread, new).await?;
        }
        return Ok(Some(answered));
    }

    // The page's tools have run, so their results belong in the history before the new message
    // stops the turn.
    if says_more
        && run.tool_results().next().is_some()
        && let Some(task) = conversations.current_turn(id).await?
    {
        client
            .answer_open(task, None, |question| run.tool_answer(question))
            .await?;
    }

    let joined = match new {
        None => conversations.current_turn(id).await?,
        Some(new) => match client.send_last(target, &run.thread, new).await? {
            (start, true) => return Ok(Some((start, None))),
            (repeated, false) => Some(repeated.task),
        },
    };
    let Some(task) = joined else { return Ok(None) };
    join(client, task).await.map(Some)
}

/// `None` if the run answers no open question.
async fn answer(
    client: &Client,
    conversation: ConversationId,
    run: &Run,
) -> Result<Option<Entered>, Refusal> {
    let Some(id) = client
        .app
        .core
        .conversations
        .current_turn(conversation)
        .await?
    else {
        return Ok(None);
    };

    // Read first, since a snapshot has to begin with the state from before the answer.
    let task = client.app.core.tasks.queries.get(id).await?;
    let start = client
        .answer_open(id, Some((AG_UI, &run.options)), |question| {
            run.answer(question)
        })
        .await?;
    let joined = Some(task).filter(|_| !is_up_to_date(run, id, start.output.parts()));
    Ok((!start.answered.is_empty()).then_some((start, joined)))
}

async fn join(client: &Client, id: TaskId) -> Result<Entered, Refusal> {
    let task = client.app.core.tasks.queries.get(id).await?;
    Ok((client.start(&task).await?, Some(task)))
}
