//! A conversation as messages, and as the message lists of model providers.

use serde::Serialize;
use serde_json::{Map, Value, json};

use super::{as_text, items, text};

/// One side's share of a turn.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HistoryMessage {
    /// `user` or `assistant`; a turn's context may have others.
    pub role: String,
    /// Its text parts, joined.
    pub text: String,
    /// All its parts.
    pub parts: Vec<Value>,
}

/// Messages, oldest first.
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
    items(parts).iter().filter(|part| is_answer_text(part)).map(|part| text(&part["text"])).collect()
}

impl History {
    pub(crate) fn of(turns: &[Value]) -> Self {
        let all = turns.iter().flat_map(|turn| {
            let context =
                items(&turn["context"]).iter().map(|message| (text(&message["role"]), &message["parts"]));
            context.chain([("user", &turn["message"]["parts"]), ("assistant", &turn["parts"])])
        });
        let messages = all.map(|(role, parts)| HistoryMessage {
            role: role.into(),
            text: text_of(parts),
            parts: items(parts).to_vec(),
        });
        Self(messages.filter(|message| !message.parts.is_empty()).collect())
    }

    /// The `messages` of OpenAI's chat completions.
    #[must_use]
    pub fn openai(&self) -> Vec<Value> {
        self.exchanges().flat_map(Exchange::openai).collect()
    }

    /// The `messages` of Anthropic's API, which has no system messages.
    #[must_use]
    pub fn anthropic(&self) -> Vec<Value> {
        let exchanges = self.exchanges().filter(|exchange| matches!(exchange.role, "user" | "assistant"));
        exchanges.flat_map(Exchange::anthropic).collect()
    }

    /// The AI SDK's model messages.
    #[must_use]
    pub fn ai_sdk(&self) -> Vec<Value> {
        self.exchanges().flat_map(Exchange::ai_sdk).collect()
    }

    fn exchanges(&self) -> impl Iterator<Item = Exchange<'_>> {
        let exchanges = self.iter().flat_map(split);
        exchanges.filter(|exchange| {
            exchange.has_text() || !exchange.files.is_empty() || !exchange.calls.is_empty()
        })
    }
}

struct ToolCall<'a> {
    id: &'a str,
    name: &'a str,
    arguments: Value,
    result: String,
    is_error: bool,
}

impl<'a> ToolCall<'a> {
    fn of(call: &'a Value, parts: &[Value]) -> Option<Self> {
        let result =
            parts.iter().rfind(|part| part["type"] == "tool_result" && part["call"] == call["id"])?;
        let error = if result["denied"] == true { &json!("denied") } else { &result["error"] };
        // A turn that was stopped may end within the arguments.
        let arguments: Map<_, _> = serde_json::from_str(text(&call["arguments"])).unwrap_or_default();
        Some(Self {
            id: text(&call["id"]),
            name: call["name"].as_str().unwrap_or("tool"),
            arguments: arguments.into(),
            result: as_text(if error.is_null() { &result["output"] } else { error }),
            is_error: !error.is_null(),
        })
    }
}

/// What every provider takes as one message, with the results of its tool calls.
#[derive(Default)]
struct Exchange<'a> {
    role: &'a str,
    text: String,
    files: Vec<&'a Value>,
    calls: Vec<ToolCall<'a>>,
}

fn split(HistoryMessage { role, parts, .. }: &HistoryMessage) -> Vec<Exchange<'_>> {
    let empty = || Exchange { role, ..Exchange::default() };
    let mut exchanges = Vec::new();
    let mut current = empty();
    for part in parts.iter().filter(|part| part["parent"].is_null()) {
        let kind = text(&part["type"]);
        let is_text = kind == "text" || kind == "data" && (role == "user" || part["name"] == "output");
        if kind == "message" || is_text && !current.calls.is_empty() {
            exchanges.push(std::mem::replace(&mut current, empty()));
        }
        match kind {
            "message" => {
                exchanges.push(Exchange { role: "user", text: text(&part["text"]).into(), ..empty() })
            }
            "file" if role == "user" => current.files.push(part),
            "tool_call" => current.calls.extend(ToolCall::of(part, parts)),
            _ if is_text => current.text += &as_text(&part[kind]),
            _ => {}
        }
    }
    exchanges.push(current);
    exchanges
}

impl Exchange<'_> {
    fn has_text(&self) -> bool {
        !self.text.trim().is_empty()
    }

    fn message(&self, mut blocks: Vec<Value>) -> Value {
        if blocks.is_empty() {
            return json!({ "role": self.role, "content": self.text });
        }
        blocks.splice(..0, self.has_text().then(|| json!({ "type": "text", "text": self.text })));
        json!({ "role": self.role, "content": blocks })
    }

    fn with_results(&self, blocks: Vec<Value>, role: &str, results: &[Value]) -> Vec<Value> {
        let results = (!results.is_empty()).then(|| json!({ "role": role, "content": results }));
        [self.message(blocks)].into_iter().chain(results).collect()
    }

    fn openai(self) -> Vec<Value> {
        let mut messages = vec![self.message(self.files.iter().copied().map(openai_file).collect())];
        let mut calls = Vec::new();
        for ToolCall { id, name, arguments, result, .. } in &self.calls {
            let function = json!({ "name": name, "arguments": arguments.to_string() });
            calls.push(json!({ "id": id, "type": "function", "function": function }));
            messages.push(json!({ "role": "tool", "tool_call_id": id, "content": result }));
        }
        if !calls.is_empty() {
            messages[0]["tool_calls"] = calls.into();
        }
        messages
    }

    fn anthropic(self) -> Vec<Value> {
        let mut blocks: Vec<_> = self.files.iter().copied().map(anthropic_file).collect();
        let mut results = Vec::new();
        for ToolCall { id, name, arguments, result, is_error } in &self.calls {
            blocks.push(json!({ "type": "tool_use", "id": id, "name": name, "input": arguments }));
            results.push(
                json!({ "type": "tool_result", "tool_use_id": id, "content": result, "is_error": is_error }),
            );
        }
        self.with_results(blocks, "user", &results)
    }

    fn ai_sdk(self) -> Vec<Value> {
        let file =
            |file: &&Value| json!({ "type": "file", "data": file["url"], "mediaType": file["media_type"] });
        let mut blocks: Vec<_> = self.files.iter().map(file).collect();
        let mut results = Vec::new();
        for ToolCall { id, name, arguments, result, is_error } in &self.calls {
            let output = json!({ "type": if *is_error { "error-text" } else { "text" }, "value": result });
            blocks
                .push(json!({ "type": "tool-call", "toolCallId": id, "toolName": name, "input": arguments }));
            results
                .push(json!({ "type": "tool-result", "toolCallId": id, "toolName": name, "output": output }));
        }
        self.with_results(blocks, "tool", &results)
    }
}

fn is_image(file: &Value) -> bool {
    text(&file["media_type"]).starts_with("image/")
}

fn openai_file(file: &Value) -> Value {
    let url = text(&file["url"]);
    if is_image(file) {
        json!({ "type": "image_url", "image_url": { "url": url } })
    } else if url.starts_with("data:") {
        json!({ "type": "file", "file": { "filename": file["name"].as_str().unwrap_or("file"), "file_data": url } })
    } else {
        json!({ "type": "text", "text": url })
    }
}

fn anthropic_file(file: &Value) -> Value {
    let source = match text(&file["url"]).strip_prefix("data:").and_then(|rest| rest.split_once(',')) {
        Some((_, data)) => json!({ "type": "base64", "media_type": file["media_type"], "data": data }),
        None => json!({ "type": "url", "url": file["url"] }),
    };
    json!({ "type": if is_image(file) { "image" } else { "document" }, "source": source })
}
