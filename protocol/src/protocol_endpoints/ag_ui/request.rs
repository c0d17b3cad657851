//! Parses the input of an AG-UI run.
//!
//! A run can carry a new message from the user, or answers to the task's questions. If it carries
//! neither, the client follows the conversation's latest turn.
//!
//! The entries of `resume` answer interrupts.

use std::collections::{HashMap, HashSet};

use super::{AG_UI, REQUEST_FIELDS, content, langgraph};
use crate::base::error_code::Refusal;
use crate::base::ids::TaskId;
use crate::conversations::conversation::TurnSelector;
use crate::protocol_endpoints::history::{
    ChatMessage, NewUserMessage, at_message_index, parse_tool_call, split_task_id, turn_name,
};
use crate::protocol_endpoints::object::{Object, as_text, object};
use crate::protocol_endpoints::questions::{
    error_answer, own_call_id, questions_in, sounds_like_yes, value_answer,
};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{QuestionKind, TaskAnswer, TaskQuestion, fingerprint};

/// The fields of a payload in which pages put a decision. Only `approved` can grant an approval.
const DECISION_FIELDS: &[&str] = &[
    "approved",
    "confirmed",
    "approve",
    "confirm",
    "accepted",
    "accept",
    "decision",
    "action",
    "answer",
    "response",
    "choice",
    "status",
    "value",
    "type",
];

pub struct RunInput {
    pub thread_id: String,
    pub id: String,
    pub options: Object,
    messages: Vec<Object>,
    resume: Vec<Object>,
}

/// A question in a turn's output, with the answer that the task has received.
struct AskedQuestion<'a> {
    question: TaskQuestion,
    stored_answer: Option<&'a StreamPart>,
}

/// Returns the questions in a turn's output, by their ids.
fn asked_questions(parts: &[StreamPart]) -> HashMap<String, AskedQuestion<'_>> {
    let mut stored_answers = HashMap::new();
    for part in parts {
        if part.kind == PartKind::Answer
            && let Some(id) = part.string("question")
        {
            stored_answers.insert(id, part);
        }
    }

    let mut asked = HashMap::new();
    for question in parts.iter().flat_map(questions_in) {
        let stored_answer = stored_answers.get(&question.id).copied();
        asked.entry(question.id.clone()).or_insert(AskedQuestion {
            question,
            stored_answer,
        });
    }
    asked
}

/// Returns whether an entry of `resume` seems meant to grant an approval, but has the wrong form.
fn is_malformed_approval(entry: &Object) -> bool {
    let payload = entry.object("payload");
    let decision = DECISION_FIELDS
        .iter()
        .find_map(|name| payload.get(name))
        .or(entry.get("payload"));
    entry.text("status") == "resolved"
        && !approves(entry)
        && decision.is_some_and(|value| sounds_like_yes(&as_text(value)))
}

/// Returns whether an entry of `resume` grants an approval.
pub(super) fn approves(entry: &Object) -> bool {
    entry.text("status") == "resolved"
        && (entry.is_true("payload") || entry.object("payload").is_true("approved"))
}

impl RunInput {
    pub fn parse(body: &Object) -> Result<Self, Refusal> {
        let run = Self {
            thread_id: body.required("threadId")?,
            id: body.required("runId")?,
            options: body.filter(|name| !REQUEST_FIELDS.contains(&name)),
            messages: body.list("messages")?,
            resume: body.list("resume")?,
        };

        for (index, message) in run.messages.iter().enumerate() {
            message
                .required::<String>("role")
                .map_err(|refusal| at_message_index(refusal, index))?;
        }

        for (index, entry) in run.resume.iter().enumerate() {
            for field in ["interruptId", "status"] {
                entry
                    .required::<String>(field)
                    .map_err(|refusal| refusal.for_field(format!("resume[{index}].{field}")))?;
            }
        }

        Ok(run)
    }

    /// Returns the messages after the last user message, newest first. They are the client's copy
    /// of the current answer.
    pub(super) fn answer_messages(&self) -> impl Iterator<Item = &Object> {
        self.messages
            .iter()
            .rev()
            .take_while(|message| !starts_turn(message))
    }

    /// Returns the ids of the tool calls that the client has from earlier turns.
    pub(super) fn earlier_call_ids(&self) -> impl Iterator<Item = String> {
        let earlier = self
            .messages
            .iter()
            .rev()
            .skip_while(|message| !starts_turn(message));
        earlier
            .flat_map(|message| message.objects("toolCalls"))
            .filter_map(|call| call.string("id"))
    }

    /// Returns the messages of the last answer, newest first, even if a new user message follows
    /// them.
    fn last_answer(&self) -> impl Iterator<Item = &Object> {
        let before_new = self
            .messages
            .iter()
            .rev()
            .skip_while(|message| starts_turn(message));
        before_new.take_while(|message| !starts_turn(message))
    }

    /// Returns the `tool` messages of the last answer.
    pub fn tool_results(&self) -> impl Iterator<Item = &Object> {
        self.last_answer()
            .filter(|message| message.text("role") == "tool")
    }

    /// Returns whether the run contains anything that could answer a question.
    #[must_use]
    pub fn has_answers(&self) -> bool {
        self.is_resuming()
            || self
                .answer_messages()
                .any(|message| message.text("role") == "tool")
    }

    #[must_use]
    pub fn is_resuming(&self) -> bool {
        !self.resume.is_empty() || langgraph::resume_value(&self.options).is_some()
    }

    /// Returns whether the request cancels all of the task's open questions (interrupts). The AG-UI
    /// client cannot send a new message while a question is open. A page therefore cancels the
    /// questions when the user writes a new message instead of answering.
    #[must_use]
    pub fn cancels_all_interrupts(&self) -> bool {
        self.resume
            .iter()
            .all(|entry| entry.text("status") == "cancelled")
    }

    /// Returns the turn that the last message refers to, if that message is from the user.
    #[must_use]
    pub fn last_turn(&self) -> Option<TurnSelector> {
        self.messages
            .last()
            .filter(|last| starts_turn(last))
            .and_then(turn_name)
    }

    pub fn new_message(&self) -> Result<Option<NewUserMessage>, Refusal> {
        if !self.messages.last().is_some_and(starts_turn) {
            return Ok(None);
        }

        let mut new_message = NewUserMessage::from_messages(
            self.messages.clone(),
            AG_UI.wrap(self.options.clone()),
            parse_message,
        )?;
        new_message.request.key = Some(self.id.clone());
        Ok(Some(new_message))
    }

    /// Returns the text of the last message, if that message is from the user.
    #[must_use]
    pub fn last_user_text(&self) -> Option<String> {
        let last = self.messages.last().filter(|last| starts_turn(last))?;
        Some(parse_message(last).ok()?.text())
    }

    /// Returns whether the run answers one of the open questions of the turn that its id has
    /// created. If the run ends with a follow-up message, it may be a retry whose answers were meant
    /// for the previous turn, because turns can share question ids. An answer that fits
    /// `previous_output` therefore does not count.
    #[must_use]
    pub fn answers_own_turn(&self, open: &[TaskQuestion], previous_output: &[StreamPart]) -> bool {
        let has_follow_up =
            self.messages.len() > 1 && self.messages.last().is_some_and(starts_turn);
        // A page dismisses the previous turn's questions along with a follow-up. When it reconnects,
        // the start of the new answer may already follow that message.
        let is_dismissal = !self.resume.is_empty() && self.cancels_all_interrupts();

        let previous_questions = asked_questions(previous_output);
        let unmatched_ids = self.ignored_interrupt_ids(&[previous_output], &[]);
        let is_resent = |id: &String| {
            previous_questions.contains_key(id)
                && (is_dismissal || has_follow_up && !unmatched_ids.contains(id))
        };
        open.iter()
            .any(|question| self.answer_for(question).is_some() && !is_resent(&question.id))
    }

    /// Returns the run's answer to a question, if it has one.
    #[must_use]
    pub fn answer_for(&self, question: &TaskQuestion) -> Option<TaskAnswer> {
        let entry = self
            .resume
            .iter()
            .find(|entry| entry.text("interruptId") == question.id);
        self.answer_with_entry(question, entry)
    }

    /// Like [`Self::answer_for`], for a caller that already has the question's entry of `resume`.
    fn answer_with_entry(
        &self,
        question: &TaskQuestion,
        entry: Option<&Object>,
    ) -> Option<TaskAnswer> {
        if langgraph::interrupt_event(question).is_some()
            && let Some(value) = langgraph::resume_value(&self.options)
        {
            return Some(value_answer(question, &value));
        }

        let Some(entry) = entry else {
            return self.tool_answer_for(question);
        };

        let parsed_answer = match question.kind {
            // The task rejects a value that is not a boolean, and its question stays open.
            QuestionKind::Approval if is_malformed_approval(entry) => {
                value_answer(question, &entry.json("payload"))
            }
            QuestionKind::Approval => TaskAnswer {
                reason: entry.object("payload").string("reason"),
                ..value_answer(question, &approves(entry))
            },
            _ if entry.text("status") == "resolved" => {
                value_answer(question, &entry.json("payload"))
            }
            _ => error_answer(question, "cancelled"),
        };

        Some(TaskAnswer {
            extra: AG_UI.wrap(entry.clone()),
            ..parsed_answer
        })
    }

    /// Returns the ids of the interrupts whose answers in `resume` had no effect. `turn_outputs` has
    /// the parts of the turns to search, oldest first. `accepted_ids` are the questions that this run
    /// has just answered.
    #[must_use]
    pub fn ignored_interrupt_ids(
        &self,
        turn_outputs: &[&[StreamPart]],
        accepted_ids: &[String],
    ) -> Vec<String> {
        if self.resume.is_empty() {
            return Vec::new();
        }

        // If several turns have used the same id, the newest question counts.
        let mut questions = HashMap::new();
        for parts in turn_outputs {
            questions.extend(asked_questions(parts));
        }

        let mut seen_ids: HashSet<String> = accepted_ids.iter().cloned().collect();
        let mut ignored_ids = Vec::new();
        for entry in &self.resume {
            let id = entry.text("interruptId").into_owned();
            if !seen_ids.insert(id.clone()) {
                continue;
            }

            let is_ignored = match questions.get(&id) {
                Some(AskedQuestion {
                    question,
                    stored_answer: Some(stored_answer),
                }) => !self.repeats_answer(entry, question, stored_answer),
                // Cancelling a question that has closed without an answer loses nothing.
                _ => entry.text("status") != "cancelled",
            };
            if is_ignored {
                ignored_ids.push(id);
            }
        }

        ignored_ids
    }

    /// Returns whether an entry of `resume` says the same as the answer that the task has received.
    fn repeats_answer(
        &self,
        entry: &Object,
        question: &TaskQuestion,
        stored_answer: &StreamPart,
    ) -> bool {
        // The stored value may have been converted to the question's schema, so a resent entry is
        // recognised by its stored copy.
        let entry_copy = AG_UI.wrap(entry.clone());
        if entry_copy.as_ref().map(fingerprint) == stored_answer.get("extra").map(fingerprint) {
            return true;
        }

        let Some(answer) = self.answer_with_entry(question, Some(entry)) else {
            return false;
        };
        let first_answer = TaskAnswer {
            value: stored_answer.get("value").cloned(),
            error: stored_answer.get("error").cloned(),
            ..TaskAnswer::default()
        };
        answer.fingerprint() == first_answer.fingerprint()
    }

    #[must_use]
    pub fn tool_answer_for(&self, question: &TaskQuestion) -> Option<TaskAnswer> {
        if question.kind != QuestionKind::Tool {
            return None;
        }

        // If the model reused a call id, the client knows the call by an id with a suffix.
        let call = own_call_id(question)?;
        let prefix = format!("{call}{}", super::writer::REUSED_ID_SEPARATOR);
        let calls = self
            .last_answer()
            .flat_map(|message| message.objects("toolCalls"));
        let reused = calls
            .filter_map(|call| call.string("id"))
            .find(|id| id.starts_with(&prefix));
        let call = reused.as_deref().unwrap_or(call);

        let message = self
            .tool_results()
            .find(|message| message.text("toolCallId") == call)?;
        let parsed_answer = match message.string("error").filter(|error| !error.is_empty()) {
            Some(error) => error_answer(question, &error),
            None => value_answer(question, &message.json("content")),
        };

        Some(TaskAnswer {
            extra: AG_UI.wrap(result_extra(message)),
            ..parsed_answer
        })
    }
}

/// Returns whether a message starts a turn. A steering message (a correction sent to a running
/// task) also has the role `user`, but it is part of an answer.
fn starts_turn(message: &Object) -> bool {
    let is_steering = |(_, rest): (TaskId, &str)| {
        rest.strip_prefix('-')
            .and_then(|seq| seq.parse::<u64>().ok())
            .is_some_and(|seq| seq > 0)
    };
    message.text("role") == "user" && !split_task_id(&message.text("id")).is_some_and(is_steering)
}

/// Returns the fields of a `tool` message that a `tool_result` part cannot represent.
pub(super) fn result_extra(message: &Object) -> Object {
    let needs_original_content = message.has("error") || message.string("content").is_none();
    let content = if needs_original_content {
        message.get("content")
    } else {
        None
    };
    object! { "messageId": message.get("id"), "content": content }
        .with_defaults(message.only(&["error", "metadata"]))
}

pub(super) fn parse_message(raw_message: &Object) -> Result<ChatMessage, Refusal> {
    let mut role: String = raw_message.required("role")?;
    let id: Option<String> = raw_message.optional("id")?;
    let text_part = |kind| {
        let part = StreamPart::new(kind)
            .with_text(raw_message.get("content").map(as_text).unwrap_or_default());
        AG_UI.with_extra(
            part.with("done", &true),
            raw_message
                .only(&["name", "metadata"])
                .with("messageId", &id),
        )
    };

    let parts = match role.as_str() {
        "assistant" => {
            let calls = raw_message.list("toolCalls")?.into_iter().map(|call| {
                AG_UI.with_extra(parse_tool_call(&call), object! { "parentMessageId": id })
            });
            raw_message
                .has("content")
                .then(|| text_part(PartKind::Text))
                .into_iter()
                .chain(calls)
                .collect()
        }
        "reasoning" => {
            role = "assistant".into();
            let signed = object! { "type": "REASONING_ENCRYPTED_VALUE", "subtype": "message", "entityId": id };
            let signature = raw_message
                .get("encryptedValue")
                .map(|value| AG_UI.raw_part(&signed.with("encryptedValue", value)));
            [text_part(PartKind::Reasoning)]
                .into_iter()
                .chain(signature)
                .collect()
        }
        "tool" => {
            let result = StreamPart::new(PartKind::ToolResult)
                .with("call", &raw_message.required::<String>("toolCallId")?);
            vec![AG_UI.with_extra(
                result.with("output", &raw_message.json("content")),
                result_extra(raw_message),
            )]
        }
        "activity" => Vec::new(),
        _ => content::parse(raw_message)?,
    };

    let extra = if role == "assistant" {
        None
    } else {
        AG_UI.wrap(raw_message.without(&["id", "role", "content"]))
    };
    Ok(ChatMessage {
        id,
        role,
        parts,
        extra,
        task: None,
    })
}

#[cfg(test)]
mod tests;
