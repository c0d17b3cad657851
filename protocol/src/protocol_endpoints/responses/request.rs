//! Parses a Responses API request, and builds the turn that it submits.

use super::ids::ResponseId;
use super::input::{self, as_context, parse_each, unsupported_type};
use super::{RESPONSES, SERVER_LABEL};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::FileId;
use crate::base::json::Json;
use crate::conversations::request::{TurnInput, TurnRequest};
use crate::conversations::warnings::TurnWarning;
use crate::files::references::FileReference;
use crate::protocol_endpoints::history::{ChatMessage, Turn};
use crate::protocol_endpoints::object::{Object, invalid_field_error, object};
use crate::protocol_endpoints::openai::client_calls::digest_of;
use crate::protocol_endpoints::openai::is_context_copy;
use crate::protocol_endpoints::openai::request::{INVALID_LAST_MESSAGE, split_message_and_context};
use crate::streams::part::StreamPart;
use crate::tasks::record::Task;

/// The name of an internal option, which lists the system messages that were merged into
/// `instructions`. The list cannot be stored in the task's chat message, because an end user can
/// read that message and must not see system messages.
pub(in crate::protocol_endpoints) const SYSTEM_TEXTS: &str = "muster_system_messages";

/// The request fields that Muster interprets. All other fields are passed to the worker as options.
pub(super) const REQUEST_FIELDS: &[&str] = &[
    "model",
    "input",
    "stream",
    "stream_options",
    "previous_response_id",
    "conversation",
];

pub struct ResponsesRequest {
    pub model: String,
    pub is_streamed: bool,
    pub is_background: bool,
    pub previous_response_id: Option<ResponseId>,
    /// The name of a conversation.
    pub conversation: Option<String>,
    pub options: Object,
    /// One message for each item of the input.
    pub(super) messages: Vec<ChatMessage>,
}

#[must_use]
pub fn previous_response_not_found() -> Refusal {
    Refusal::field(
        ErrorCode::NotFound,
        "previous_response_id",
        "must be the id of one of your responses",
    )
}

#[must_use]
pub fn compaction_not_supported() -> Refusal {
    Refusal::invalid(
        "compaction is not supported: Muster does not summarise a conversation's history. Shorten the \
        history in your handler instead",
    )
}

/// Validates a tool. A client declares that it accepts approval requests by listing an MCP server
/// named `muster`. That entry is not a real tool, so `None` is returned for it.
fn parse_tool(tool: &Object) -> Result<Option<Object>, Refusal> {
    match &*tool.kind() {
        "function" => tool.required::<String>("name").map(|_| Some(tool.clone())),
        "mcp" if tool.text("server_label") == SERVER_LABEL => Ok(None),
        other => Err(unsupported_type(other, "function")),
    }
}

fn parse_options(body: &Object) -> Result<Object, Refusal> {
    if !matches!(body.json("context_management").as_str(), "null" | "[]") {
        return Err(compaction_not_supported().for_field("context_management"));
    }

    if body.has("prompt") {
        return Err(invalid_field_error(
            "prompt",
            "is not supported: Muster has no stored prompts. Send the prompt's text in the `instructions` field",
        ));
    }

    body.optional::<String>("instructions")?;
    body.optional::<bool>("store")?;
    let tools: Vec<Object> = parse_each(body, "tools", parse_tool)?
        .into_iter()
        .flatten()
        .collect();
    let tools = Some(tools).filter(|tools| !tools.is_empty());
    Ok(body
        .without(REQUEST_FIELDS)
        .without(&["tools"])
        .with("tools", &tools))
}

impl ResponsesRequest {
    pub fn parse(body: &Object) -> Result<Self, Refusal> {
        let model = body.required("model")?;
        let options = parse_options(body)?;
        let messages = input::parse(body)?;
        if messages.is_empty() {
            return Err(invalid_field_error(
                "input",
                "must be a string or a non-empty list",
            ));
        }

        let previous = body.optional::<String>("previous_response_id")?;
        let previous = previous
            .map(|id| ResponseId::parse(&id).ok_or_else(previous_response_not_found))
            .transpose()?;
        let conversation = body
            .string("conversation")
            .or_else(|| body.object("conversation").string("id"));
        if body.has("conversation") && conversation.is_none() {
            return Err(invalid_field_error(
                "conversation",
                "must be a conversation name, or an object whose `id` field is the conversation name",
            ));
        }

        if previous.is_some() && conversation.is_some() {
            return Err(invalid_field_error(
                "conversation",
                "cannot be combined with `previous_response_id`",
            ));
        }

        Ok(Self {
            model,
            is_streamed: body.optional("stream")?.unwrap_or(false),
            is_background: body.optional("background")?.unwrap_or(false),
            previous_response_id: previous,
            conversation,
            options,
            messages,
        })
    }

    /// Returns the parts that refer to a stored file, newest first. The request has only the ids of
    /// these files, so the caller must fill in their media types.
    pub fn stored_file_parts(&mut self) -> Vec<(FileId, &mut StreamPart)> {
        let parts = self
            .messages
            .iter_mut()
            .rev()
            .flat_map(|message| &mut message.parts);
        let stored_reference = |part: &StreamPart| {
            FileReference::from_part(part).filter(|reference| reference.data_url_header.is_none())
        };
        parts
            .filter_map(|part| Some((stored_reference(part)?.file, part)))
            .collect()
    }

    /// Returns whether Muster should create a conversation when the request does not name one.
    /// Muster creates none if the request sets `store` to false. It also creates none if the
    /// request contains assistant messages. Such a client sends its own history, and would
    /// otherwise get a new conversation with every request.
    #[must_use]
    pub fn begins_conversation(&self) -> bool {
        self.options.json("store").as_str() != "false"
            && self
                .messages
                .iter()
                .all(|message| message.role != "assistant")
    }

    /// Returns the request details to store in the task's message. Unlike the task's options, these
    /// details are never overwritten by a later request. `items` and `digest` are used to check
    /// that a later request starts with the same items.
    fn fields_to_store(&self) -> Object {
        object! {
            "model": self.model,
            "previous_response_id": self.previous_response_id,
            "conversation": self.conversation,
            "items": self.messages.len(),
            "digest": digest_of(&self.messages, true),
        }
    }

    /// Builds the turn for a request that contains its whole history. `is_trusted` is false for an
    /// end user.
    pub fn first_turn(&self, is_trusted: bool) -> Result<TurnRequest, Refusal> {
        let messages = as_context(&self.messages)?;
        let (mut message, context) = split_message_and_context(&messages, is_trusted)
            .ok_or_else(|| invalid_field_error("input", INVALID_LAST_MESSAGE))?;
        message.extra = Some(Json::from_value(
            &Object::from_json(message.extra.as_ref()).with(RESPONSES.0, &self.fields_to_store()),
        ));
        Ok(message.to_turn_request(RESPONSES.wrap(self.options.clone()), context))
    }

    /// Returns the options for a request that extends a stored history. The request's system
    /// messages are added to `instructions`, because only the first turn can store system messages.
    #[must_use]
    pub fn later_options(&self, is_trusted: bool) -> Object {
        self.with_system_texts(is_trusted, Vec::new())
    }

    /// Returns the options for a request that answers a task's questions. The system messages of
    /// the task's earlier requests continue to apply. `task` must have been loaded with its input.
    #[must_use]
    pub fn options_for_answers(&self, is_trusted: bool, task: &Task) -> Object {
        let earlier = RESPONSES.fields_in(TurnInput::from_task(task).options.as_ref());
        // The earlier system messages are dropped if the task's current options came from an end
        // user, who must not instruct the model.
        let keeps_earlier_texts = is_trusted && !task.has_end_users_options();
        let texts = if keeps_earlier_texts {
            earlier.json(SYSTEM_TEXTS).parse().unwrap_or_default()
        } else {
            Vec::new()
        };
        self.with_system_texts(is_trusted, texts)
    }

    fn with_system_texts(&self, is_trusted: bool, mut texts: Vec<String>) -> Object {
        let system = self
            .messages
            .iter()
            .filter(|message| is_trusted && message.is_system());
        texts.extend(system.map(|message| {
            message
                .parts
                .iter()
                .map(StreamPart::text)
                .collect::<String>()
        }));

        let instructions: Vec<String> = self
            .options
            .string("instructions")
            .into_iter()
            .chain(texts.clone())
            .collect();
        let options = self.options.clone().with(
            "instructions",
            &(!instructions.is_empty()).then(|| instructions.join("\n\n")),
        );
        options.with(SYSTEM_TEXTS, &(!texts.is_empty()).then_some(texts))
    }

    /// Returns the parts of all user messages, merged into one message.
    pub(super) fn user_parts(&self) -> Vec<StreamPart> {
        let user_messages = self
            .messages
            .iter()
            .filter(|message| message.role == "user");
        let part_lists: Vec<Vec<StreamPart>> =
            user_messages.map(|message| message.parts.clone()).collect();
        part_lists.join(&StreamPart::from_text("\n\n".into()))
    }

    /// Builds the turn for a request that continues from an earlier response. If the earlier
    /// response's task is not in a conversation, the caller passes that task as `standalone_task`.
    /// That task's messages are then copied into the new turn as context.
    #[must_use]
    pub fn later_turn(&self, is_trusted: bool, standalone_task: Option<Turn>) -> TurnRequest {
        let earlier = standalone_task
            .into_iter()
            .flat_map(Turn::into_messages)
            .filter(|message| !is_context_copy(message));
        let message = ChatMessage {
            parts: self.user_parts(),
            extra: RESPONSES.wrap(self.fields_to_store()),
            ..ChatMessage::default()
        };
        let mut turn = message.to_turn_request(
            RESPONSES.wrap(self.later_options(is_trusted)),
            &earlier.collect::<Vec<_>>(),
        );

        if !is_trusted && self.messages.iter().any(ChatMessage::is_system) {
            turn.warnings.push(TurnWarning::EndUserSystemMessage);
        }
        turn
    }
}

#[cfg(test)]
mod tests;
