//! Converts between Muster's conversation turns and the flat list of messages that chat protocols
//! use.
//!
//! The first turn can have a context. When a client sends a message id, this module also finds the
//! turn that the id refers to.

use serde::{Deserialize, Serialize};

use super::extra::{ProtocolName, without_reserved_fields};
use super::object::{Object, as_text};
use crate::base::error_code::Refusal;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::conversations::conversation::TurnSelector;
use crate::conversations::request::TurnRequest;
use crate::conversations::view::TurnView;
use crate::files::data_urls::media_type_in;
use crate::files::file::UNKNOWN_TYPE;
use crate::files::references::FileReference;
use crate::streams::part::{PartKind, StreamPart};
use crate::streams::replaced::take_replaced;
use crate::tasks::record::{Task, TaskStatus};

/// A client's earlier messages are searched for ids that refer to stored turns. At most this many
/// messages are searched.
const SEARCHED_MESSAGES_MAX: usize = 200;

/// An imported message without an id is shown with this prefix and its position as its id.
const CONTEXT_ID_PREFIX: &str = "context-";

/// The fields that a message's `extra` must not set, because they could be used to forge history.
const RESERVED_MESSAGE_FIELDS: &[&str] = &[
    "id",
    "role",
    "parts",
    "content",
    "toolCalls",
    "toolCallId",
    "toolInvocations",
    "functionCall",
];

/// A chat message in a protocol-independent format.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChatMessage {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub role: String,
    pub parts: Vec<StreamPart>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extra: Option<Json>,
    /// The task whose output this message is.
    #[serde(skip)]
    pub task: Option<TaskId>,
}

impl ChatMessage {
    pub(super) fn id(&self) -> &str {
        self.id.as_deref().unwrap_or_default()
    }

    /// Returns the message's fields that are specific to `protocol`.
    pub(super) fn extra_fields(&self, protocol: ProtocolName) -> Object {
        without_reserved_fields(
            &protocol.fields_in(self.extra.as_ref()),
            RESERVED_MESSAGE_FIELDS,
        )
    }

    pub(super) fn is_system(&self) -> bool {
        matches!(self.role.as_str(), "system" | "developer")
    }

    /// Returns the texts of the message's parts, joined.
    #[must_use]
    pub fn text(&self) -> String {
        self.parts.iter().map(StreamPart::text).collect()
    }

    /// Returns whether this is a page's copy of a message in a turn's context.
    pub(super) fn is_copy_of(&self, stored: &Self) -> bool {
        match &stored.id {
            Some(id) => self.id() == id,
            None => self.id().starts_with(CONTEXT_ID_PREFIX) && self.role == stored.role,
        }
    }

    /// Builds the request that submits this message as a new turn.
    pub(super) fn to_turn_request(&self, options: Option<Json>, context: &[Self]) -> TurnRequest {
        TurnRequest::from_message(
            Json::from_value(self),
            options,
            (!context.is_empty()).then(|| Json::from_value(context)),
        )
    }
}

/// Moves each tool result into the preceding assistant message, because a turn stores calls and
/// results together.
pub(super) fn merge_tool_results(messages: Vec<ChatMessage>) -> Vec<ChatMessage> {
    let mut joined: Vec<ChatMessage> = Vec::new();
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

/// Returns the messages between the user's new message and the user's previous one, newest first.
/// Returns none if the list does not end with a user message.
pub(super) fn answer_before_new_message(
    messages: &[ChatMessage],
) -> impl Iterator<Item = &ChatMessage> {
    let is_from_user = |message: &&ChatMessage| message.role == "user";
    let has_new_message = messages.last().is_some_and(|last| is_from_user(&last));
    let searched = if has_new_message { messages } else { &[] };

    let before_new_message = searched.iter().rev().skip_while(is_from_user);
    before_new_message.take_while(move |message| !is_from_user(message))
}

/// A user's message and the assistant's output. A task outside a conversation is treated as a
/// conversation with a single turn.
#[derive(Clone, Debug, Deserialize)]
pub struct Turn {
    pub id: TaskId,
    pub status: Option<TaskStatus>,
    pub message: Option<ChatMessage>,
    pub context: Option<Vec<ChatMessage>>,
    pub options: Option<Json>,
    #[serde(default)]
    pub parts: Vec<StreamPart>,
}

/// The backend can send a turn's message as an instruction for the model. Such a message is omitted
/// here, because a chat client would display it to the user. This applies to every client, even one
/// that uses the backend's key.
impl From<TurnView> for Turn {
    fn from(view: TurnView) -> Self {
        let message = if view.is_instruction {
            None
        } else {
            view.message
        };

        Self {
            id: view.id,
            status: Some(view.status),
            message: message.and_then(|message| message.parse().ok()),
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
    /// Returns the task's turn, without the output.
    #[must_use]
    pub fn from_task(task: &Task) -> Self {
        TurnView::from_task(task, Vec::new()).into()
    }

    /// Returns the `file` parts of the turn's output, message and context, in that order.
    pub fn file_parts(&mut self) -> Vec<&mut StreamPart> {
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

    /// Returns the turn's context, user message and output as a list of messages, each with an id.
    pub fn into_messages(mut self) -> impl Iterator<Item = ChatMessage> {
        // Remove the parts that later parts have replaced.
        take_replaced(&mut self.parts);
        let task_id = self.id;
        let context = self
            .context
            .into_iter()
            .flatten()
            .enumerate()
            .map(|(index, message)| ChatMessage {
                id: message
                    .id
                    .or_else(|| Some(format!("{CONTEXT_ID_PREFIX}{index}"))),
                ..message
            });

        let user_message = self.message.map(|message| ChatMessage {
            id: message.id.or_else(|| Some(format!("{task_id}-0"))),
            role: "user".into(),
            ..message
        });

        let id = Some(task_id.to_string());
        let output = ChatMessage {
            id,
            role: "assistant".into(),
            parts: self.parts,
            extra: None,
            task: Some(task_id),
        };

        let messages = context
            .chain(user_message)
            .chain([output])
            .filter(|message| !message.parts.is_empty());
        messages.map(|message| ChatMessage {
            parts: with_unique_seqs(message.parts),
            ..message
        })
    }
}

/// Gives each part a unique sequence number. This is needed in two cases. Parts from a client's
/// earlier messages have no number at all. Parts that are appended when a task ends all share one
/// number.
#[must_use]
pub fn with_unique_seqs(mut parts: Vec<StreamPart>) -> Vec<StreamPart> {
    let mut last_seq = 0_u64;
    for part in &mut parts {
        last_seq = seq_of(part).max(last_seq.saturating_add(1));
        part.seq = Some(last_seq);
    }
    parts
}

pub(super) fn seq_of(part: &StreamPart) -> u64 {
    part.seq.unwrap_or_default()
}

/// Returns the text of a text part. A data part is returned as JSON text, because some protocols
/// have no data parts.
pub(super) fn text_or_data(part: &StreamPart) -> Option<String> {
    match part.kind {
        PartKind::Text => part.text.clone(),
        PartKind::Data => part.get("data").map(as_text),
        _ => None,
    }
}

pub(super) fn file_part(url: &str, media_type: Option<String>, name: Option<String>) -> StreamPart {
    let media_type = media_type
        .or_else(|| inline_media_type(url))
        .unwrap_or_else(|| UNKNOWN_TYPE.into());
    StreamPart::new(PartKind::File)
        .with("url", url)
        .with("media_type", &media_type)
        .with_some("name", name)
}

/// Returns the media type of a file that was sent as a `data:` URL. `url` is either that original
/// URL, or the reference that replaced it when the file was stored.
pub(super) fn inline_media_type(url: &str) -> Option<String> {
    match FileReference::parse(url) {
        Some(reference) => media_type_in(&reference.data_url_header?).map(str::to_owned),
        None => split_base64_url(url).map(|(media_type, _)| media_type.to_owned()),
    }
}

pub(super) fn data_part(name: &str, data: &(impl Serialize + ?Sized)) -> StreamPart {
    StreamPart::new(PartKind::Data)
        .with("name", name)
        .with("data", data)
}

/// Splits a base64 `data:` URL into its media type and its content.
pub(super) fn split_base64_url(url: &str) -> Option<(&str, &str)> {
    url.strip_prefix("data:")?.split_once(";base64,")
}

/// Splits an id into a leading task id and the remaining text. Protocol endpoints start the ids of
/// messages with the id of their task.
pub(super) fn split_task_id(id: &str) -> Option<(TaskId, &str)> {
    let (task, rest) = id.split_at_checked(uuid::fmt::Hyphenated::LENGTH)?;
    Some((task.parse().ok()?, rest))
}

/// A client's new message, with the identifiers that determine where it belongs in the
/// conversation.
#[derive(Debug)]
pub struct NewUserMessage {
    pub request: TurnRequest,
    /// The turn that the message's own id refers to. If that turn exists, the user is editing the
    /// message or regenerating the answer. The new turn then starts a branch next to the existing
    /// turn.
    pub replaced_turn: Option<TurnSelector>,
    /// The turns that the client's earlier messages refer to, newest first. Some of these turns may
    /// not exist in the store. A new message that does not replace a turn is added after the newest
    /// one that does exist.
    pub earlier_turns: Vec<TurnSelector>,
    /// The earlier messages, unparsed. They are parsed only if they become the turn's context.
    pub earlier_messages: Vec<Object>,
    pub(super) parse_message: fn(&Object) -> Result<ChatMessage, Refusal>,
}

impl NewUserMessage {
    /// Parses a list of messages that ends with the user's new message.
    pub(super) fn from_messages(
        mut raw_messages: Vec<Object>,
        options: Option<Json>,
        parse_message: fn(&Object) -> Result<ChatMessage, Refusal>,
    ) -> Result<Self, Refusal> {
        let last_message = raw_messages.pop().unwrap_or_default();
        let request = parse_message(&last_message)
            .map_err(|refusal| at_message_index(refusal, raw_messages.len()))?
            .to_turn_request(options, &[]);

        let earlier = raw_messages
            .iter()
            .rev()
            .filter_map(turn_name)
            .take(SEARCHED_MESSAGES_MAX)
            .collect();

        Ok(Self {
            request,
            replaced_turn: turn_name(&last_message),
            earlier_turns: earlier,
            earlier_messages: raw_messages,
            parse_message,
        })
    }

    /// Returns the turns that the user messages directly before the new one refer to, newest first.
    /// If such a turn does not exist, the client has sent several new messages at once.
    #[must_use]
    pub fn preceding_user_turns(&self) -> Vec<TurnSelector> {
        let turn_if_from_user = |message: &Object| {
            // An id such as `<task id>-4` belongs to a steering message, which is part of an answer.
            let is_steering = split_task_id(&message.text("id"))
                .is_some_and(|(_, rest)| !matches!(rest, "" | "-0"));
            turn_name(message).filter(|_| message.text("role") == "user" && !is_steering)
        };

        let newest_first = self.earlier_messages.iter().rev();
        newest_first
            .map_while(turn_if_from_user)
            .take(SEARCHED_MESSAGES_MAX)
            .collect()
    }

    /// Puts the parts of the last `count` earlier messages before those of the new message.
    pub fn include_preceding(&mut self, count: usize) {
        let new_message = self.request.message.as_ref().filter(|_| count > 0);
        let Some(Ok(mut new_message)) = new_message.map(Json::parse::<ChatMessage>) else {
            return;
        };

        // A page keeps sending a message that was rejected as invalid, which must not block the chat.
        let preceding = &self.earlier_messages[self.earlier_messages.len() - count..];
        let mut parts = Vec::new();
        for mut message in preceding.iter().flat_map(self.parse_message) {
            // A turn's text joins the text parts without a separator.
            let mut own_parts = message.parts.iter_mut();
            if let Some(last_text) = own_parts.rfind(|part| part.kind == PartKind::Text) {
                last_text.text.get_or_insert_default().push_str("\n\n");
            }
            parts.append(&mut message.parts);
        }

        new_message.parts.splice(..0, parts);
        self.request.message = Some(Json::from_value(&new_message));
    }

    /// Returns the texts of the system messages among the earlier messages.
    #[must_use]
    pub fn system_texts(&self) -> Vec<String> {
        let mut texts = Vec::new();
        for raw_message in &self.earlier_messages {
            if matches!(&*raw_message.text("role"), "system" | "developer")
                && let Ok(message) = (self.parse_message)(raw_message)
            {
                texts.push(message.text());
            }
        }

        texts.retain(|text| !text.trim().is_empty());
        texts
    }

    /// Parses the earlier messages into the context for the first turn of a conversation.
    pub fn context(&self) -> Result<Option<Json>, Refusal> {
        let context = parse_messages(&self.earlier_messages, self.parse_message)?;
        Ok((!context.is_empty()).then(|| Json::from_value(&context)))
    }
}

pub(super) fn parse_messages(
    raw_messages: &[Object],
    parse_message: fn(&Object) -> Result<ChatMessage, Refusal>,
) -> Result<Vec<ChatMessage>, Refusal> {
    let messages = raw_messages.iter().enumerate().map(|(index, message)| {
        parse_message(message).map_err(|refusal| at_message_index(refusal, index))
    });
    messages.collect::<Result<_, _>>().map(merge_tool_results)
}

/// Prefixes the error's field with the position of the message in the request.
pub(super) fn at_message_index(refusal: Refusal, index: usize) -> Refusal {
    let field = refusal.field.clone().unwrap_or_default();
    refusal.for_field(format!("messages[{index}].{field}"))
}

/// Returns the turn that a client's message refers to, based on the message's id.
///
/// Muster gives a user's message the id `<task id>-0`, and gives the assistant's output an id that
/// starts with the task id. If a user's message has any other id, the client chose that id.
pub(super) fn turn_name(message: &Object) -> Option<TurnSelector> {
    let id = message.string("id")?;
    match (split_task_id(&id), message.text("role") == "user") {
        (Some((task, "-0")), _) | (Some((task, _)), false) => Some(TurnSelector::Task(task)),
        (_, is_user) => is_user.then_some(TurnSelector::Message(id)),
    }
}

/// Parses a tool call in OpenAI's format, which AG-UI also uses.
pub(super) fn parse_tool_call(call: &Object) -> StreamPart {
    let function = call.object("function");
    let part = StreamPart::new(PartKind::ToolCall)
        .with("id", &call.text("id"))
        .with("name", &function.text("name"));
    part.with("done", &true)
        .with_text(function.get("arguments").map(as_text).unwrap_or_default())
}

/// Returns a call's arguments if they are valid JSON, and `{}` otherwise. Stopping a task can
/// truncate the arguments, and model providers reject a history that contains invalid JSON.
pub(super) fn valid_arguments_or_empty(arguments: &str) -> &str {
    if serde_json::from_str::<serde::de::IgnoredAny>(arguments).is_ok() {
        arguments
    } else {
        "{}"
    }
}

/// Returns whether a model has finished writing a call's arguments. Empty arguments count as
/// complete.
pub(super) fn are_arguments_complete(arguments: &str) -> bool {
    arguments.trim().is_empty() || valid_arguments_or_empty(arguments) == arguments
}

#[cfg(test)]
mod tests;
