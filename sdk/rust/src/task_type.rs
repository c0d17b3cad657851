//! A capability with the types of its input and output, which a worker and its callers share.

use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::client::{Client, Submission, items, text};
use crate::error::{Error, Result};
use crate::worker::{Call, Task};

/// Names a capability that takes an `Input` and returns an `Output`.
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
    /// The type of this capability's tasks.
    #[must_use]
    pub const fn new(capability: &'static str) -> Self {
        Self { capability, types: PhantomData }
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
}

/// The error names the field.
pub(crate) fn decode<T: DeserializeOwned>(code: &str, what: &str, value: &Value) -> Result<T> {
    serde_path_to_error::deserialize(value).map_err(|error| {
        let (path, why) = (error.path().to_string(), error.inner().to_string());
        let missing = why.strip_prefix("missing field `").and_then(|rest| rest.strip_suffix('`'));
        let field: Vec<&str> =
            Some(path.as_str()).filter(|path| *path != ".").into_iter().chain(missing).collect();
        let field = field.join(".");
        let place = if field.is_empty() { String::new() } else { format!(" at {field}") };
        Error::coded(code, format!("{what} is invalid{place}: {why}"))
            .with_details(json!({ "field": field }))
            .into_fatal()
    })
}

/// A handler that returns nothing has its text for a result, which a caller that expects nothing ignores.
pub(crate) fn decode_output<T: DeserializeOwned>(output: Value) -> Result<T> {
    let decode = |value: &Value| decode("invalid_output", "the task's output", value);
    decode(&output).or_else(|error| {
        if output.is_string() { decode(&Value::Null).map_err(|_| error) } else { Err(error) }
    })
}

/// Reads a typed input. A turn has it in its first `data` part, and a person may have typed it as text.
pub(crate) fn decode_input<T: DeserializeOwned>(input: &Value) -> Result<T> {
    let decode = |value: &Value| decode::<T>("invalid_input", "the input", value);
    let has_only = |names: &[&str]| {
        input.as_object().is_some_and(|fields| fields.keys().all(|name| names.contains(&name.as_str())))
    };
    let is_message =
        input["message"]["parts"].is_array() && has_only(&["text", "message", "options", "context"]);
    let mut parts = items(&input["message"]["parts"]).iter();
    if let Some(part) = parts.find(|part| is_message && part["type"] == "data") {
        return decode(&part["data"]);
    }
    if !(is_message || input["text"].is_string() && has_only(&["text", "options"])) {
        return decode(input);
    }
    let typed = text(&input["text"]);
    let as_field = || decode(&if is_message { json!({ "text": typed }) } else { input.clone() });
    match serde_json::from_str::<Value>(typed).ok().filter(|value| value.is_object() || value.is_array()) {
        Some(value) => match decode(&value) {
            Err(error) if error.details()["field"] == "text" && value.get("text").is_none() => as_field(),
            Err(error) => decode(&typed.into()).map_err(|_| error),
            decoded => decoded,
        },
        None => as_field().or_else(|error| decode(&typed.into()).map_err(|_| error)),
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize, PartialEq)]
    struct Order {
        items: Vec<Item>,
    }

    #[derive(Debug, Deserialize, PartialEq)]
    struct Item {
        count: u32,
    }

    #[derive(Debug, Deserialize, PartialEq)]
    struct Note {
        text: String,
    }

    fn turn(text: &str, parts: Value) -> Value {
        json!({ "text": text, "message": { "parts": parts }, "options": null, "context": null })
    }

    #[test]
    fn an_input_is_found_wherever_a_client_has_put_it() {
        let order = json!({ "items": [{ "count": 2 }] });
        let (typed, as_part) = (order.to_string(), json!([{ "type": "data", "data": order }]));
        for input in [json!({ "text": typed }), turn(&typed, json!([])), turn("please", as_part), order] {
            assert_eq!(decode_input(&input), Ok(Order { items: vec![Item { count: 2 }] }), "{input}");
        }
    }

    #[test]
    fn a_text_stays_text_for_a_type_that_wants_it() {
        for typed in ["hello", "7", r#"{"a":1}"#] {
            for input in [json!({ "text": typed }), turn(typed, json!([]))] {
                assert_eq!(decode_input(&input), Ok(Note { text: typed.into() }));
                assert_eq!(decode_input(&input), Ok(typed.to_owned()));
            }
        }
    }

    #[test]
    fn a_bad_input_is_fatal_and_names_its_field() {
        let cases = [
            (json!({ "items": [{ "count": "x" }] }), "items[0].count"),
            (json!({ "items": [{}] }), "items[0].count"),
        ];
        for (input, field) in cases.into_iter().chain([(json!({ "text": "hi" }), "items")]) {
            let error = decode_input::<Order>(&input).unwrap_err();
            assert_eq!((error.code(), error.is_fatal()), (Some("invalid_input"), true));
            assert_eq!(error.details()["field"], field);
            assert!(error.to_string().contains(field), "{error}");
        }
    }
}
