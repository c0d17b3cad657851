//! Writes the AI SDK's events for tool calls and their results.
//!
//! The AI SDK has no event for a general question. A question that is not about a tool call is
//! therefore presented as a call of the tool `question` or `approval`.

use super::AI_SDK;
use crate::base::json::Json;
use crate::protocol_endpoints::follower::take_unsent_text;
use crate::protocol_endpoints::history::seq_of;
use crate::protocol_endpoints::object::{Object, object};
use crate::protocol_endpoints::questions::error_text;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{QuestionKind, TaskQuestion};

/// Returns the id of the call that represents a question. The id includes the task id, so that it
/// is unique in the whole chat. The client's `addToolOutput` would otherwise answer an earlier call
/// with the same id.
pub(super) fn question_call_id(task: impl std::fmt::Display, question: &TaskQuestion) -> String {
    format!("{task}:{}", question.id)
}

/// Builds the call that represents a question. `seq` is the sequence number of the question's
/// `wait` part.
pub(super) fn question_call(task: &str, question: &TaskQuestion, seq: u64) -> StreamPart {
    let name = if question.kind == QuestionKind::Approval {
        "approval"
    } else {
        "question"
    };
    let input = Json::from_value(&object! { "prompt": question.prompt, "schema": question.schema });
    let call = StreamPart::new(PartKind::ToolCall)
        .with("id", &question_call_id(task, question))
        .with("name", name);
    let mut call = call.with_text(input.as_str());
    call.seq = Some(seq);
    call
}

/// The state of a tool call that is being sent to the client.
pub(super) struct StreamedCall {
    pub seq: u64,
    /// The fields of the call's `tool-input-start` and `tool-input-available` events.
    fields: Object,
    /// All arguments so far, including those that were sent in an earlier response. They are kept
    /// because `mark_provider_executed` has to send the complete input again.
    arguments: String,
    /// The validated input, if the call came from a server behind `muster connect`. It can differ
    /// from `arguments`, because validation can add the defaults of the tool's schema.
    validated_input: Option<Json>,
    /// Whether the client has been told that the call's input is complete.
    pub is_complete: bool,
    pub has_result: bool,
}

impl StreamedCall {
    pub fn start(part: &StreamPart, events: &mut Vec<Object>) -> Self {
        let mut call = Self {
            seq: seq_of(part),
            fields: Object::default(),
            arguments: String::new(),
            validated_input: None,
            is_complete: false,
            has_result: false,
        };
        call.update_fields(part);

        // Early versions of the client accept `providerMetadata` only together with the complete
        // input.
        events.push(
            call.fields
                .without(&["providerMetadata"])
                .with("type", "tool-input-start"),
        );
        call
    }

    fn update_fields(&mut self, part: &StreamPart) {
        let extra = AI_SDK.extra_fields(part);
        let name = part.string("name").unwrap_or_else(|| "tool".into());
        self.validated_input = extra.get("input").cloned();
        self.fields = object! { "toolCallId": part.get("id"), "toolName": name }
            .with_defaults(extra.without(&["input"]));
    }

    pub fn write_new_arguments(&mut self, part: &StreamPart, events: &mut Vec<Object>) {
        self.update_fields(part);
        match self.validated_input.clone() {
            Some(input) if self.arguments.is_empty() => self.write_delta(input.as_str(), events),
            Some(_) => {}
            None => self.write_delta(
                take_unsent_text(part.text(), &mut self.arguments.len()),
                events,
            ),
        }
    }

    fn write_delta(&mut self, delta: &str, events: &mut Vec<Object>) {
        self.arguments.push_str(delta);
        if !delta.is_empty() && !self.is_complete {
            events.push(object! { "type": "tool-input-delta", "toolCallId": self.fields.get("toolCallId"), "inputTextDelta": delta });
        }
    }

    pub fn is_run_by_provider(&self) -> bool {
        self.fields.is_true("providerExecuted")
    }

    fn input(&self) -> Option<Json> {
        let arguments = if self.arguments.trim().is_empty() {
            "{}"
        } else {
            &self.arguments
        };
        self.validated_input
            .clone()
            .or_else(|| serde_json::from_str(arguments).ok())
    }

    pub fn has_valid_input(&self) -> bool {
        self.input().is_some()
    }

    /// Ends the input with `tool-input-available`, which runs the page's `onToolCall` callback.
    pub fn make_available(&mut self, events: &mut Vec<Object>) {
        if !std::mem::replace(&mut self.is_complete, true) {
            let input = self.input().unwrap_or_else(Json::empty_object);
            events.push(
                self.fields
                    .clone()
                    .with("type", "tool-input-available")
                    .with_nullable("input", Some(&input)),
            );
        }
    }

    /// Marks the call as `providerExecuted`, which tells the client not to wait for the call's
    /// result. This is needed when the task asks a question, because the client holds back the
    /// user's answer as long as it is waiting for any tool result.
    pub fn mark_provider_executed(&mut self, events: &mut Vec<Object>) {
        self.fields = std::mem::take(&mut self.fields).with("providerExecuted", &true);
        self.is_complete = false;
        self.make_available(events);
    }

    /// Ends the input without running the page's `onToolCall` callback.
    pub fn complete(&mut self, events: &mut Vec<Object>) {
        if self.arguments.is_empty() {
            self.write_delta("{}", events);
        }
        self.is_complete = true;
    }
}

pub(super) fn result_event(result: &StreamPart) -> Object {
    let event =
        object! { "toolCallId": result.get("call") }.with_defaults(AI_SDK.extra_fields(result));
    match error_text(result) {
        _ if result.is_true("denied") => event.with("type", "tool-output-denied"),
        Some(error) => event
            .with("type", "tool-output-error")
            .with("errorText", &error),
        None => event
            .with("type", "tool-output-available")
            .with_nullable("output", result.get("output")),
    }
}

/// Builds an approval request. Muster adds no `reason` field, because AI SDK clients before 6.0.231
/// and 7.0.32 throw an error on that field. A `reason` from a server behind `muster connect` is
/// passed on.
pub(super) fn approval_request(question: &TaskQuestion, call: &str) -> Object {
    let event =
        object! { "type": "tool-approval-request", "approvalId": question.id, "toolCallId": call };
    event.with_defaults(AI_SDK.fields_in(question.extra.as_ref()))
}

/// Sends an approval's prompt as a data part, which every client version accepts.
pub(super) fn approval_prompt(question: &TaskQuestion) -> Option<Object> {
    let data = object! { "id": question.id, "prompt": question.prompt.as_ref()? };
    Some(object! { "type": "data-approval", "data": data, "transient": true })
}
