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
use crate::protocol_endpoints::citations::shift_citation;
use crate::protocol_endpoints::history::{are_arguments_complete, file_part};
use crate::protocol_endpoints::object::{Object, as_text, invalid_field_error, object};
use crate::protocol_endpoints::openai::decoder::{chat_options, refusal_part};
use crate::protocol_endpoints::openai::{OPENAI, messages};
use crate::protocol_endpoints::relay::{
    CONTENT_FILTER_TEXT, EarlyEnd, RelayFailure, RelayOutcome, RelayRequest, RelayedTask,
    ResponseDecoder, tool_question,
};
use crate::protocol_endpoints::tokens::chat_usage;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{QuestionKind, TaskQuestion};

/// The `include` value that asks the server to return its reasoning in encrypted form. The server
/// stores nothing, so it can reuse its reasoning only if the relay sends the reasoning back.
const ENCRYPTED_REASONING: &str = "reasoning.encrypted_content";
/// Output items of these types ask the client to run a tool. They are unsupported, because Muster
/// cannot pass them on to the task's client.
const UNSUPPORTED_CLIENT_ITEMS: &[&str] = &[
    "custom_tool_call",
    "computer_call",
    "local_shell_call",
    "apply_patch_call",
];

#[must_use]
pub fn build_request(relayed: &RelayedTask, model: &str) -> RelayRequest {
    let history = relayed.messages();
    let calls = history
        .iter()
        .flat_map(|message| &message.parts)
        .filter(|part| part.kind == PartKind::ToolCall);
    let used_ids = calls.filter_map(|call| call.string("id")).collect();

    let options = settings::client_options(relayed)
        .with_defaults(settings::from_chat(&chat_options(relayed)));
    let mut include: Vec<String> = options.json("include").parse().unwrap_or_default();
    include.retain(|name| name != ENCRYPTED_REASONING);
    include.push(ENCRYPTED_REASONING.into());

    let input = prompt::build_input(history, relayed);
    let body = object! { "model": model, "input": input, "stream": true, "store": false, "include": include };
    (
        body.with_defaults(options),
        Box::new(ResponsesDecoder {
            used_ids,
            ..ResponsesDecoder::default()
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
pub fn rejects_encrypted_reasoning(failure: &RelayFailure) -> bool {
    let message = failure.message.to_lowercase();
    !failure.retry && (message.contains("encrypted") || message.contains("include"))
}

fn failure_from_error(error: &Object) -> RelayFailure {
    let message = error
        .string("message")
        .unwrap_or_else(|| "the server reported that its response has failed".into());
    RelayFailure::from_model_error(error, message)
}

/// Returns the keys that identify an event's item: its id and its index. Both are used, because
/// some servers omit one of them, and some change the id between events.
fn item_keys(event: &Object) -> impl Iterator<Item = String> + use<> {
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
struct ResponsesDecoder {
    /// The keys of the items that have received deltas.
    streamed_item_keys: HashSet<String>,
    /// The types of the items that have received deltas or their final event.
    decoded_item_types: HashSet<String>,
    /// The tool calls and approval requests. They are written only when the response is known to be
    /// complete.
    calls: Vec<Object>,
    used_ids: HashSet<String>,
    /// The `raw` parts, which are written only at the end of the response. Writing them between two
    /// tokens would split the text into several parts.
    deferred_parts: Vec<StreamPart>,
    has_refused: bool,
    /// A part without text, which is copied for each delta of the current message. It is `None` if
    /// the message is written as plain text.
    message: Option<StreamPart>,
    has_text: bool,
    /// Whether text has been written for the current message. If so, the message's part must be
    /// marked as done when the message ends.
    is_message_open: bool,
    /// The response's `usage`, until it is written.
    usage: Object,
}

impl ResponsesDecoder {
    /// Starts a message. A message with a `phase` gets its own part, which stores the phase. A
    /// message that follows other text also gets its own part, because its citations count
    /// characters from the start of the message.
    fn begin_message(&mut self, item: &Object, parts: &mut Vec<StreamPart>) {
        self.end_message(parts);
        if self.has_text || item.has("phase") {
            let part = StreamPart::new(PartKind::Text).with("id", "message");
            self.message = Some(RESPONSES.with_extra(part, item.only(&["phase"])));
        }
    }

    fn end_message(&mut self, parts: &mut Vec<StreamPart>) {
        let was_open = std::mem::take(&mut self.is_message_open);
        if let Some(part) = self.message.take()
            && was_open
        {
            parts.push(part.with("done", &true));
        }
    }

    fn write_text(&mut self, text: &str, parts: &mut Vec<StreamPart>) {
        if !text.is_empty() {
            self.has_text = true;
            self.is_message_open = true;
            parts.push(
                self.message
                    .clone()
                    .unwrap_or_else(|| StreamPart::new(PartKind::Text))
                    .with_text(text),
            );
        }
    }

    /// Writes the citations of a complete message, and also its text if the text was not streamed.
    fn decode_complete_message(
        &mut self,
        item: &Object,
        is_streamed: bool,
        parts: &mut Vec<StreamPart>,
    ) {
        let pieces = item.objects("content");
        if !is_streamed {
            self.begin_message(item, parts);
            for piece in &pieces {
                self.write_text(&piece.text("text"), parts);
                if let Some(text) = piece.string("refusal") {
                    self.write_refusal(&text, parts);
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
                    .map(|citation| RESPONSES.raw_part(&shift_citation(citation, preceding_chars))),
            );
            preceding_chars += piece.text("text").chars().count();
        }
    }

    fn take_delta(&mut self, event: &Object, kind: &str) -> Result<String, Refusal> {
        self.streamed_item_keys.extend(item_keys(event));
        self.decoded_item_types.insert(kind.into());
        Ok(event.optional("delta")?.unwrap_or_default())
    }

    fn write_refusal(&mut self, text: &str, parts: &mut Vec<StreamPart>) {
        self.has_refused = true;
        parts.push(refusal_part(text));
    }

    /// Decodes a complete item. `is_streamed` means that its text has already arrived in deltas.
    fn decode_item(
        &mut self,
        item: &Object,
        is_streamed: bool,
        parts: &mut Vec<StreamPart>,
    ) -> Option<RelayFailure> {
        match &*item.kind() {
            "message"
                if is_streamed
                    && item.text("status") == "incomplete"
                    && item.json("content").as_str() == "[]" =>
            {
                return Some(RelayFailure::transient(
                    "the server streamed part of an answer and then retracted it, so the answer cannot be used",
                ));
            }
            "message" => self.decode_complete_message(item, is_streamed, parts),
            "reasoning" => {
                let text =
                    Some(reasoning_text(item)).filter(|text| !is_streamed && !text.is_empty());
                parts.extend(text.map(|text| StreamPart::new(PartKind::Reasoning).with_text(text)));
                if item.has("encrypted_content") || !item.objects("content").is_empty() {
                    let delta =
                        Object::default().with(REASONING_ITEMS, &[item.without(&["status"])]);
                    self.deferred_parts
                        .push(OPENAI.raw_part(&object! { "delta": delta }));
                }
            }
            "function_call" | "mcp_approval_request" => self.calls.push(item.clone()),
            "mcp_call" if item.has("approval_request_id") => {
                let result = StreamPart::new(PartKind::ToolResult)
                    .with("call", &item.text("approval_request_id"));
                let result = result
                    .with("output", &item.json("output"))
                    .with_some("error", item.get("error"));
                parts.extend([result, StreamPart::new(PartKind::Step)]);
            }
            "image_generation_call" if item.has("result") => {
                let format = item.string("output_format").unwrap_or_else(|| "png".into());
                parts.push(file_part(
                    &format!("data:image/{format};base64,{}", item.text("result")),
                    None,
                    None,
                ));
            }
            kind if UNSUPPORTED_CLIENT_ITEMS.contains(&kind) => {
                return Some(RelayFailure::malformed(&format!(
                    "the response contains a `{kind}` item, which `muster connect` cannot handle. \
                        Configure the server to use function calls instead"
                )));
            }
            _ => self.deferred_parts.push(RESPONSES.raw_part(item)),
        }

        None
    }

    /// Decodes the final response object. A server that cannot stream sends only this object.
    fn decode_response(
        &mut self,
        response: &Object,
        status: &str,
        parts: &mut Vec<StreamPart>,
    ) -> RelayOutcome {
        let reason = response
            .object("incomplete_details")
            .text("reason")
            .into_owned();
        let early_end = EarlyEnd::from_finish_reason(&reason);
        self.usage = response.object("usage");
        match (status, reason.as_str()) {
            ("completed", _) => {}
            ("incomplete", _) if early_end.is_some() => {}
            ("failed", _) => {
                return RelayOutcome::Failed(failure_from_error(&response.object("error")));
            }
            (status, "") | (_, status) => {
                return RelayOutcome::Failed(RelayFailure::ended_early(status));
            }
        }

        for item in response.objects("output") {
            if !self.decoded_item_types.contains(&*item.kind())
                && let Some(failure) = self.decode_item(&item, false, parts)
            {
                return RelayOutcome::Failed(failure);
            }
        }

        self.end_message(parts);
        if early_end == Some(EarlyEnd::ContentFilter) && !self.has_refused {
            parts.push(refusal_part(CONTENT_FILTER_TEXT));
        }

        parts.append(&mut self.deferred_parts);
        parts.extend(summary_part(
            &std::mem::take(&mut self.usage),
            early_end.map(EarlyEnd::finish_reason),
        ));

        // A token limit or a content filter may have truncated the calls, so the client is not
        // asked to run them.
        if early_end.is_none() && !self.calls.is_empty() {
            self.write_calls(parts)
        } else {
            RelayOutcome::Completed(None)
        }
    }

    fn write_calls(&mut self, parts: &mut Vec<StreamPart>) -> RelayOutcome {
        let mut questions = Vec::new();
        for item in std::mem::take(&mut self.calls) {
            let arguments = item.get("arguments").map(as_text).unwrap_or_default();
            if !are_arguments_complete(&arguments) || item.text("status") == "incomplete" {
                return RelayOutcome::Failed(RelayFailure::incomplete_tool_call());
            }

            let server_id = item
                .string("call_id")
                .or_else(|| item.string("id"))
                .filter(|id| !id.is_empty());
            let id = messages::unique_call_id(server_id, &mut self.used_ids);
            let call = StreamPart::new(PartKind::ToolCall)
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
                questions.push(TaskQuestion {
                    kind: QuestionKind::Approval,
                    ..tool_question(&id)
                });
            }
        }

        RelayOutcome::NeedsAnswers(questions)
    }
}

/// Builds a part with the usage and the finish reason. It uses the format of Chat Completions,
/// which the usage meters and the protocol endpoints read.
fn summary_part(usage: &Object, finish_reason: Option<&str>) -> Option<StreamPart> {
    object! { "usage": chat_usage(usage).unless_empty(), "finish_reason": finish_reason }
        .unless_empty()
        .map(|event| OPENAI.raw_part(&event))
}

impl ResponseDecoder for ResponsesDecoder {
    fn decode_event(
        &mut self,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<Option<RelayOutcome>, Refusal> {
        let kind = event.kind();
        match kind.strip_prefix("response.").unwrap_or(&kind) {
            "" if event.text("object") == "response" => {
                return Ok(Some(self.decode_response(
                    event,
                    &event.text("status"),
                    parts,
                )));
            }
            name if name == "error" || name.is_empty() && event.has("error") => {
                let error = event.object("error").unless_empty();
                let error =
                    error.unwrap_or_else(|| event.clone().with("message", &event.string("error")));
                return Ok(Some(RelayOutcome::Failed(failure_from_error(&error))));
            }
            "" => {
                return Err(invalid_field_error(
                    "type",
                    "is missing. Every event of the Responses API must have a `type` field, so check the URL and `--protocol`",
                ));
            }
            status @ ("completed" | "incomplete" | "failed" | "cancelled") => {
                let response: Object = event.required("response")?;
                // Some servers send `response.completed` even for a response that did not complete.
                // The status inside the response therefore takes precedence over this event type.
                let response_status = response.string("status").filter(|response_status| {
                    status == "completed" && response_status != "in_progress"
                });
                return Ok(Some(self.decode_response(
                    &response,
                    response_status.as_deref().unwrap_or(status),
                    parts,
                )));
            }
            "output_item.added" if event.object("item").kind() == "message" => {
                self.begin_message(&event.object("item"), parts);
            }
            "output_text.delta" => {
                let text = self.take_delta(event, "message")?;
                self.write_text(&text, parts);
            }
            "refusal.delta" => {
                let text = self.take_delta(event, "message")?;
                self.write_refusal(&text, parts);
            }
            "reasoning_summary_text.delta" | "reasoning_text.delta" | "reasoning.delta" => {
                parts.push(
                    StreamPart::new(PartKind::Reasoning)
                        .with_text(self.take_delta(event, "reasoning")?),
                );
            }
            "reasoning_summary_part.added"
                if !matches!(event.json("summary_index").as_str(), "0" | "null") =>
            {
                parts.push(StreamPart::new(PartKind::Reasoning).with_text("\n\n"));
            }
            "output_item.done" => {
                let item: Object = event.required("item")?;
                let is_streamed =
                    item_keys(event).any(|name| self.streamed_item_keys.contains(&name));
                self.decoded_item_types.insert(item.kind().into_owned());
                return Ok(self
                    .decode_item(&item, is_streamed, parts)
                    .map(RelayOutcome::Failed));
            }
            _ => {}
        }

        Ok(None)
    }

    fn end(&mut self, _: bool, _: &mut Vec<StreamPart>) -> Option<RelayOutcome> {
        None
    }

    fn take_usage(&mut self) -> Option<StreamPart> {
        summary_part(&std::mem::take(&mut self.usage), None)
    }
}

#[cfg(test)]
mod tests;
