//! What the relay does for every protocol: it builds one request from a history, and reads the
//! response as parts.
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
const OPERATORS_SETTINGS: &[&str] = &[
    "maxTokens",
    "maxOutputTokens",
    "maxCompletionTokens",
    "apiBase",
    "baseUrl",
    "user",
];
/// What an end user may set at a model's server by default. Unlike an agent's server, it obeys
/// every field that it knows.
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
/// The finish reasons at a limit of tokens, which another try would reach too.
const AT_LIMIT: &[&str] = &[
    "length",
    "max_tokens",
    "max_output_tokens",
    "model_length",
    "model_context_window_exceeded",
];
/// The finish reasons of content filters.
const OF_FILTERS: &[&str] = &[
    "content_filter",
    "content-filter",
    "refusal",
    "safety",
    "recitation",
    "prohibited_content",
    "sensitive",
];
/// The codes of the errors in a model's stream after which another try may succeed.
const TRANSIENT: &[&str] = &[
    "overloaded_error",
    "rate_limit_error",
    "rate_limit_exceeded",
    "server_error",
    "server_is_overloaded",
    "stream_interrupted",
    "stream_restarted",
];
/// The codes and types of the errors in a model's stream that stand for the status 400.
const INVALID_REQUEST: &[&str] = &[
    "context_length_exceeded",
    "invalid_prompt",
    "invalid_request_error",
];
/// OpenAI sends this code with the status 429, although waiting does not help.
const NO_CREDIT: &str = "insufficient_quota";
const ERROR_FIELD_BYTES_MAX: usize = 100;
/// Within the server's limits for a question's id and for a chunk's content.
const QUESTION_ID_CHARS_MAX: usize = 120;
const JOINED_BYTES_MAX: usize = 32 * 1024;

/// A claimed task.
pub struct Claimed {
    /// The turns before the task, oldest first.
    pub earlier: Vec<Turn>,
    /// The task's own turn, with the parts that earlier attempts have finished.
    pub turn: Turn,
    /// The id of the conversation, or else of the task. A name would not do: two users may choose
    /// the same.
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
        let mut used: HashSet<String> = self
            .turn
            .parts
            .iter()
            .flat_map(asked_in)
            .map(|question| question.id)
            .collect();
        used.insert(String::new());

        for question in &mut questions {
            let wanted: String = question.id.chars().take(QUESTION_ID_CHARS_MAX).collect();
            let mut candidates = [wanted.clone()]
                .into_iter()
                .chain((2..).map(|number| format!("{wanted}-{number}")));
            question.id = candidates
                .find(|id| used.insert(id.clone()))
                .unwrap_or_default();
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
    /// The server's HTTP status as `provider_status`, and the `code` and `param` of its error.
    pub details: Object,
}

impl Failure {
    /// A failure that ends the task.
    pub fn lasting(kind: &str, message: impl Into<String>) -> Self {
        Self {
            kind: kind.into(),
            message: message.into(),
            retry: false,
            retry_in_ms: None,
            details: Object::default(),
        }
    }

    /// A failure that ends only the attempt.
    pub fn transient(message: impl Into<String>) -> Self {
        Self {
            retry: true,
            ..Self::lasting("server_unavailable", message)
        }
    }

    /// The server has ended its response in good form, but says that the answer is not whole.
    pub(super) fn cut_short(finish_reason: &str) -> Self {
        Self::transient(format!(
            "the server ended its answer early, with the finish reason \"{finish_reason}\""
        ))
    }

    #[must_use]
    pub fn malformed(why: &str) -> Self {
        Self::lasting(
            "malformed_response",
            format!(
                "the server's response does not follow the protocol selected with `--protocol`: {why}"
            ),
        )
    }

    /// The failure for an error that a server reports: a string, or an object with a `message`.
    pub(super) fn reported(error: &Json) -> Self {
        Self::lasting(
            "server_error",
            Object::of(Some(error))
                .string("message")
                .unwrap_or_else(|| as_text(error)),
        )
    }

    /// The failure for an error in a model's stream. Gateways put the provider's HTTP status into
    /// its `code`.
    pub(super) fn of_model(error: &Object, message: String) -> Self {
        let kind = error.kind().into_owned();
        let code = error.get("code").map_or_else(|| kind.clone(), as_text);
        let is_invalid =
            INVALID_REQUEST.contains(&code.as_str()) || INVALID_REQUEST.contains(&kind.as_str());
        let status = code.parse::<u16>().ok().or(is_invalid.then_some(400));
        let failure = if TRANSIENT.contains(&code.as_str()) || status.is_some_and(is_transient) {
            Self::transient(message)
        } else {
            Self::lasting("server_error", message)
        };
        failure.with_details(status, error)
    }

    fn with_details(self, status: Option<u16>, error: &Object) -> Self {
        let field = |name: &str| {
            error
                .string(name)
                .filter(|text| text.len() <= ERROR_FIELD_BYTES_MAX)
        };
        Self {
            details: object! { "provider_status": status, "code": field("code"), "param": field("param") },
            ..self
        }
    }

    pub(super) fn no_finish_reason() -> Self {
        Self::transient(
            "the model's stream ended without a finish reason, so its answer may be incomplete",
        )
    }

    pub(super) fn cut_call() -> Self {
        Self::transient("the arguments of the model's tool call are incomplete JSON")
    }

    /// The fields of `task.fail`.
    #[must_use]
    pub fn fields(&self) -> Object {
        let error = object! { "type": self.kind, "message": self.message, "details": self.details.clone().unless_empty() };
        object! { "error": error, "retry": self.retry, "retry_in_ms": self.retry_in_ms }
    }

    /// The failure for an HTTP status other than 2xx. `error` is that field of the body, and
    /// `should_retry` is the header `x-should-retry`, which OpenAI's and Anthropic's clients obey.
    #[must_use]
    pub fn of_status(
        status: u16,
        explanation: &str,
        error: &Object,
        should_retry: Option<bool>,
    ) -> Self {
        let message = format!("the server returned HTTP {status} {explanation}");
        let may_succeed =
            is_transient(status) && error.text("code") != NO_CREDIT && error.kind() != NO_CREDIT;
        let failure = if should_retry.unwrap_or(may_succeed) {
            Self::transient(message.trim_end())
        } else {
            Self::lasting("server_refused", message.trim_end())
        };
        failure.with_details(Some(status), error)
    }
}

const fn is_transient(status: u16) -> bool {
    matches!(status, 408 | 429 | 500..=599)
}

/// Reads one protocol's events as parts.
pub trait Decoder: Send {
    /// Whether the request asks for events.
    fn is_streamed(&self) -> bool {
        true
    }

    /// Returns the outcome if this event is the last.
    fn event(&mut self, event: &Object, parts: &mut Vec<Part>) -> Result<Option<Outcome>, Refusal>;

    /// The response has ended, with `data: [DONE]` or without. Returns `None` if the response was
    /// cut short.
    fn end(&mut self, is_done: bool, parts: &mut Vec<Part>) -> Option<Outcome>;

    /// Returns the usage that is not in a part yet. A provider also bills a response that fails.
    fn take_usage(&mut self) -> Option<Part> {
        None
    }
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

/// Why a model stopped before its answer was complete, in a way that a retry would repeat.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EarlyEnd {
    TokenLimit,
    ContentFilter,
}

impl EarlyEnd {
    pub fn of_reason(finish_reason: &str) -> Option<Self> {
        if is_among(finish_reason, AT_LIMIT) {
            Some(Self::TokenLimit)
        } else {
            is_among(finish_reason, OF_FILTERS).then_some(Self::ContentFilter)
        }
    }

    /// Reads the finish reason in a task's own output, in either protocol that has one. A reason
    /// does not count if the answer continued after it.
    pub fn of_parts(parts: &[Part]) -> Option<Self> {
        let after_last_text = parts.iter().rev().take_while(|part| !part.is_answer_text());
        after_last_text
            .filter(|part| part.kind == PartKind::Raw && part.is_own())
            .find_map(|part| {
                let event = Object::of(part.get("event"));
                let reason = event
                    .string("finish_reason")
                    .or_else(|| event.string("finishReason"))?;
                Self::of_reason(&reason)
            })
    }

    /// The `finish_reason` of chat completions.
    pub const fn finish_reason(self) -> &'static str {
        match self {
            Self::TokenLimit => "length",
            Self::ContentFilter => "content_filter",
        }
    }
}

/// Gemini adds its own word to a finish reason, as in
/// `function_call_filter: MALFORMED_FUNCTION_CALL`.
pub(super) fn is_among(finish_reason: &str, known: &[&str]) -> bool {
    finish_reason.split(':').any(|word| {
        known
            .iter()
            .any(|name| word.trim().eq_ignore_ascii_case(name))
    })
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
        let is_plain = Part::new(PartKind::Text).is_continued_by(part)
            && part.text().len() <= JOINED_BYTES_MAX;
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
