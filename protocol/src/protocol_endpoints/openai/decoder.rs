//! Lets `muster connect` forward a task to a Chat Completions server. It requests a completion of
//! the conversation's history, and converts the streamed chunks into parts.

use std::collections::HashSet;

use super::{OPENAI, REFUSAL_FIELD, REQUEST_FIELDS, messages};
use crate::base::error_code::Refusal;
use crate::protocol_endpoints::ag_ui::AG_UI;
use crate::protocol_endpoints::history::{are_arguments_complete, file_part};
use crate::protocol_endpoints::object::{Object, as_text, invalid_field_error, object};
use crate::protocol_endpoints::relay::messages::merge_messages;
use crate::protocol_endpoints::relay::{
    CONTENT_FILTER_TEXT, EarlyEnd, RelayFailure, RelayOutcome, RelayRequest, RelayedTask,
    ResponseDecoder, matches_finish_reason, tool_question,
};
use crate::protocol_endpoints::responses::settings;
use crate::streams::part::{PartKind, StreamPart};

/// The fields in which servers send reasoning. vLLM and Ollama use `reasoning`.
const REASONING_FIELDS: [&str; 2] = ["reasoning_content", "reasoning"];
/// The finish reasons that mean that the server aborted the answer. Only the bad reasons are
/// listed, because servers use many different words for success.
const ABORTED_REASONS: &[&str] = &[
    "abort",
    "aborted",
    "cancelled",
    "error",
    "insufficient_system_resource",
    "malformed_function_call",
    "network_error",
    "timeout",
];

#[must_use]
pub fn build_request(relayed: &RelayedTask, model: &str) -> RelayRequest {
    let history = relayed.messages();
    let responses_options = settings::client_options(relayed);
    let messages = with_instructions(
        messages::write(&history, relayed, false),
        responses_options.string("instructions"),
    );

    let body = object! { "model": model, "messages": messages, "stream": true, "stream_options": object! { "include_usage": true } };
    let calls = history
        .iter()
        .flat_map(|message| &message.parts)
        .filter(|part| part.kind == PartKind::ToolCall);
    let decoder = ChunkDecoder {
        used_ids: calls.filter_map(|call| call.string("id")).collect(),
        ..ChunkDecoder::default()
    };
    (
        body.with_defaults(chat_options(relayed))
            .with_defaults(settings::to_chat(&responses_options)),
        Box::new(decoder),
    )
}

/// Puts the `instructions` of a Responses API client at the start of the messages. They are merged
/// with an existing system message, because chat templates accept only one.
fn with_instructions(mut messages: Vec<Object>, instructions: Option<String>) -> Vec<Object> {
    let Some(text) = instructions.filter(|text| !text.is_empty()) else {
        return messages;
    };

    let system = object! { "role": "system", "content": text };
    match messages
        .first_mut()
        .filter(|first| first.text("role") == "system")
    {
        Some(first) => *first = merge_messages(&[system, first.clone()]),
        None => messages.insert(0, system),
    }

    messages
}

/// Returns the options for a Chat Completions request. They come from the task's client. If that
/// client uses AG-UI, only its tools are included.
pub(in crate::protocol_endpoints) fn chat_options(relayed: &RelayedTask) -> Object {
    client_options(relayed).with_defaults(ag_ui_tools(relayed))
}

/// Returns the client's options. For an end user, only the tools that run in the client are kept.
/// An end user must not declare tools that would run on the server, such as a search or an MCP
/// server.
fn client_options(relayed: &RelayedTask) -> Object {
    let options = relayed.allowed_options(OPENAI, REQUEST_FIELDS);
    if !relayed.is_from_end_user {
        return options;
    }

    let mut tools = options.objects("tools");
    tools.retain(|tool| matches!(&*tool.kind(), "function" | "custom"));
    options
        .without(&["tools"])
        .with("tools", &Some(tools).filter(|tools| !tools.is_empty()))
}

pub(in crate::protocol_endpoints) fn refusal_part(text: &str) -> StreamPart {
    OPENAI.with_extra(
        StreamPart::from_text(text.into()).with("id", REFUSAL_FIELD),
        object! { "field": REFUSAL_FIELD },
    )
}

/// Converts the tools of an AG-UI client into the `tools` option.
fn ag_ui_tools(relayed: &RelayedTask) -> Object {
    let as_function = |tool: &Object| object! { "type": "function", "function": tool.only(&["name", "description", "parameters"]) };
    let tools: Vec<Object> = relayed
        .allowed_options(AG_UI, &[])
        .objects("tools")
        .iter()
        .map(as_function)
        .collect();
    object! { "tools": Some(tools).filter(|tools| !tools.is_empty()) }
}

struct PartialToolCall {
    index: Option<usize>,
    /// The id that the server sent.
    server_id: Option<String>,
    /// An id that is unique in the history. `server_id` is not always unique, because some servers
    /// send no id, or the same id in every response.
    id: String,
    arguments: String,
}

#[derive(Default)]
struct ChunkDecoder {
    calls: Vec<PartialToolCall>,
    used_ids: HashSet<String>,
    /// The response's `finish_reason` and `usage`.
    summary: Object,
    /// The parts for images, log probabilities and unknown delta fields. They are written only at
    /// the end of the response. Writing them between two tokens would split the text into several
    /// parts.
    deferred_parts: Vec<StreamPart>,
    has_refused: bool,
}

impl ChunkDecoder {
    fn decode_choice(
        &mut self,
        choice: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<(), Refusal> {
        // A server that cannot stream sends a complete `message` instead of a `delta`.
        let delta: Object = choice
            .optional("delta")?
            .or(choice.optional("message")?)
            .unwrap_or_default();
        if let Some(field) = REASONING_FIELDS
            .into_iter()
            .find(|field| !delta.text(field).is_empty())
        {
            parts.push(OPENAI.with_extra(
                StreamPart::new(PartKind::Reasoning).with_text(delta.text(field)),
                object! { "field": field },
            ));
        }

        let text = match delta.string("content") {
            Some(text) => text,
            None => delta
                .list("content")?
                .iter()
                .map(|item| item.text("text"))
                .collect(),
        };
        if !text.is_empty() {
            parts.push(StreamPart::from_text(text));
        }

        let mut refusal_text = delta.text(REFUSAL_FIELD).into_owned();
        refusal_text.extend(
            delta
                .objects("content")
                .iter()
                .map(|item| item.text(REFUSAL_FIELD)),
        );

        if !refusal_text.is_empty() {
            self.has_refused = true;
            parts.push(refusal_part(&refusal_text));
        }

        for call in delta.list("tool_calls")? {
            parts.push(self.decode_tool_call(&call)?);
        }

        // OpenRouter and LiteLLM send generated images in this field.
        for image in delta.objects("images") {
            self.deferred_parts.extend(
                image
                    .object("image_url")
                    .string("url")
                    .map(|url| file_part(&url, None, None)),
            );
        }

        let unknown = delta.without(&[
            "role",
            "content",
            "tool_calls",
            REFUSAL_FIELD,
            REASONING_FIELDS[0],
            REASONING_FIELDS[1],
        ]);
        let unknown = unknown
            .filter(|name| !matches!(unknown.json(name).as_str(), "[]" | "\"\""))
            .unless_empty();
        self.deferred_parts.extend(
            choice
                .only(&["logprobs"])
                .with("delta", &unknown)
                .unless_empty()
                .map(|event| OPENAI.raw_part(&event)),
        );

        self.summary.set(
            "finish_reason",
            &choice
                .optional::<String>("finish_reason")?
                .filter(|reason| !reason.is_empty()),
        );
        Ok(())
    }

    fn decode_tool_call(&mut self, delta: &Object) -> Result<StreamPart, Refusal> {
        let index = delta.optional("index")?;
        let server_id = delta.optional::<String>("id")?.filter(|id| !id.is_empty());
        let function: Object = delta.optional("function")?.unwrap_or_default();
        let name = function
            .optional::<String>("name")?
            .filter(|name| !name.is_empty());

        // Some servers give every call the index 0. A delta that has a name and a different id
        // therefore starts a new call, even if its index is the same.
        let is_same_call = |call: &PartialToolCall| {
            call.index == index
                && (server_id.is_none() || name.is_none() || call.server_id == server_id)
        };
        let position = self
            .calls
            .iter()
            .rposition(is_same_call)
            .unwrap_or(self.calls.len());

        if position == self.calls.len() {
            let id = messages::unique_call_id(server_id.clone(), &mut self.used_ids);
            self.calls.push(PartialToolCall {
                index,
                server_id,
                id,
                arguments: String::new(),
            });
        }

        let arguments = function.get("arguments").map(as_text).unwrap_or_default();
        self.calls[position].arguments.push_str(&arguments);
        let part = StreamPart::new(PartKind::ToolCall)
            .with("id", &self.calls[position].id)
            .with_some("name", name);
        let part = part.with_text(arguments);
        Ok(OPENAI.with_extra(part, delta.without(&["index", "id", "type", "function"])))
    }
}

impl ResponseDecoder for ChunkDecoder {
    fn decode_event(
        &mut self,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<Option<RelayOutcome>, Refusal> {
        self.summary.update(event.only(&["usage"]));
        let choices = event.list("choices")?;

        // After `event: error`, some servers send the error object without wrapping it in an
        // `error` field.
        let is_bare_error = !event.has("choices") && !event.has("type");
        let bare_error = if is_bare_error {
            event.get("message")
        } else {
            None
        };
        if let Some(error) = event
            .get("error")
            .or_else(|| choices.first()?.get("error"))
            .or(bare_error)
        {
            let failure = RelayFailure::from_model_error(
                &Object::from_json(Some(error)),
                RelayFailure::from_server_error(error).message,
            );
            return Ok(Some(RelayOutcome::Failed(failure)));
        }

        if event.has("type") && !event.has("choices") && event.kind() != "ping" {
            return Err(invalid_field_error(
                "choices",
                "is missing from an event. Check that the URL points to an OpenAI Chat Completions API, or change `--protocol`",
            ));
        }

        if let Some(choice) = choices.first() {
            self.decode_choice(choice, parts)?;
        }

        Ok(None)
    }

    fn end(&mut self, is_done: bool, parts: &mut Vec<StreamPart>) -> Option<RelayOutcome> {
        // `[DONE]` does not prove that the answer is complete, because a gateway also sends it
        // after the provider's stream has broken. A finish reason is therefore required.
        let Some(reason) = self.summary.string("finish_reason") else {
            return is_done.then(|| RelayOutcome::Failed(RelayFailure::no_finish_reason()));
        };

        let reason = reason.to_lowercase();
        if matches_finish_reason(&reason, ABORTED_REASONS) {
            return Some(RelayOutcome::Failed(RelayFailure::ended_early(&reason)));
        }

        let early_end = EarlyEnd::from_finish_reason(&reason);
        if early_end == Some(EarlyEnd::ContentFilter) && !self.has_refused {
            parts.push(refusal_part(CONTENT_FILTER_TEXT));
        }

        parts.append(&mut self.deferred_parts);
        let is_usual = matches!(reason.as_str(), "stop" | "tool_calls");
        parts.extend(
            std::mem::take(&mut self.summary)
                .filter(|name| name == "usage" || !is_usual)
                .unless_empty()
                .map(|summary| OPENAI.raw_part(&summary)),
        );

        // A token limit or a content filter may have truncated the calls, so the client is not
        // asked to run them.
        if self.calls.is_empty() || early_end.is_some() {
            return Some(RelayOutcome::Completed(None));
        }
        if !self
            .calls
            .iter()
            .all(|call| are_arguments_complete(&call.arguments))
        {
            return Some(RelayOutcome::Failed(RelayFailure::incomplete_tool_call()));
        }

        parts.extend(self.calls.iter().map(|call| {
            StreamPart::new(PartKind::ToolCall)
                .with("id", &call.id)
                .with("done", &true)
        }));
        Some(RelayOutcome::NeedsAnswers(
            self.calls
                .iter()
                .map(|call| tool_question(&call.id))
                .collect(),
        ))
    }

    fn take_usage(&mut self) -> Option<StreamPart> {
        std::mem::take(&mut self.summary)
            .only(&["usage"])
            .unless_empty()
            .map(|event| OPENAI.raw_part(&event))
    }
}

#[cfg(test)]
mod tests;
