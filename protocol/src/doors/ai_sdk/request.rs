//! Parses the request that the AI SDK's `useChat` hook posts.
//!
//! The request ends either with a new user message, or with the assistant's last message, whose
//! tool parts then contain the user's answers.

use std::collections::HashMap;

use super::calls::question_call_id;
use super::{AI_SDK, REGENERATE, REQUEST_FIELDS, SUBMIT, is_tool};
use crate::base::error_code::Refusal;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::doors::history::{LastMessage, Message, data_part, file_part};
use crate::doors::object::{Object, invalid};
use crate::doors::questions::{answer, error_answer, own_call};
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::{Answer, Question, QuestionKind};

pub struct Request {
    pub conversation: String,
    pub action: Action,
    /// The assistant message before a new user message, if it has tool calls. The page may not have
    /// posted the results of those calls yet.
    pub previous: Option<Continuation>,
}

pub enum Action {
    Send(Box<LastMessage>),
    Continue(Continuation),
}

/// The client's copy of an assistant message that it wants to continue.
pub struct Continuation {
    pub task: TaskId,
    pub options: Object,
    pub(super) parts: Vec<Object>,
    /// The last tool part of each call, by call id.
    pub(super) calls: HashMap<String, Object>,
    /// The approvals in those tool parts, by approval id.
    approvals: HashMap<String, Object>,
}

#[must_use]
pub fn unknown_answer() -> Refusal {
    invalid(
        "messages",
        "must end with a user message, or with an assistant message from this conversation",
    )
}

impl Request {
    pub fn read(body: &Object) -> Result<Self, Refusal> {
        let conversation = body.required("id")?;
        let mut messages = body.list("messages")?;
        if messages.is_empty() {
            // A page that relies on the server to store the history sends only its last message.
            messages.extend(body.optional::<Object>("message")?);
        }

        let trigger = body
            .optional("trigger")?
            .unwrap_or_else(|| SUBMIT.to_owned());
        let message_id: Option<String> = body.optional("messageId")?;
        let options = body.filter(|name| {
            !REQUEST_FIELDS.contains(&name) || name == "trigger" && trigger == REGENERATE
        });
        let is_continued = |message: &&Object| {
            trigger == SUBMIT
                && message_id.is_some()
                && message.string("id") == message_id
                && message.text("role") == "assistant"
        };

        let last = messages
            .iter()
            .rfind(is_continued)
            .or(messages.last())
            .ok_or_else(unknown_answer)?;
        let previous = match messages.iter().nth_back(1) {
            Some(message) if last.text("role") == "user" => {
                Continuation::read(message, Object::default()).ok()
            }
            _ => None,
        };
        let previous = previous.filter(|continuation| !continuation.calls.is_empty());

        let action = match &*last.text("role") {
            "assistant" => Action::Continue(Continuation::read(last, options)?),
            "user" => {
                let idempotency_key = last
                    .string("id")
                    .filter(|id| trigger == SUBMIT && message_id.is_none() && !id.is_empty());
                let mut new_message =
                    LastMessage::of(messages, AI_SDK.wrap(options), read_message)?;
                new_message.request.key = idempotency_key;
                Action::Send(Box::new(new_message))
            }
            _ => return Err(unknown_answer()),
        };

        Ok(Self {
            conversation,
            action,
            previous,
        })
    }
}

impl Continuation {
    fn read(message: &Object, options: Object) -> Result<Self, Refusal> {
        let task = message.text("id").parse().map_err(|_| unknown_answer())?;
        let parts = message.list("parts")?;
        let tools = || parts.iter().filter(|part| is_tool(part));
        let calls = tools()
            .filter_map(|part| Some((part.string("toolCallId")?, part.clone())))
            .collect();
        let approvals = tools().map(|part| part.object("approval"));
        let approvals = approvals
            .filter_map(|approval| Some((approval.string("id")?, approval)))
            .collect();

        Ok(Self {
            task,
            options,
            parts,
            calls,
            approvals,
        })
    }

    #[must_use]
    pub fn tool_answer(&self, question: &Question) -> Option<Answer> {
        if question.kind == QuestionKind::Tool {
            self.answer(question)
        } else {
            None
        }
    }

    #[must_use]
    pub fn answer(&self, question: &Question) -> Option<Answer> {
        if question.kind == QuestionKind::Approval {
            let approval = self.approvals.get(&question.id)?;
            let is_approved: bool = approval.required("approved").ok()?;
            return Some(Answer {
                reason: approval.string("reason"),
                ..answer(question, &is_approved)
            });
        }

        let call = self
            .calls
            .get(&question_call_id(self.task, question))
            .or_else(|| self.calls.get(own_call(question)?))?;
        match &*call.text("state") {
            "output-available" => Some(answer(question, &call.json("output"))),
            "output-error" => Some(error_answer(question, &call.text("errorText"))),
            _ => None,
        }
    }
}

fn read_message(ui_message: &Object) -> Result<Message, Refusal> {
    let role: String = ui_message.required("role")?;
    let mut parts = Vec::new();
    for ui_part in ui_message.list("parts")? {
        match &*ui_part.kind() {
            _ if role != "assistant" => parts.push(read_part(&ui_part)?),
            "step-start" => parts.push(Part::new(PartKind::Step)),
            "reasoning" => parts.push(read_text(PartKind::Reasoning, &ui_part)?),
            _ if is_tool(&ui_part) => parts.extend(read_tool(&ui_part)),
            _ => parts.push(read_part(&ui_part)?),
        }
    }

    if parts.is_empty() {
        parts.extend(ui_message.string("content").map(Part::of_text));
    }

    let extra = AI_SDK.wrap(ui_message.without(&["id", "role", "parts", "content"]));
    Ok(Message {
        id: ui_message.optional("id")?,
        role,
        parts,
        extra,
        task: None,
    })
}

fn read_text(kind: PartKind, ui_part: &Object) -> Result<Part, Refusal> {
    let part = Part::new(kind).with_text(ui_part.required::<String>("text")?);
    Ok(AI_SDK.with_extra(part, ui_part.without(&["type", "text", "state"])))
}

/// Parses a part that has the same format in a message and in a stream.
pub(super) fn read_part(ui_part: &Object) -> Result<Part, Refusal> {
    let kind: String = ui_part.required("type")?;
    if let Some(name) = kind.strip_prefix("data-") {
        let part = data_part(name, &ui_part.json("data"))
            .with_some("id", ui_part.optional::<String>("id")?);
        let part = part.with_some("transient", ui_part.optional::<bool>("transient")?);
        return Ok(AI_SDK.with_extra(part, ui_part.without(&["type", "data", "id", "transient"])));
    }

    match kind.as_str() {
        "text" => read_text(PartKind::Text, ui_part),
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
        _ => Ok(AI_SDK.raw(ui_part)),
    }
}

/// Parses a tool part into a call and its result. A call without a result is omitted, because
/// models reject such a history.
fn read_tool(ui_part: &Object) -> Vec<Part> {
    let id = ui_part.text("toolCallId");
    let result = Part::new(PartKind::ToolResult).with("call", &id);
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
    let call = Part::new(PartKind::ToolCall)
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
