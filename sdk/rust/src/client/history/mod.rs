//! Converts a conversation's turns into messages, and messages into the formats of model providers.
//! A turn is one user message together with its answer.

pub(crate) mod attachments;
mod exchanges;
mod files;
pub(crate) mod message;
mod reasoning;
mod system_prompts;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::exchanges::{Exchange, to_exchanges};
use self::files::HistoryFile;
use self::message::HistoryMessage;
use self::reasoning::{add_openai_signature, is_reasoning, provider_options};
use crate::json::{or_default, view};
use crate::old_records::lists_omit_details;
use crate::parts::{PartView, Turn, TurnMessage, answer_text};

/// A conversation's messages, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct History(pub Vec<HistoryMessage>);

impl std::ops::Deref for History {
    type Target = [HistoryMessage];

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

/// The fields that the OpenAI endpoint stores with a turn's message.
#[derive(Default, Deserialize)]
#[serde(default)]
struct OpenAiMessageExtra {
    /// True if the OpenAI request did not end with a user message. All of the request's messages
    /// are then in `turn.context`, and the turn's `message` only repeats some of that content. The
    /// `message` must be skipped, or the history would contain the content twice.
    #[serde(deserialize_with = "or_default")]
    in_context: bool,
}

impl History {
    pub(crate) fn from_turns(turns: &[Turn]) -> Self {
        let mut messages: Vec<HistoryMessage> = Vec::new();
        for (index, turn) in turns.iter().enumerate() {
            let turn_start = messages.len();
            messages.extend(turn.context.iter().map(in_context));

            let extra: OpenAiMessageExtra = view(&turn.message.extra.openai);
            if turn.context.is_empty() || !extra.in_context {
                messages.push(new_message("user", &turn.message.parts));
            }
            messages.push(new_message("assistant", &turn.parts));

            let is_suspect = may_have_caused_failure(&turns[index..]);
            for part in messages[turn_start..]
                .iter_mut()
                .flat_map(|message| &mut message.parts)
            {
                // If this turn may have made the model fail, set `suspect` on its parts, so that
                // they are shortened later. Otherwise clear the flag, because the client may have
                // copied a flagged part from an earlier turn.
                if part.is_object() && (is_suspect || PartView::new(part).suspect) {
                    part["suspect"] = Value::Bool(is_suspect);
                }
            }
        }

        messages.retain(|message| !message.parts.is_empty());
        Self(messages)
    }

    /// Returns the text of the system messages, separated by blank lines. It is empty if the
    /// history has none.
    #[must_use]
    pub fn system(&self) -> String {
        system_prompts::note_read();
        let mut texts = Vec::new();
        for message in &self.0 {
            let is_system = matches!(message.role.as_str(), "system" | "developer");
            if is_system && !message.text.is_empty() {
                texts.push(message.text.as_str());
            }
        }
        texts.join("\n\n")
    }

    /// Returns the history as `messages` for OpenAI's Chat Completions API.
    #[must_use]
    pub fn openai(&self) -> Vec<Value> {
        to_exchanges(&self.0, HistoryFile::is_supported_by_openai)
            .iter()
            .flat_map(openai)
            .collect()
    }

    /// Returns the history as `messages` for Anthropic's API. The list contains no system messages,
    /// because that API does not accept them there. Pass [`Self::system`] as the `system`
    /// parameter.
    #[must_use]
    pub fn anthropic(&self) -> Vec<Value> {
        let mut exchanges = to_exchanges(&self.0, HistoryFile::is_supported_by_anthropic);
        if exchanges.iter().any(Exchange::is_system) {
            system_prompts::note_omitted();
        }

        // Anthropic treats a final assistant message as the start of the answer, and rejects it if
        // it ends with whitespace.
        if let Some(last) = exchanges
            .last_mut()
            .filter(|last| last.role == "assistant" && !last.has_calls())
        {
            last.trim_end();
        }

        exchanges
            .iter()
            .filter(|exchange| !exchange.is_system())
            .flat_map(anthropic)
            .collect()
    }

    /// Returns the history as model messages for the AI SDK.
    #[must_use]
    pub fn ai_sdk(&self) -> Vec<Value> {
        to_exchanges(&self.0, HistoryFile::is_supported_by_ai_sdk)
            .iter()
            .flat_map(ai_sdk)
            .collect()
    }
}

/// Returns whether the content of `turns[0]` may be what made a model call fail.
///
/// This is true if that turn failed. If the turn neither failed nor completed, the later turns
/// decide, because they sent the same content to the model. For example, a cancelled turn may be
/// the cause if the next turn failed. A completed turn proves that the content is acceptable.
fn may_have_caused_failure(turns: &[Turn]) -> bool {
    let mut statuses = turns.iter().map(|turn| turn.status.as_str());
    statuses.find(|status| matches!(*status, "failed" | "completed")) == Some("failed")
}

fn new_message(role: &str, parts: &[Value]) -> HistoryMessage {
    HistoryMessage {
        role: role.into(),
        text: answer_text(parts),
        parts: parts.to_vec(),
    }
}

/// Converts one of the earlier messages that a client sent along with a turn.
///
/// In such a message, Muster's OpenAI endpoint stores an assistant's reasoning in the `extra`
/// field. In a streamed answer, it stores the reasoning as a `raw` part. This function turns the
/// field into a `raw` part too, so that later code handles both alike.
fn in_context(context_message: &TurnMessage) -> HistoryMessage {
    let mut message = new_message(&context_message.role, &context_message.parts);
    let delta = &context_message.extra.openai;
    if message.role == "assistant" && is_reasoning(delta) {
        message.parts.insert(
            0,
            json!({ "type": "raw", "protocol": "openai", "event": { "delta": delta } }),
        );
    }
    message
}

fn message(exchange: &Exchange, mut blocks: Vec<Value>, after_text: Vec<Value>) -> Value {
    let content = exchange.text();
    if blocks.is_empty() && after_text.is_empty() {
        return json!({ "role": exchange.role, "content": content });
    }
    if !content.is_empty() {
        blocks.push(json!({ "type": "text", "text": content }));
    }
    blocks.extend(after_text);
    json!({ "role": exchange.role, "content": blocks })
}

fn with_results(message: Value, role: &str, results: &[Value]) -> Vec<Value> {
    if results.is_empty() {
        vec![message]
    } else {
        vec![message, json!({ "role": role, "content": results })]
    }
}

fn openai(exchange: &Exchange) -> Vec<Value> {
    let mut messages = vec![message(
        exchange,
        Vec::new(),
        exchange.files.iter().map(openai_file).collect(),
    )];
    let mut calls = Vec::new();
    for call in &exchange.calls {
        let function = json!({ "name": call.name(), "arguments": call.arguments().to_string() });
        let mut tool_call = json!({ "id": call.id, "type": "function", "function": function });
        add_openai_signature(&mut tool_call, &call.part);
        calls.push(tool_call);
        messages.push(json!({ "role": "tool", "tool_call_id": call.id, "content": call.result }));
    }

    if exchange.has_calls() {
        messages[0]["tool_calls"] = Value::Array(calls);
    }

    exchange
        .reasoning
        .add_to_openai(&mut messages[0], exchange.has_calls());
    messages
}

fn openai_file(file: &HistoryFile) -> Value {
    if file.is_image() {
        return json!({ "type": "image_url", "image_url": { "url": file.url() } });
    }
    let name = if file.name.is_empty() {
        "file"
    } else {
        file.name.as_str()
    };
    json!({ "type": "file", "file": { "filename": name, "file_data": file.url() } })
}

fn anthropic(exchange: &Exchange) -> Vec<Value> {
    let mut blocks: Vec<Value> = exchange.files.iter().map(anthropic_file).collect();
    let mut results = Vec::new();
    for call in &exchange.calls {
        let id = &call.id;
        let is_error = call.is_error;
        blocks.push(
            json!({ "type": "tool_use", "id": id, "name": call.name(), "input": call.arguments() }),
        );
        results.push(
            json!({ "type": "tool_result", "tool_use_id": id, "content": call.result, "is_error": is_error }),
        );
    }

    with_results(
        message(exchange, exchange.reasoning.anthropic(), blocks),
        "user",
        &results,
    )
}

fn anthropic_file(file: &HistoryFile) -> Value {
    let source = if file.link.is_empty() {
        json!({ "type": "base64", "media_type": file.media_type, "data": file.base64() })
    } else {
        json!({ "type": "url", "url": file.link })
    };
    json!({ "type": if file.is_image() { "image" } else { "document" }, "source": source })
}

fn ai_sdk(exchange: &Exchange) -> Vec<Value> {
    let file = |file: &HistoryFile| {
        let mut block = json!({ "type": "file", "data": file.url(), "mediaType": file.media_type });
        if !file.name.is_empty() && !lists_omit_details() {
            block["filename"] = json!(file.name);
        }
        block
    };
    let mut blocks: Vec<Value> = exchange.files.iter().map(file).collect();
    let mut results = Vec::new();

    for call in &exchange.calls {
        let id = &call.id;
        let name = call.name();
        let mut block = json!({ "type": "tool-call", "toolCallId": id, "toolName": name, "input": call.arguments() });
        if let Some(options) = provider_options(&call.part) {
            block["providerOptions"] = options;
        }

        blocks.push(block);
        let output = json!({ "type": if call.is_error { "error-text" } else { "text" }, "value": call.result });
        results.push(
            json!({ "type": "tool-result", "toolCallId": id, "toolName": name, "output": output }),
        );
    }

    let mut converted = message(exchange, exchange.reasoning.parts.clone(), blocks);
    if exchange.is_system() {
        converted["role"] = "system".into();
    }
    with_results(converted, "tool", &results)
}
