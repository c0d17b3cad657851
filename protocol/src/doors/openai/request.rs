//! A request for a completion: a new task, or the results that continue one.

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

/// The field of a message's `extra` with the digest of a request that has files, since its task has
/// references for them.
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

    /// The task whose calls the last messages answer.
    #[must_use]
    pub fn continued(&self) -> Option<TaskId> {
        Some(read_call_id(self.last_results().next()?)?.0)
    }

    /// Whether the request has another model than the task, or other messages than the task has had
    /// and written.
    #[must_use]
    pub fn departs_from(&self, task: &Task, parts: &[Part], is_trusted: bool) -> bool {
        let TurnInput {
            context, message, ..
        } = TurnInput::of_task(task);
        let mut had: Vec<Message> = context
            .and_then(|context| context.parse().ok())
            .unwrap_or_default();
        let message = message.and_then(|message| message.parse::<Message>().ok());
        let extra = Object::of(message.as_ref().and_then(|message| message.extra.as_ref()));
        let message = message.filter(|message| !is_copy(message));
        had.extend(message.map(|message| Message {
            role: "user".into(),
            ..message
        }));

        let length = if is_trusted {
            had.len()
        } else {
            self.messages
                .iter()
                .rposition(|message| message.role == "user")
                .map_or(0, |place| place + 1)
        };
        let Some((first, rounds)) = self.messages.split_at_checked(length) else {
            return true;
        };

        let begins_alike = match extra.object(SENT).string("digest") {
            Some(digest) => digest == digest_of(first, is_trusted),
            None => substance(first, is_trusted) == substance(&had, is_trusted),
        };
        !is_target_of(&self.model, task)
            || !begins_alike
            || !are_unchanged(rounds, task.id, parts, self.answers(task.id, parts).1)
    }

    /// The request's results as answers, and the seq of the last wait that they answer. The reply
    /// goes on after that seq.
    #[must_use]
    pub fn answers(&self, task: TaskId, parts: &[Part]) -> (Vec<Answer>, u64) {
        let results: HashMap<_, _> = self
            .last_results()
            .filter_map(|result| Some((read_call_id(result)?, result)))
            .collect();
        let asked = parts.iter().flat_map(|part| {
            asked_in(part)
                .into_iter()
                .map(|question| (question, seq_of(part)))
        });
        let given = asked.enumerate().filter_map(|(index, (question, seq))| {
            let result = results
                .get(&(task, index))
                .filter(|_| question.kind == QuestionKind::Tool)?;
            Some((answer(&question, &result_text(result)), seq))
        });
        let (answers, seqs): (Vec<_>, Vec<_>) = given.unzip();
        (answers, seqs.last().copied().unwrap_or(0))
    }

    /// The request for a new task.
    pub fn task(&self, is_trusted: bool) -> Result<TurnRequest, Refusal> {
        let refused = || invalid("messages", ENDS_WRONGLY);
        let (mut message, context) = turn_of(&self.messages, is_trusted).ok_or_else(refused)?;
        if self
            .messages
            .iter()
            .flat_map(|message| &message.parts)
            .any(|part| part.kind == PartKind::File)
        {
            let sent = object! { "digest": digest_of(&self.messages, is_trusted) };
            message.extra = Some(Json::of(
                &Object::of(message.extra.as_ref()).with(SENT, &sent),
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

/// A new task's message and context. An end user's context is not trusted, so their messages have
/// to end with their own.
pub(in crate::doors) fn turn_of(
    messages: &[Message],
    is_trusted: bool,
) -> Option<(Message, &[Message])> {
    let (last, earlier) = messages.split_last()?;
    if last.role == "user" {
        return Some((last.clone(), earlier));
    }

    let text = last
        .parts
        .last()
        .map(|part| part.text.clone().unwrap_or_else(|| result_text(part)));
    let parts = vec![Part::of_text(
        text.filter(|text| !text.is_empty())
            .unwrap_or_else(|| " ".into()),
    )];

    let extra = OPENAI.wrap(object! {}.with(IN_CONTEXT, &true));
    is_trusted.then(|| {
        (
            Message {
                parts,
                extra,
                ..Message::default()
            },
            messages,
        )
    })
}

#[cfg(test)]
mod tests;
