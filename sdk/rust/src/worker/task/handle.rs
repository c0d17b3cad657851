//! The [`Task`] that a handler receives, with its basic methods. The other modules of this folder
//! add further methods.
//!
//! Most methods are thin wrappers around the modules in `operations`.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::client::files::transfers::Transfers;
use crate::client::history::History;
use crate::client::history::attachments::{HistoryFiles, history_query, load_turns};
use crate::client::tasks::submission::Submission;
use crate::client::tasks::targets::Target;
use crate::client::transport::api::{percent_encoded, task_path};
use crate::error::{Error, Result};
use crate::json::{into_record, text};
use crate::parts::{PartView, Turn};
use crate::typed_values::decode;
use crate::worker::attempt::handle::Attempt;
use crate::worker::operations::children::call::Call;
use crate::worker::operations::children::map::Map;
use crate::worker::operations::events::{self, Receive};
use crate::worker::operations::messages::Messages;
use crate::worker::operations::question::Question;
use crate::worker::operations::race::Race;
use crate::worker::operations::steps::{self, Step};
use crate::worker::operations::{timers, turn_states, usage};
use crate::worker::replay::records::checked_depth;

/// A handler whose result has been converted to JSON.
pub type Handler = Arc<dyn Fn(Task) -> BoxFuture<'static, Result<Value>> + Send + Sync>;

/// An end user as the task's client describes it. Another owner's agent can choose `id` and `claims`
/// freely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientUser<'a> {
    /// The id of the agent that submitted the task.
    pub client: &'a str,
    /// The client's name for the end user.
    pub id: Option<&'a str>,
    /// The claims in the end user's token, or null.
    pub claims: &'a Value,
}

/// The value that a handler receives. It contains the task's input, and has methods to write
/// output, ask questions and wait.
///
/// After a long wait or a worker crash, Muster runs the handler again from the beginning. This is
/// called a replay. Code outside [`Task::step`] can therefore run more than once.
///
/// The handler's future is dropped when the task is cancelled or parked. A parked task has left the
/// worker for a long wait. [`Task::stop_reason`] tells you why the future was dropped.
#[derive(Clone)]
pub struct Task(pub(crate) Arc<Attempt>);

impl Task {
    /// The task's id. A retry is a new task with a new id, so consider [`Self::work_id`].
    #[must_use]
    pub fn id(&self) -> &str {
        self.0.id()
    }

    /// An id that stays the same when the task is retried. It is the id of the first task. Use it
    /// as a reference in a child's input, or in another system.
    #[must_use]
    pub fn work_id(&self) -> &str {
        self.0.task.work_id()
    }

    /// The input that the client submitted.
    #[must_use]
    pub fn input(&self) -> &Value {
        self.0
            .extended_input
            .get()
            .unwrap_or(&self.0.task_json["input"])
    }

    /// The `text` field of the input. If the input is a string, this is the input itself.
    #[must_use]
    pub fn text(&self) -> &str {
        text(self.input().get("text").unwrap_or(self.input()))
    }

    /// The `options` that the client submitted.
    #[must_use]
    pub fn options(&self) -> &Value {
        &self.input()["options"]
    }

    /// The number of the current attempt, starting at 1. The number also increases when the task
    /// resumes after being parked.
    #[must_use]
    pub fn attempt(&self) -> u64 {
        self.0.number()
    }

    /// Returns whether the previous attempt or turn ran on a worker with a different
    /// [name](crate::worker::Worker::name). In that case, local files may be missing.
    #[must_use]
    pub fn moved(&self) -> bool {
        self.0.has_moved
    }

    /// The id of the end user that the task belongs to. It is `None` if another owner's agent
    /// submitted the task, unless your agent's `takes_work_from` lists that agent. The value is then
    /// in [`Self::client_user`].
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.0.trusted_user()
    }

    /// The claims in the end user's token. The end user cannot forge these values, so you can use
    /// them for authorization. Like [`Self::user`], they are empty for another owner's task.
    #[must_use]
    pub fn claims(&self) -> &Value {
        if self.0.has_untrusted_user {
            &Value::Null
        } else {
            &self.0.task_json["claims"]
        }
    }

    /// The end user that the client has named, whoever owns the client.
    #[must_use]
    pub fn client_user(&self) -> Option<ClientUser<'_>> {
        let user = ClientUser {
            client: &self.0.task.client_agent_id,
            id: self.0.task.external_client.as_deref(),
            claims: &self.0.task_json["claims"],
        };
        (user.id.is_some() || !user.claims.is_null()).then_some(user)
    }

    /// The custom metadata that the client attached to the task.
    #[must_use]
    pub fn metadata(&self) -> &Value {
        &self.0.task_json["metadata"]
    }

    /// Returns the value of a tag. Tags come from the client, the parent task or the end user's
    /// token.
    #[must_use]
    pub fn tag(&self, name: &str) -> Option<&str> {
        self.0.task_json["tags"][name].as_str()
    }

    /// The name of the conversation, if this task is a conversation turn.
    #[must_use]
    pub fn conversation(&self) -> Option<&str> {
        self.0.conversation.as_deref()
    }

    /// Returns whether this run of the handler has been stopped.
    ///
    /// Check it regularly in blocking code, which cannot be interrupted. Inside
    /// [`Self::run_blocking`], it is also true after the step times out or loses a race.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.0.check_running().is_err()
    }

    /// Appends text to the task's output stream. The call waits only if the send buffer is full.
    pub async fn write(&self, text: impl Into<String>) -> Result {
        let text = text.into();
        if text.is_empty() {
            Ok(())
        } else {
            self.0.write(json!({ "type": "text", "text": text })).await
        }
    }

    /// Appends a structured part to the task's output stream, such as
    /// `{"type": "reasoning", "text": "..."}`.
    pub async fn part(&self, part: Value) -> Result {
        if matches!(PartView::new(&part).kind, "" | "step") {
            return Err(Error::fatal(
                "a part must be an object with a `type` field. The type must not be 'step', which is \
                 reserved for task.step()",
            ));
        }
        self.0.write(checked_depth("a part", part)?).await
    }

    /// Returns the conversation history, including the message of the current turn.
    pub async fn history(&self) -> Result<History> {
        self.history_after(None).await
    }

    /// Like [`Self::history`], but includes only the turns after the given turn id.
    ///
    /// The result lacks the system messages of the first turn. To get them, call
    /// [`History::system`] on the result of `history_last(0)`.
    pub async fn history_after(&self, turn: Option<&str>) -> Result<History> {
        self.history_with(HistoryFiles::Content, turn, None).await
    }

    /// Like [`Self::history`], but limits the number of earlier turns. System messages are always
    /// included.
    pub async fn history_last(&self, turns: u32) -> Result<History> {
        self.history_with(HistoryFiles::Content, None, Some(turns))
            .await
    }

    /// Like [`Self::history`], but lets you choose how stored files are included. `after` and
    /// `last` work as in [`Self::history_after`] and [`Self::history_last`].
    pub async fn history_with(
        &self,
        files: HistoryFiles,
        after: Option<&str>,
        last: Option<u32>,
    ) -> Result<History> {
        let after = after
            .map(|turn| format!("&after={}", percent_encoded(turn)))
            .unwrap_or_default();
        let last = last
            .map(|turns| format!("&last={turns}"))
            .unwrap_or_default();
        let query = history_query();
        let path = task_path(self.id(), &format!("/history?{query}{after}{last}"));
        let turns = self.0.api.turns::<Value>(&path).await?;
        let mut turns: Vec<Turn> = turns.into_iter().map(into_record).collect();
        let wants_file_references = matches!(files, HistoryFiles::Reference);
        load_turns(task_transfers(&self.0), &mut turns, files).await?;
        self.0.state.lock().wants_file_references = wants_file_references;

        // The output of earlier attempts is omitted, so that a replay sees the same history.
        if let Some(current_turn) = turns.last_mut() {
            current_turn.parts.clear();
        }
        Ok(History::from_turns(&turns))
    }

    /// Returns the most recent state that a completed earlier turn saved with [`Self::keep`].
    pub async fn state<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.state_named("").await
    }

    /// Like [`Self::state`], but reads the state with the given name.
    pub async fn state_named<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        decode(
            "invalid_state",
            "the kept state",
            &turn_states::read(&self.0, name).await?,
        )
    }

    /// Saves a JSON value that later turns of the conversation can read with `state`. A turn is a
    /// task that answers one message. The value is stored only if this turn completes. In a
    /// task that is not a turn, such as the child of a turn, nothing is stored.
    pub fn keep(&self, state: impl Serialize) -> Result {
        self.keep_named("", state)
    }

    /// Like [`Self::keep`], but saves the state under the given name.
    pub fn keep_named(&self, name: &str, state: impl Serialize) -> Result {
        // Do not reword this error message. A handler may catch the error and pass its text to a
        // step or a child task. After an upgrade, a replay with different text would not match the
        // saved record.
        let not_json = |error| Error::fatal(format!("a state must be JSON: {error}"));
        turn_states::keep(
            &self.0,
            name,
            serde_json::to_value(state).map_err(not_json)?,
        )
    }

    /// Runs a function as a durable step, and records its result.
    ///
    /// A replay returns the recorded result instead of calling the function again. Tokio tasks that
    /// the function spawns are not part of the step.
    ///
    /// If the function waits for a question, a child or an event, the task gives its slot back but
    /// stays in the worker's memory, so the function does not run again. See [`Step::repeatable`].
    ///
    /// A replay matches steps of the same name by their position, because the library cannot see
    /// what a closure has captured. A `HashSet` or a `HashMap` has another order in each run, so in
    /// a loop over one, give each step an [id](Step::id). Otherwise the steps swap their results.
    pub async fn step<T, F>(&self, name: &str, function: impl FnOnce() -> F) -> Result<T>
    where
        T: Serialize + DeserializeOwned,
        F: Future<Output = Result<T>>,
    {
        let mut function = Some(function);
        Step::new(name)
            .with_user_code()
            .run(&self.0, || function.take().map(|function| function()))
            .await
    }

    /// Like [`Self::step`], with the options of a [`Step`], such as an id, retries or an undo.
    pub async fn step_with<T, F>(&self, step: Step, mut function: impl FnMut() -> F) -> Result<T>
    where
        T: Serialize + DeserializeOwned,
        F: Future<Output = Result<T>>,
    {
        step.with_user_code()
            .run(&self.0, || Some(function()))
            .await
    }

    /// Returns an idempotency key for the current step. For example, you can pass the key to a
    /// payment API.
    ///
    /// The key is the same in every attempt and retry. Call this method inside a step.
    pub async fn idempotency_key(&self) -> Result<String> {
        steps::idempotency_key(&self.0).await
    }

    /// Records usage, such as `json!({"tokens": 1840, "cost": "0.012"})`. Call this method inside
    /// the step that caused the usage. A report outside steps counts again in every replay.
    pub async fn report(&self, amounts: Value) -> Result {
        usage::report(&self.0, amounts).await
    }

    /// Waits until your rules, such as rate limits, allow the given usage. Then records that usage.
    ///
    /// Call this method at the start of a step. During a long wait, the task gives its slot back.
    pub async fn acquire(&self, amounts: Value) -> Result {
        usage::acquire(&self.0, amounts).await
    }

    /// Asks a person for approval. The answer is true if the person approves.
    pub fn approve(&self, prompt: &str) -> Question<bool> {
        Question::new(self.0.clone(), "approval", prompt)
    }

    /// Asks a person a question. The answer can be any JSON value that deserializes into `T`.
    pub fn ask<T: DeserializeOwned>(&self, prompt: &str) -> Question<T> {
        Question::new(self.0.clone(), "input", prompt)
    }

    /// Runs a child task. The target is a capability name, an agent id or a DID.
    pub fn call(&self, target: &str, input: impl Serialize) -> Call {
        self.call_to(target, input)
    }

    /// Like [`Self::call`], but also accepts a discovered agent or a deal.
    pub fn call_to(&self, target: impl Into<Target>, input: impl Serialize) -> Call {
        let target = target.into();
        let submission = Submission::new(self.0.api.clone(), input).to(&target);
        Call {
            attempt: self.0.clone(),
            target,
            id: None,
            submission,
            output: PhantomData,
        }
    }

    /// Runs one child task for each input, and returns each result or error as soon as that child
    /// ends.
    pub fn map(&self, target: &str, inputs: impl IntoIterator<Item: Serialize>) -> Map {
        self.map_to(target, inputs)
    }

    /// Like [`Self::map`], but also accepts a discovered agent.
    pub fn map_to(
        &self,
        target: impl Into<Target>,
        inputs: impl IntoIterator<Item: Serialize>,
    ) -> Map {
        let inputs = inputs
            .into_iter()
            .map(|input| Ok(serde_json::to_value(input)?))
            .collect();
        Map::new(self.0.clone(), target.into(), inputs)
    }

    /// Runs several branches concurrently, and waits for the first branch to finish.
    ///
    /// To limit a wait, race it against [`Self::sleep`]. `tokio::time::timeout` cannot wake a parked
    /// task.
    pub fn race<'a, T: Serialize + DeserializeOwned + Send>(&self) -> Race<'a, T> {
        Race::new(self.0.clone())
    }

    /// Pauses the task for the given duration. During a long sleep, the task is parked and does not
    /// occupy a worker.
    pub async fn sleep(&self, duration: Duration) -> Result {
        timers::sleep(&self.0, duration).await
    }

    /// Waits for the next event with this name. Events that arrived before this call are also
    /// delivered.
    pub fn receive(&self, name: &str) -> Receive {
        Receive {
            attempt: self.0.clone(),
            name: name.to_owned(),
            timeout: None,
        }
    }

    /// Returns a secret callback URL. Each POST request to the URL sends this task an event with
    /// the given name.
    pub async fn url(&self, name: &str) -> Result<String> {
        Box::pin(events::url(&self.0, name)).await
    }

    /// Returns a stream of steering messages, which users send while the task is running.
    #[must_use]
    pub fn messages(&self) -> Messages {
        Messages::new(self.0.clone())
    }
}

/// Returns the file transfers that act on behalf of an attempt's task.
pub(crate) fn task_transfers(attempt: &Attempt) -> Transfers<'_> {
    Transfers {
        api: &attempt.api,
        task: Some(attempt.id()),
    }
}
