//! Lets `muster connect` forward a task to an AI SDK server. It posts the conversation as `useChat`
//! would, and converts the server's UI message stream into parts.
//!
//! In this file, a *step* is one call of the model together with the tools that the call runs.

use std::collections::HashMap;

use super::messages::ui_messages;
use super::prompt::messages_for_model;
use super::request::parse_part;
use super::{AI_SDK, REGENERATE_TRIGGER, REQUEST_FIELDS, SUBMIT_TRIGGER};
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::protocol_endpoints::history::{ChatMessage, text_or_data};
use crate::protocol_endpoints::object::{Object, invalid_field_error, object};
use crate::protocol_endpoints::questions::calls_without_result;
use crate::protocol_endpoints::relay::messages::NO_MESSAGE;
use crate::protocol_endpoints::relay::{
    CONTENT_FILTER_TEXT, RelayFailure, RelayOutcome, RelayRequest, RelayedTask, ResponseDecoder,
    tool_question,
};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{QuestionKind, Respondent, TaskQuestion, fingerprint};

#[must_use]
pub fn build_request(relayed: &RelayedTask) -> RelayRequest {
    let mut messages = relayed.messages();
    for message in &mut messages {
        if message.role == "user" {
            prepare_user_message(message, relayed.is_from_end_user);
        }
    }

    let messages = messages_for_model(ui_messages(
        &messages,
        Respondent::Owner,
        &[relayed.turn.id],
    ));

    let continued_message_id = messages
        .last()
        .filter(|last| last.text("role") == "assistant")
        .and_then(|last| last.get("id"));
    let client_options = AI_SDK.fields_in(relayed.turn.options.as_ref());
    let regenerates =
        continued_message_id.is_none() && client_options.text("trigger") == REGENERATE_TRIGGER;
    let body = object! {
        "id": relayed.thread_id,
        "trigger": if regenerates { REGENERATE_TRIGGER } else { SUBMIT_TRIGGER },
        "messages": messages,
        "message": messages.last(),
        "messageId": continued_message_id,
    };

    let decoder = UiStreamDecoder {
        open_call_ids: calls_without_result(&relayed.turn.parts),
        ..UiStreamDecoder::default()
    };
    (
        body.with_defaults(relayed.allowed_options(AI_SDK, REQUEST_FIELDS)),
        Box::new(decoder),
    )
}

fn prepare_user_message(message: &mut ChatMessage, is_from_end_user: bool) {
    let has_text = message.parts.iter().any(StreamPart::is_answer_text);
    for part in &mut message.parts {
        // AI SDK servers do not pass data parts to the model. A caller that uses another protocol
        // may have sent its whole message as data. Convert that data to text, so that the model
        // sees it.
        let is_message_content = |name: String| {
            name == "arguments" || !has_text && ["input", "data"].contains(&name.as_str())
        };
        if part.kind == PartKind::Data && part.string("name").is_some_and(is_message_content) {
            *part = StreamPart::from_text(text_or_data(part).unwrap_or_default());
        }

        // Some providers copy `providerMetadata` into the model's message, which would let an end
        // user change the message's role. So an end user's part loses all of its extra fields
        // except `providerReference`.
        if is_from_end_user && part.get("extra").is_some() {
            *part = part.clone().with(
                "extra",
                &AI_SDK.wrap(AI_SDK.extra_fields(part).only(&["providerReference"])),
            );
        }
    }

    if message
        .parts
        .iter()
        .all(|part| part.kind != PartKind::File && part.text().trim().is_empty())
    {
        message.parts.retain(|part| part.kind != PartKind::Text);
        message.parts.push(StreamPart::from_text(NO_MESSAGE.into()));
    }
}

#[derive(Default)]
struct UiStreamDecoder {
    /// The texts that have started but not ended. Each entry is a part without text, which is
    /// copied for each delta.
    open_texts: Vec<StreamPart>,
    /// The arguments so far of each call whose input is still streaming, by call id.
    streaming_inputs: HashMap<String, String>,
    open_call_ids: Vec<String>,
    /// The server's requests for approval of tool calls. They become questions only at the end of
    /// the response, because the server may still approve or deny a call itself.
    approval_requests: Vec<Object>,
    /// Whether the current step has tool results that the model has not seen yet.
    has_results: bool,
    is_in_step: bool,
    /// Whether the last part written is a `step` part that was written early.
    early_step: EarlyStep,
    has_unfinished_output: bool,
    finish_event: Option<Object>,
}

/// Tracks an *early* `step` part. The relay writes such a part as soon as the tools have run,
/// without waiting for the server's next `start-step` event.
///
/// After a crash, the output that follows the last `step` part is discarded. The server sends
/// `start-step` only with the model's first token, which can take a while. Without the early part,
/// a crash during that time would discard the tool results, and the tools would run again.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum EarlyStep {
    #[default]
    None,
    Written,
    /// The server's `start-step` event has arrived after the early `step` part, so no second `step`
    /// part is needed.
    Started,
}

impl UiStreamDecoder {
    fn write(&mut self, part: StreamPart, parts: &mut Vec<StreamPart>) {
        let begins_step = matches!(
            part.kind,
            PartKind::Text | PartKind::Reasoning | PartKind::ToolCall
        );
        // After an early `step` part, the client starts its new step only at the next text,
        // reasoning or tool call. If the server's step begins with any other kind of part, the
        // client would show that part in the previous step. In that case, a second `step` part is
        // needed after all.
        if std::mem::take(&mut self.early_step) == EarlyStep::Started && !begins_step {
            parts.push(StreamPart::new(PartKind::Step));
        }

        self.has_unfinished_output = part.kind != PartKind::Step;
        parts.push(part);
    }

    fn start_step(&mut self, parts: &mut Vec<StreamPart>) {
        self.is_in_step = true;
        self.has_results = false;
        match self.early_step {
            EarlyStep::None => self.write(StreamPart::new(PartKind::Step), parts),
            _ => self.early_step = EarlyStep::Started,
        }
    }

    /// Writes an early `step` part if all tools have finished. See [`EarlyStep`].
    fn write_early_step(&mut self, parts: &mut Vec<StreamPart>) {
        if self.has_results
            && self.has_unfinished_output
            && self.open_call_ids.is_empty()
            && self.open_texts.is_empty()
        {
            self.write(
                AI_SDK.with_extra(
                    StreamPart::new(PartKind::Step),
                    object! { "type": "finish-step" },
                ),
                parts,
            );
            self.early_step = EarlyStep::Written;
        }
    }

    fn decode_text(
        &mut self,
        kind: PartKind,
        stage: &str,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<(), Refusal> {
        let part = StreamPart::new(kind).with("id", &event.required::<String>("id")?);
        let open_index = self
            .open_texts
            .iter()
            .position(|open_text| *open_text == part);
        let written = match (stage, open_index) {
            ("start", None) => {
                self.open_texts.push(part.clone());
                part
            }
            ("start", Some(_)) => {
                self.write(part.clone().with("done", &true), parts);
                part
            }
            ("delta", Some(_)) => part.with_text(event.required::<String>("delta")?),
            (_, Some(index)) => self.open_texts.remove(index).with("done", &true),
            (_, None) => {
                return Err(invalid_field_error(
                    "id",
                    "must refer to a text part that has already started",
                ));
            }
        };

        self.write(
            AI_SDK.with_extra(written, event.without(&["type", "id", "delta"])),
            parts,
        );
        Ok(())
    }

    fn decode_tool_input(
        &mut self,
        stage: &str,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<(), Refusal> {
        let id: String = event.required("toolCallId")?;
        let mut call = StreamPart::new(PartKind::ToolCall).with("id", &id);
        if stage == "input-delta" {
            let delta: String = event.required("inputTextDelta")?;
            self.streaming_inputs
                .get_mut(&id)
                .ok_or_else(|| {
                    invalid_field_error(
                        "toolCallId",
                        "must refer to a tool call that has already started",
                    )
                })?
                .push_str(&delta);
            self.write(call.with_text(delta), parts);
            return Ok(());
        }

        let mut extra = event.without(&["type", "toolCallId", "toolName", "input", "errorText"]);
        let streamed = self.streaming_inputs.remove(&id);
        if stage == "input-start" {
            self.streaming_inputs.insert(id, String::new());
        } else if streamed.is_none() && self.open_call_ids.contains(&id) {
            // Some servers repeat a call after its approval.
            return Ok(());
        } else {
            let input = event.json("input");
            match streamed.filter(|text| !text.is_empty()) {
                Some(text) if is_same_json(&text, &input) => {}
                Some(_) => extra.set("input", &input),
                None => call = call.with_text(input.as_str()),
            }
            // The `done` flag is omitted for invalid input, so that a page does not run the call.
            call = call.with_some("done", (stage == "input-available").then_some(true));
            if !event.is_true("providerExecuted") {
                self.open_call_ids.push(id);
            }
        }

        self.write(
            AI_SDK.with_extra(
                call.with("name", &event.required::<String>("toolName")?),
                extra,
            ),
            parts,
        );
        Ok(())
    }

    fn decode_tool_output(
        &mut self,
        stage: &str,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<(), Refusal> {
        let id: String = event.required("toolCallId")?;
        self.streaming_inputs.remove(&id);
        let result = StreamPart::new(PartKind::ToolResult).with("call", &id);
        let result = match stage {
            "output-available" => result.with("output", &event.json("output")),
            "output-denied" => result.with("denied", &true),
            _ => result.with("error", &event.text("errorText")),
        };

        // The other fields of an `input-error` event have already been stored with the call.
        let extra = if stage == "input-error" {
            event.only(&["dynamic", "providerExecuted"])
        } else {
            event.without(&[
                "type",
                "toolCallId",
                "toolName",
                "input",
                "output",
                "errorText",
            ])
        };

        self.write(AI_SDK.with_extra(result, extra), parts);
        if !event.is_true("preliminary") {
            self.open_call_ids.retain(|open| *open != id);
            self.has_results |= !event.is_true("providerExecuted");
        }

        // A server runs an approved call before its first step starts. No `finish-step` event
        // follows that result, so the `step` part is written here.
        if !self.is_in_step {
            self.write_early_step(parts);
        }
        Ok(())
    }

    fn decode_tool_event(
        &mut self,
        stage: &str,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<(), Refusal> {
        match stage {
            "input-start" | "input-delta" | "input-available" => {
                self.decode_tool_input(stage, event, parts)?
            }
            "input-error" => self
                .decode_tool_input(stage, event, parts)
                .and_then(|()| self.decode_tool_output(stage, event, parts))?,
            "output-available" | "output-error" | "output-denied" => {
                self.decode_tool_output(stage, event, parts)?
            }
            "approval-request" => {
                event
                    .required::<String>("approvalId")
                    .and(event.required::<String>("toolCallId"))?;
                self.approval_requests.push(event.clone());
            }
            _ => {
                let decided: Vec<Object> = self
                    .approval_requests
                    .extract_if(.., |request| {
                        request.get("approvalId") == event.get("approvalId")
                    })
                    .collect();
                for approval_event in decided.iter().chain([event]) {
                    self.write(AI_SDK.raw_part(approval_event), parts);
                }
            }
        }

        Ok(())
    }

    fn questions(&self) -> Vec<TaskQuestion> {
        let approvals = self.approval_requests.iter().map(|request| TaskQuestion {
            kind: QuestionKind::Approval,
            call: request.string("toolCallId"),
            extra: AI_SDK.wrap(request.without(&["type", "approvalId", "toolCallId"])),
            ..TaskQuestion::input(request.text("approvalId").into(), request.string("reason"))
        });

        let needs_approval = |call: &&String| {
            self.approval_requests
                .iter()
                .any(|request| request.text("toolCallId") == **call)
        };
        approvals
            .chain(
                self.open_call_ids
                    .iter()
                    .filter(|call| !needs_approval(call))
                    .map(|call| tool_question(call)),
            )
            .collect()
    }
}

/// Compares two JSON texts. Whitespace is ignored, but the order of fields is not.
fn is_same_json(streamed: &str, input: &Json) -> bool {
    let is_same_value = serde_json::from_str::<Json>(streamed)
        .is_ok_and(|streamed| fingerprint(&streamed) == fingerprint(input));
    is_same_value
        && streamed.replace(char::is_whitespace, "")
            == input.as_str().replace(char::is_whitespace, "")
}

impl ResponseDecoder for UiStreamDecoder {
    fn decode_event(
        &mut self,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<Option<RelayOutcome>, Refusal> {
        let kind: String = event.required("type")?;
        let failed = |failure| Ok(Some(RelayOutcome::Failed(failure)));
        match kind.split_once('-').unwrap_or((&kind, "")) {
            ("start" | "finish", "") => {
                if event.has("messageMetadata") {
                    self.write(
                        AI_SDK.raw_part(
                            &event
                                .only(&["messageMetadata"])
                                .with("type", "message-metadata"),
                        ),
                        parts,
                    );
                }

                // A server that merges several streams sends several `finish` events, and more data
                // may follow the last one. The event is therefore saved here, and handled when the
                // response ends.
                self.finish_event = (kind == "finish").then(|| event.without(&["messageMetadata"]));
            }
            ("start", "step") => self.start_step(parts),
            ("finish", "step") => {
                self.is_in_step = false;
                self.write_early_step(parts);
            }
            // The server wants to discard its current step, but the relay has already written that
            // step's output. Written output can be discarded only by running the task again. So the
            // relay reports a failure, and asks for an immediate retry.
            ("reset", "step") if self.has_unfinished_output => {
                return failed(RelayFailure {
                    retry_in_ms: Some(0),
                    ..RelayFailure::transient(
                        "the AI SDK server discarded its partial answer (a `reset-step` event). The task \
                         must run again to produce a new answer",
                    )
                });
            }
            ("reset", "step") => {}
            ("error", "") => {
                let failure = RelayFailure::from_server_error(&event.json("errorText"));
                return failed(failure.retried_if_overloaded());
            }
            ("abort", "") => {
                return failed(RelayFailure::permanent(
                    "server_error",
                    "the server aborted its answer",
                ));
            }
            ("text", stage @ ("start" | "delta" | "end")) => {
                self.decode_text(PartKind::Text, stage, event, parts)?
            }
            ("reasoning", stage @ ("start" | "delta" | "end")) => {
                self.decode_text(PartKind::Reasoning, stage, event, parts)?
            }
            ("tool", stage) => self.decode_tool_event(stage, event, parts)?,
            _ => self.write(parse_part(event)?, parts),
        }

        Ok(None)
    }

    fn end(&mut self, is_done: bool, parts: &mut Vec<StreamPart>) -> Option<RelayOutcome> {
        // A server that writes its own events may omit `finish`. That is accepted unless a step is
        // still open.
        let finish = self
            .finish_event
            .take()
            .or_else(|| (is_done && !self.is_in_step).then(Object::default))?;
        let reason = finish.text("finishReason");
        if matches!(&*reason, "error" | "interrupted") {
            return Some(RelayOutcome::Failed(RelayFailure::ended_early(&reason)));
        }

        // A tool call with incomplete input is a failure, unless a token limit or a content filter
        // cut the call off. In those two cases, a retry would end the same way.
        if !self.streaming_inputs.is_empty() && !matches!(&*reason, "length" | "content-filter") {
            return Some(RelayOutcome::Failed(RelayFailure::incomplete_tool_call()));
        }

        parts.extend(
            self.open_texts
                .drain(..)
                .map(|text| text.with("done", &true)),
        );
        if reason == "content-filter" {
            parts.push(StreamPart::from_text(CONTENT_FILTER_TEXT.into()));
        }

        let questions = self.questions();
        if !questions.is_empty() {
            return Some(RelayOutcome::NeedsAnswers(questions));
        }

        // The AI SDK reports these reasons when the model's stream ended without a finish reason,
        // so the answer may be incomplete.
        if matches!(&*reason, "other" | "unknown") && !self.has_results {
            return Some(RelayOutcome::Failed(RelayFailure::no_finish_reason()));
        }

        if !matches!(&*reason, "" | "stop" | "tool-calls") {
            parts.push(AI_SDK.raw_part(&finish));
        }

        self.write_early_step(parts);
        Some(if self.has_results {
            RelayOutcome::EndedWithToolResults {
                is_unfinished: reason == "tool-calls",
            }
        } else {
            RelayOutcome::Completed(None)
        })
    }
}

#[cfg(test)]
mod tests;
