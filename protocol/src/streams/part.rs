//! Typed parts of a task's output, such as reasoning and tool calls. Only their form is checked.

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
        /// The answer.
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
        /// A steering message that the worker took.
        Message = "message",
        /// An event that only one protocol knows.
        Raw = "raw",
        /// Questions for the client.
        Wait = "wait",
        /// The answer to a question.
        Answer = "answer",
    }
}

/// How an encoded part begins.
const TYPE: &str = "{\"type\":\"";

impl PartKind {
    /// All but those that only the server writes.
    pub const OF_WORKERS: &[Self] = Self::ALL.split_at(Self::Wait as usize).0;
    /// The kinds that a client's message may have.
    pub const OF_MESSAGES: &[Self] = &[Self::Text, Self::File, Self::Data, Self::Raw];

    /// The type of the part that `encoded` begins with.
    #[must_use]
    pub fn of_encoded(encoded: &[u8]) -> Option<Self> {
        let rest = encoded.strip_prefix(TYPE.as_bytes())?;
        Self::parse(std::str::from_utf8(&rest[..memchr::memchr(b'"', rest)?]).ok()?)
    }

    /// Whether doors end the open texts at it.
    pub(crate) const fn ends_text(self) -> bool {
        matches!(self, Self::Step | Self::Wait | Self::Answer)
    }

    pub(crate) const fn is_of_server(self) -> bool {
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

    /// A chunk that extends a part repeats only what identifies it, so a call's `name` is not among
    /// these.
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

/// The first bytes that a field's JSON may have, and that in words. `None` for a field that takes
/// any JSON.
fn form_of(field: &str) -> Option<(&'static [u8], &'static str)> {
    match field {
        "id" | "parent" | "text" | "name" | "call" | "url" | "media_type" | "status"
        | "task_id" | "protocol" => Some((b"\"", "a string")),
        "arguments" => Some((b"\"", "a string that holds JSON")),
        "done" | "denied" | "transient" => Some((b"tf", "true or false")),
        "extra" => Some((b"{", "an object")),
        _ => None,
    }
}

type Fields = BTreeMap<String, Json>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub kind: PartKind,
    /// The field `text`, or a call's `arguments`.
    pub text: Option<String>,
    /// The chunk that began the part. Only folded parts have a seq.
    pub seq: Option<u64>,
    fields: Fields,
}

/// A part as it was before it grew.
#[derive(Debug)]
pub(super) struct Savepoint {
    text_bytes: Option<usize>,
    fields: Fields,
}

impl Part {
    #[must_use]
    pub const fn new(kind: PartKind) -> Self {
        Self {
            kind,
            text: None,
            seq: None,
            fields: Fields::new(),
        }
    }

    #[must_use]
    pub fn of_text(text: String) -> Self {
        Self {
            text: Some(text),
            ..Self::new(PartKind::Text)
        }
    }

    /// A string as text, and other JSON as data of this name. `None` for `null`.
    #[must_use]
    pub fn of_document(name: &str, document: &Json) -> Option<Self> {
        match document.parse::<Option<String>>() {
            Ok(text) => text.map(Self::of_text),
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
        self.fields.insert(field.to_owned(), Json::of(value));
    }

    pub fn remove(&mut self, field: &str) {
        self.fields.remove(field);
    }

    /// Like [`Self::with`], if there is a value.
    #[must_use]
    pub fn with_some(self, field: &str, value: Option<impl Serialize>) -> Self {
        value
            .iter()
            .fold(self, |part, value| part.with(field, value))
    }

    #[must_use]
    pub fn with_text(self, text: impl Into<String>) -> Self {
        Self {
            text: Some(text.into()),
            ..self
        }
    }

    /// Reads a part of one of these types. Errors name the field below `path`.
    pub fn read(json: &Json, path: &str, kinds: &[PartKind]) -> Result<Self, Refusal> {
        let invalid = |field: &str, message: String| {
            Refusal::saying(ErrorCode::InvalidPayload, message).named(format!("{path}.{field}"))
        };
        let mut fields: Fields = json.parse().map_err(|_| {
            Refusal::invalid("must be an object with a `type` field").named(path.to_owned())
        })?;

        // Python clients send `None` for the fields that they leave out.
        fields.retain(|name, value| {
            name != "seq" && (form_of(name).is_none() || value.as_bytes() != b"null")
        });
        let kind = fields
            .remove("type")
            .and_then(|kind| PartKind::parse(&kind.parse::<String>().ok()?));
        let kind = kind.filter(|kind| kinds.contains(kind)).ok_or_else(|| {
            let names: Vec<&str> = kinds.iter().map(|kind| kind.as_str()).collect();
            invalid("type", format!("must be one of {}", names.join(", ")))
        })?;

        for (name, value) in &fields {
            if let Some((first_bytes, form)) = form_of(name)
                && !value
                    .as_bytes()
                    .first()
                    .is_some_and(|first| first_bytes.contains(first))
            {
                return Err(invalid(name, format!("must be {form}")));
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
            && !part.is("denied")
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
    pub fn is(&self, field: &str) -> bool {
        self.get(field)
            .is_some_and(|value| value.as_bytes() == b"true")
    }

    /// The field `text`, or a call's `arguments`; empty without one.
    #[must_use]
    pub fn text(&self) -> &str {
        self.text.as_deref().unwrap_or_default()
    }

    /// Whether the part is the task's own, and not a sub-agent's.
    #[must_use]
    pub fn is_own(&self) -> bool {
        self.get("parent").is_none()
    }

    #[must_use]
    pub fn is_answer_text(&self) -> bool {
        self.kind == PartKind::Text && self.is_own() && !self.text().is_empty()
    }

    /// An answer to a descendant does not, since it may come in the middle of anything.
    #[must_use]
    pub fn ends_step(&self) -> bool {
        let is_plain_answer = self.get("task_id").is_none()
            && (self.get("ends_step").is_none() || self.is("ends_step"));
        self.kind == PartKind::Step || self.kind == PartKind::Answer && is_plain_answer
    }

    /// Whether one chunk could carry both this delta and the next.
    #[must_use]
    pub fn is_continued_by(&self, next: &Self) -> bool {
        let has_deltas = matches!(
            self.kind,
            PartKind::Text | PartKind::Reasoning | PartKind::ToolCall
        );
        has_deltas && self.kind == next.kind && self.fields == next.fields && !self.is("done")
    }

    pub(super) fn savepoint(&self) -> Savepoint {
        Savepoint {
            text_bytes: self.text.as_ref().map(String::len),
            fields: self.fields.clone(),
        }
    }

    pub(super) fn roll_back(&mut self, Savepoint { text_bytes, fields }: Savepoint) {
        self.fields = fields;
        match self.text.as_mut().zip(text_bytes) {
            Some((text, bytes)) => text.truncate(bytes),
            None => self.text = None,
        }
    }

    /// Appends the text of a later chunk, merges its `extra` by protocol, and takes its other
    /// fields.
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

/// Sets a field. Objects are merged this many levels deep.
fn merge_field(fields: &mut Fields, name: String, value: Json, levels: u8) {
    let objects = fields
        .get(&name)
        .filter(|_| levels > 0)
        .map(|old| (old.parse::<Fields>(), value.parse::<Fields>()));
    let Some((Ok(mut merged), Ok(later))) = objects else {
        fields.insert(name, value);
        return;
    };

    for (inner, value) in later {
        merge_field(&mut merged, inner, value, levels - 1);
    }
    fields.insert(name, Json::of(&merged));
}

/// Reads a folded part.
impl<'de> Deserialize<'de> for Part {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut fields = Fields::deserialize(deserializer)?;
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

/// The type comes first, for [`PartKind::of_encoded`].
impl Serialize for Part {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("type", &self.kind)?;
        self.fields
            .iter()
            .try_for_each(|(name, value)| map.serialize_entry(name, value))?;
        if let Some((name, text)) = self.kind.text_field().zip(self.text.as_ref()) {
            map.serialize_entry(name, text)?;
        }
        if let Some(seq) = self.seq {
            map.serialize_entry("seq", &seq)?;
        }
        map.end()
    }
}
