//! A conversation as messages, and as the message lists of model providers.

mod exchanges;
mod files;
mod reasoning;

use serde::Serialize;
use serde_json::{Value, json};

use self::exchanges::{Exchange, exchanges_of};
use self::files::File;
pub(super) use self::files::{after_scheme, inline_bytes, note_of};
use self::reasoning::{add_openai_signature, is_reasoning, provider_options};
use super::{items, text};
use crate::older_lists::has_older_lists;

/// One message in a conversation history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HistoryMessage {
    /// The role, which is usually `user` or `assistant`. Messages imported through a turn's
    /// `context` can have other roles.
    pub role: String,
    /// The concatenated text parts of the message.
    pub text: String,
    /// All parts of the message.
    ///
    /// The parts have `suspect: true` if the files or the length of the message may have caused its
    /// turn to fail. When the history is converted for a model, those files are omitted and long
    /// text is truncated.
    pub parts: Vec<Value>,
}

/// A conversation's messages, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct History(pub Vec<HistoryMessage>);

impl std::ops::Deref for History {
    type Target = [HistoryMessage];

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

pub(crate) fn is_answer_text(part: &Value) -> bool {
    part["type"] == "text" && part["text"] != "" && part["parent"].is_null()
}

pub(crate) fn text_of(parts: &Value) -> String {
    items(parts)
        .iter()
        .filter(|part| is_answer_text(part))
        .map(|part| text(&part["text"]))
        .collect()
}

impl History {
    pub(crate) fn of(turns: &[Value]) -> Self {
        let mut messages: Vec<HistoryMessage> = Vec::new();
        for (place, turn) in turns.iter().enumerate() {
            let first = messages.len();
            let context = items(&turn["context"]);
            messages.extend(context.iter().map(in_context));

            // If a request to the OpenAI door ends with no user's message, the turn's message
            // repeats the context's end.
            if context.is_empty() || turn["message"]["extra"]["openai"]["in_context"] != true {
                messages.push(message_of("user", &turn["message"]["parts"]));
            }

            messages.push(message_of("assistant", &turn["parts"]));
            let is_suspect = is_first_suspect(&turns[place..]);
            for part in messages[first..]
                .iter_mut()
                .flat_map(|message| &mut message.parts)
            {
                // A part that was sent again may still have the mark of its former turn.
                if part.is_object() && (is_suspect || part["suspect"] == true) {
                    part["suspect"] = Value::Bool(is_suspect);
                }
            }
        }

        messages.retain(|message| !message.parts.is_empty());
        Self(messages)
    }

    /// Returns the history as `messages` for OpenAI's Chat Completions API.
    #[must_use]
    pub fn openai(&self) -> Vec<Value> {
        exchanges_of(&self.0, File::suits_openai)
            .iter()
            .flat_map(openai)
            .collect()
    }

    /// Returns the history as `messages` for Anthropic's API. The list contains no system messages,
    /// because that API does not accept them there.
    #[must_use]
    pub fn anthropic(&self) -> Vec<Value> {
        let mut exchanges = exchanges_of(&self.0, File::suits_anthropic);
        // The model would continue this text, and the API refuses white space at its end.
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
        exchanges_of(&self.0, File::suits_ai_sdk)
            .iter()
            .flat_map(ai_sdk)
            .collect()
    }
}

/// A turn may have what a model refuses if it has failed, or if a later one has with no completed
/// one between.
fn is_first_suspect(turns: &[Value]) -> bool {
    let mut statuses = turns.iter().map(|turn| text(&turn["status"]));
    statuses.find(|status| matches!(*status, "failed" | "completed")) == Some("failed")
}

fn message_of(role: &str, parts: &Value) -> HistoryMessage {
    HistoryMessage {
        role: role.into(),
        text: text_of(parts),
        parts: items(parts).to_vec(),
    }
}

/// The OpenAI door keeps reasoning beside a message's parts. Here it becomes a part, as in a
/// relayed answer.
fn in_context(sent: &Value) -> HistoryMessage {
    let mut message = message_of(text(&sent["role"]), &sent["parts"]);
    let delta = &sent["extra"]["openai"];
    if message.role == "assistant" && is_reasoning(delta) {
        message.parts.insert(
            0,
            json!({ "type": "raw", "protocol": "openai", "event": { "delta": delta } }),
        );
    }
    message
}

fn message(exchange: &Exchange, mut blocks: Vec<Value>, after_text: Vec<Value>) -> Value {
    let said = exchange.text();
    if blocks.is_empty() && after_text.is_empty() {
        return json!({ "role": exchange.role, "content": said });
    }
    if !said.is_empty() {
        blocks.push(json!({ "type": "text", "text": said }));
    }
    blocks.extend(after_text);
    json!({ "role": exchange.role, "content": blocks })
}

fn with_results(said: Value, role: &str, results: &[Value]) -> Vec<Value> {
    if results.is_empty() {
        vec![said]
    } else {
        vec![said, json!({ "role": role, "content": results })]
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
        let mut written = json!({ "id": call.id, "type": "function", "function": function });
        add_openai_signature(&mut written, &call.part);
        calls.push(written);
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

fn openai_file(file: &File) -> Value {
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

fn anthropic_file(file: &File) -> Value {
    let source = if file.link.is_empty() {
        json!({ "type": "base64", "media_type": file.media_type, "data": file.base64() })
    } else {
        json!({ "type": "url", "url": file.link })
    };
    json!({ "type": if file.is_image() { "image" } else { "document" }, "source": source })
}

fn ai_sdk(exchange: &Exchange) -> Vec<Value> {
    let file = |file: &File| {
        let mut block = json!({ "type": "file", "data": file.url(), "mediaType": file.media_type });
        if !file.name.is_empty() && !has_older_lists() {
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

    let mut said = message(exchange, exchange.reasoning.parts.clone(), blocks);
    if exchange.is_system() {
        said["role"] = "system".into();
    }
    with_results(said, "tool", &results)
}
