//! Lets `muster connect` forward a task to an AI SDK server. It posts the conversation as `useChat`
//! would, and converts the server's UI message stream into parts.

use std::collections::HashMap;

use super::messages::ui_messages;
use super::prompt::for_model;
use super::request::read_part;
use super::{AI_SDK, REGENERATE, REQUEST_FIELDS, SUBMIT};
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::doors::history::{Message, text_or_data};
use crate::doors::object::{Object, invalid, object};
use crate::doors::questions::open_calls;
use crate::doors::relay::messages::NO_MESSAGE;
use crate::doors::relay::{Claimed, Decoder, Exchange, FILTERED, Failure, Outcome, tool_question};
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::{Question, QuestionKind, Respondent, fingerprint};

#[must_use]
pub fn exchange(relayed: &Claimed) -> Exchange {
    let mut messages = relayed.messages();
    for message in &mut messages {
        if message.role == "user" {
            prepare(message, relayed.is_of_end_user);
        }
    }

    let messages = for_model(ui_messages(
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
        continued_message_id.is_none() && client_options.text("trigger") == REGENERATE;
    let body = object! {
        "id": relayed.thread,
        "trigger": if regenerates { REGENERATE } else { SUBMIT },
        "messages": messages,
        "message": messages.last(),
        "messageId": continued_message_id,
    };

    let decoder = StreamDecoder {
        open_calls: open_calls(&relayed.turn.parts),
        ..StreamDecoder::default()
    };
    (
        body.or(relayed.options(AI_SDK, REQUEST_FIELDS)),
        Box::new(decoder),
    )
}

fn prepare(message: &mut Message, is_from_end_user: bool) {
    let has_text = message.parts.iter().any(Part::is_answer_text);
    for part in &mut message.parts {
        // AI SDK servers do not pass data parts to the model. Data that a caller sent as its
        // message through another protocol is therefore converted to text.
        let is_message_content = |name: String| {
            name == "arguments" || !has_text && ["input", "data"].contains(&name.as_str())
        };
        if part.kind == PartKind::Data && part.string("name").is_some_and(is_message_content) {
            *part = Part::of_text(text_or_data(part).unwrap_or_default());
        }

        // Some providers copy `providerMetadata` into the model's message, which would let an end
        // user change the message's role.
        if is_from_end_user && part.get("extra").is_some() {
            *part = part.clone().with(
                "extra",
                &AI_SDK.wrap(AI_SDK.extra(part).only(&["providerReference"])),
            );
        }
    }

    if message
        .parts
        .iter()
        .all(|part| part.kind != PartKind::File && part.text().trim().is_empty())
    {
        message.parts.retain(|part| part.kind != PartKind::Text);
        message.parts.push(Part::of_text(NO_MESSAGE.into()));
    }
}

#[derive(Default)]
struct StreamDecoder {
    /// The texts that have started but not ended. Each entry is the template for that text's
    /// deltas.
    texts: Vec<Part>,
    /// The arguments so far of each call whose input is still streaming, by call id.
    inputs: HashMap<String, String>,
    open_calls: Vec<String>,
    /// The approval requests. They become questions only at the end of the response, because the
    /// server may still decide them itself.
    approvals: Vec<Object>,
    /// Whether the current step has tool results that the model has not seen yet.
    has_results: bool,
    is_in_step: bool,
    /// Whether the last part written is a `step` part that was written early.
    early_step: EarlyStep,
    has_unfinished_output: bool,
    finish: Option<Object>,
}

/// Tracks a `step` part that is written as soon as the tools have run.
///
/// A `step` part protects the output before it from a restart. The server's next `start-step` event
/// arrives only with the model's first token, and if the relay died before that, the tools would
/// run again.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum EarlyStep {
    #[default]
    None,
    Written,
    /// The server's `start-step` event has arrived since, and needs no further `step` part.
    Started,
}

impl StreamDecoder {
    fn write(&mut self, part: Part, parts: &mut Vec<Part>) {
        let begins_step = matches!(
            part.kind,
            PartKind::Text | PartKind::Reasoning | PartKind::ToolCall
        );
        if std::mem::take(&mut self.early_step) == EarlyStep::Started && !begins_step {
            parts.push(Part::new(PartKind::Step));
        }

        self.has_unfinished_output = part.kind != PartKind::Step;
        parts.push(part);
    }

    fn start_step(&mut self, parts: &mut Vec<Part>) {
        self.is_in_step = true;
        self.has_results = false;
        match self.early_step {
            EarlyStep::None => self.write(Part::new(PartKind::Step), parts),
            _ => self.early_step = EarlyStep::Started,
        }
    }

    /// Writes an early `step` part if all tools have finished. See [`EarlyStep`].
    fn keep_results(&mut self, parts: &mut Vec<Part>) {
        if self.has_results
            && self.has_unfinished_output
            && self.open_calls.is_empty()
            && self.texts.is_empty()
        {
            self.write(
                AI_SDK.with_extra(Part::new(PartKind::Step), object! { "type": "finish-step" }),
                parts,
            );
            self.early_step = EarlyStep::Written;
        }
    }

    fn text(
        &mut self,
        kind: PartKind,
        stage: &str,
        event: &Object,
        parts: &mut Vec<Part>,
    ) -> Result<(), Refusal> {
        let part = Part::new(kind).with("id", &event.required::<String>("id")?);
        let open_index = self.texts.iter().position(|open_index| *open_index == part);
        let written = match (stage, open_index) {
            ("start", None) => {
                self.texts.push(part.clone());
                part
            }
            ("start", Some(_)) => {
                self.write(part.clone().with("done", &true), parts);
                part
            }
            ("delta", Some(_)) => part.with_text(event.required::<String>("delta")?),
            (_, Some(index)) => self.texts.remove(index).with("done", &true),
            (_, None) => {
                return Err(invalid(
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

    fn input(&mut self, stage: &str, event: &Object, parts: &mut Vec<Part>) -> Result<(), Refusal> {
        let id: String = event.required("toolCallId")?;
        let mut call = Part::new(PartKind::ToolCall).with("id", &id);
        if stage == "input-delta" {
            let delta: String = event.required("inputTextDelta")?;
            self.inputs
                .get_mut(&id)
                .ok_or_else(|| {
                    invalid(
                        "toolCallId",
                        "must refer to a tool call that has already started",
                    )
                })?
                .push_str(&delta);
            self.write(call.with_text(delta), parts);
            return Ok(());
        }

        let mut extra = event.without(&["type", "toolCallId", "toolName", "input", "errorText"]);
        let streamed = self.inputs.remove(&id);
        if stage == "input-start" {
            self.inputs.insert(id, String::new());
        } else if streamed.is_none() && self.open_calls.contains(&id) {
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
            if !event.is("providerExecuted") {
                self.open_calls.push(id);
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

    fn output(
        &mut self,
        stage: &str,
        event: &Object,
        parts: &mut Vec<Part>,
    ) -> Result<(), Refusal> {
        let id: String = event.required("toolCallId")?;
        self.inputs.remove(&id);
        let result = Part::new(PartKind::ToolResult).with("call", &id);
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
        if !event.is("preliminary") {
            self.open_calls.retain(|open| *open != id);
            self.has_results |= !event.is("providerExecuted");
        }

        // A server runs an approved call before its first step starts.
        if !self.is_in_step {
            self.keep_results(parts);
        }
        Ok(())
    }

    fn tool(&mut self, stage: &str, event: &Object, parts: &mut Vec<Part>) -> Result<(), Refusal> {
        match stage {
            "input-start" | "input-delta" | "input-available" => self.input(stage, event, parts)?,
            "input-error" => self
                .input(stage, event, parts)
                .and_then(|()| self.output(stage, event, parts))?,
            "output-available" | "output-error" | "output-denied" => {
                self.output(stage, event, parts)?
            }
            "approval-request" => {
                event
                    .required::<String>("approvalId")
                    .and(event.required::<String>("toolCallId"))?;
                self.approvals.push(event.clone());
            }
            _ => {
                let decided: Vec<Object> = self
                    .approvals
                    .extract_if(.., |request| {
                        request.get("approvalId") == event.get("approvalId")
                    })
                    .collect();
                for approval_event in decided.iter().chain([event]) {
                    self.write(AI_SDK.raw(approval_event), parts);
                }
            }
        }

        Ok(())
    }

    fn questions(&self) -> Vec<Question> {
        let approvals = self.approvals.iter().map(|request| Question {
            kind: QuestionKind::Approval,
            call: request.string("toolCallId"),
            extra: AI_SDK.wrap(request.without(&["type", "approvalId", "toolCallId"])),
            ..Question::input(request.text("approvalId").into(), request.string("reason"))
        });

        let needs_approval = |call: &&String| {
            self.approvals
                .iter()
                .any(|request| request.text("toolCallId") == **call)
        };
        approvals
            .chain(
                self.open_calls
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

impl Decoder for StreamDecoder {
    fn event(&mut self, event: &Object, parts: &mut Vec<Part>) -> Result<Option<Outcome>, Refusal> {
        let kind: String = event.required("type")?;
        let failed = |failure| Ok(Some(Outcome::Failed(failure)));
        match kind.split_once('-').unwrap_or((&kind, "")) {
            ("start" | "finish", "") => {
                if event.has("messageMetadata") {
                    self.write(
                        AI_SDK.raw(
                            &event
                                .only(&["messageMetadata"])
                                .with("type", "message-metadata"),
                        ),
                        parts,
                    );
                }

                // A merged stream has several `finish` events, and data may follow the last one.
                self.finish = (kind == "finish").then(|| event.without(&["messageMetadata"]));
            }
            ("start", "step") => self.start_step(parts),
            ("finish", "step") => {
                self.is_in_step = false;
                self.keep_results(parts);
            }
            // Only a new attempt can discard output that has already been written.
            ("reset", "step") if self.has_unfinished_output => {
                return failed(Failure {
                    retry_in_ms: Some(0),
                    ..Failure::transient(
                        "the AI SDK server discarded its partial answer (a `reset-step` event). The task \
                         must run again to produce a new answer",
                    )
                });
            }
            ("reset", "step") => {}
            ("error", "") => return failed(Failure::reported(&event.json("errorText"))),
            ("abort", "") => {
                return failed(Failure::lasting(
                    "server_error",
                    "the server aborted its answer",
                ));
            }
            ("text", stage @ ("start" | "delta" | "end")) => {
                self.text(PartKind::Text, stage, event, parts)?
            }
            ("reasoning", stage @ ("start" | "delta" | "end")) => {
                self.text(PartKind::Reasoning, stage, event, parts)?
            }
            ("tool", stage) => self.tool(stage, event, parts)?,
            _ => self.write(read_part(event)?, parts),
        }

        Ok(None)
    }

    fn end(&mut self, is_done: bool, parts: &mut Vec<Part>) -> Option<Outcome> {
        // A server that writes its own events may omit `finish`. That is accepted unless a step is
        // still open.
        let finish = self
            .finish
            .take()
            .or_else(|| (is_done && !self.is_in_step).then(Object::default))?;
        let reason = finish.text("finishReason");
        if matches!(&*reason, "error" | "interrupted") {
            return Some(Outcome::Failed(Failure::cut_short(&reason)));
        }

        // A token limit or a content filter can truncate a call. A retry would end the same way, so
        // those cases are not failures.
        if !self.inputs.is_empty() && !matches!(&*reason, "length" | "content-filter") {
            return Some(Outcome::Failed(Failure::cut_call()));
        }

        parts.extend(self.texts.drain(..).map(|text| text.with("done", &true)));
        if reason == "content-filter" {
            parts.push(Part::of_text(FILTERED.into()));
        }

        let questions = self.questions();
        if !questions.is_empty() {
            return Some(Outcome::Asking(questions));
        }

        // The AI SDK reports these reasons when the model's stream had no finish reason.
        if matches!(&*reason, "other" | "unknown") && !self.has_results {
            return Some(Outcome::Failed(Failure::no_finish_reason()));
        }

        if !matches!(&*reason, "" | "stop" | "tool-calls") {
            parts.push(AI_SDK.raw(&finish));
        }

        self.keep_results(parts);
        Some(if self.has_results {
            Outcome::AfterTools
        } else {
            Outcome::Completed(None)
        })
    }
}

#[cfg(test)]
mod tests;
