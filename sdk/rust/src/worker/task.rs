//! The task that a handler gets.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::attempt::Attempt;
use super::call::Call;
use super::events::{self, Receive};
use super::map::Map;
use super::question::Question;
use super::race::Race;
use super::records::checked_depth;
use super::steps::{self, Step};
use super::uploads::transfers_of;
use super::waits::{self, Messages};
use super::{meters, turn_states};
use crate::client::api::{escaped, task_path};
use crate::client::attachments::load_turns;
use crate::client::{History, HistoryFiles, Submission, Target, text};
use crate::error::{Error, Result};
use crate::task_type::decode;

/// What a handler gets: the task's input, and the means to answer, ask and wait.
///
/// After a wait or a lost worker the handler runs again from its top, so code outside [`Task::step`] may run twice.
///
/// The handler's future is dropped when its task is cancelled or parked. [`Task::stop_reason`] says why.
#[derive(Clone)]
pub struct Task(pub(super) Arc<Attempt>);

impl Task {
    /// The task's id.
    #[must_use]
    pub fn id(&self) -> &str {
        self.0.id()
    }

    /// What the caller has sent.
    #[must_use]
    pub fn input(&self) -> &Value {
        self.0.extended_input.get().unwrap_or(&self.0.task["input"])
    }

    /// The input's `text`, or the input if that is a string.
    #[must_use]
    pub fn text(&self) -> &str {
        text(self.input().get("text").unwrap_or(self.input()))
    }

    /// The input's `options`.
    #[must_use]
    pub fn options(&self) -> &Value {
        &self.input()["options"]
    }

    /// Counts the runs of the handler from 1, also those after a wait.
    #[must_use]
    pub fn attempt(&self) -> u64 {
        self.0.number
    }

    /// Whether the last attempt or turn ran on a worker with another [name](super::Worker::name), so local files may be missing.
    #[must_use]
    pub fn moved(&self) -> bool {
        self.0.has_moved
    }

    /// The end user that it is for.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.0.task["external_client"].as_str()
    }

    /// What the end user's token says. Unlike the input, the user cannot forge it.
    #[must_use]
    pub fn claims(&self) -> &Value {
        &self.0.task["claims"]
    }

    /// What the client has attached to the task.
    #[must_use]
    pub fn metadata(&self) -> &Value {
        &self.0.task["metadata"]
    }

    /// The value of a tag that its client, its parent or its end user's token has given it.
    #[must_use]
    pub fn tag(&self, name: &str) -> Option<&str> {
        self.0.task["tags"][name].as_str()
    }

    /// The name of the conversation that this task is a turn of.
    #[must_use]
    pub fn conversation(&self) -> Option<&str> {
        self.0.conversation.as_deref()
    }

    /// Whether this run of the handler is over. For blocking work, which nothing can interrupt.
    /// Inside [`Self::run_blocking`], it is also true once the step has timed out or lost a race.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.0.check_running().is_err()
    }

    /// Adds text to the answer. It waits only if much is unsent.
    pub async fn write(&self, text: impl Into<String>) -> Result {
        let text = text.into();
        if text.is_empty() { Ok(()) } else { self.0.write(json!({ "type": "text", "text": text })).await }
    }

    /// Adds a part such as `{"type": "reasoning", "text": …}`.
    pub async fn part(&self, part: Value) -> Result {
        if matches!(text(&part["type"]), "" | "step") {
            return Err(Error::fatal(
                "a part is an object with a type other than 'step', which task.step() writes",
            ));
        }
        self.0.write(checked_depth("a part", part)?).await
    }

    /// The earlier turns and this turn's message.
    pub async fn history(&self) -> Result<History> {
        self.history_after(None).await
    }

    /// Like [`Self::history`], but only with the turns after the one with this id.
    pub async fn history_after(&self, turn: Option<&str>) -> Result<History> {
        self.history_with(HistoryFiles::Content, turn, None).await
    }

    /// Like [`Self::history`], but only with so many earlier turns, and the conversation's system messages.
    pub async fn history_last(&self, turns: u32) -> Result<History> {
        self.history_with(HistoryFiles::Content, None, Some(turns)).await
    }

    /// A history with a choice of what it has of stored files, and with the bounds of the two methods above.
    pub async fn history_with(
        &self,
        files: HistoryFiles,
        after: Option<&str>,
        last: Option<u32>,
    ) -> Result<History> {
        let after = after.map(|turn| format!("&after={}", escaped(turn))).unwrap_or_default();
        let last = last.map(|turns| format!("&last={turns}")).unwrap_or_default();
        let path = task_path(self.id(), &format!("/history?files=reference{after}{last}"));
        let mut turns: Vec<Value> = self.0.api.turns(&path).await?;
        load_turns(transfers_of(&self.0), &mut turns, files).await?;
        if let Some(own) = turns.last_mut() {
            own["parts"] = Value::Null;
        }
        Ok(History::of(&turns))
    }

    /// What the nearest completed turn before this one has kept.
    pub async fn state<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.state_named("").await
    }

    /// Like [`Self::state`], for one of several.
    pub async fn state_named<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        decode("invalid_state", "the kept state", &turn_states::read(&self.0, name).await?)
    }

    /// Gives a state to later turns. It is stored when this turn completes, and only then.
    pub fn keep(&self, state: impl Serialize) -> Result {
        self.keep_named("", state)
    }

    /// Like [`Self::keep`], for one of several.
    pub fn keep_named(&self, name: &str, state: impl Serialize) -> Result {
        let not_json = |error| Error::fatal(format!("a state must be JSON: {error}"));
        turn_states::keep(&self.0, name, serde_json::to_value(state).map_err(not_json)?)
    }

    /// Runs a function once; a replay gets its result. A task that the function spawns is not part of the step.
    pub async fn step<T, F>(&self, name: &str, function: impl FnOnce() -> F) -> Result<T>
    where
        T: Serialize + DeserializeOwned,
        F: Future<Output = Result<T>>,
    {
        let mut function = Some(function);
        Step::new(name).with_user_code().run(&self.0, || function.take().map(|function| function())).await
    }

    /// Like [`Self::step`], with an id, a former name, retries or a timeout.
    pub async fn step_with<T, F>(&self, step: Step, mut function: impl FnMut() -> F) -> Result<T>
    where
        T: Serialize + DeserializeOwned,
        F: Future<Output = Result<T>>,
    {
        step.with_user_code().run(&self.0, || Some(function())).await
    }

    /// Within a step: a key for its payment, which is the same in all attempts and retries.
    pub async fn idempotency_key(&self) -> Result<String> {
        steps::idempotency_key(&self.0).await
    }

    /// Counts what was used, such as `json!({"tokens": 1840, "cost": "0.012"})`. Call it in the step that has paid for it.
    pub async fn report(&self, amounts: Value) -> Result {
        meters::report(&self.0, amounts).await
    }

    /// Waits until the rules allow these amounts, and counts them. Call it first in a step: a long wait parks the task.
    pub async fn acquire(&self, amounts: Value) -> Result {
        meters::acquire(&self.0, amounts).await
    }

    /// Asks for consent.
    pub fn approve(&self, prompt: &str) -> Question<bool> {
        Question::new(self.0.clone(), "approval", prompt)
    }

    /// Asks for any JSON.
    pub fn ask<T: DeserializeOwned>(&self, prompt: &str) -> Question<T> {
        Question::new(self.0.clone(), "input", prompt)
    }

    /// Runs a child task for a capability, or for an agent's id or DID.
    pub fn call(&self, target: &str, input: impl Serialize) -> Call {
        self.call_to(target, input)
    }

    /// Like [`Self::call`], also for a discovered agent or a deal.
    pub fn call_to(&self, target: impl Into<Target>, input: impl Serialize) -> Call {
        let target = target.into();
        let submission = Submission::new(self.0.api.clone(), input).to(&target);
        Call { attempt: self.0.clone(), target, id: None, submission, output: PhantomData }
    }

    /// Runs a child for each input, and gives their results or errors as they end.
    pub fn map(&self, target: &str, inputs: impl IntoIterator<Item: Serialize>) -> Map {
        self.map_to(target, inputs)
    }

    /// Like [`Self::map`], also for a discovered agent.
    pub fn map_to(&self, target: impl Into<Target>, inputs: impl IntoIterator<Item: Serialize>) -> Map {
        Map::new(
            self.0.clone(),
            target.into(),
            inputs.into_iter().map(|input| Ok(serde_json::to_value(input)?)).collect(),
        )
    }

    /// Waits for the first of several branches.
    pub fn race<'a, T: Serialize + DeserializeOwned + Send>(&self) -> Race<'a, T> {
        Race::new(self.0.clone())
    }

    /// Waits. A long sleep holds no worker.
    pub async fn sleep(&self, duration: Duration) -> Result {
        waits::sleep(&self.0, duration).await
    }

    /// The next event of this name, whenever it came.
    pub fn receive(&self, name: &str) -> Receive {
        Receive { attempt: self.0.clone(), name: name.to_owned(), timeout: None }
    }

    /// A secret URL. Each POST to it becomes an event of this name.
    pub async fn url(&self, name: &str) -> Result<String> {
        Box::pin(events::url(&self.0, name)).await
    }

    /// Steering messages as they come.
    #[must_use]
    pub fn messages(&self) -> Messages {
        Messages::new(self.0.clone())
    }
}
