//! Asks a team to vote, and casts a member's ballot.

use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Value, json};

use super::methods::deal_event;
use crate::client::tasks::targets::is_id;
use crate::client::transport::api::percent_encoded;
use crate::client::transport::responses::parse_response;
use crate::error::{Error, Result};
use crate::json::{items, or_default, view};
use crate::time::milliseconds;
use crate::worker::attempt::handle::Attempt;
use crate::worker::operations::steps::Step;
use crate::worker::replay::digests::digest;
use crate::worker::task::handle::{Handler, Task};
use crate::worker::task::request_step::{remaining_ms, request_step};

const DAY: Duration = Duration::from_secs(86_400);

#[derive(Deserialize)]
struct OpenedVote {
    vote_id: String,
}

/// The body of the event that reports the end of a vote.
#[derive(Default, Deserialize)]
#[serde(default)]
struct VoteEnd {
    /// True if the vote was cancelled because the task that opened it has ended.
    #[serde(deserialize_with = "or_default")]
    withdrawn: bool,
}

#[derive(Deserialize)]
struct ListedTeam {
    id: String,
}

/// The input of the task that asks a member to vote.
#[derive(Deserialize)]
struct BallotInput {
    team_id: String,
    vote_id: String,
}

/// A builder for a team vote. Await it to get the option with the most votes. The result is `None`
/// if there is a tie or all members abstain. If ballots are missing that could have changed the
/// result, it fails with the code `vote_incomplete`, whose details have the `tally`, and is not
/// retried.
#[must_use = "no vote is opened until this is awaited"]
pub struct Vote {
    task: Task,
    team: String,
    question: String,
    options: Value,
    timeout: Duration,
    quorum: Option<u16>,
}

impl Task {
    /// Asks the team with this name or id to vote. The task is parked (suspended) until all members
    /// have voted or the timeout expires.
    pub fn vote(&self, team: &str, question: &str, options: &[&str]) -> Vote {
        let team = team.to_owned();
        let question = question.to_owned();
        Vote {
            task: self.clone(),
            team,
            question,
            options: json!(options),
            timeout: DAY,
            quorum: None,
        }
    }
}

impl Vote {
    /// How long the members may vote. The default is a day.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// With this many ballots, the vote has a result even if the missing ballots could have changed it.
    pub fn quorum(self, ballots: u16) -> Self {
        Self {
            quorum: Some(ballots),
            ..self
        }
    }

    async fn run(self) -> Result<Option<String>> {
        let opening = || Step::new(&format!("vote in {}", self.team));
        let mut step =
            opening().with_arguments(digest(json!([self.team, self.question, self.options])));
        loop {
            let vote = request_step(&self.task, step, || self.open()).await?;
            // The server closes the vote on time, so the timeout below is not expected to expire.
            // It is set for a side effect: a wait with a timeout extends the task's deadline.
            // Adding a day ensures that the task does not reach its deadline before the vote ends.
            let closing = self
                .task
                .receive(&deal_event(&vote))
                .timeout(self.timeout.saturating_add(DAY));
            let result = match closing.await {
                // After an outage, the server may close the vote even later, so keep waiting.
                Err(error) if error.code() == Some("TimedOut") => {
                    self.task.receive(&deal_event(&vote)).await?.body
                }
                closed => closed?.body,
            };

            if let Some(message) = result.get("incomplete").and_then(Value::as_str) {
                let details = json!({ "tally": result.get("tally") });
                return Err(Error::coded("vote_incomplete", message)
                    .with_details(details)
                    .into_fatal());
            }

            if !view::<VoteEnd>(&result).withdrawn {
                let erased = || {
                    Error::fatal(format!(
                        "the vote has no result, because the team '{}' was erased",
                        self.team
                    ))
                };
                return Ok(result
                    .get("winner")
                    .ok_or_else(erased)?
                    .as_str()
                    .map(str::to_owned));
            }

            // This task is a retry of a failed task. The server cancelled the vote when that task
            // failed, so open a new vote.
            step = opening().id(vote);
        }
    }

    async fn open(&self) -> Result<String> {
        let api = &self.task.0.api;
        let path = format!(
            "/api/v1/teams/{}/votes",
            team_id(&self.task.0, &self.team).await?
        );
        let request = json!({
            "question": self.question,
            "options": self.options,
            "period_s": remaining_ms(&self.task, milliseconds(self.timeout))?.div_ceil(1_000),
            "quorum": self.quorum,
            "key": self.task.idempotency_key().await?,
            "waiting_task_id": self.task.id(),
        });
        let response = api.post(&path, &request).await?;
        let opened: OpenedVote = parse_response("a vote", response)?;
        Ok(opened.vote_id)
    }
}

impl IntoFuture for Vote {
    type Output = Result<Option<String>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

async fn team_id(attempt: &Attempt, name: &str) -> Result<String> {
    if is_id(name) {
        return Ok(name.to_owned());
    }

    let path = format!("/api/v1/teams?limit=100&own_name={}", percent_encoded(name));
    let listed = attempt.api.list(&path).await?;
    let teams: Vec<ListedTeam> = parse_response("the list of teams", listed.into())?;
    match &teams[..] {
        [team] => Ok(team.id.clone()),
        [] => Err(Error::coded(
            "not_found",
            format!(
                "this agent is not in a team named '{name}' that its owner has created: check the name, or \
                 add the agent to the team. For another owner's team, pass the team's id"
            ),
        )),
        _ => Err(Error::fatal(format!(
            "this agent is in several teams named '{name}': pass the team's id"
        ))),
    }
}

/// Runs the user's handler for votes, and casts the option that it returns, or abstains.
pub(crate) async fn cast(task: Task, handler: Handler) -> Result<Value> {
    let option = handler(task.clone()).await?;
    let abstains = option.is_null();
    if !abstains && !items(task.options()).contains(&option) {
        return Err(Error::fatal(format!(
            "the vote handler returned {option}, which is not one of the options {}. Return an option, \
             or None to abstain",
            task.options()
        )));
    }

    let BallotInput { team_id, vote_id } = parse_response("a vote", task.input().clone())?;
    let path = format!("/api/v1/teams/{team_id}/votes/{vote_id}/ballot");
    let casting = || async {
        match task.0.api.post(&path, &json!({ "option": option })).await {
            // The vote has already closed. An earlier attempt may have cast this same ballot.
            Err(error) if error.code() == Some("not_found") => {
                if !abstains {
                    (task.0.log)(&format!(
                        "task {}: The vote has closed, so this ballot does not count, unless an earlier \
                         try has cast it.",
                        task.id()
                    ));
                }
                Ok(())
            }
            cast => cast.map(drop),
        }
    };
    request_step(&task, Step::new("cast the ballot"), casting).await?;
    Ok(option)
}
