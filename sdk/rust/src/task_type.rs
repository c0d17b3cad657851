//! A capability with the types of its input and output, which a worker and its callers share.

use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::client::{Client, Conversation, Scheduling, Submission, items, text};
use crate::error::{Error, Result};
use crate::worker::{Call, Defer, Post, Start, Task};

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

/// The error names the field.
pub(crate) fn decode<T: DeserializeOwned>(code: &str, what: &str, value: &Value) -> Result<T> {
    serde_path_to_error::deserialize(value).map_err(|error| {
        let path = error.path().to_string();
        let why = error.inner().to_string();
        let missing = why
            .strip_prefix("missing field `")
            .and_then(|rest| rest.strip_suffix('`'));
        let field: Vec<&str> = Some(path.as_str())
            .filter(|path| *path != ".")
            .into_iter()
            .chain(missing)
            .collect();

        let field = field.join(".");
        let place = if field.is_empty() {
            String::new()
        } else {
            format!(" at {field}")
        };

        Error::coded(code, format!("{what} is invalid{place}: {why}"))
            .with_details(json!({ "field": field }))
            .into_fatal()
    })
}

/// A handler that returns nothing has its text for a result, which a caller that expects nothing
/// ignores.
pub(crate) fn decode_output<T: DeserializeOwned>(output: Value) -> Result<T> {
    let decode = |value: &Value| decode("invalid_output", "the task's output", value);
    decode(&output).or_else(|error| {
        if output.is_string() {
            decode(&Value::Null).map_err(|_| error)
        } else {
            Err(error)
        }
    })
}

fn has_only(input: &Value, names: &[&str]) -> bool {
    input
        .as_object()
        .is_some_and(|fields| fields.keys().all(|name| names.contains(&name.as_str())))
}

fn is_message(input: &Value) -> bool {
    input["message"]["parts"].is_array()
        && has_only(input, &["text", "message", "options", "context"])
}

fn is_text(input: &Value) -> bool {
    input["text"].is_string() && has_only(input, &["text", "options"])
}

/// `None` unless the text is an object or an array.
fn json_in(text: &str) -> Option<Value> {
    let text = text.trim_start_matches('\u{feff}');
    serde_json::from_str::<Value>(text)
        .ok()
        .filter(|value| value.is_object() || value.is_array())
}

pub(crate) fn as_message(input: Value) -> Value {
    json!({ "parts": [{ "type": "data", "name": "input", "data": input }] })
}

/// The input itself, or a message with it if it would be misread or would get the options among its
/// fields.
pub(crate) fn as_task_input(input: Value, has_options: bool) -> Value {
    let is_ambiguous =
        is_message(&input) || is_text(&input) && json_in(text(&input["text"])).is_some();
    if is_ambiguous || has_options {
        json!({ "message": as_message(input) })
    } else {
        input
    }
}

/// A form that is read alike in a plain task and in a schedule's turn, where only a text keeps its
/// options.
pub(crate) fn as_scheduled_input(input: Value, is_typed: bool, has_options: bool) -> Result<Value> {
    let is_document = input.is_object() || input.is_array();
    if is_typed && is_document && (has_options || is_message(&input) || is_text(&input)) {
        return Ok(Value::String(input.to_string()));
    }
    if has_options && !input.is_string() && !is_text(&input) {
        let message = "this schedule sends its input to a conversation, so `options` requires a string input. Pass a \
         string, or call without_conversation() instead";
        return Err(Error::coded("invalid_payload", message));
    }
    Ok(input)
}

/// Reads a typed input. A turn has it in its first `data` part, and a person may have typed it as
/// text.
pub(crate) fn decode_input<T: DeserializeOwned>(input: &Value) -> Result<T> {
    let decode = |value: &Value| decode::<T>("invalid_input", "the input", value);
    let is_message = is_message(input);
    let mut parts = items(&input["message"]["parts"]).iter();
    if let Some(part) = parts.find(|part| is_message && part["type"] == "data") {
        return decode(&part["data"]);
    }
    if !is_message && !is_text(input) {
        return decode(input);
    }

    let typed = text(&input["text"]);
    let as_field = if is_message {
        json!({ "text": typed })
    } else {
        input.clone()
    };

    let json = json_in(typed);
    decode(json.as_ref().unwrap_or(&as_field)).or_else(|error| {
        if error.details()["field"] == "text" && json.is_some_and(|json| json.get("text").is_none())
        {
            return decode(&as_field);
        }
        decode(&typed.into()).map_err(|_| error)
    })
}

#[cfg(test)]
mod tests;
