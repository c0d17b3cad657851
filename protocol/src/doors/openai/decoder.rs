//! Lets `muster connect` forward a task to a Chat Completions server. It requests a completion of
//! the conversation's history, and converts the streamed chunks into parts.

use std::collections::HashSet;

use super::{OPENAI, REFUSAL, REQUEST_FIELDS, messages};
use crate::base::error_code::Refusal;
use crate::doors::ag_ui::AG_UI;
use crate::doors::history::{are_whole, file_part};
use crate::doors::object::{Object, as_text, invalid, object};
use crate::doors::relay::messages::joined;
use crate::doors::relay::{
    Claimed, Decoder, EarlyEnd, Exchange, FILTERED, Failure, Outcome, is_among, tool_question,
};
use crate::doors::responses::settings;
use crate::streams::part::{Part, PartKind};

/// The fields in which servers send reasoning. vLLM and Ollama use the second.
const REASONING: [&str; 2] = ["reasoning_content", "reasoning"];
/// The finish reasons that mean that the server aborted the answer. Only the bad reasons are
/// listed, because servers use many different words for success.
const DROPPED: &[&str] = &[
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
pub fn exchange(relayed: &Claimed, model: &str) -> Exchange {
    let history = relayed.messages();
    let responses_options = settings::of_client(relayed);
    let messages = instructed(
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
        body.or(chat_options(relayed))
            .or(settings::to_chat(&responses_options)),
        Box::new(decoder),
    )
}

/// Puts the `instructions` of a Responses API client at the start of the messages. They are merged
/// with an existing system message, because chat templates accept only one.
fn instructed(mut messages: Vec<Object>, instructions: Option<String>) -> Vec<Object> {
    let Some(text) = instructions.filter(|text| !text.is_empty()) else {
        return messages;
    };

    let system = object! { "role": "system", "content": text };
    match messages
        .first_mut()
        .filter(|first| first.text("role") == "system")
    {
        Some(first) => *first = joined(&[system, first.clone()]),
        None => messages.insert(0, system),
    }

    messages
}

/// Returns the options and tools of a Chat Completions client, or else the tools of an AG-UI
/// client.
pub(in crate::doors) fn chat_options(relayed: &Claimed) -> Object {
    options(relayed).or(page_tools(relayed))
}

/// Returns the client's options. An end user may declare only tools that the client runs. Other
/// tools, such as a search or an MCP server, would run on the server.
fn options(relayed: &Claimed) -> Object {
    let options = relayed.options(OPENAI, REQUEST_FIELDS);
    if !relayed.is_of_end_user {
        return options;
    }

    let mut tools = options.objects("tools");
    tools.retain(|tool| matches!(&*tool.kind(), "function" | "custom"));
    options
        .without(&["tools"])
        .with("tools", &Some(tools).filter(|tools| !tools.is_empty()))
}

pub(in crate::doors) fn refusal(text: &str) -> Part {
    OPENAI.with_extra(
        Part::of_text(text.into()).with("id", REFUSAL),
        object! { "field": REFUSAL },
    )
}

/// Converts the tools of an AG-UI client into the `tools` option.
fn page_tools(relayed: &Claimed) -> Object {
    let as_function = |tool: &Object| object! { "type": "function", "function": tool.only(&["name", "description", "parameters"]) };
    let tools: Vec<Object> = relayed
        .options(AG_UI, &[])
        .objects("tools")
        .iter()
        .map(as_function)
        .collect();
    object! { "tools": Some(tools).filter(|tools| !tools.is_empty()) }
}

struct Call {
    index: Option<usize>,
    /// The id that the server sent.
    sent_id: Option<String>,
    /// An id that is unique in the history. Some servers send no id, or the same id in every
    /// response.
    id: String,
    arguments: String,
}

#[derive(Default)]
struct ChunkDecoder {
    calls: Vec<Call>,
    used_ids: HashSet<String>,
    /// The response's `finish_reason` and `usage`.
    summary: Object,
    /// Images, log probabilities and unknown delta fields. They are written at the end, because
    /// parts between the tokens would split the text.
    others: Vec<Part>,
    has_refused: bool,
}

impl ChunkDecoder {
    fn choice(&mut self, choice: &Object, parts: &mut Vec<Part>) -> Result<(), Refusal> {
        // A server that cannot stream sends a complete `message` instead of a `delta`.
        let delta: Object = choice
            .optional("delta")?
            .or(choice.optional("message")?)
            .unwrap_or_default();
        if let Some(field) = REASONING
            .into_iter()
            .find(|field| !delta.text(field).is_empty())
        {
            parts.push(OPENAI.with_extra(
                Part::new(PartKind::Reasoning).with_text(delta.text(field)),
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
            parts.push(Part::of_text(text));
        }

        let mut refusal_text = delta.text(REFUSAL).into_owned();
        refusal_text.extend(
            delta
                .objects("content")
                .iter()
                .map(|item| item.text(REFUSAL)),
        );

        if !refusal_text.is_empty() {
            self.has_refused = true;
            parts.push(refusal(&refusal_text));
        }

        for call in delta.list("tool_calls")? {
            parts.push(self.call(&call)?);
        }

        // OpenRouter and LiteLLM send generated images in this field.
        for image in delta.objects("images") {
            self.others.extend(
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
            REFUSAL,
            REASONING[0],
            REASONING[1],
        ]);
        let unknown = unknown
            .filter(|name| !matches!(unknown.json(name).as_str(), "[]" | "\"\""))
            .unless_empty();
        self.others.extend(
            choice
                .only(&["logprobs"])
                .with("delta", &unknown)
                .unless_empty()
                .map(|event| OPENAI.raw(&event)),
        );

        self.summary.set(
            "finish_reason",
            &choice
                .optional::<String>("finish_reason")?
                .filter(|reason| !reason.is_empty()),
        );
        Ok(())
    }

    fn call(&mut self, delta: &Object) -> Result<Part, Refusal> {
        let index = delta.optional("index")?;
        let server_id = delta.optional::<String>("id")?.filter(|id| !id.is_empty());
        let function: Object = delta.optional("function")?.unwrap_or_default();
        let name = function
            .optional::<String>("name")?
            .filter(|name| !name.is_empty());

        // Some servers give every call the index 0.
        let is_same_call = |call: &Call| {
            call.index == index
                && (server_id.is_none() || name.is_none() || call.sent_id == server_id)
        };
        let position = self
            .calls
            .iter()
            .rposition(is_same_call)
            .unwrap_or(self.calls.len());

        if position == self.calls.len() {
            let id = messages::unused_id(server_id.clone(), &mut self.used_ids);
            self.calls.push(Call {
                index,
                sent_id: server_id,
                id,
                arguments: String::new(),
            });
        }

        let arguments = function.get("arguments").map(as_text).unwrap_or_default();
        self.calls[position].arguments.push_str(&arguments);
        let part = Part::new(PartKind::ToolCall)
            .with("id", &self.calls[position].id)
            .with_some("name", name);
        let part = part.with_text(arguments);
        Ok(OPENAI.with_extra(part, delta.without(&["index", "id", "type", "function"])))
    }
}

impl Decoder for ChunkDecoder {
    fn event(&mut self, event: &Object, parts: &mut Vec<Part>) -> Result<Option<Outcome>, Refusal> {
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
            let failure =
                Failure::of_model(&Object::of(Some(error)), Failure::reported(error).message);
            return Ok(Some(Outcome::Failed(failure)));
        }

        if event.has("type") && !event.has("choices") && event.kind() != "ping" {
            return Err(invalid(
                "choices",
                "is missing from an event. Check that the URL points to an OpenAI Chat Completions API, or change `--protocol`",
            ));
        }

        if let Some(choice) = choices.first() {
            self.choice(choice, parts)?;
        }

        Ok(None)
    }

    fn end(&mut self, is_done: bool, parts: &mut Vec<Part>) -> Option<Outcome> {
        // A gateway also sends `[DONE]` after its provider's stream has broken.
        let Some(reason) = self.summary.string("finish_reason") else {
            return is_done.then(|| Outcome::Failed(Failure::no_finish_reason()));
        };

        let reason = reason.to_lowercase();
        if is_among(&reason, DROPPED) {
            return Some(Outcome::Failed(Failure::cut_short(&reason)));
        }

        let early_end = EarlyEnd::of_reason(&reason);
        if early_end == Some(EarlyEnd::ContentFilter) && !self.has_refused {
            parts.push(refusal(FILTERED));
        }

        parts.append(&mut self.others);
        let is_usual = matches!(reason.as_str(), "stop" | "tool_calls");
        parts.extend(
            std::mem::take(&mut self.summary)
                .filter(|name| name == "usage" || !is_usual)
                .unless_empty()
                .map(|summary| OPENAI.raw(&summary)),
        );

        // A token limit or a content filter may have truncated the calls, so the client is not
        // asked to run them.
        if self.calls.is_empty() || early_end.is_some() {
            return Some(Outcome::Completed(None));
        }
        if !self.calls.iter().all(|call| are_whole(&call.arguments)) {
            return Some(Outcome::Failed(Failure::cut_call()));
        }

        parts.extend(self.calls.iter().map(|call| {
            Part::new(PartKind::ToolCall)
                .with("id", &call.id)
                .with("done", &true)
        }));
        Some(Outcome::Asking(
            self.calls
                .iter()
                .map(|call| tool_question(&call.id))
                .collect(),
        ))
    }

    fn take_usage(&mut self) -> Option<Part> {
        std::mem::take(&mut self.summary)
            .only(&["usage"])
            .unless_empty()
            .map(|event| OPENAI.raw(&event))
    }
}

#[cfg(test)]
mod tests;
