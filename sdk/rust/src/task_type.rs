//! Declares the input and output types of a capability, so that a worker and its callers can share
//! them.
//!
//! A *capability* is a named kind of task that an agent can run.

use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::client::{Client, Conversation, Scheduling, Submission};
use crate::error::{Error, Result};
use crate::typed_values::decode_input;
use crate::worker::{Call, Defer, HandlerOptions, Post, Start, Task, Worker};

/// Declares the `Input` and `Output` types of a capability.
///
/// ```no_run
/// use muster_agents::{Client, Result, TaskType, Worker, worker::HandlerOptions};
///
/// const DOUBLE: TaskType<Vec<u32>, Vec<u32>> = TaskType::new("double");
///
/// # async fn both() -> Result {
/// let worker = Worker::from_env()?.typed_task(DOUBLE, HandlerOptions::slots(10), async |_task, numbers| {
///     Ok(numbers.iter().map(|number| number * 2).collect())
/// });
/// let doubled: Vec<u32> = DOUBLE.submit(&Client::from_env()?, &vec![1, 2]).await?.result().await?;
/// # Ok(()) }
/// ```
pub struct TaskType<Input, Output> {
    pub(crate) capability: &'static str,
    types: PhantomData<fn(Input) -> Output>,
}

impl<Input, Output> Clone for TaskType<Input, Output> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<Input, Output> Copy for TaskType<Input, Output> {}

impl<Input, Output> TaskType<Input, Output> {
    /// Creates the task type for this capability.
    #[must_use]
    pub const fn new(capability: &'static str) -> Self {
        Self {
            capability,
            types: PhantomData,
        }
    }
}

impl<Input: Serialize, Output> TaskType<Input, Output> {
    /// Like [`Client::submit`].
    pub fn submit(self, client: &Client, input: &Input) -> Submission<Output> {
        client.submit(self.capability, input).typed()
    }

    /// Like [`Task::call`].
    pub fn call(self, task: &Task, input: &Input) -> Call<Output> {
        task.call(self.capability, input).typed()
    }

    /// Like [`Task::start`].
    pub fn start(self, task: &Task, input: &Input) -> Start {
        task.start(self.capability, input).typed()
    }

    /// Like [`Task::defer`].
    pub fn defer(self, task: &Task, input: &Input) -> Defer {
        task.defer(self.capability, input).typed()
    }

    /// Like [`Conversation::instruct`].
    pub fn instruct(self, conversation: &Conversation, input: &Input) -> Submission<Output> {
        conversation.instruct(input).target(self.capability).typed()
    }

    /// Like [`Task::post`].
    pub fn post(self, task: &Task, input: &Input) -> Post {
        task.post(input).target(self.capability).typed()
    }

    /// Like [`Client::schedule`].
    pub fn schedule(self, client: &Client, name: &str, input: &Input) -> Scheduling {
        client.schedule(name, self.capability, input).typed()
    }

    /// Like [`Task::schedule`].
    pub fn schedule_from(self, task: &Task, name: &str, input: &Input) -> Scheduling {
        task.schedule(name, self.capability, input).typed()
    }
}

fn input_of<Input: Serialize + DeserializeOwned>(task: &Task) -> Result<Input> {
    if let Some(undoing) = task.undoing() {
        // A type such as `()` says that the undo does not need the result.
        let result = undoing.result.filter(|_| size_of::<Input>() > 0);
        let input = decode_input(result.unwrap_or(&Value::Null));
        return Ok(input.map_err(Error::about_own_task)?.value);
    }

    let attempt = &task.0;
    let input = decode_input::<Input>(task.input());
    if !attempt.has_records() {
        let input = input.map_err(Error::about_own_task)?;
        input.mismatch.check().map_err(Error::about_own_task)?;
        let defaults = input.defaults();
        attempt.state.lock().replay.records.input_defaults = defaults;
        return Ok(input.value);
    }

    let input = input.map_err(|error| {
        let message = format!("the input was valid in an earlier attempt, but now {error}");
        attempt.fail_with(Error::diverged(None, message))
    })?;
    let defaults = attempt.state.lock().replay.records.input_defaults.clone();
    Ok(input.with_defaults(&defaults).unwrap_or(input.value))
}

impl Worker {
    /// Like [`Self::task_with`], but the handler also receives the deserialized input. A task with
    /// an invalid input fails without retrying.
    ///
    /// The defaults that serde fills in are stored with the task, so that a replay gets the same
    /// values. The input of an [undo](crate::worker::Step::undo) is its step's result. Declare it as
    /// an `Option`, because the step may not have finished.
    pub fn typed_task<Input, Output, F>(
        self,
        task_type: TaskType<Input, Output>,
        options: HandlerOptions,
        handler: impl Fn(Task, Input) -> F + Send + Sync + 'static,
    ) -> Self
    where
        Input: Serialize + DeserializeOwned,
        Output: Serialize,
        F: Future<Output = Result<Output>> + Send + 'static,
    {
        self.task_with(task_type.capability, options, move |task| {
            let running = input_of(&task).map(|input| handler(task, input));
            async move { running?.await }
        })
    }
}
