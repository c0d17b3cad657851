//! Parses a Chat Completions request. The request either starts a new task, or carries the tool
//! results that a waiting task needs.

use std::collections::HashMap;

use super::client_calls::{comparable_content, digest_of, matches_task_history, parse_call_id};
use super::text_reply::TextReply;
use super::{CONTEXT_COPY_KEY, OPENAI, REQUEST_FIELDS, is_context_copy, messages};
use crate::base::error_code::Refusal;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::conversations::request::{TurnInput, TurnRequest};
use crate::protocol_endpoints::history::{
    ChatMessage, answer_before_new_message, parse_messages, seq_of,
};
use crate::protocol_endpoints::object::{Object, invalid_field_error, object};
use crate::protocol_endpoints::questions::{questions_in, result_text, value_answer};
use crate::protocol_endpoints::target::TaskTarget;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::Task;
use crate::tasks::record::questions::{QuestionKind, TaskAnswer};

/// The key in a message's `extra` that holds a digest of the original request. It is set only if
/// the request has files. The task replaces the files with references, so its stored messages would
/// not match a later request. That request is compared with the digest instead.
const ORIGINAL_REQUEST_KEY: &str = "sent";

pub(in crate::protocol_endpoints) const INVALID_LAST_MESSAGE: &str =
    "must end with a user message, or with the tool results that a task is waiting for";

pub struct CompletionRequest {
    pub model: String,
    pub is_streamed: bool,
    pub(super) wants_usage: bool,
    pub options: Object,
    messages: Vec<ChatMessage>,
}

impl CompletionRequest {
    pub fn parse(body: &Object) -> Result<Self, Refusal> {
        let model = body.required("model")?;
        let messages = parse_messages(&body.list("messages")?, messages::parse)?;
        if messages.is_empty() {
            return Err(invalid_field_error(
                "messages",
                "must have at least one message",
            ));
        }

        if body.optional::<usize>("n")?.is_some_and(|count| count != 1) {
            return Err(invalid_field_error(
                "n",
                "must be 1, because a task produces only one answer",
            ));
        }

        Ok(Self {
            model,
            is_streamed: body.optional("stream")?.unwrap_or(false),
            wants_usage: body.object("stream_options").is_true("include_usage"),
            options: body.filter(|name| !REQUEST_FIELDS.contains(&name)),
            messages,
        })
    }

    fn last_results(&self) -> impl Iterator<Item = &StreamPart> {
        let parts = self.messages.iter().flat_map(|message| &message.parts);
        parts
            .rev()
            .take_while(|part| part.kind == PartKind::ToolResult)
    }

    /// Returns the id of the task whose tool calls the last messages answer.
    #[must_use]
    pub fn continued_task_id(&self) -> Option<TaskId> {
        Some(parse_call_id(self.last_results().next()?)?.0)
    }

    /// If the request ends with a new user message, returns the id of the task whose tool calls
    /// precede that message.
    #[must_use]
    pub fn interrupted_task_id(&self) -> Option<TaskId> {
        let mut parts =
            answer_before_new_message(&self.messages).flat_map(|message| &message.parts);
        Some(parts.find_map(parse_call_id)?.0)
    }

    /// Returns the exchange before the new message, if that message may reply to a question that
    /// was shown as text.
    #[must_use]
    pub fn text_reply(&self) -> Option<TextReply> {
        TextReply::find(&self.messages)
    }

    /// Returns whether the request differs from the task that it continues, either in its `model`
    /// or in its earlier messages. `is_trusted` is false for an end user.
    #[must_use]
    pub fn differs_from(&self, task: &Task, parts: &[StreamPart], is_trusted: bool) -> bool {
        let TurnInput {
            context, message, ..
        } = TurnInput::from_task(task);
        let mut task_messages: Vec<ChatMessage> = context
            .and_then(|context| context.parse().ok())
            .unwrap_or_default();
        let message = message.and_then(|message| message.parse::<ChatMessage>().ok());
        let extra = Object::from_json(message.as_ref().and_then(|message| message.extra.as_ref()));
        let message = message.filter(|message| !is_context_copy(message));
        task_messages.extend(message.map(|message| ChatMessage {
            role: "user".into(),
            ..message
        }));

        // Find out how many of the request's messages started the task. If a backend sent them, the
        // task stored all of them, so count the task's messages. If an end user sent them, the task
        // stored only some. In that case, count the request's messages up to the last user message.
        let initial_count = if is_trusted {
            task_messages.len()
        } else {
            self.messages
                .iter()
                .rposition(|message| message.role == "user")
                .map_or(0, |index| index + 1)
        };
        let Some((initial_messages, later_messages)) =
            self.messages.split_at_checked(initial_count)
        else {
            return true;
        };

        let has_same_start = match extra.object(ORIGINAL_REQUEST_KEY).string("digest") {
            Some(digest) => digest == digest_of(initial_messages, is_trusted),
            None => {
                comparable_content(initial_messages, is_trusted)
                    == comparable_content(&task_messages, is_trusted)
            }
        };

        !is_target_of(&self.model, task)
            || !has_same_start
            || !matches_task_history(
                later_messages,
                task.id,
                parts,
                self.answers(task.id, parts).1,
            )
    }

    /// Converts the request's tool results into answers. Also returns the sequence number of the
    /// last `wait` part that they answer. The next completion starts after that part.
    #[must_use]
    pub fn answers(&self, task_id: TaskId, parts: &[StreamPart]) -> (Vec<TaskAnswer>, u64) {
        let results: HashMap<_, _> = self
            .last_results()
            .filter_map(|result| Some((parse_call_id(result)?, result)))
            .collect();

        let questions = parts.iter().flat_map(|part| {
            questions_in(part)
                .into_iter()
                .map(|question| (question, seq_of(part)))
        });
        let mut answers = Vec::new();
        let mut last_wait_seq = 0;
        for (index, (question, wait_seq)) in questions.enumerate() {
            if question.kind == QuestionKind::Tool
                && let Some(result) = results.get(&(task_id, index))
            {
                answers.push(value_answer(&question, &result_text(result)));
                last_wait_seq = wait_seq;
            }
        }

        (answers, last_wait_seq)
    }

    /// Builds the request for a new task.
    pub fn to_turn_request(&self, is_trusted: bool) -> Result<TurnRequest, Refusal> {
        let wrong_ending = || invalid_field_error("messages", INVALID_LAST_MESSAGE);
        let (mut message, context) =
            split_message_and_context(&self.messages, is_trusted).ok_or_else(wrong_ending)?;

        if self
            .messages
            .iter()
            .flat_map(|message| &message.parts)
            .any(|part| part.kind == PartKind::File)
        {
            let original_request = object! { "digest": digest_of(&self.messages, is_trusted) };
            message.extra = Some(Json::from_value(
                &Object::from_json(message.extra.as_ref())
                    .with(ORIGINAL_REQUEST_KEY, &original_request),
            ));
        }

        Ok(message.to_turn_request(OPENAI.wrap(self.options.clone()), context))
    }
}

pub(in crate::protocol_endpoints) fn is_target_of(model: &str, task: &Task) -> bool {
    TaskTarget::parse(model).is_target_of(task)
}

/// Splits messages into a new task's message and its context. Returns `None` if an end user's
/// messages do not end with a user message. The task would then consist only of context, and an end
/// user's context is not trusted.
pub(in crate::protocol_endpoints) fn split_message_and_context(
    messages: &[ChatMessage],
    is_trusted: bool,
) -> Option<(ChatMessage, &[ChatMessage])> {
    let (last, earlier) = messages.split_last()?;
    if last.role == "user" {
        return Some((last.clone(), earlier));
    }

    if !is_trusted {
        return None;
    }

    // Every task needs a message. The last message is therefore copied, and marked as a copy.
    let text = last
        .parts
        .last()
        .map(|part| part.text.clone().unwrap_or_else(|| result_text(part)));
    let parts = vec![StreamPart::from_text(
        text.filter(|text| !text.is_empty())
            .unwrap_or_else(|| " ".into()),
    )];

    let extra = OPENAI.wrap(object! {}.with(CONTEXT_COPY_KEY, &true));
    let message = ChatMessage {
        parts,
        extra,
        ..ChatMessage::default()
    };
    Some((message, messages))
}

#[cfg(test)]
mod tests;
