//! Typed views of parts, and of the stream events that carry them.
//!
//! A part is one piece of a message or of a task's output, such as text, a file or a tool call.
//! Parts are passed on as JSON, because users and newer servers may add any field.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::json::{object_or_default, objects_or_default, or_default, view};

/// The fields of a part that this library interprets. Which fields are present depends on `kind`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct PartView<'a> {
    #[serde(rename = "type", deserialize_with = "or_default")]
    pub kind: &'a str,
    #[serde(deserialize_with = "or_default")]
    pub id: Option<&'a str>,
    /// The part's sequence number in its task's stream.
    #[serde(deserialize_with = "or_default")]
    pub seq: u64,
    /// Present if the part belongs to a tool call or a child task, and not to the answer itself.
    pub parent: Option<IgnoredAny>,
    #[serde(deserialize_with = "or_default")]
    pub text: Option<&'a str>,
    #[serde(deserialize_with = "or_default")]
    pub name: &'a str,
    /// True if no later part continues this part.
    #[serde(deserialize_with = "or_default")]
    pub done: bool,
    /// True if this part may have caused its turn, or a later turn, to fail.
    #[serde(deserialize_with = "or_default")]
    pub suspect: bool,

    #[serde(deserialize_with = "or_default")]
    pub url: Option<&'a str>,
    #[serde(deserialize_with = "or_default")]
    pub media_type: Option<&'a str>,
    /// The encoding of a text file in a history, unless it is UTF-8.
    #[serde(deserialize_with = "or_default")]
    pub charset: Option<&'a str>,
    #[serde(deserialize_with = "or_default")]
    pub file_id: Option<&'a str>,
    #[serde(deserialize_with = "or_default")]
    pub size: Option<u64>,

    /// The arguments of a tool call, as JSON text.
    #[serde(deserialize_with = "or_default")]
    pub arguments: &'a str,
    /// The id of the tool call that a tool result belongs to.
    #[serde(deserialize_with = "or_default")]
    pub call: &'a str,
    /// The protocol that a `raw` part came from.
    #[serde(deserialize_with = "or_default")]
    pub protocol: &'a str,
    /// In a `restart` part, the sequence number of the last part that readers keep.
    #[serde(deserialize_with = "or_default")]
    pub keep_seq: u64,
}

impl<'a> PartView<'a> {
    pub fn new(part: &'a Value) -> Self {
        view(part)
    }

    pub fn text(&self) -> &'a str {
        self.text.unwrap_or_default()
    }

    /// Returns whether the part is text of the task's own answer.
    pub fn is_answer_text(&self) -> bool {
        self.kind == "text" && self.text != Some("") && self.parent.is_none()
    }
}

/// The content of a `data` part.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct DataPart {
    pub data: Value,
}

/// Concatenates the text of the answer in a list of parts.
pub fn answer_text(parts: &[Value]) -> String {
    parts
        .iter()
        .map(PartView::new)
        .filter(PartView::is_answer_text)
        .map(|part| part.text())
        .collect()
}

/// The data of any `stream.*` event. Which fields are present depends on the event's name.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct StreamEventData<'a> {
    /// The chunk's sequence number. In `stream.joined`, it is the number of the last stored chunk.
    #[serde(deserialize_with = "or_default")]
    pub seq: u64,
    /// The text of a `stream.chunk`.
    #[serde(deserialize_with = "or_default")]
    pub content: &'a str,
    /// The part of a `stream.chunk`. A chunk of plain text has none.
    pub part: Option<Value>,
    /// In `stream.joined`, true if the stream's chunks have expired.
    #[serde(deserialize_with = "or_default")]
    pub truncated: bool,
    /// In `stream.restart`, the sequence number of the last chunk that readers keep.
    #[serde(deserialize_with = "or_default")]
    pub keep_seq: u64,
    /// In `stream.restart`, true if the server was restored from a backup.
    #[serde(deserialize_with = "or_default")]
    pub restored: bool,
    /// The task's result, in `stream.done`.
    pub result: Value,
    /// The task's error, in `stream.error`.
    pub error: Value,
}

/// One turn of a conversation: a user's message and the output of the task that answered it.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Turn {
    #[serde(deserialize_with = "or_default")]
    pub status: String,
    /// Earlier messages that the client sent along with this turn.
    #[serde(deserialize_with = "objects_or_default")]
    pub context: Vec<TurnMessage>,
    #[serde(deserialize_with = "object_or_default")]
    pub message: TurnMessage,
    /// True if `message` comes from the application and is hidden from the end user.
    #[serde(deserialize_with = "or_default")]
    pub is_instruction: bool,
    /// The task's output.
    #[serde(deserialize_with = "or_default")]
    pub parts: Vec<Value>,
    /// The questions that the task is waiting on.
    #[serde(deserialize_with = "or_default")]
    pub questions: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct TurnMessage {
    #[serde(deserialize_with = "or_default")]
    pub role: String,
    #[serde(deserialize_with = "or_default")]
    pub parts: Vec<Value>,
    #[serde(deserialize_with = "object_or_default")]
    pub extra: MessageExtra,
}

/// The fields that protocol endpoints store beside a message's parts.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct MessageExtra {
    pub openai: Value,
}
