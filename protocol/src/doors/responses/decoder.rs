//! Lets `muster connect` forward a task to a Responses API server. It requests a response to the
//! conversation's history, and converts the events into parts.
//!
//! The request tells the server to store nothing, so any worker can send the next request to any
//! replica of the server.

use std::collections::HashSet;

use super::input::reasoning_text;
use super::prompt::{self, APPROVAL_REQUEST, REASONING_ITEMS};
use super::{RESPONSES, settings};
use crate::base::error_code::Refusal;
use crate::doors::citations::shifted;
use crate::doors::history::{are_whole, file_part};
use crate::doors::object::{Object, as_text, invalid, object};
use crate::doors::openai::decoder::{chat_options, refusal};
use crate::doors::openai::{OPENAI, messages};
use crate::doors::relay::{
    Claimed, Decoder, EarlyEnd, Exchange, FILTERED, Failure, Outcome, tool_question,
};
use crate::doors::tokens::chat_usage;
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::{Question, QuestionKind};

/// A server that stores nothing can reuse its earlier reasoning only if it returns that reasoning
/// in encrypted form.
const ENCRYPTED_REASONING: &str = "reasoning.encrypted_content";
/// The item types that the server expects its client to run, but which Muster cannot pass on as a
/// question.
const FOR_CLIENT: &[&str] = &[
    "custom_tool_call",
    "computer_call",
    "local_shell_call",
    "apply_patch_call",
];

#[must_use]
pub fn exchange(relayed: &Claimed, model: &str) -> Exchange {
    let history = relayed.messages();
    let calls = history
        .iter()
        .flat_map(|message| &message.parts)
        .filter(|part| part.kind == PartKind::ToolCall);
    let used_ids = calls.filter_map(|call| call.string("id")).collect();

    let options = settings::of_client(relayed).or(settings::from_chat(&chat_options(relayed)));
    let mut include: Vec<String> = options.json("include").parse().unwrap_or_default();
    include.retain(|name| name != ENCRYPTED_REASONING);
    include.push(ENCRYPTED_REASONING.into());

    let input = prompt::input(history, relayed);
    let body = object! { "model": model, "input": input, "stream": true, "store": false, "include": include };
    (
        body.or(options),
        Box::new(EventDecoder {
            used_ids,
            ..EventDecoder::default()
        }),
    )
}

/// Returns the request to send if the server has rejected the option for encrypted reasoning.
/// OpenAI rejects it for models that do not reason.
#[must_use]
pub fn without_encrypted_reasoning(body: &Object) -> Object {
    let mut include: Vec<String> = body.json("include").parse().unwrap_or_default();
    include.retain(|name| name != ENCRYPTED_REASONING);
    body.without(&["include"]).with(
        "include",
        &Some(include).filter(|include| !include.is_empty()),
    )
}

#[must_use]
pub fn refuses_encrypted_reasoning(failure: &Failure) -> bool {
    let message = failure.message.to_lowercase();
    !failure.retry && (message.contains("encrypted") || message.contains("include"))
}

fn failure(error: &Object) -> Failure {
    let message = error
        .string("message")
        .unwrap_or_else(|| "the server reported that its response has failed".into());
    Failure::of_model(error, message)
}

/// Returns the keys that identify an event's item: its id and its index. Both are used, because
/// some servers omit one of them, and some change the id between events.
fn names_in(event: &Object) -> impl Iterator<Item = String> + use<> {
    let id = event
        .string("item_id")
        .or_else(|| event.object("item").string("id"));
    id.into_iter().chain(
        event
            .get("output_index")
            .map(|index| format!("#{}", index.as_str())),
    )
}

#[derive(Default)]
struct EventDecoder {
    /// The keys of the items that have received deltas.
    streamed: HashSet<String>,
    /// The types of the items that have received deltas or their final event.
    read_kinds: HashSet<String>,
    /// The tool calls and approval requests. They are written only when the response is known to be
    /// complete.
    calls: Vec<Object>,
    used_ids: HashSet<String>,
    /// The `raw` parts. They are written at the end, because parts between the tokens would split
    /// the text.
    others: Vec<Part>,
    has_refused: bool,
    /// The template for the current message's deltas, if that message needs its own part.
    message: Option<Part>,
    has_text: bool,
    /// Whether the current message has had text, so that its part must be marked as done.
    is_message_open: bool,
    /// The response's `usage`, until it is written.
    usage: Object,
}

impl EventDecoder {
    /// Starts a message. The message gets its own part if it has a phase or follows other text,
    /// because the indexes of its citations are relative to its start.
    fn begin_message(&mut self, item: &Object, parts: &mut Vec<Part>) {
        self.end_message(parts);
        if self.has_text || item.has("phase") {
            let part = Part::new(PartKind::Text).with("id", "message");
            self.message = Some(RESPONSES.with_extra(part, item.only(&["phase"])));
        }
    }

    fn end_message(&mut self, parts: &mut Vec<Part>) {
        let was_open = std::mem::take(&mut self.is_message_open);
        if let Some(part) = self.message.take()
            && was_open
        {
            parts.push(part.with("done", &true));
        }
    }

    fn write_text(&mut self, text: &str, parts: &mut Vec<Part>) {
        if !text.is_empty() {
            self.has_text = true;
            self.is_message_open = true;
            parts.push(
                self.message
                    .clone()
                    .unwrap_or_else(|| Part::new(PartKind::Text))
                    .with_text(text),
            );
        }
    }

    /// Writes the citations of a complete message, and also its text if the text was not streamed.
    fn whole_message(&mut self, item: &Object, is_streamed: bool, parts: &mut Vec<Part>) {
        let pieces = item.objects("content");
        if !is_streamed {
            self.begin_message(item, parts);
            for piece in &pieces {
                self.write_text(&piece.text("text"), parts);
                if let Some(text) = piece.string("refusal") {
                    self.refuse(&text, parts);
                }
            }
        }

        self.end_message(parts);
        let mut preceding_chars = 0;
        for piece in &pieces {
            parts.extend(
                piece
                    .objects("annotations")
                    .into_iter()
                    .map(|citation| RESPONSES.raw(&shifted(citation, preceding_chars))),
            );
            preceding_chars += piece.text("text").chars().count();
        }
    }

    fn delta(&mut self, event: &Object, kind: &str) -> Result<String, Refusal> {
        self.streamed.extend(names_in(event));
        self.read_kinds.insert(kind.into());
        Ok(event.optional("delta")?.unwrap_or_default())
    }

    fn refuse(&mut self, text: &str, parts: &mut Vec<Part>) {
        self.has_refused = true;
        parts.push(refusal(text));
    }

    /// Decodes a complete item. `is_streamed` means that its text has already arrived in deltas.
    fn item(&mut self, item: &Object, is_streamed: bool, parts: &mut Vec<Part>) -> Option<Failure> {
        match &*item.kind() {
            "message"
                if is_streamed
                    && item.text("status") == "incomplete"
                    && item.json("content").as_str() == "[]" =>
            {
                return Some(Failure::transient(
                    "the server streamed part of an answer and then retracted it, so the answer cannot be used",
                ));
            }
            "message" => self.whole_message(item, is_streamed, parts),
            "reasoning" => {
                let text =
                    Some(reasoning_text(item)).filter(|text| !is_streamed && !text.is_empty());
                parts.extend(text.map(|text| Part::new(PartKind::Reasoning).with_text(text)));
                if item.has("encrypted_content") || !item.objects("content").is_empty() {
                    let delta =
                        Object::default().with(REASONING_ITEMS, &[item.without(&["status"])]);
                    self.others.push(OPENAI.raw(&object! { "delta": delta }));
                }
            }
            "function_call" | "mcp_approval_request" => self.calls.push(item.clone()),
            "mcp_call" if item.has("approval_request_id") => {
                let result =
                    Part::new(PartKind::ToolResult).with("call", &item.text("approval_request_id"));
                let result = result
                    .with("output", &item.json("output"))
                    .with_some("error", item.get("error"));
                parts.extend([result, Part::new(PartKind::Step)]);
            }
            "image_generation_call" if item.has("result") => {
                let format = item.string("output_format").unwrap_or_else(|| "png".into());
                parts.push(file_part(
                    &format!("data:image/{format};base64,{}", item.text("result")),
                    None,
                    None,
                ));
            }
            kind if FOR_CLIENT.contains(&kind) => {
                return Some(Failure::malformed(&format!(
                    "the response contains a `{kind}` item, which `muster connect` cannot handle. \
                        Configure the server to use function calls instead"
                )));
            }
            _ => self.others.push(RESPONSES.raw(item)),
        }

        None
    }

    /// Decodes the final response object. A server that cannot stream sends only this object.
    fn response(&mut self, response: &Object, status: &str, parts: &mut Vec<Part>) -> Outcome {
        let reason = response
            .object("incomplete_details")
            .text("reason")
            .into_owned();
        let early_end = EarlyEnd::of_reason(&reason);
        self.usage = response.object("usage");
        match (status, reason.as_str()) {
            ("completed", _) => {}
            ("incomplete", _) if early_end.is_some() => {}
            ("failed", _) => return Outcome::Failed(failure(&response.object("error"))),
            (status, "") | (_, status) => return Outcome::Failed(Failure::cut_short(status)),
        }

        for item in response.objects("output") {
            if !self.read_kinds.contains(&*item.kind())
                && let Some(failure) = self.item(&item, false, parts)
            {
                return Outcome::Failed(failure);
            }
        }

        self.end_message(parts);
        if early_end == Some(EarlyEnd::ContentFilter) && !self.has_refused {
            parts.push(refusal(FILTERED));
        }

        parts.append(&mut self.others);
        parts.extend(summary(
            &std::mem::take(&mut self.usage),
            early_end.map(EarlyEnd::finish_reason),
        ));

        // A token limit or a content filter may have truncated the calls, so the client is not
        // asked to run them.
        if early_end.is_none() && !self.calls.is_empty() {
            self.ask(parts)
        } else {
            Outcome::Completed(None)
        }
    }

    fn ask(&mut self, parts: &mut Vec<Part>) -> Outcome {
        let mut questions = Vec::new();
        for item in std::mem::take(&mut self.calls) {
            let arguments = item.get("arguments").map(as_text).unwrap_or_default();
            if !are_whole(&arguments) || item.text("status") == "incomplete" {
                return Outcome::Failed(Failure::cut_call());
            }

            let server_id = item
                .string("call_id")
                .or_else(|| item.string("id"))
                .filter(|id| !id.is_empty());
            let id = messages::unused_id(server_id, &mut self.used_ids);
            let call = Part::new(PartKind::ToolCall)
                .with("id", &id)
                .with("name", &item.text("name"));
            let call = call.with("done", &true).with_text(arguments);
            if item.kind() == "function_call" {
                parts.push(call);
                questions.push(tool_question(&id));
            } else {
                parts.push(
                    RESPONSES.with_extra(call, Object::default().with(APPROVAL_REQUEST, &item)),
                );
                questions.push(Question {
                    kind: QuestionKind::Approval,
                    ..tool_question(&id)
                });
            }
        }

        Outcome::Asking(questions)
    }
}

/// Builds a part with the usage and the finish reason. It uses the format of Chat Completions,
/// which the usage meters and the protocol endpoints read.
fn summary(usage: &Object, finish_reason: Option<&str>) -> Option<Part> {
    object! { "usage": chat_usage(usage).unless_empty(), "finish_reason": finish_reason }
        .unless_empty()
        .map(|event| OPENAI.raw(&event))
}

impl Decoder for EventDecoder {
    fn event(&mut self, event: &Object, parts: &mut Vec<Part>) -> Result<Option<Outcome>, Refusal> {
        let kind = event.kind();
        match kind.strip_prefix("response.").unwrap_or(&kind) {
            "" if event.text("object") == "response" => {
                return Ok(Some(self.response(event, &event.text("status"), parts)));
            }
            name if name == "error" || name.is_empty() && event.has("error") => {
                let error = event.object("error").unless_empty();
                let error =
                    error.unwrap_or_else(|| event.clone().with("message", &event.string("error")));
                return Ok(Some(Outcome::Failed(failure(&error))));
            }
            "" => {
                return Err(invalid(
                    "type",
                    "is missing. Every event of the Responses API must have a `type` field, so check the URL and `--protocol`",
                ));
            }
            status @ ("completed" | "incomplete" | "failed" | "cancelled") => {
                let response: Object = event.required("response")?;
                // Some servers end every response with `response.completed`, so the response's own
                // status takes precedence.
                let response_status = response.string("status").filter(|response_status| {
                    status == "completed" && response_status != "in_progress"
                });
                return Ok(Some(self.response(
                    &response,
                    response_status.as_deref().unwrap_or(status),
                    parts,
                )));
            }
            "output_item.added" if event.object("item").kind() == "message" => {
                self.begin_message(&event.object("item"), parts);
            }
            "output_text.delta" => {
                let text = self.delta(event, "message")?;
                self.write_text(&text, parts);
            }
            "refusal.delta" => {
                let text = self.delta(event, "message")?;
                self.refuse(&text, parts);
            }
            "reasoning_summary_text.delta" | "reasoning_text.delta" | "reasoning.delta" => {
                parts.push(
                    Part::new(PartKind::Reasoning).with_text(self.delta(event, "reasoning")?),
                );
            }
            "reasoning_summary_part.added"
                if !matches!(event.json("summary_index").as_str(), "0" | "null") =>
            {
                parts.push(Part::new(PartKind::Reasoning).with_text("\n\n"));
            }
            "output_item.done" => {
                let item: Object = event.required("item")?;
                let is_streamed = names_in(event).any(|name| self.streamed.contains(&name));
                self.read_kinds.insert(item.kind().into_owned());
                return Ok(self.item(&item, is_streamed, parts).map(Outcome::Failed));
            }
            _ => {}
        }

        Ok(None)
    }

    fn end(&mut self, _: bool, _: &mut Vec<Part>) -> Option<Outcome> {
        None
    }

    fn take_usage(&mut self) -> Option<Part> {
        summary(&std::mem::take(&mut self.usage), None)
    }
}

#[cfg(test)]
mod tests;
