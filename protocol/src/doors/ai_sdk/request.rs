//! What `useChat` posts: a new message, or the assistant's last one with answers in its tool parts.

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
    /// The answer before a new message, if that answer has tool calls: the page may not have posted
    /// their results yet.
    pub previous: Option<Continuation>,
}

pub enum Action {
    Send(Box<LastMessage>),
    Continue(Continuation),
}

/// The assistant's message as the client has it.
pub struct Continuation {
    pub task: TaskId,
    pub options: Object,
    pub(super) parts: Vec<Object>,
    /// The last tool part of each call, and of each approval.
    pub(super) calls: HashMap<String, Object>,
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
            // A page whose server kept the history sends only its last message.
            messages.extend(body.optional::<Object>("message")?);
        }

        let trigger = body
            .optional("trigger")?
            .unwrap_or_else(|| SUBMIT.to_owned());
        let named: Option<String> = body.optional("messageId")?;
        let options = body.filter(|name| {
            !REQUEST_FIELDS.contains(&name) || name == "trigger" && trigger == REGENERATE
        });
        let is_continued = |message: &&Object| {
            trigger == SUBMIT
                && named.is_some()
                && message.string("id") == named
                && message.text("role") == "assistant"
        };

        let last = messages
            .iter()
            .rfind(is_continued)
            .or(messages.last())
            .ok_or_else(unknown_answer)?;
        let previous = messages
            .iter()
            .nth_back(1)
            .filter(|_| last.text("role") == "user");
        let previous =
            previous.and_then(|message| Continuation::read(message, Object::default()).ok());
        let previous = previous.filter(|sent| !sent.calls.is_empty());
        let action = match &*last.text("role") {
            "assistant" => Action::Continue(Continuation::read(last, options)?),
            "user" => {
                let key = last
                    .string("id")
                    .filter(|id| trigger == SUBMIT && named.is_none() && !id.is_empty());
                let mut new = LastMessage::of(messages, AI_SDK.wrap(options), read_message)?;
                new.request.key = key;
                Action::Send(Box::new(new))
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
        self.answer(question)
            .filter(|_| question.kind == QuestionKind::Tool)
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

fn read_message(sent: &Object) -> Result<Message, Refusal> {
    let role: String = sent.required("role")?;
    let mut parts = Vec::new();
    for ui_part in sent.list("parts")? {
        match &*ui_part.kind() {
            _ if role != "assistant" => parts.push(read_part(&ui_part)?),
            "step-start" => parts.push(Part::new(PartKind::Step)),
            "reasoning" => parts.push(read_text(PartKind::Reasoning, &ui_part)?),
            _ if is_tool(&ui_part) => parts.extend(read_tool(&ui_part)),
            _ => parts.push(read_part(&ui_part)?),
        }
    }

    if parts.is_empty() {
        parts.extend(sent.string("content").map(Part::of_text));
    }

    let extra = AI_SDK.wrap(sent.without(&["id", "role", "parts", "content"]));
    Ok(Message {
        id: sent.optional("id")?,
        role,
        parts,
        extra,
        task: None,
    })
}

fn read_text(kind: PartKind, sent: &Object) -> Result<Part, Refusal> {
    let part = Part::new(kind).with_text(sent.required::<String>("text")?);
    Ok(AI_SDK.with_extra(part, sent.without(&["type", "text", "state"])))
}

/// Reads what has the same form in a message and in a stream.
pub(super) fn read_part(sent: &Object) -> Result<Part, Refusal> {
    let kind: String = sent.required("type")?;
    if let Some(name) = kind.strip_prefix("data-") {
        let part =
            data_part(name, &sent.json("data")).with_some("id", sent.optional::<String>("id")?);
        let part = part.with_some("transient", sent.optional::<bool>("transient")?);
        return Ok(AI_SDK.with_extra(part, sent.without(&["type", "data", "id", "transient"])));
    }

    match kind.as_str() {
        "text" => read_text(PartKind::Text, sent),
        "file" => {
            let part = file_part(
                &sent.required::<String>("url")?,
                sent.optional("mediaType")?,
                sent.optional("filename")?,
            );
            Ok(AI_SDK.with_extra(
                part,
                sent.without(&["type", "url", "mediaType", "filename"]),
            ))
        }
        _ => Ok(AI_SDK.raw(sent)),
    }
}

/// A call and its result. A call without a result is left out, since models refuse such a history.
fn read_tool(sent: &Object) -> Vec<Part> {
    let id = sent.text("toolCallId");
    let result = Part::new(PartKind::ToolResult).with("call", &id);
    let result = match &*sent.text("state") {
        "output-available" => result.with("output", &sent.json("output")),
        "output-error" => result.with("error", &sent.text("errorText")),
        "output-denied" => result.with("denied", &true),
        _ => return Vec::new(),
    };

    let kind = sent.kind();
    let name = kind
        .strip_prefix("tool-")
        .map_or_else(|| sent.text("toolName"), Into::into);
    let call = Part::new(PartKind::ToolCall)
        .with("id", &id)
        .with("name", &name)
        .with("done", &true);

    let extra = sent
        .only(&["providerExecuted", "title", "toolMetadata"])
        .with("providerMetadata", &sent.get("callProviderMetadata"))
        .with("dynamic", &(kind == "dynamic-tool").then_some(true));
    vec![
        AI_SDK.with_extra(
            call.with_text(sent.get("input").map_or("{}", Json::as_str)),
            extra,
        ),
        result,
    ]
}

#[cfg(test)]
mod tests;
