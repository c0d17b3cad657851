//! Implements `task.race`, which runs several branches and returns the result of the first to
//! finish.
//!
//! Each branch has its own step record. Only the winner's record is marked as finished, so a replay
//! knows which branch won.

use std::sync::Arc;

use futures_util::future::{BoxFuture, select_all, try_join_all};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::going_on::{before_failing, before_return};
use super::handover::pause_if_draining;
use super::operation::Operation;
use super::race_order::{RaceAction, await_race_order};
use super::steps::{UNKNOWN_ARGUMENTS, complete, from_json, replay_outcome, to_json};
use crate::error::{Error, Result};
use crate::worker::attempt::handle::Attempt;
use crate::worker::replay::records::{RecordKind, RecordStatus};
use crate::worker::replay::scope::{MatchBy, OperationIdentity};
use crate::worker::replay::stops;

type Branch<'a, T> = (String, BoxFuture<'a, Result<T>>);

/// Runs several branches concurrently.
///
/// Await the race to get the name and result of the first branch to finish. If that branch fails,
/// you get its error. The losing branches are dropped, and their questions, child tasks and sleeps
/// are cancelled. An event that a losing branch has received goes back to the next `receive`.
#[must_use = "no branch runs until this is awaited"]
pub struct Race<'a, T> {
    attempt: Arc<Attempt>,
    id: Option<String>,
    branches: Vec<Branch<'a, T>>,
}

impl<'a, T: Serialize + DeserializeOwned + Send> Race<'a, T> {
    pub(crate) fn new(attempt: Arc<Attempt>) -> Self {
        Self {
            attempt,
            id: None,
            branches: Vec::new(),
        }
    }

    /// Distinguishes races that have the same branch names. Set an id if those races can start in a
    /// different order in each run.
    pub fn id(self, id: &str) -> Self {
        Self {
            id: Some(id.to_owned()),
            ..self
        }
    }

    /// Adds a branch.
    pub fn branch(
        mut self,
        name: &str,
        work: impl IntoFuture<Output = Result<T>, IntoFuture: Send + 'a>,
    ) -> Self {
        self.branches
            .push((name.to_owned(), Box::pin(work.into_future())));
        self
    }

    async fn run(self) -> Result<(String, T)> {
        let Self {
            attempt,
            id,
            branches,
        } = self;
        let mut names: Vec<_> = branches.iter().map(|(name, _)| name.as_str()).collect();
        let label = names.join(", ");
        names.sort_unstable();
        if names.is_empty() || names.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(Error::fatal(
                "task.race() needs at least one branch, and each branch must have a unique name",
            ));
        }

        let name = format!("race:{}", id.as_ref().unwrap_or(&label));
        // If several races have the same name, a replay matches them to their records by position:
        // the first race gets the first record, and so on. Races that start in a different order
        // would then get each other's results. `MatchBy::Step` fails the replay if that can happen.
        // Races with an id do not need this check.
        let match_by = if id.is_some() {
            MatchBy::Position
        } else {
            MatchBy::Step
        };

        let identity = OperationIdentity {
            match_by,
            ..OperationIdentity::new(
                RecordKind::Race,
                name,
                &label,
                Some(UNKNOWN_ARGUMENTS.into()),
            )
        };
        let race = Operation::begin(&attempt, identity).await?;
        // If the worker is shutting down, do not start a new race. Pause here, so that the next
        // worker runs it.
        if race.earlier.is_none() {
            pause_if_draining(&race).await?;
        }

        let outcome = first_of(&race, branches).await;
        record_end(&race, &outcome).await?;
        let is_replayed = race.is_finished();
        let (name, value) = race.end(outcome).await?;
        from_json(&attempt, &name, value, is_replayed).map(|value| (name, value))
    }
}

async fn first_of<T: Serialize>(
    race: &Operation,
    mut branches: Vec<Branch<'_, T>>,
) -> Result<(String, Value)> {
    let attempt = &race.attempt;
    let has_won = |(name, _): &Branch<'_, T>| {
        attempt
            .state
            .lock()
            .replay
            .records
            .get(&format!("{}/branch:{name}#1", race.key))
            .is_some_and(|record| record.status.is_finished())
    };

    if let Some(winner) = branches.iter().position(has_won) {
        branches = vec![branches.swap_remove(winner)];
    } else if race.earlier == Some(RecordStatus::Completed) {
        let message = format!(
            "the race '{}' no longer has the branch '{}' in your code. That branch won the race in an \
             earlier attempt, so the replay needs it. Add the branch back to task.race()",
            race.key,
            race.value()?
        );
        let label = race.read(|record| record.name.clone());
        return Err(attempt.fail_with(Error::diverged(label.as_deref(), message)));
    }

    let (names, futures): (Vec<_>, Vec<_>) = branches.into_iter().unzip();
    let begin = |name| {
        Operation::begin_in(
            attempt,
            &race.key,
            OperationIdentity::new(RecordKind::Branch, format!("branch:{name}"), name, None),
        )
    };
    let mut operations = try_join_all(names.iter().map(String::as_str).map(begin)).await?;
    // If an earlier attempt recorded a winner, `operations` contains only that branch. Return its
    // recorded outcome.
    if operations[0].is_finished() {
        let winner = operations.swap_remove(0);
        let outcome = replay_outcome(&winner).await;
        return Ok((names[0].clone(), winner.end(outcome).await?));
    }

    let running = operations.iter().zip(futures).map(|(branch, work)| {
        let work = attempt.run_in(&branch.key, work);
        Box::pin(async move {
            let outcome = work.await;
            if let Err(error) = &outcome {
                before_failing(attempt, &branch.key, error)?;
            }
            if outcome.is_ok() {
                before_return(attempt, &branch.key).await?;
            }

            // This branch has finished, but it may not be the winner. If the task resumed late,
            // another branch's result may have arrived earlier. So wait until it is certain that no
            // other branch came first.
            await_race_order(attempt, &branch.key, RaceAction::Branch)
                .await
                .and(outcome)
        })
    });
    let (outcome, winner_index, losers) = select_all(running).await;
    drop(losers);
    for (index, branch) in operations.iter().enumerate() {
        let may_have_won = attempt
            .state
            .lock()
            .replay
            .races
            .may_await_outside(&branch.key);
        if may_have_won && index != winner_index {
            return Err(attempt.fail_with(stops::race_uncertain(&names[index])));
        }
    }

    let winner = operations.swap_remove(winner_index);
    drop(operations);
    let outcome = match outcome.and_then(|value| to_json(&names[winner_index], value)) {
        Ok(value) => complete(&winner, value).await,
        Err(error) => {
            attempt.check_running()?;
            attempt
                .state
                .lock()
                .replay
                .record_failure(&winner.key, &error, false);
            Err(error)
        }
    };
    Ok((names[winner_index].clone(), winner.end(outcome).await?))
}

async fn record_end(race: &Operation, outcome: &Result<(String, Value)>) -> Result {
    let Operation { attempt, key, .. } = race;
    attempt.check_running()?;
    if race.is_finished() {
        if let Err(error) = outcome {
            attempt.state.lock().replay.replay_failure(key, error);
        }
        return Ok(());
    }

    // Cancel the questions, child tasks and sleeps that the losing branches left open.
    attempt.state.lock().withdraw_losers(key);
    if attempt.state.lock().replay.records.has_pending() {
        race.save().await?;
    }

    match outcome {
        Ok((name, _)) => {
            race.commit_end(None, |record| record.complete(name.as_str().into()))
                .await?
        }
        Err(error) => attempt
            .state
            .lock()
            .replay
            .record_failure(key, error, false),
    }

    Ok(())
}

impl<'a, T: Serialize + DeserializeOwned + Send + 'a> IntoFuture for Race<'a, T> {
    type Output = Result<(String, T)>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
