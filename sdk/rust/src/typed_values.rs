//! Converts between users' types and the JSON of task inputs and outputs.
//!
//! An input can arrive in three formats: as plain JSON, as `{"text": ...}`, or inside a chat
//! message. Decoding accepts all three. Encoding wraps a value if it would otherwise be mistaken
//! for another format.

pub mod defaults;
mod fields;

use std::collections::HashMap;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::defaults::{FilledDefault, fill_default, filled_defaults};
use self::fields::FieldMismatch;
use crate::error::{Error, Result};
use crate::json::{into_record, object_or_default, or_default, view};
use crate::parts::{DataPart, PartView, TurnMessage};

/// A value that shows whether a type reads a field.
const FIELD_MARKER: &str = "muster-field-marker";

/// The fields that identify an input as a text or a chat message.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct InputView<'a> {
    #[serde(deserialize_with = "or_default")]
    pub text: Option<&'a str>,
    #[serde(deserialize_with = "object_or_default")]
    message: MessageShape,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct MessageShape {
    #[serde(deserialize_with = "or_default")]
    parts: Option<Vec<IgnoredAny>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ChatInput {
    #[serde(deserialize_with = "object_or_default")]
    message: TurnMessage,
}

impl InputView<'_> {
    pub fn has_message_parts(&self) -> bool {
        self.message.parts.is_some()
    }
}

/// Deserializes a value. The error has the given code, and names the invalid field.
pub fn decode<T: DeserializeOwned>(code: &str, what: &str, value: &Value) -> Result<T> {
    serde_path_to_error::deserialize(value).map_err(|error| {
        let path = error.path().to_string();
        let reason = error.inner().to_string();
        let missing_field = reason
            .strip_prefix("missing field `")
            .and_then(|rest| rest.strip_suffix('`'));

        let mut segments = Vec::new();
        if path != "." {
            segments.push(path.as_str());
        }
        segments.extend(missing_field);
        invalid_value(code, what, &segments.join("."), &reason)
    })
}

fn invalid_value(code: &str, what: &str, field: &str, reason: &str) -> Error {
    let location = if field.is_empty() {
        String::new()
    } else {
        format!(" at {field}")
    };
    Error::coded(code, format!("{what} is invalid{location}: {reason}"))
        .with_details(json!({ "field": field }))
        .into_fatal()
}

/// Deserializes a task's output. If a handler returns nothing, its streamed text becomes the
/// output. The caller may then expect `()` but receive a string, so a string is also accepted as
/// `()`.
pub fn decode_output<T: DeserializeOwned>(output: Value) -> Result<T> {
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
    has_only(input, &["text", "message", "options", "context"])
        && view::<InputView<'_>>(input).has_message_parts()
}

fn is_text(input: &Value) -> bool {
    has_only(input, &["text", "options"]) && view::<InputView<'_>>(input).text.is_some()
}

fn input_text(input: &Value) -> &str {
    view::<InputView<'_>>(input).text.unwrap_or_default()
}

/// Parses a text that contains a JSON object or array.
fn json_in(text: &str) -> Option<Value> {
    let text = text.trim_start_matches('\u{feff}');
    serde_json::from_str::<Value>(text)
        .ok()
        .filter(|value| value.is_object() || value.is_array())
}

/// Wraps a typed input in a chat message.
pub fn as_message(input: Value) -> Value {
    json!({ "parts": [{ "type": "data", "name": "input", "data": input }] })
}

/// Encodes a typed input for a task. If the input looks like another format, it is wrapped in a
/// chat message, so that the worker does not misread it. The input is also wrapped if the task has
/// options, which would otherwise be mixed into the input's fields.
pub fn as_task_input(input: Value, has_options: bool) -> Value {
    let is_ambiguous =
        is_message(&input) || (is_text(&input) && json_in(input_text(&input)).is_some());
    if is_ambiguous || has_options {
        json!({ "message": as_message(input) })
    } else {
        input
    }
}

/// Encodes the input of a schedule. Each run of the schedule may become a plain task or a message
/// in a conversation, so the encoding must work for both.
///
/// If a typed object or array looks like a chat message or a text input, it is sent as a JSON
/// string, so that it is not misread. It is also sent as a string if the schedule has options,
/// because a conversation keeps the options only for a text input.
pub fn as_scheduled_input(input: Value, is_typed: bool, has_options: bool) -> Result<Value> {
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

/// A task's input as a `T`.
pub struct DecodedInput<T> {
    pub value: T,
    pub mismatch: FieldMismatch,
    /// The JSON from which `value` was read.
    sent: Value,
}

impl<T: Serialize + DeserializeOwned> DecodedInput<T> {
    /// Returns the fields that the client has not sent, with the values that they have got.
    pub fn defaults(&self) -> Vec<FilledDefault> {
        // A serializer's error must not fail a task whose input is valid.
        let written = serde_json::to_value(&self.value).unwrap_or_default();
        let mut defaults = filled_defaults(&self.sent, &written);
        let mut is_needed = HashMap::new();
        defaults.retain(|default| {
            let names = default.0.iter().filter_map(Value::as_str);
            let field: Vec<_> = names.map(str::to_owned).collect();
            *is_needed
                .entry(field)
                .or_insert_with(|| self.reads_field(default))
        });
        defaults
    }

    /// Returns whether the client could have sent this field. It may only seem to be missing, because
    /// the client has used its alias. Or the application's code may fill it, perhaps with a secret.
    fn reads_field(&self, default: &FilledDefault) -> bool {
        let marked = (default.0.clone(), json!([[FIELD_MARKER]]));
        let is_ignored = self
            .with_defaults(&[marked])
            .and_then(|value| serde_json::to_string(&value).ok())
            .is_some_and(|written| !written.contains(FIELD_MARKER));
        !is_ignored && self.with_defaults(std::slice::from_ref(default)).is_some()
    }

    /// Reads the input again with the defaults of an earlier attempt, if they fit.
    pub fn with_defaults(&self, defaults: &[FilledDefault]) -> Option<T> {
        if defaults.is_empty() {
            return None;
        }

        let mut sent = self.sent.clone();
        for default in defaults {
            fill_default(&mut sent, default)?;
        }
        T::deserialize(sent).ok()
    }
}

/// Deserializes a task's input. If the input is a chat message, the value is read from its first
/// `data` part. Without such a part, the value is read from the message's text.
pub fn decode_input<T: DeserializeOwned>(input: &Value) -> Result<DecodedInput<T>> {
    let decode = |sent: &Value| -> Result<DecodedInput<T>> {
        Ok(DecodedInput {
            value: decode("invalid_input", "the input", sent)?,
            mismatch: FieldMismatch::find::<T>(sent),
            sent: sent.clone(),
        })
    };
    let is_message = is_message(input);
    if is_message {
        let chat: ChatInput = view(input);
        let parts = chat.message.parts.into_iter();
        let mut data_parts = parts.filter(|part| PartView::new(part).kind == "data");
        if let Some(part) = data_parts.next() {
            let mut decoded = decode(&into_record::<DataPart>(part).data)?;
            decoded.mismatch.has_more_data_parts = data_parts.next().is_some();
            return Ok(decoded);
        }
    } else if !is_text(input) {
        return decode(input);
    }

    // The input is a text, and there are three ways to get a `T` from it. The text may be JSON for
    // a `T`. `T` may be a struct with a `text` field. Or `T` may itself be a string.
    let entered_text = input_text(input);
    let as_field = if is_message {
        json!({ "text": entered_text })
    } else {
        input.clone()
    };
    let parsed = json_in(entered_text);
    decode(parsed.as_ref().unwrap_or(&as_field)).or_else(|error| {
        let lacks_text_field = parsed.is_some_and(|parsed| parsed.get("text").is_none());
        if error.known_details().field == Some("text") && lacks_text_field {
            return decode(&as_field);
        }
        decode(&entered_text.into()).map_err(|_| error)
    })
}

#[cfg(test)]
mod tests;
