//! Parses a Chat Completions request. The request either starts a new task, or carries the tool
//! results that a waiting task needs.

use std::collections::HashMap;

use super::rounds::{are_unchanged, digest_of, read_call_id, substance};
use super::{IN_CONTEXT, OPENAI, REQUEST_FIELDS, is_copy, messages};
use crate::base::error_code::Refusal;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::conversations::request::{TurnInput, TurnRequest};
use crate::doors::history::{Message, read_all, seq_of};
use crate::doors::object::{Object, invalid, object};
use crate::doors::questions::{answer, asked_in, result_text};
use crate::doors::target::Target;
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::Task;
use crate::tasks::record::questions::{Answer, QuestionKind};

/// The key in a message's `extra` that holds a digest of the original request. It is set for
/// requests with files, because the task stores references instead of the files, and so cannot be
/// compared with a later request.
const SENT: &str = "sent";

pub(in crate::doors) const ENDS_WRONGLY: &str =
    "must end with a user message, or with the tool results that a task is waiting for";

pub struct Request {
    pub model: String,
    pub is_streamed: bool,
    pub(super) wants_usage: bool,
    pub options: Object,
    messages: Vec<Message>,
}

impl Request {
    pub fn read(body: &Object) -> Result<Self, Refusal> {
        let model = body.required("model")?;
        let messages = read_all(&body.list("messages")?, messages::read)?;
        if messages.is_empty() {
            return Err(invalid("messages", "must have at least one message"));
        }

        if body.optional::<usize>("n")?.is_some_and(|count| count != 1) {
            return Err(invalid(
                "n",
                "must be 1, because a task produces only one answer",
            ));
        }

        Ok(Self {
            model,
            is_streamed: body.optional("stream")?.unwrap_or(false),
            wants_usage: body.object("stream_options").is("include_usage"),
            options: body.filter(|name| !REQUEST_FIELDS.contains(&name)),
            messages,
        })
    }

    fn last_results(&self) -> impl Iterator<Item = &Part> {
        let parts = self.messages.iter().flat_map(|message| &message.parts);
        parts
            .rev()
            .take_while(|part| part.kind == PartKind::ToolResult)
    }

    /// Returns the id of the task whose tool calls the last messages answer.
    #[must_use]
    pub fn continued(&self) -> Option<TaskId> {
        Some(read_call_id(self.last_results().next()?)?.0)
    }

    /// Returns whether the request differs from the task that it continues, either in its `model`
    /// or in its earlier messages. `is_trusted` is false for an end user.
    #[must_use]
    pub fn departs_from(&self, task: &Task, parts: &[Part], is_trusted: bool) -> bool {
        let TurnInput {
            context, message, ..
        } = TurnInput::of_task(task);
        let mut task_messages: Vec<Message> = context
            .and_then(|context| context.parse().ok())
            .unwrap_or_default();
        let message = message.and_then(|message| message.parse::<Message>().ok());
        let extra = Object::of(message.as_ref().and_then(|message| message.extra.as_ref()));
        let message = message.filter(|message| !is_copy(message));
        task_messages.extend(message.map(|message| Message {
            role: "user".into(),
            ..message
        }));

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

        let has_same_start = match extra.object(SENT).string("digest") {
            Some(digest) => digest == digest_of(initial_messages, is_trusted),
            None => {
                substance(initial_messages, is_trusted) == substance(&task_messages, is_trusted)
            }
        };

        !is_target_of(&self.model, task)
            || !has_same_start
            || !are_unchanged(
                later_messages,
                task.id,
                parts,
                self.answers(task.id, parts).1,
            )
    }

    /// Converts the request's tool results into answers. Also returns the sequence number of the
    /// last `wait` part that they answer, after which the next completion starts.
    #[must_use]
    pub fn answers(&self, task_id: TaskId, parts: &[Part]) -> (Vec<Answer>, u64) {
        let results: HashMap<_, _> = self
            .last_results()
            .filter_map(|result| Some((read_call_id(result)?, result)))
            .collect();

        let questions = parts.iter().flat_map(|part| {
            asked_in(part)
                .into_iter()
                .map(|question| (question, seq_of(part)))
        });
        let mut answers = Vec::new();
        let mut last_wait_seq = 0;
        for (index, (question, wait_seq)) in questions.enumerate() {
            if question.kind == QuestionKind::Tool
                && let Some(result) = results.get(&(task_id, index))
            {
                answers.push(answer(&question, &result_text(result)));
                last_wait_seq = wait_seq;
            }
        }

        (answers, last_wait_seq)
    }

    /// Builds the request for a new task.
    pub fn task(&self, is_trusted: bool) -> Result<TurnRequest, Refusal> {
        let wrong_ending = || invalid("messages", ENDS_WRONGLY);
        let (mut message, context) =
            turn_of(&self.messages, is_trusted).ok_or_else(wrong_ending)?;

        if self
            .messages
            .iter()
            .flat_map(|message| &message.parts)
            .any(|part| part.kind == PartKind::File)
        {
            let original_request = object! { "digest": digest_of(&self.messages, is_trusted) };
            message.extra = Some(Json::of(
                &Object::of(message.extra.as_ref()).with(SENT, &original_request),
            ));
        }

        Ok(message.turn(OPENAI.wrap(self.options.clone()), context))
    }
}

pub(in crate::doors) fn is_target_of(model: &str, task: &Task) -> bool {
    match Target::of(model) {
        Target::Capability(capability) => capability == task.capability,
        Target::Agent(agent) => agent == task.provider,
    }
}

/// Splits messages into a new task's message and its context. Returns `None` if an end user's
/// messages do not end with a user message, because an end user's context is not trusted.
pub(in crate::doors) fn turn_of(
    messages: &[Message],
    is_trusted: bool,
) -> Option<(Message, &[Message])> {
    let (last, earlier) = messages.split_last()?;
    if last.role == "user" {
        return Some((last.clone(), earlier));
    }

    if !is_trusted {
        return None;
    }

    // A task needs a message, so it gets a marked copy of the last one.
    let text = last
        .parts
        .last()
        .map(|part| part.text.clone().unwrap_or_else(|| result_text(part)));
    let parts = vec![Part::of_text(
        text.filter(|text| !text.is_empty())
            .unwrap_or_else(|| " ".into()),
    )];

    let extra = OPENAI.wrap(object! {}.with(IN_CONTEXT, &true));
    let message = Message {
        parts,
        extra,
        ..Message::default()
    };
    Some((message, messages))
}

#[cfg(test)]
mod tests;
