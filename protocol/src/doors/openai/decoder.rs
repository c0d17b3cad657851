//! Asks a model server for a completion of the history, and reads its chunks as parts.

use std::collections::HashSet;

use super::{OPENAI, REQUEST_FIELDS, messages};
use crate::base::error_code::Refusal;
use crate::doors::ag_ui::AG_UI;
use crate::doors::object::{Object, as_text, invalid, object};
use crate::doors::relay::{Claimed, Decoder, Exchange, Failure, Outcome, tool_question};
use crate::streams::part::{Part, PartKind};

/// The fields in which servers send reasoning. vLLM and Ollama use the second.
const REASONING: [&str; 2] = ["reasoning_content", "reasoning"];

#[must_use]
pub fn exchange(claimed: &Claimed, model: &str) -> Exchange {
    let history = claimed.messages();
    let messages: Vec<Object> = history.iter().flat_map(messages::write).collect();
    let body = object! { "model": model, "messages": messages, "stream": true, "stream_options": object! { "include_usage": true } };
    let calls =
        history.iter().flat_map(|message| &message.parts).filter(|part| part.kind == PartKind::ToolCall);
    let decoder = ChunkDecoder {
        used_ids: calls.filter_map(|call| call.string("id")).collect(),
        ..ChunkDecoder::default()
    };
    (body.or(claimed.options(OPENAI, REQUEST_FIELDS)).or(page_tools(claimed)), Box::new(decoder))
}

/// The tools of an AG-UI client, as a request's `tools`.
fn page_tools(claimed: &Claimed) -> Object {
    let as_function = |tool: &Object| object! { "type": "function", "function": tool.only(&["name", "description", "parameters"]) };
    let tools: Vec<Object> = claimed.options(AG_UI, &[]).objects("tools").iter().map(as_function).collect();
    object! { "tools": Some(tools).filter(|tools| !tools.is_empty()) }
}

struct Call {
    index: Option<usize>,
    sent_id: Option<String>,
    /// Unique in the history. Some servers send no id, or the same in each reply.
    id: String,
}

#[derive(Default)]
struct ChunkDecoder {
    calls: Vec<Call>,
    used_ids: HashSet<String>,
    /// `finish_reason` and `usage`.
    summary: Object,
    /// The deltas' unknown fields and the log probabilities. Between the tokens they would split the text.
    others: Vec<Part>,
}

impl ChunkDecoder {
    fn choice(&mut self, choice: &Object, parts: &mut Vec<Part>) -> Result<(), Refusal> {
        // A server that cannot stream sends a whole message.
        let delta: Object = choice.optional("delta")?.or(choice.optional("message")?).unwrap_or_default();
        if let Some(field) = REASONING.into_iter().find(|field| !delta.text(field).is_empty()) {
            parts.push(OPENAI.with_extra(
                Part::new(PartKind::Reasoning).with_text(delta.text(field)),
                object! { "field": field },
            ));
        }
        let text = match delta.string("content") {
            Some(text) => text,
            None => delta.list("content")?.iter().map(|item| item.text("text")).collect(),
        };
        parts.extend((!text.is_empty()).then(|| Part::of_text(text)));
        for call in delta.list("tool_calls")? {
            parts.push(self.call(&call)?);
        }
        let unknown = delta.without(&["role", "content", "tool_calls", REASONING[0], REASONING[1]]);
        let unknown =
            unknown.filter(|name| !matches!(unknown.json(name).as_str(), "[]" | "\"\"")).unless_empty();
        self.others.extend(
            choice.only(&["logprobs"]).with("delta", &unknown).unless_empty().map(|event| OPENAI.raw(&event)),
        );
        self.summary.set(
            "finish_reason",
            &choice.optional::<String>("finish_reason")?.filter(|reason| !reason.is_empty()),
        );
        Ok(())
    }

    fn call(&mut self, delta: &Object) -> Result<Part, Refusal> {
        let index = delta.optional("index")?;
        let sent_id = delta.optional::<String>("id")?.filter(|id| !id.is_empty());
        let function: Object = delta.optional("function")?.unwrap_or_default();
        let name = function.optional::<String>("name")?.filter(|name| !name.is_empty());
        // Some servers give every call the index 0.
        let is_meant = |call: &&Call| {
            call.index == index && (sent_id.is_none() || name.is_none() || call.sent_id == sent_id)
        };
        let id = self.calls.iter().rfind(is_meant).map(|call| call.id.clone()).unwrap_or_else(|| {
            let mut candidates = sent_id
                .clone()
                .into_iter()
                .chain((self.used_ids.len()..).map(|number| format!("call{number:05}")));
            let id = candidates.find(|id| self.used_ids.insert(id.clone())).unwrap_or_default();
            self.calls.push(Call { index, sent_id, id: id.clone() });
            id
        });
        let part = Part::new(PartKind::ToolCall).with("id", &id).with_some("name", name);
        let part = part.with_text(function.get("arguments").map(as_text).unwrap_or_default());
        Ok(OPENAI.with_extra(part, delta.without(&["index", "id", "type", "function"])))
    }
}

impl Decoder for ChunkDecoder {
    fn event(&mut self, event: &Object, parts: &mut Vec<Part>) -> Result<Option<Outcome>, Refusal> {
        if let Some(error) = event.get("error") {
            return Ok(Some(Outcome::Failed(Failure::reported(error))));
        }
        if event.has("type") && !event.has("choices") && event.kind() != "ping" {
            return Err(invalid("choices", "is missing: check the URL and --protocol"));
        }
        event.list("choices")?.first().map(|choice| self.choice(choice, parts)).transpose()?;
        self.summary.update(event.only(&["usage"]));
        Ok(None)
    }

    fn end(&mut self, is_done: bool, parts: &mut Vec<Part>) -> Option<Outcome> {
        let reason = self.summary.string("finish_reason").or_else(|| is_done.then(|| "stop".into()))?;
        parts.append(&mut self.others);
        let is_usual = matches!(reason.as_str(), "stop" | "tool_calls");
        parts.extend(
            self.summary
                .filter(|name| name == "usage" || !is_usual)
                .unless_empty()
                .map(|summary| OPENAI.raw(&summary)),
        );
        // At `length` the arguments are cut short.
        if self.calls.is_empty() || reason == "length" {
            return Some(Outcome::Completed(None));
        }
        parts.extend(
            self.calls
                .iter()
                .map(|call| Part::new(PartKind::ToolCall).with("id", &call.id).with("done", &true)),
        );
        Some(Outcome::Asking(self.calls.iter().map(|call| tool_question(&call.id)).collect()))
    }
}

#[cfg(test)]
mod tests;
