//! The typed parts of a task's output, such as text, reasoning and tool calls. A part is a JSON
//! object with a `type`. The server checks that each known field has the right JSON type, but does
//! not check what the field means.
//!
//! A task's output is streamed as chunks. Several chunks can extend one part, for example to add
//! more text. When a new attempt *restarts* the stream, readers discard the output after the last
//! finished step.

use std::collections::BTreeMap;

use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;

text_forms! {
    /// The `type` of a part.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum PartKind {
        /// The text of the response.
        Text = "text",
        /// The model's thinking.
        Reasoning = "reasoning",
        /// A call of a tool.
        ToolCall = "tool_call",
        /// The result of a call.
        ToolResult = "tool_result",
        /// A file, by its URL.
        File = "file",
        /// The application's own JSON.
        Data = "data",
        /// A sub-agent.
        Task = "task",
        /// A point from which any worker can continue.
        Step = "step",
        /// A message that the client sent to the running task, and that the worker has read.
        Message = "message",
        /// An event that is specific to one protocol.
        Raw = "raw",
        /// Questions for the client.
        Wait = "wait",
        /// The answer to a question.
        Answer = "answer",
    }
}

/// The start of every encoded part.
const ENCODED_PART_PREFIX: &str = "{\"type\":\"";

impl PartKind {
    /// The kinds that a worker may write. Only the server writes the others.
    pub const WORKER_KINDS: &[Self] = Self::ALL.split_at(Self::Wait as usize).0;
    /// The kinds that a client's message may have.
    pub const CLIENT_MESSAGE_KINDS: &[Self] = &[Self::Text, Self::File, Self::Data, Self::Raw];

    /// Returns the type of the part at the start of `encoded`, without parsing the rest.
    #[must_use]
    pub fn from_encoded(encoded: &[u8]) -> Option<Self> {
        let rest = encoded.strip_prefix(ENCODED_PART_PREFIX.as_bytes())?;
        Self::parse(std::str::from_utf8(&rest[..memchr::memchr(b'"', rest)?]).ok()?)
    }

    /// Returns whether a part of this kind ends the text before it. The endpoints for chat
    /// protocols then put any further text into a new part.
    pub(crate) const fn ends_text(self) -> bool {
        matches!(self, Self::Step | Self::Wait | Self::Answer)
    }

    pub(crate) const fn is_written_by_server(self) -> bool {
        matches!(self, Self::Wait | Self::Answer)
    }

    /// The field that later chunks append to.
    const fn text_field(self) -> Option<&'static str> {
        match self {
            Self::Text | Self::Reasoning | Self::Message => Some("text"),
            Self::ToolCall => Some("arguments"),
            _ => None,
        }
    }

    /// Returns the fields that every chunk of this kind must have. A tool call's `name` is not
    /// required, because only the call's first chunk has a name. Later chunks repeat only the `id`.
    const fn required_fields(self) -> &'static [&'static str] {
        match self {
            Self::ToolCall | Self::Task | Self::Message => &["id"],
            Self::ToolResult => &["call"],
            Self::File => &["url", "media_type"],
            Self::Data => &["name", "data"],
            Self::Raw => &["protocol", "event"],
            Self::Text | Self::Reasoning | Self::Step | Self::Wait | Self::Answer => &[],
        }
    }
}

/// Returns the type that a field must have, or `None` if the field accepts any JSON. The type is
/// described by a pair. The first element lists the bytes with which the field's JSON may start,
/// such as `"` for a string. The second element is the type's name, for error messages.
fn expected_type(field: &str) -> Option<(&'static [u8], &'static str)> {
    match field {
        "id" | "parent" | "text" | "name" | "call" | "url" | "media_type" | "status"
        | "task_id" | "protocol" => Some((b"\"", "a string")),
        "arguments" => Some((b"\"", "a string that holds JSON")),
        "done" | "denied" | "transient" => Some((b"tf", "true or false")),
        "extra" => Some((b"{", "an object")),
        _ => None,
    }
}

type PartFields = BTreeMap<String, Json>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamPart {
    pub kind: PartKind,
    /// The field `text`, or a call's `arguments`.
    pub text: Option<String>,
    /// The sequence number of the part's first chunk. It is set only on parts that were combined
    /// from stored chunks.
    pub seq: Option<u64>,
    fields: PartFields,
}

/// The state of a part before a later chunk extended it.
#[derive(Debug)]
pub(super) struct Savepoint {
    text_bytes: Option<usize>,
    fields: PartFields,
}

impl StreamPart {
    #[must_use]
    pub const fn new(kind: PartKind) -> Self {
        Self {
            kind,
            text: None,
            seq: None,
            fields: PartFields::new(),
        }
    }

    #[must_use]
    pub fn from_text(text: String) -> Self {
        Self {
            text: Some(text),
            ..Self::new(PartKind::Text)
        }
    }

    /// Converts a JSON string to a text part, and other JSON to a data part with this name. Returns
    /// `None` for `null`.
    #[must_use]
    pub fn from_document(name: &str, document: &Json) -> Option<Self> {
        match document.parse::<Option<String>>() {
            Ok(text) => text.map(Self::from_text),
            Err(_) => Some(
                Self::new(PartKind::Data)
                    .with("name", name)
                    .with("data", document),
            ),
        }
    }

    #[must_use]
    pub fn with(mut self, field: &str, value: &(impl Serialize + ?Sized)) -> Self {
        self.set(field, value);
        self
    }

    pub fn set(&mut self, field: &str, value: &(impl Serialize + ?Sized)) {
        self.fields
            .insert(field.to_owned(), Json::from_value(value));
    }

    pub fn remove(&mut self, field: &str) {
        self.fields.remove(field);
    }

    /// Like [`Self::with`], if there is a value.
    #[must_use]
    pub fn with_some(self, field: &str, value: Option<impl Serialize>) -> Self {
        match value {
            Some(value) => self.with(field, &value),
            None => self,
        }
    }

    #[must_use]
    pub fn with_text(self, text: impl Into<String>) -> Self {
        Self {
            text: Some(text.into()),
            ..self
        }
    }

    /// Parses a part, which must have one of the types in `kinds`. If a field is invalid, the error
    /// gives that field's name, prefixed with `path`.
    pub fn parse(json: &Json, path: &str, kinds: &[PartKind]) -> Result<Self, Refusal> {
        let invalid = |field: &str, message: String| {
            Refusal::with_message(ErrorCode::InvalidPayload, message)
                .for_field(format!("{path}.{field}"))
        };
        let mut fields: PartFields = json.parse().map_err(|_| {
            Refusal::invalid("must be an object with a `type` field").for_field(path.to_owned())
        })?;

        // Python clients send `None` for the fields that they leave out.
        fields.retain(|name, value| {
            name != "seq" && (expected_type(name).is_none() || value.as_bytes() != b"null")
        });
        let kind = fields
            .remove("type")
            .and_then(|kind| PartKind::parse(&kind.parse::<String>().ok()?));
        let kind = kind.filter(|kind| kinds.contains(kind)).ok_or_else(|| {
            let names: Vec<&str> = kinds.iter().map(|kind| kind.as_str()).collect();
            invalid("type", format!("must be one of {}", names.join(", ")))
        })?;

        for (name, value) in &fields {
            if let Some((first_bytes, expected)) = expected_type(name)
                && !value
                    .as_bytes()
                    .first()
                    .is_some_and(|first| first_bytes.contains(first))
            {
                return Err(invalid(name, format!("must be {expected}")));
            }
        }

        if let Some(name) = kind
            .required_fields()
            .iter()
            .find(|name| !fields.contains_key(**name))
        {
            return Err(invalid(name, "is missing".into()));
        }

        let text = kind
            .text_field()
            .and_then(|name| fields.remove(name)?.parse().ok());
        let part = Self {
            kind,
            text,
            seq: None,
            fields,
        };
        if kind == PartKind::ToolResult
            && part.get("output").or(part.get("error")).is_none()
            && !part.is_true("denied")
        {
            return Err(invalid(
                "output",
                "is missing. A tool result must have `output`, `error` or `denied: true`".into(),
            ));
        }

        Ok(part)
    }

    #[must_use]
    pub fn get(&self, field: &str) -> Option<&Json> {
        self.fields.get(field)
    }

    #[must_use]
    pub fn string(&self, field: &str) -> Option<String> {
        self.get(field)?.parse().ok()
    }

    /// Whether a field is `true`.
    #[must_use]
    pub fn is_true(&self, field: &str) -> bool {
        self.get(field)
            .is_some_and(|value| value.as_bytes() == b"true")
    }

    /// The field `text`, or a call's `arguments`; empty without one.
    #[must_use]
    pub fn text(&self) -> &str {
        self.text.as_deref().unwrap_or_default()
    }

    /// Returns whether the task wrote the part itself, instead of relaying it from a sub-agent.
    #[must_use]
    pub fn is_own(&self) -> bool {
        self.get("parent").is_none()
    }

    #[must_use]
    pub fn is_answer_text(&self) -> bool {
        self.kind == PartKind::Text && self.is_own() && !self.text().is_empty()
    }

    /// Returns whether the part finishes a step, so that the output up to here survives a restart
    /// of the stream. An answer to a descendant task's question does not finish a step, because
    /// that answer can arrive at any point in this task's output.
    #[must_use]
    pub fn ends_step(&self) -> bool {
        let is_plain_answer = self.get("task_id").is_none()
            && (self.get("ends_step").is_none() || self.is_true("ends_step"));
        self.kind == PartKind::Step || self.kind == PartKind::Answer && is_plain_answer
    }

    /// Returns whether this part and `next` are pieces of the same text, which could be merged into
    /// one chunk.
    #[must_use]
    pub fn is_continued_by(&self, next: &Self) -> bool {
        let has_deltas = matches!(
            self.kind,
            PartKind::Text | PartKind::Reasoning | PartKind::ToolCall
        );
        has_deltas && self.kind == next.kind && self.fields == next.fields && !self.is_true("done")
    }

    pub(super) fn savepoint(&self) -> Savepoint {
        Savepoint {
            text_bytes: self.text.as_ref().map(String::len),
            fields: self.fields.clone(),
        }
    }

    pub(super) fn roll_back(&mut self, Savepoint { text_bytes, fields }: Savepoint) {
        self.fields = fields;
        match (&mut self.text, text_bytes) {
            (Some(text), Some(bytes)) => text.truncate(bytes),
            _ => self.text = None,
        }
    }

    /// Extends the part with a later chunk. The chunk's text is appended, and its `extra` object is
    /// merged into the part's. All other fields of the chunk overwrite the part's fields.
    pub(crate) fn extend(&mut self, later: Self) {
        if let Some(text) = later.text {
            self.text.get_or_insert_default().push_str(&text);
        }
        for (name, value) in later.fields {
            let levels = if name == "extra" { 2 } else { 0 };
            merge_field(&mut self.fields, name, value, levels);
        }
    }
}

/// Sets a field. If the old and the new value are both objects, they are merged, down to a depth of
/// `levels`.
fn merge_field(fields: &mut PartFields, name: String, value: Json, levels: u8) {
    let objects = match fields.get(&name) {
        Some(old) if levels > 0 => Some((old.parse::<PartFields>(), value.parse::<PartFields>())),
        _ => None,
    };
    let Some((Ok(mut merged), Ok(later))) = objects else {
        fields.insert(name, value);
        return;
    };

    for (inner, value) in later {
        merge_field(&mut merged, inner, value, levels - 1);
    }
    fields.insert(name, Json::from_value(&merged));
}

/// Deserializes a complete part, including its `seq`, without validating its fields.
impl<'de> Deserialize<'de> for StreamPart {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut fields = PartFields::deserialize(deserializer)?;
        let kind: Option<PartKind> = fields.remove("type").and_then(|kind| kind.parse().ok());
        let kind = kind.ok_or_else(|| serde::de::Error::missing_field("type"))?;
        let text = kind
            .text_field()
            .and_then(|name| fields.remove(name)?.parse().ok());
        let seq = fields.remove("seq").and_then(|seq| seq.parse().ok());
        Ok(Self {
            kind,
            text,
            seq,
            fields,
        })
    }
}

/// Writes the `type` field first, because [`PartKind::from_encoded`] expects it there.
impl Serialize for StreamPart {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("type", &self.kind)?;
        for (name, value) in &self.fields {
            map.serialize_entry(name, value)?;
        }

        if let Some(name) = self.kind.text_field()
            && let Some(text) = &self.text
        {
            map.serialize_entry(name, text)?;
        }
        if let Some(seq) = self.seq {
            map.serialize_entry("seq", &seq)?;
        }
        map.end()
    }
}
