//! The protocol-independent logic of the relay (`muster connect`).
//!
//! The relay forwards each task to an existing server, such as a model server. It builds one
//! request from the conversation's history, and converts the response into the parts of the task's
//! output.
//!
//! *Options* are the fields of a client's request that Muster does not interpret itself.
//!
//! # Layout
//! * `messages` prepares the history for a request, and `files` prepares the files in that history.
//! * [`response`] splits a response into events.
//! * [`running_tools`] tracks the tools that an agent server may be running.
//! * [`warnings`] reports what a request or a response has lost on the way.
//! * [`written_parts`] takes back text that a server has replaced.

pub(super) mod files;
pub(super) mod messages;
pub mod response;
pub mod running_tools;
pub mod warnings;
pub mod written_parts;

use std::collections::HashSet;

use super::extra::{ProtocolName, without_reserved_fields};
use super::history::Turn;
use super::object::{Object, as_text, object};
use super::openai::{OPENAI, rejects_request};
use super::questions::questions_in;
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{QuestionKind, TaskQuestion};
use crate::tasks::record::{TaskOutcome, TaskStatus, error_type};

/// The code of the warning, and the type of the error, for an answer that was cut off.
const ANSWER_TRUNCATED: &str = "answer_truncated";
/// The options that servers are known to pass to a model as instructions or history.
const INSTRUCTION_OPTIONS: &[&str] = &[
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
/// By default, an end user may not set these options, because they determine the maximum cost of an
/// answer, the model's address and who is billed.
const OPERATOR_ONLY_OPTIONS: &[&str] = &[
    "maxTokens",
    "maxOutputTokens",
    "maxCompletionTokens",
    "apiBase",
    "baseUrl",
    "user",
];
/// By default, these are the only options that an end user may send to a model server. The others
/// are blocked, because a model server applies every option that it receives.
const END_USER_MODEL_OPTIONS: &[&str] = &[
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
/// The text to show when a provider reports that its content filter stopped an answer, but sends no
/// message.
pub(super) const CONTENT_FILTER_TEXT: &str = "[A content filter has stopped this answer]";
/// The finish reasons that mean that a token limit was reached. A retry would reach the limit too.
const TOKEN_LIMIT_REASONS: &[&str] = &[
    "length",
    "max_tokens",
    "max_output_tokens",
    "model_length",
    "model_context_window_exceeded",
];
/// The finish reasons that mean that a content filter stopped the answer.
const CONTENT_FILTER_REASONS: &[&str] = &[
    "content_filter",
    "content-filter",
    "refusal",
    "safety",
    "recitation",
    "prohibited_content",
    "sensitive",
];
/// The error codes in a model's stream after which a retry may succeed.
const TRANSIENT_ERROR_CODES: &[&str] = &[
    "overloaded_error",
    "rate_limit_error",
    "rate_limit_exceeded",
    "server_error",
    "server_is_overloaded",
    "stream_interrupted",
    "stream_restarted",
];
/// An agent server passes its model's error on as free text. These phrases mark an overload or a
/// rate limit in that text, or in its code.
const OVERLOAD_PHRASES: &[&str] = &[
    "overloaded",
    "rate limit",
    "rate_limit",
    "too many requests",
];
/// The error codes and types in a model's stream that are equivalent to HTTP status 400.
const INVALID_REQUEST_CODES: &[&str] = &[
    "context_length_exceeded",
    "invalid_prompt",
    "invalid_request_error",
];
/// The error code for an account that has no credit left. OpenAI sends it with the status 429, but
/// a retry cannot succeed.
const NO_CREDIT: &str = "insufficient_quota";
const ERROR_FIELD_BYTES_MAX: usize = 100;
/// These two limits keep the relay's question ids and text chunks below the sizes that a Muster
/// server would reject.
const QUESTION_ID_CHARS_MAX: usize = 120;
const MERGED_TEXT_BYTES_MAX: usize = 32 * 1024;

/// A task that the relay has claimed, with the history of its conversation.
pub struct RelayedTask {
    /// The turns of the conversation before this task, oldest first.
    pub earlier_turns: Vec<Turn>,
    /// The task's own turn, with the parts that earlier attempts have finished.
    pub turn: Turn,
    /// The id of the conversation, or of the task if it is not in a conversation. The
    /// conversation's name is not suitable, because two users can choose the same name.
    pub thread_id: String,
    pub attempt: u64,
    /// Whether the task's input comes from an end user, who may not instruct the model.
    pub is_from_end_user: bool,
    /// The options that an end user may send to the server, if the operator has configured such a
    /// list.
    pub allowed_end_user_options: Option<Vec<String>>,
}

impl RelayedTask {
    /// Returns whether this option is blocked, because the task comes from an end user and the
    /// operator's allowlist omits the option.
    pub(super) fn forbids_option(&self, option: &str) -> bool {
        let omits_option = |fields: &Vec<String>| fields.iter().all(|field| field != option);
        self.is_from_end_user
            && self
                .allowed_end_user_options
                .as_ref()
                .is_some_and(omits_option)
    }

    /// Returns the client's options that may be passed to the server. `reserved` lists the fields
    /// that the relay sets itself.
    pub(super) fn allowed_options(&self, protocol: ProtocolName, reserved: &[&str]) -> Object {
        let options =
            without_reserved_fields(&protocol.fields_in(self.turn.options.as_ref()), reserved);
        if !self.is_from_end_user || self.allowed_end_user_options.is_some() {
            options.filter(|name| !self.forbids_option(name))
        } else if protocol == OPENAI {
            options.only(END_USER_MODEL_OPTIONS)
        } else {
            without_reserved_fields(
                &without_reserved_fields(&options, INSTRUCTION_OPTIONS),
                OPERATOR_ONLY_OPTIONS,
            )
        }
    }

    /// Makes the ids of new questions unique within the task, since servers reuse ids.
    #[must_use]
    pub fn with_unique_ids(&self, mut questions: Vec<TaskQuestion>) -> Vec<TaskQuestion> {
        let mut used_ids: HashSet<String> = self
            .turn
            .parts
            .iter()
            .flat_map(questions_in)
            .map(|question| question.id)
            .collect();
        used_ids.insert(String::new());

        for question in &mut questions {
            let base_id: String = question.id.chars().take(QUESTION_ID_CHARS_MAX).collect();
            let mut candidates = [base_id.clone()]
                .into_iter()
                .chain((2..).map(|number| format!("{base_id}-{number}")));
            question.id = candidates
                .find(|id| used_ids.insert(id.clone()))
                .unwrap_or_default();
        }

        questions
    }
}

/// What should happen to the task after the server's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RelayOutcome {
    Completed(Option<Json>),
    /// The task has to wait for the answers to these questions.
    NeedsAnswers(Vec<TaskQuestion>),
    /// The response ended with tool results. Another request would let the model continue.
    EndedWithToolResults {
        /// Whether the finish reason says that the model was still calling tools.
        is_unfinished: bool,
    },
    /// The A2A server cannot stream its task, so the relay has to poll for it.
    NeedsPolling,
    Failed(RelayFailure),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayFailure {
    pub kind: String,
    pub message: String,
    pub retry: bool,
    pub retry_in_ms: Option<u64>,
    /// The server's HTTP status as `provider_status`, and the `code` and `param` fields of its
    /// error.
    pub details: Object,
}

impl RelayFailure {
    /// Creates a failure that ends the task without a retry.
    pub fn permanent(kind: &str, message: impl Into<String>) -> Self {
        Self {
            kind: kind.into(),
            message: message.into(),
            retry: false,
            retry_in_ms: None,
            details: Object::default(),
        }
    }

    /// Creates a failure that ends only this attempt, so that the task can run again.
    pub fn transient(message: impl Into<String>) -> Self {
        Self {
            retry: true,
            ..Self::permanent("server_unavailable", message)
        }
    }

    /// Creates the failure for a response that was received in full, but whose finish reason says
    /// that the server aborted the answer.
    pub(super) fn ended_early(finish_reason: &str) -> Self {
        Self::transient(format!(
            "the server ended its answer early, with the finish reason \"{finish_reason}\""
        ))
    }

    #[must_use]
    pub fn malformed(reason: &str) -> Self {
        Self::permanent(
            "malformed_response",
            format!(
                "the server's response does not follow the protocol selected with `--protocol`: {reason}"
            ),
        )
    }

    /// Creates the failure for an error that a server reports as a string, or as an object with a
    /// `message`.
    pub(super) fn from_server_error(error: &Json) -> Self {
        Self::permanent(
            "server_error",
            Object::from_json(Some(error))
                .string("message")
                .unwrap_or_else(|| as_text(error)),
        )
    }

    /// Allows a retry if an agent server's error event reports an overload or a rate limit.
    pub(super) fn retried_if_overloaded(self) -> Self {
        let text = format!("{} {}", self.kind, self.message).to_lowercase();
        let is_overload = matches!(self.kind.as_str(), "429" | "503" | "529")
            || OVERLOAD_PHRASES.iter().any(|phrase| text.contains(phrase));
        Self {
            retry: is_overload && !text.contains(NO_CREDIT),
            ..self
        }
    }

    /// Creates the failure for an error in a model's stream. Gateways put the provider's HTTP
    /// status into the error's `code`.
    pub(super) fn from_model_error(error: &Object, message: String) -> Self {
        let kind = error.kind().into_owned();
        let code = error.get("code").map_or_else(|| kind.clone(), as_text);
        let is_invalid = INVALID_REQUEST_CODES.contains(&code.as_str())
            || INVALID_REQUEST_CODES.contains(&kind.as_str());
        let status = code.parse::<u16>().ok().or(is_invalid.then_some(400));

        let failure =
            if TRANSIENT_ERROR_CODES.contains(&code.as_str()) || status.is_some_and(is_transient) {
                Self::transient(message)
            } else {
                Self::permanent("server_error", message)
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

    pub(super) fn incomplete_tool_call() -> Self {
        Self::transient("the arguments of the model's tool call are incomplete JSON")
    }

    /// Returns the fields for the `task.fail` request.
    ///
    /// The server's error text can quote its address or the relay's key. A `traceback` field makes
    /// Muster keep that text from a client of another owner. Only a rejection of the client's own
    /// request is meant for that client.
    #[must_use]
    pub fn fields(&self) -> Object {
        let details = if rejects_request(&self.details) {
            self.details.clone()
        } else {
            self.details.clone().with_nullable("traceback", None)
        };
        let error = object! { "type": self.kind, "message": self.message, "details": details };
        object! { "error": error, "retry": self.retry, "retry_in_ms": self.retry_in_ms }
    }

    /// Creates the failure for an HTTP status other than 2xx.
    ///
    /// `error` is the `error` field of the response body. `should_retry` is the value of the header
    /// `x-should-retry`, which OpenAI's and Anthropic's clients obey.
    #[must_use]
    pub fn from_http_status(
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
            Self::permanent("server_refused", message.trim_end())
        };
        failure.with_details(Some(status), error)
    }
}

const fn is_transient(status: u16) -> bool {
    matches!(status, 408 | 429 | 500..=599)
}

/// Converts the events of one protocol into the parts of a task's output.
pub trait ResponseDecoder: Send {
    /// Returns whether the request asks for a stream of events.
    fn is_streamed(&self) -> bool {
        true
    }

    /// Decodes one event into `parts`. Returns the outcome if the event ends the response.
    fn decode_event(
        &mut self,
        event: &Object,
        parts: &mut Vec<StreamPart>,
    ) -> Result<Option<RelayOutcome>, Refusal>;

    /// Handles the end of the response. `is_done` says whether it ended with `data: [DONE]`.
    /// Returns `None` if the response is incomplete.
    fn end(&mut self, is_done: bool, parts: &mut Vec<StreamPart>) -> Option<RelayOutcome>;

    /// Returns the token usage that has not been written to a part yet. This is needed because
    /// providers also bill for responses that fail.
    fn take_usage(&mut self) -> Option<StreamPart> {
        None
    }
}

/// The body of a request, and the decoder for its response.
pub type RelayRequest = (Object, Box<dyn ResponseDecoder>);

/// Builds the question that asks the client to run a tool call.
pub(super) fn tool_question(call_id: &str) -> TaskQuestion {
    TaskQuestion {
        kind: QuestionKind::Tool,
        call: Some(call_id.to_owned()),
        ..TaskQuestion::input(call_id.to_owned(), None)
    }
}

/// The reason why a model stopped before its answer was complete. A retry would stop for the same
/// reason.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EarlyEnd {
    TokenLimit,
    ContentFilter,
}

impl EarlyEnd {
    pub fn from_finish_reason(finish_reason: &str) -> Option<Self> {
        if matches_finish_reason(finish_reason, TOKEN_LIMIT_REASONS) {
            Some(Self::TokenLimit)
        } else {
            matches_finish_reason(finish_reason, CONTENT_FILTER_REASONS)
                .then_some(Self::ContentFilter)
        }
    }

    /// Finds the finish reason in a task's own output, in the format of OpenAI or the AI SDK. A
    /// reason is ignored if more text follows it.
    pub fn find_in_parts(parts: &[StreamPart]) -> Option<Self> {
        let after_last_text = parts.iter().rev().take_while(|part| !part.is_answer_text());
        after_last_text
            .filter(|part| part.kind == PartKind::Raw && part.is_own())
            .find_map(|part| {
                let event = Object::from_json(part.get("event"));
                let reason = event
                    .string("finish_reason")
                    .or_else(|| event.string("finishReason"))?;
                Self::from_finish_reason(&reason)
            })
    }

    /// Returns the equivalent `finish_reason` of OpenAI's chat completions.
    pub const fn finish_reason(self) -> &'static str {
        match self {
            Self::TokenLimit => "length",
            Self::ContentFilter => "content_filter",
        }
    }
}

/// Returns whether OpenAI's endpoints send an ended task's text as an answer, instead of an error.
/// They do so for a task that has failed at a token limit, because their finish reason reports that.
pub(super) fn has_answer(parts: &[StreamPart], ending: &TaskOutcome) -> bool {
    match ending.status {
        TaskStatus::Completed => true,
        _ => {
            error_type(&ending.document).as_deref() == Some(ANSWER_TRUNCATED)
                && EarlyEnd::find_in_parts(parts).is_some()
        }
    }
}

/// Returns whether a finish reason is in the list `known`. Each colon-separated word is checked,
/// because Gemini sends reasons such as `function_call_filter: MALFORMED_FUNCTION_CALL`.
pub(super) fn matches_finish_reason(finish_reason: &str, known: &[&str]) -> bool {
    finish_reason.split(':').any(|word| {
        known
            .iter()
            .any(|name| word.trim().eq_ignore_ascii_case(name))
    })
}

/// Merges consecutive deltas of the same part, and returns the stream chunks to send to Muster.
#[must_use]
pub fn merge_into_chunks(parts: impl IntoIterator<Item = StreamPart>) -> Vec<Object> {
    let mut merged: Vec<StreamPart> = Vec::new();
    for part in parts {
        match merged.last_mut() {
            Some(last)
                if last.is_continued_by(&part) && last.text().len() < MERGED_TEXT_BYTES_MAX =>
            {
                last.extend(part)
            }
            _ => merged.push(part),
        }
    }

    let chunk = |part: &StreamPart| {
        let is_plain = StreamPart::new(PartKind::Text).is_continued_by(part)
            && part.text().len() <= MERGED_TEXT_BYTES_MAX;
        if is_plain {
            object! { "content": part.text() }
        } else {
            object! { "part": part }
        }
    };
    merged.iter().map(chunk).collect()
}

#[cfg(test)]
mod tests;
