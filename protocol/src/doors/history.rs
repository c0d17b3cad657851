//! Turns as a flat list of messages, and the ids by which clients name them.

use serde::{Deserialize, Serialize};

use super::extra::{Protocol, except};
use super::object::{Object, as_text};
use crate::base::error_code::Refusal;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::conversations::conversation::TurnName;
use crate::conversations::request::TurnRequest;
use crate::conversations::view::TurnView;
use crate::files::data_urls::type_in;
use crate::files::file::UNKNOWN_TYPE;
use crate::files::references::Reference;
use crate::streams::part::{Part, PartKind};
use crate::streams::replaced::take_replaced;
use crate::tasks::record::{Task, TaskStatus};

/// How many of a client's earlier messages are searched for a turn of the conversation.
const SEARCHED_MAX: usize = 200;

/// The fields that a message's `extra` cannot set, since they would add to the history.
const OF_MESSAGE: &[&str] = &[
    "id",
    "role",
    "parts",
    "content",
    "toolCalls",
    "toolCallId",
    "toolInvocations",
    "functionCall",
];

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Message {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub role: String,
    pub parts: Vec<Part>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extra: Option<Json>,
    /// The task whose output this message is.
    #[serde(skip)]
    pub task: Option<TaskId>,
}

impl Message {
    pub(super) fn id(&self) -> &str {
        self.id.as_deref().unwrap_or_default()
    }

    pub(super) fn extra(&self, protocol: Protocol) -> Object {
        except(&protocol.fields_in(self.extra.as_ref()), OF_MESSAGE)
    }

    pub(super) fn is_system(&self) -> bool {
        matches!(self.role.as_str(), "system" | "developer")
    }

    pub(super) fn turn(&self, options: Option<Json>, context: &[Self]) -> TurnRequest {
        TurnRequest::of_message(
            Json::of(self),
            options,
            (!context.is_empty()).then(|| Json::of(context)),
        )
    }
}

/// Moves each tool's result into the preceding message of the assistant, since a turn keeps calls
/// and results together.
pub(super) fn join_results(messages: Vec<Message>) -> Vec<Message> {
    let mut joined: Vec<Message> = Vec::new();
    for message in messages {
        match joined.last_mut() {
            Some(last) if message.role == "tool" && last.role == "assistant" => last.parts.extend(
                message
                    .parts
                    .into_iter()
                    .filter(|part| part.kind == PartKind::ToolResult),
            ),
            _ => joined.push(message),
        }
    }

    joined
}

/// A turn's message and answer. A task outside a conversation is read as the only turn of one.
#[derive(Clone, Debug, Deserialize)]
pub struct Turn {
    pub id: TaskId,
    pub status: Option<TaskStatus>,
    pub message: Option<Message>,
    pub context: Option<Vec<Message>>,
    pub options: Option<Json>,
    #[serde(default)]
    pub parts: Vec<Part>,
}

/// A door's client shows what it gets, also if it has the backend's key. So it gets no instruction.
impl From<TurnView> for Turn {
    fn from(view: TurnView) -> Self {
        Self {
            id: view.id,
            status: Some(view.status),
            message: view
                .message
                .filter(|_| !view.is_instruction)
                .and_then(|message| message.parse().ok()),
            context: view.context.and_then(|context| context.parse().ok()),
            options: view.options,
            parts: view
                .parts
                .and_then(|parts| parts.parse().ok())
                .unwrap_or_default(),
        }
    }
}

impl Turn {
    /// The task's turn without its parts.
    #[must_use]
    pub fn of(task: &Task) -> Self {
        TurnView::of(task, Vec::new()).into()
    }

    /// The `file` parts of its output, its message and its context, in that order.
    pub fn file_parts(&mut self) -> Vec<&mut Part> {
        let messages = self
            .message
            .iter_mut()
            .chain(self.context.iter_mut().flatten().rev());
        let parts = self
            .parts
            .iter_mut()
            .chain(messages.flat_map(|message| &mut message.parts));
        parts.filter(|part| part.kind == PartKind::File).collect()
    }

    /// The turn's context, message and output, each with an id.
    pub fn into_messages(mut self) -> impl Iterator<Item = Message> {
        take_replaced(&mut self.parts);
        let task = self.id;
        let context = self
            .context
            .into_iter()
            .flatten()
            .enumerate()
            .map(|(place, message)| Message {
                id: message.id.or_else(|| Some(format!("context-{place}"))),
                ..message
            });

        let sent = self.message.map(|message| Message {
            id: message.id.or_else(|| Some(format!("{task}-0"))),
            role: "user".into(),
            ..message
        });
        let id = Some(task.to_string());
        let output = Message {
            id,
            role: "assistant".into(),
            parts: self.parts,
            extra: None,
            task: Some(task),
        };

        let all = context
            .chain(sent)
            .chain([output])
            .filter(|message| !message.parts.is_empty());
        all.map(|message| Message {
            parts: numbered(message.parts),
            ..message
        })
    }
}

/// Gives each part a seq of its own. A context's parts have no seq, and the parts that a task's end
/// adds share the last.
#[must_use]
pub fn numbered(mut parts: Vec<Part>) -> Vec<Part> {
    let mut last = 0_u64;
    for part in &mut parts {
        last = seq_of(part).max(last.saturating_add(1));
        part.seq = Some(last);
    }
    parts
}

pub(super) fn seq_of(part: &Part) -> u64 {
    part.seq.unwrap_or_default()
}

/// The text of a text part, or the JSON of a data part, for a protocol that has no data.
pub(super) fn text_or_data(part: &Part) -> Option<String> {
    match part.kind {
        PartKind::Text => part.text.clone(),
        PartKind::Data => part.get("data").map(as_text),
        _ => None,
    }
}

pub(super) fn file_part(url: &str, media_type: Option<String>, name: Option<String>) -> Part {
    let media_type = media_type
        .or_else(|| inline_type(url))
        .unwrap_or_else(|| UNKNOWN_TYPE.into());
    Part::new(PartKind::File)
        .with("url", url)
        .with("media_type", &media_type)
        .with_some("name", name)
}

/// The media type of a file that was sent inline, also if that was stored as the request arrived.
pub(super) fn inline_type(url: &str) -> Option<String> {
    match Reference::parse(url) {
        Some(reference) => type_in(&reference.inline?).map(str::to_owned),
        None => base64_in(url).map(|(media_type, _)| media_type.to_owned()),
    }
}

pub(super) fn data_part(name: &str, data: &(impl Serialize + ?Sized)) -> Part {
    Part::new(PartKind::Data)
        .with("name", name)
        .with("data", data)
}

/// The media type and the content of a `data:` URL.
pub(super) fn base64_in(url: &str) -> Option<(&str, &str)> {
    url.strip_prefix("data:")?.split_once(";base64,")
}

/// The task whose id a door has put in front of a message's id, and the rest.
pub(super) fn task_in(id: &str) -> Option<(TaskId, &str)> {
    let (task, rest) = id.split_at_checked(uuid::fmt::Hyphenated::LENGTH)?;
    Some((task.parse().ok()?, rest))
}

/// A client's new message, and the names by which its place in the conversation is found.
#[derive(Debug)]
pub struct LastMessage {
    pub request: TurnRequest,
    /// The turn that the message's own id names. If that turn exists, the new turn is its sibling.
    pub same: Option<TurnName>,
    /// The turns that the earlier messages name, newest first. A turn without a sibling follows the
    /// first that exists.
    pub earlier: Vec<TurnName>,
    /// The earlier messages as they were sent. They are read only if they become the context.
    pub sent: Vec<Object>,
    pub(super) read: fn(&Object) -> Result<Message, Refusal>,
}

impl LastMessage {
    /// Reads a list whose last message is the user's.
    pub(super) fn of(
        mut sent: Vec<Object>,
        options: Option<Json>,
        read: fn(&Object) -> Result<Message, Refusal>,
    ) -> Result<Self, Refusal> {
        let last = sent.pop().unwrap_or_default();
        let request = read(&last)
            .map_err(|refusal| in_message(refusal, sent.len()))?
            .turn(options, &[]);
        let earlier = sent
            .iter()
            .rev()
            .filter_map(turn_name)
            .take(SEARCHED_MAX)
            .collect();

        Ok(Self {
            request,
            same: turn_name(&last),
            earlier,
            sent,
            read,
        })
    }

    /// The earlier messages as the context of a turn that has no previous turn.
    pub fn context(&self) -> Result<Option<Json>, Refusal> {
        let context = read_all(&self.sent, self.read)?;
        Ok((!context.is_empty()).then(|| Json::of(&context)))
    }
}

pub(super) fn read_all(
    sent: &[Object],
    read: fn(&Object) -> Result<Message, Refusal>,
) -> Result<Vec<Message>, Refusal> {
    let each = sent
        .iter()
        .enumerate()
        .map(|(place, message)| read(message).map_err(|refusal| in_message(refusal, place)));
    each.collect::<Result<_, _>>().map(join_results)
}

pub(super) fn in_message(refusal: Refusal, place: usize) -> Refusal {
    let field = refusal.field.clone().unwrap_or_default();
    refusal.named(format!("messages[{place}].{field}"))
}

pub(super) fn turn_name(message: &Object) -> Option<TurnName> {
    let id = message.string("id")?;
    match (task_in(&id), message.text("role") == "user") {
        (Some((task, "-0")), _) | (Some((task, _)), false) => Some(TurnName::Task(task)),
        (_, is_user) => is_user.then_some(TurnName::Message(id)),
    }
}

/// Reads a call in OpenAI's form, which AG-UI shares.
pub(super) fn call_part(call: &Object) -> Part {
    let function = call.object("function");
    let part = Part::new(PartKind::ToolCall)
        .with("id", &call.text("id"))
        .with("name", &function.text("name"));
    part.with("done", &true)
        .with_text(function.get("arguments").map(as_text).unwrap_or_default())
}

/// A call's arguments for a model. Providers refuse arguments that a stop has cut short, so those
/// become `{}`.
pub(super) fn whole_arguments(arguments: &str) -> &str {
    if serde_json::from_str::<serde::de::IgnoredAny>(arguments).is_ok() {
        arguments
    } else {
        "{}"
    }
}

/// Whether a model has written a call's arguments to their end. A call may have none.
pub(super) fn are_whole(arguments: &str) -> bool {
    arguments.trim().is_empty() || whole_arguments(arguments) == arguments
}

#[cfg(test)]
mod tests;
