//! Parses the request that the AI SDK's `useChat` hook posts.
//!
//! The request ends either with a new user message, or with the assistant's last message, whose
//! tool parts then contain the user's answers.

use std::collections::{HashMap, HashSet};

use super::calls::question_call_id;
use super::{AI_SDK, REGENERATE_TRIGGER, REQUEST_FIELDS, SUBMIT_TRIGGER, is_tool_part};
use crate::base::error_code::Refusal;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::protocol_endpoints::history::{ChatMessage, NewUserMessage, data_part, file_part};
use crate::protocol_endpoints::object::{Object, invalid_field_error};
use crate::protocol_endpoints::questions::{
    differs_from_stored, error_answer, own_call_id, questions_in, stored_answers, value_answer,
};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{QuestionKind, TaskAnswer, TaskQuestion};

pub struct UiChatRequest {
    pub conversation_name: String,
    pub action: ChatAction,
    /// The assistant message that precedes the new user message. It is kept only if it has tool
    /// calls, because it may then contain results that the page has not posted before.
    pub previous_answer: Option<ContinuedMessage>,
}

pub enum ChatAction {
    Send(Box<NewUserMessage>),
    Continue(ContinuedMessage),
}

/// The client's copy of an assistant message that it wants to continue.
pub struct ContinuedMessage {
    pub task_id: TaskId,
    pub options: Object,
    pub(super) parts: Vec<Object>,
    /// The last tool part of each call, by call id.
    pub(super) calls: HashMap<String, Object>,
    /// The approvals in those tool parts, by approval id.
    approvals: HashMap<String, Object>,
}

#[must_use]
pub fn invalid_last_message() -> Refusal {
    invalid_field_error(
        "messages",
        "must end with a user message, or with an assistant message from this conversation",
    )
}

impl UiChatRequest {
    pub fn parse(body: &Object) -> Result<Self, Refusal> {
        let conversation = body.required("id")?;
        let mut messages = body.list("messages")?;
        if messages.is_empty() {
            // A page that relies on the server to store the history sends only its last message.
            messages.extend(body.optional::<Object>("message")?);
        }

        let trigger = body
            .optional("trigger")?
            .unwrap_or_else(|| SUBMIT_TRIGGER.to_owned());
        let message_id: Option<String> = body.optional("messageId")?;
        let options = body.filter(|name| {
            !REQUEST_FIELDS.contains(&name) || name == "trigger" && trigger == REGENERATE_TRIGGER
        });
        let is_continued = |message: &&Object| {
            trigger == SUBMIT_TRIGGER
                && message_id.is_some()
                && message.string("id") == message_id
                && message.text("role") == "assistant"
        };

        let last = messages
            .iter()
            .rfind(is_continued)
            .or(messages.last())
            .ok_or_else(invalid_last_message)?;
        let previous = match messages.iter().nth_back(1) {
            Some(message) if last.text("role") == "user" => {
                ContinuedMessage::parse(message, Object::default()).ok()
            }
            _ => None,
        };
        let previous = previous.filter(|continuation| !continuation.calls.is_empty());

        let action = match &*last.text("role") {
            "assistant" => ChatAction::Continue(ContinuedMessage::parse(last, options)?),
            "user" => {
                let idempotency_key = last.string("id").filter(|id| {
                    trigger == SUBMIT_TRIGGER && message_id.is_none() && !id.is_empty()
                });
                let mut new_message =
                    NewUserMessage::from_messages(messages, AI_SDK.wrap(options), parse_message)?;
                new_message.request.key = idempotency_key;
                ChatAction::Send(Box::new(new_message))
            }
            _ => return Err(invalid_last_message()),
        };

        Ok(Self {
            conversation_name: conversation,
            action,
            previous_answer: previous,
        })
    }
}

impl ContinuedMessage {
    fn parse(message: &Object, options: Object) -> Result<Self, Refusal> {
        let task = message
            .text("id")
            .parse()
            .map_err(|_| invalid_last_message())?;
        let parts = message.list("parts")?;
        let tools = || parts.iter().filter(|part| is_tool_part(part));
        let calls = tools()
            .filter_map(|part| Some((part.string("toolCallId")?, part.clone())))
            .collect();
        let approvals = tools().map(|part| part.object("approval"));
        let approvals = approvals
            .filter_map(|approval| Some((approval.string("id")?, approval)))
            .collect();

        Ok(Self {
            task_id: task,
            options,
            parts,
            calls,
            approvals,
        })
    }

    /// Returns the ids of the approvals whose decisions have no effect, because the question has
    /// another answer or has closed without one. `parts` is the task's output before this request,
    /// and `accepted_ids` lists the questions that this request has answered.
    #[must_use]
    pub fn ignored_approval_ids(
        &self,
        parts: &[StreamPart],
        accepted_ids: &[String],
    ) -> Vec<String> {
        let stored_decisions: HashMap<String, bool> = parts
            .iter()
            .filter(|part| part.kind == PartKind::Answer)
            .filter_map(|part| Some((part.string("question")?, part.is_true("value"))))
            .collect();

        let mut ignored_ids = Vec::new();
        for question in parts.iter().flat_map(questions_in) {
            let Some(approval) = self.approvals.get(&question.id) else {
                continue;
            };
            let Ok(is_approved) = approval.required::<bool>("approved") else {
                continue;
            };

            let is_stored = stored_decisions.get(&question.id) == Some(&is_approved);
            if !is_stored && !accepted_ids.contains(&question.id) {
                ignored_ids.push(question.id);
            }
        }

        ignored_ids
    }

    /// Like [`Self::ignored_approval_ids`], for the questions that ask for other input.
    #[must_use]
    pub fn ignored_input_ids(&self, parts: &[StreamPart], accepted_ids: &[String]) -> Vec<String> {
        let stored = stored_answers(parts);
        let mut ignored_ids = Vec::new();
        for (question, answer) in self.sent_values(parts, QuestionKind::Input) {
            let is_ignored = match stored.get(&question.id) {
                Some(stored) => differs_from_stored(&question, &answer, stored),
                None => !accepted_ids.contains(&question.id),
            };
            if is_ignored {
                ignored_ids.push(question.id);
            }
        }

        ignored_ids
    }

    /// Returns whether the page has its own result for a client-side tool call that another page has
    /// already answered differently. `parts` is the task's output before this request.
    #[must_use]
    pub fn has_second_tool_result(&self, parts: &[StreamPart]) -> bool {
        let stored = stored_answers(parts);
        // The page may have a result from the worker, which can differ from the stored answer.
        let calls_with_result: HashSet<String> = parts
            .iter()
            .filter(|part| part.kind == PartKind::ToolResult)
            .filter_map(|part| part.string("call"))
            .collect();

        for (question, answer) in self.sent_values(parts, QuestionKind::Tool) {
            if own_call_id(&question).is_some_and(|call| !calls_with_result.contains(call))
                && let Some(stored) = stored.get(&question.id)
                && stored.string("by").as_deref() == Some("client")
                && differs_from_stored(&question, &answer, stored)
            {
                return true;
            }
        }

        false
    }

    /// Returns the questions of one kind for which the message has a value, each with that answer.
    fn sent_values(
        &self,
        parts: &[StreamPart],
        kind: QuestionKind,
    ) -> Vec<(TaskQuestion, TaskAnswer)> {
        let mut sent = Vec::new();
        for question in parts.iter().flat_map(questions_in) {
            if question.kind == kind
                && let Some(answer) = self.answer_for(&question)
                && answer.value.is_some()
            {
                sent.push((question, answer));
            }
        }
        sent
    }

    #[must_use]
    pub fn tool_answer_for(&self, question: &TaskQuestion) -> Option<TaskAnswer> {
        if question.kind == QuestionKind::Tool {
            self.answer_for(question)
        } else {
            None
        }
    }

    #[must_use]
    pub fn answer_for(&self, question: &TaskQuestion) -> Option<TaskAnswer> {
        if question.kind == QuestionKind::Approval {
            let approval = self.approvals.get(&question.id)?;
            let is_approved: bool = approval.required("approved").ok()?;
            return Some(TaskAnswer {
                reason: approval.string("reason"),
                ..value_answer(question, &is_approved)
            });
        }

        let call = self
            .calls
            .get(&question_call_id(self.task_id, question))
            .or_else(|| self.calls.get(own_call_id(question)?))?;
        match &*call.text("state") {
            "output-available" => Some(value_answer(question, &call.json("output"))),
            "output-error" => Some(error_answer(question, &call.text("errorText"))),
            _ => None,
        }
    }
}

fn parse_message(ui_message: &Object) -> Result<ChatMessage, Refusal> {
    let role: String = ui_message.required("role")?;
    let mut parts = Vec::new();
    for ui_part in ui_message.list("parts")? {
        match &*ui_part.kind() {
            _ if role != "assistant" => parts.push(parse_part(&ui_part)?),
            "step-start" => parts.push(StreamPart::new(PartKind::Step)),
            "reasoning" => parts.push(parse_text(PartKind::Reasoning, &ui_part)?),
            _ if is_tool_part(&ui_part) => parts.extend(parse_tool_part(&ui_part)),
            _ => parts.push(parse_part(&ui_part)?),
        }
    }

    if parts.is_empty() {
        parts.extend(ui_message.string("content").map(StreamPart::from_text));
    }

    let extra = AI_SDK.wrap(ui_message.without(&["id", "role", "parts", "content"]));
    Ok(ChatMessage {
        id: ui_message.optional("id")?,
        role,
        parts,
        extra,
        task: None,
    })
}

fn parse_text(kind: PartKind, ui_part: &Object) -> Result<StreamPart, Refusal> {
    let part = StreamPart::new(kind).with_text(ui_part.required::<String>("text")?);
    Ok(AI_SDK.with_extra(part, ui_part.without(&["type", "text", "state"])))
}

/// Parses a part that has the same format in a message and in a stream.
pub(super) fn parse_part(ui_part: &Object) -> Result<StreamPart, Refusal> {
    let kind: String = ui_part.required("type")?;
    if let Some(name) = kind.strip_prefix("data-") {
        let part = data_part(name, &ui_part.json("data"))
            .with_some("id", ui_part.optional::<String>("id")?);
        let part = part.with_some("transient", ui_part.optional::<bool>("transient")?);
        return Ok(AI_SDK.with_extra(part, ui_part.without(&["type", "data", "id", "transient"])));
    }

    match kind.as_str() {
        "text" => parse_text(PartKind::Text, ui_part),
        "file" => {
            let part = file_part(
                &ui_part.required::<String>("url")?,
                ui_part.optional("mediaType")?,
                ui_part.optional("filename")?,
            );
            Ok(AI_SDK.with_extra(
                part,
                ui_part.without(&["type", "url", "mediaType", "filename"]),
            ))
        }
        _ => Ok(AI_SDK.raw_part(ui_part)),
    }
}

/// Parses a tool part into a call and its result. A call without a result is omitted, because
/// models reject such a history.
fn parse_tool_part(ui_part: &Object) -> Vec<StreamPart> {
    let id = ui_part.text("toolCallId");
    let result = StreamPart::new(PartKind::ToolResult).with("call", &id);
    let result = match &*ui_part.text("state") {
        "output-available" => result.with("output", &ui_part.json("output")),
        "output-error" => result.with("error", &ui_part.text("errorText")),
        "output-denied" => result.with("denied", &true),
        _ => return Vec::new(),
    };

    let kind = ui_part.kind();
    let name = kind
        .strip_prefix("tool-")
        .map_or_else(|| ui_part.text("toolName"), Into::into);
    let call = StreamPart::new(PartKind::ToolCall)
        .with("id", &id)
        .with("name", &name)
        .with("done", &true);

    let extra = ui_part
        .only(&["providerExecuted", "title", "toolMetadata"])
        .with("providerMetadata", &ui_part.get("callProviderMetadata"))
        .with("dynamic", &(kind == "dynamic-tool").then_some(true));
    vec![
        AI_SDK.with_extra(
            call.with_text(ui_part.get("input").map_or("{}", Json::as_str)),
            extra,
        ),
        result,
    ]
}

#[cfg(test)]
mod tests;
