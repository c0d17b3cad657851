//! What the relay does for every protocol: it builds one request from a history, and reads the response as parts.
//!
//! # Layout
//! * `messages`: a request's history; `files`: the files in it
//! * [`response`]: the events of a response

pub(super) mod files;
pub(super) mod messages;
pub mod response;

use std::collections::HashSet;

use super::extra::{Protocol, except};
use super::history::Turn;
use super::object::{Object, as_text, object};
use super::openai::OPENAI;
use super::questions::asked_in;
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::{Question, QuestionKind};

/// Options that servers are known to put in front of a model as instructions or history.
const INSTRUCTIONS: &[&str] = &[
    "system",
    "systemPrompt",
    "systemMessage",
    "instructions",
    "prompt",
    "chatTemplate",
    "chatTemplateKwargs",
    "messages",
    "history",
];
/// Options that say what a model's answer may cost, where the model is, and who pays.
const OPERATORS_SETTINGS: &[&str] =
    &["maxTokens", "maxOutputTokens", "maxCompletionTokens", "apiBase", "baseUrl", "user"];
/// What an end user may set at a model's server by default. Unlike an agent's server, it obeys every field that it knows.
const OPEN_SETTINGS: &[&str] = &[
    "tools",
    "tool_choice",
    "parallel_tool_calls",
    "response_format",
    "temperature",
    "top_p",
    "stop",
    "seed",
    "presence_penalty",
    "frequency_penalty",
];
/// Stands for the refusal of a provider that only names its filter.
pub(super) const FILTERED: &str = "[A content filter has stopped this answer]";
/// Within the server's limits for a question's id and for a chunk's content.
const QUESTION_ID_CHARS_MAX: usize = 120;
const JOINED_BYTES_MAX: usize = 32 * 1024;

/// A claimed task.
pub struct Claimed {
    /// The turns before the task, oldest first.
    pub earlier: Vec<Turn>,
    /// The task's own turn, with the parts that earlier attempts have finished.
    pub turn: Turn,
    /// The id of the conversation, or else of the task. A name would not do: two users may choose the same.
    pub thread: String,
    pub attempt: u64,
    /// Whether the task's input comes from an end user, who may not instruct the model.
    pub is_of_end_user: bool,
    /// The only options of an end user that reach the server, if the operator has named them.
    pub end_user_fields: Option<Vec<String>>,
}

impl Claimed {
    /// Whether the operator's list keeps an option from the server.
    pub(super) fn forbids(&self, option: &str) -> bool {
        let lacks = |fields: &Vec<String>| fields.iter().all(|field| field != option);
        self.is_of_end_user && self.end_user_fields.as_ref().is_some_and(lacks)
    }

    /// The client's own fields for the request, without the fields that the relay sets.
    pub(super) fn options(&self, protocol: Protocol, reserved: &[&str]) -> Object {
        let options = except(&protocol.fields_in(self.turn.options.as_ref()), reserved);
        if !self.is_of_end_user || self.end_user_fields.is_some() {
            options.filter(|name| !self.forbids(name))
        } else if protocol == OPENAI {
            options.only(OPEN_SETTINGS)
        } else {
            except(&except(&options, INSTRUCTIONS), OPERATORS_SETTINGS)
        }
    }

    /// Makes the ids of new questions unique within the task, since servers reuse ids.
    #[must_use]
    pub fn with_unique_ids(&self, mut questions: Vec<Question>) -> Vec<Question> {
        let mut used: HashSet<String> =
            self.turn.parts.iter().flat_map(asked_in).map(|question| question.id).collect();
        used.insert(String::new());
        for question in &mut questions {
            let wanted: String = question.id.chars().take(QUESTION_ID_CHARS_MAX).collect();
            let mut candidates =
                [wanted.clone()].into_iter().chain((2..).map(|number| format!("{wanted}-{number}")));
            question.id = candidates.find(|id| used.insert(id.clone())).unwrap_or_default();
        }
        questions
    }
}

/// What a response means for its task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Completed(Option<Json>),
    Asking(Vec<Question>),
    /// The response has ended on the results of tools. Another request would let the model go on.
    AfterTools,
    /// An A2A task cannot be followed, and has to be fetched.
    NotStreamed,
    Failed(Failure),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub kind: String,
    pub message: String,
    pub retry: bool,
    pub retry_in_ms: Option<u64>,
}

impl Failure {
    /// A failure that ends the task.
    pub fn lasting(kind: &str, message: impl Into<String>) -> Self {
        Self { kind: kind.into(), message: message.into(), retry: false, retry_in_ms: None }
    }

    /// A failure that ends only the attempt.
    pub fn transient(message: impl Into<String>) -> Self {
        Self { retry: true, ..Self::lasting("server_unavailable", message) }
    }

    /// The server has ended its response in good form, but says that the answer is not whole.
    pub(super) fn cut_short(finish_reason: &str) -> Self {
        Self::transient(format!("the server cut its answer short, for the reason \"{finish_reason}\""))
    }

    #[must_use]
    pub fn malformed(why: &str) -> Self {
        Self::lasting(
            "malformed_response",
            format!("the server's response does not follow the protocol that --protocol names: {why}"),
        )
    }

    /// The failure for an error that a server reports: a string, or an object with a `message`.
    pub(super) fn reported(error: &Json) -> Self {
        Self::lasting(
            "server_error",
            Object::of(Some(error)).string("message").unwrap_or_else(|| as_text(error)),
        )
    }

    pub(super) fn cut_call() -> Self {
        Self::transient("the arguments of the model's call are not whole JSON")
    }

    /// The fields of `task.fail`.
    #[must_use]
    pub fn fields(&self) -> Object {
        let error = object! { "type": self.kind, "message": self.message };
        object! { "error": error, "retry": self.retry, "retry_in_ms": self.retry_in_ms }
    }

    /// The failure for an HTTP status other than 2xx.
    #[must_use]
    pub fn of_status(status: u16, explanation: &str) -> Self {
        let message = format!("the server answered HTTP {status} {explanation}");
        match status {
            408 | 429 | 500.. => Self::transient(message.trim_end()),
            _ => Self::lasting("server_refused", message.trim_end()),
        }
    }
}

/// Reads one protocol's events as parts.
pub trait Decoder: Send {
    /// Whether the request asks for events.
    fn is_streamed(&self) -> bool {
        true
    }

    /// Returns the outcome if this event is the last.
    fn event(&mut self, event: &Object, parts: &mut Vec<Part>) -> Result<Option<Outcome>, Refusal>;

    /// The response has ended, with `data: [DONE]` or without. Returns `None` if the response was cut short.
    fn end(&mut self, is_done: bool, parts: &mut Vec<Part>) -> Option<Outcome>;
}

/// The body of a request, and the decoder for its response.
pub type Exchange = (Object, Box<dyn Decoder>);

pub(super) fn tool_question(call: &str) -> Question {
    Question {
        kind: QuestionKind::Tool,
        call: Some(call.to_owned()),
        ..Question::input(call.to_owned(), None)
    }
}

/// Whether a server has ended its answer at the limit of tokens, in either protocol that can say so.
pub(super) fn ends_at_token_limit(parts: &[Part]) -> bool {
    let raw = parts.iter().filter(|part| part.kind == PartKind::Raw);
    raw.map(|part| Object::of(part.get("event")))
        .any(|event| event.text("finish_reason") == "length" || event.text("finishReason") == "length")
}

/// Joins the deltas of each part, and returns the fields of the chunks.
#[must_use]
pub fn chunks(parts: impl IntoIterator<Item = Part>) -> Vec<Object> {
    let mut joined: Vec<Part> = Vec::new();
    for part in parts {
        match joined.last_mut() {
            Some(last) if last.is_continued_by(&part) && last.text().len() < JOINED_BYTES_MAX => {
                last.extend(part)
            }
            _ => joined.push(part),
        }
    }
    let chunk = |part: &Part| {
        let is_plain =
            Part::new(PartKind::Text).is_continued_by(part) && part.text().len() <= JOINED_BYTES_MAX;
        if is_plain {
            object! { "content": part.text() }
        } else {
            object! { "part": part }
        }
    };
    joined.iter().map(chunk).collect()
}

#[cfg(test)]
mod tests;
