//! The questions that a worker asks a task's client, and the client's answers.
//!
//! A child task's questions are also forwarded to its root task, so that the client only needs to
//! watch the root.
//!
//! A question with `to: "provider"` is the exception. It goes to the worker's own side, and neither
//! the question nor its answer appears in a stream or on the root task.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::{Json, given};
use crate::base::schema_input::{self, ScalarSchema};
use crate::limit;
use crate::limits::{Limits, check_document};
use crate::streams::part::{PartKind, StreamPart};

const ID_CHARS_MAX: usize = 128;

/// The kind of answer that a question requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum QuestionKind {
    /// Consent: `true` or `false`.
    Approval,
    /// The result of a call that the client runs.
    Tool,
    /// Any JSON.
    Input,
}

/// Who may answer a question.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Respondent {
    /// The client agent, its owner, or the end user.
    #[serde(alias = "user")]
    Client,
    /// Only the client agent or its owner. A worker of another owner must say `customer` instead.
    Owner,
    /// Like `owner`, whoever owns the worker. The question is stored and shown with `owner`.
    Customer,
    /// Only the worker's agent, its owner or that owner's other agents. Nobody else sees the question.
    Provider,
}

/// Says which questions the sender of a text message may answer. A text message can answer a
/// question without naming it. The store picks the question later, in a transaction, so access
/// cannot be checked in advance. Instead, these permissions are passed to that transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnswerPermissions {
    /// The sender's role in the task that receives the message.
    pub respondent: Respondent,
    /// A root task holds a copy of each question that its descendants ask. This field lists the
    /// copies that the sender may answer in the role `respondent`. For all other copies, the sender
    /// has only the role `Client`.
    pub forwarded_question_ids: Vec<String>,
}

impl AnswerPermissions {
    #[must_use]
    pub fn may_answer(&self, question: &TaskQuestion) -> bool {
        let has_role =
            question.task_id.is_none() || self.forwarded_question_ids.contains(&question.id);
        let role = if has_role {
            self.respondent
        } else {
            Respondent::Client
        };
        question.is_answerable_by(role)
    }
}

/// A question of a task's worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = TaskQuestion)]
pub struct TaskQuestion {
    /// Unique within its task.
    pub id: String,
    pub kind: QuestionKind,
    /// The id of the tool call that the question is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub call: Option<String>,
    /// The text to show to a person.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prompt: Option<String>,
    /// A JSON Schema of the value. The server rejects an answer that does not match it. If it allows only booleans,
    /// numbers or listed choices, the server first converts other spellings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<Json>,
    /// The answer to use if the question expires. It must be null or match the schema. Without a default, expiry fails
    /// the task.
    #[serde(
        default,
        deserialize_with = "given",
        skip_serializing_if = "Option::is_none"
    )]
    pub default: Option<Json>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<Respondent>,
    /// Additional fields, grouped by protocol.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extra: Option<Json>,
    /// Set to `false` if the worker keeps writing output while it waits. The answer then does not mark the end of a step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ends_step: Option<bool>,
    /// The descendant task that asked the question. Only the server sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task_id: Option<TaskId>,
}

impl TaskQuestion {
    #[must_use]
    pub const fn input(id: String, prompt: Option<String>) -> Self {
        Self {
            id,
            kind: QuestionKind::Input,
            prompt,
            call: None,
            schema: None,
            default: None,
            to: None,
            extra: None,
            ends_step: None,
            task_id: None,
        }
    }

    #[must_use]
    pub fn is_answerable_by(&self, respondent: Respondent) -> bool {
        match self.to {
            None | Some(Respondent::Client) => respondent != Respondent::Provider,
            Some(only) => respondent == only,
        }
    }

    #[must_use]
    pub fn is_for_provider(&self) -> bool {
        self.to == Some(Respondent::Provider)
    }

    /// Returns whether the value suits the question's kind, which requires a boolean for an
    /// approval. [`Self::checked_answer`] also checks the schema.
    #[must_use]
    pub fn accepts_value(&self, value: &Json) -> bool {
        self.kind != QuestionKind::Approval || value.parse::<bool>().is_ok()
    }

    /// Converts a value to the type that the question's schema requires. For example, `"no"`
    /// becomes `false` for a boolean, and `10115` becomes `"10115"` for a string. A value that
    /// already matches is unchanged. Returns `None` if the value cannot be converted.
    #[must_use]
    pub fn coerce_value(&self, raw_value: &Json) -> Option<Json> {
        let schema: Value = match &self.schema {
            _ if self.kind == QuestionKind::Approval => json!({ "type": "boolean" }),
            Some(schema) => schema.parse().unwrap_or_default(),
            None => return Some(raw_value.clone()),
        };
        if self.kind != QuestionKind::Approval && ScalarSchema::of(&schema).is_some() {
            return self.checked_answer(raw_value).ok();
        }

        let value: Value = raw_value.parse().ok()?;
        let text = match &value {
            _ if schema_input::fits(&schema, &value) => return Some(raw_value.clone()),
            Value::String(text) => text.as_str(),
            Value::Bool(_) => raw_value.as_str(),
            // Do not convert a number with an exponent to text. The sender's JSON library may have
            // rewritten the number, so its original digits are unknown.
            Value::Number(_) if !raw_value.as_str().contains(['e', 'E']) => raw_value.as_str(),
            _ => return None,
        };
        schema_input::parse_for_schema(&schema, text).map(|value| Json::from_value(&value))
    }

    /// Returns the copy of this question that appears on the root task. `task` is the task that
    /// asked it.
    #[must_use]
    pub fn forwarded(&self, task: TaskId) -> Self {
        Self {
            id: forwarded_id(task, &self.id),
            task_id: Some(task),
            ..self.clone()
        }
    }
}

/// Returns the id under which a task's question appears on its root task.
#[must_use]
pub fn forwarded_id(task: TaskId, id: &str) -> String {
    format!("{task}:{id}")
}

/// Extracts the id of the asking task from a [`forwarded_id`].
#[must_use]
pub fn asking_task(id: &str) -> Option<TaskId> {
    id.split_once(':')?.0.parse().ok()
}

/// Extracts the original question id from a [`forwarded_id`].
#[must_use]
pub fn original_id(id: &str) -> &str {
    id.split_once(':').map_or(id, |(_, original)| original)
}

/// Builds the error for an invalid field of one item in a list.
pub(super) fn invalid_item(list: &str, index: usize, field: &str, message: &str) -> Refusal {
    Refusal::with_message(ErrorCode::InvalidPayload, message)
        .for_field(format!("{list}[{index}].{field}"))
}

pub fn check_questions(questions: &mut [TaskQuestion], limits: &Limits) -> Result<(), Refusal> {
    let limit = limit!(limits, questions_per_wait_max);
    if questions.len() > limit.value {
        return Err(limit.too_large_error(ErrorCode::InvalidPayload, "questions", "items"));
    }

    let mut ids = HashSet::new();
    for (index, question) in questions.iter_mut().enumerate() {
        let invalid = |field, message: &str| Err(invalid_item("questions", index, field, message));
        question.task_id = None;
        if question.kind == QuestionKind::Approval {
            // Python clients send `None` for the fields that they leave out.
            question.default.take_if(|default| *default == Json::null());
        }

        if !(1..=ID_CHARS_MAX).contains(&question.id.chars().count()) {
            return invalid("id", &format!("must have 1 to {ID_CHARS_MAX} characters"));
        }

        if !ids.insert(question.id.clone()) {
            return invalid("id", "must be unique within the task");
        }

        if question.kind == QuestionKind::Tool && question.call.is_none() {
            return invalid(
                "call",
                "is missing. Set the `call` field to the id of the tool call that the client should run",
            );
        }

        if question
            .default
            .as_ref()
            .is_some_and(|default| !question.accepts_value(default))
        {
            return invalid("default", "must be true or false for an approval");
        }
    }

    Ok(())
}

/// The answer to one question: a `value` or an `error`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[schema(as = TaskAnswer)]
pub struct TaskAnswer {
    /// The question's id.
    pub question: String,
    /// For an approval, `true` or `false`; otherwise any JSON.
    #[serde(default, deserialize_with = "given")]
    pub value: Option<Json>,
    /// The reason why there is no value, for example because the client's tool failed.
    pub error: Option<Json>,
    /// An explanation for the worker, such as why an approval was denied.
    pub reason: Option<String>,
    /// Additional fields, grouped by protocol.
    pub extra: Option<Json>,
    /// The staff member who gave the answer. The name goes into the task's timeline, and not into
    /// its output, which end users can read.
    #[serde(skip)]
    #[schema(ignore)]
    pub staff_name: Option<String>,
}

/// The source of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum AnsweredBy {
    Client,
    Default,
}

/// The upper half of the fingerprint of a provider's answer. Its top bit is clear, because the store
/// keeps fingerprints as signed integers.
const PROVIDER_MARK: u64 = 0x7fff_ffff;

impl TaskAnswer {
    /// Returns a hash of the answer's value and error. If a question is answered twice, the hash
    /// shows whether the second answer is only a repeat of the first.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        fingerprint(&Json::from_value(&(&self.value, &self.error)))
    }

    /// Returns the fingerprint of an answer to a question with `to: "provider"`. Only the fingerprint
    /// remains of an answered question, so its upper half marks the question as private.
    pub(crate) fn provider_fingerprint(&self) -> u64 {
        (PROVIDER_MARK << 32) | (self.fingerprint() >> 31)
    }

    /// Returns whether a fingerprint came from [`Self::provider_fingerprint`].
    pub(crate) const fn is_provider_fingerprint(fingerprint: u64) -> bool {
        (fingerprint >> 32) == PROVIDER_MARK
    }

    /// Builds the entry that records this answer in the task's output stream.
    #[must_use]
    pub fn to_stream_part(&self, by: AnsweredBy) -> StreamPart {
        let mut part = StreamPart::new(PartKind::Answer)
            .with("question", &self.question)
            .with("by", &by);
        let reason = self.reason.as_ref().map(Json::from_value);
        let optional_fields = [
            ("value", &self.value),
            ("error", &self.error),
            ("reason", &reason),
            ("extra", &self.extra),
        ];

        for (name, value) in optional_fields {
            if value.is_some() {
                part = part.with(name, value);
            }
        }
        part
    }
}

/// Hashes a JSON document. Spacing, escapes and the order of fields do not affect the hash. The
/// hash fits in a signed SQL integer.
#[must_use]
pub fn fingerprint(document: &Json) -> u64 {
    /// A larger document is hashed without normalisation, because parsed JSON takes many times the
    /// memory of its text.
    const NORMALISED_BYTES_MAX: usize = 256 * 1024;

    let mut normalised = None;
    if document.as_bytes().len() <= NORMALISED_BYTES_MAX
        && let Ok(mut tree) = document.parse::<Value>()
    {
        tree.sort_all_objects();
        normalised = Some(Json::from_value(&tree));
    }

    let hash =
        crate::base::idempotency::hash(&[normalised.as_ref().unwrap_or(document).as_bytes()]);
    u64::from_be_bytes(hash.first_chunk().copied().unwrap_or_default()) >> 1
}

/// Answers some or all of a task's open questions.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
pub struct AnswersRequest {
    /// The answers. If any answer is rejected, none is stored.
    pub answers: Vec<TaskAnswer>,
    /// Replaces the turn's options. End users can replace only the options that they set themselves.
    pub options: Option<Json>,
    /// Whether the request came from an end user's page, and was passed on by the application's
    /// backend.
    #[serde(skip)]
    #[schema(ignore)]
    pub is_forwarded: bool,
}

impl AnswersRequest {
    #[must_use]
    pub const fn new(answers: Vec<TaskAnswer>) -> Self {
        Self {
            answers,
            options: None,
            is_forwarded: false,
        }
    }

    pub fn check(&mut self, limits: &Limits) -> Result<(), Refusal> {
        if !(1..=limits.questions_per_task_max()).contains(&self.answers.len()) {
            let message = format!("must have 1 to {} items", limits.questions_per_task_max());
            return Err(Refusal::field(
                ErrorCode::InvalidPayload,
                "answers",
                message,
            ));
        }

        let limit = limit!(limits, task_document_bytes_max);
        let mut question_ids = HashSet::new();
        for (index, answer) in self.answers.iter_mut().enumerate() {
            let invalid = |field, message| Err(invalid_item("answers", index, field, message));
            answer
                .value
                .take_if(|value| answer.error.is_some() && *value == Json::null());
            if answer.value.is_some() == answer.error.is_some() {
                return invalid("value", "specify exactly one of `value` and `error`");
            }

            if !question_ids.insert(answer.question.clone()) {
                return invalid(
                    "question",
                    "is answered twice in this request. Send only one answer for each question \
                 id",
                );
            }

            if answer
                .extra
                .as_ref()
                .is_some_and(|extra| !extra.as_bytes().starts_with(b"{"))
            {
                return invalid("extra", "must be an object");
            }

            check_document(
                &Json::from_value(&answer.to_stream_part(AnsweredBy::Client)),
                "answers",
                limit,
            )?;
        }

        self.options
            .iter()
            .try_for_each(|options| check_document(options, "options", limit))
    }

    /// Returns the combined size of the documents and texts in this request.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let documents = self
            .answers
            .iter()
            .flat_map(|answer| [&answer.value, &answer.error, &answer.extra]);
        let document_bytes: usize = documents
            .chain([&self.options])
            .flatten()
            .map(|document| document.as_bytes().len())
            .sum();
        let reason_bytes: usize = self
            .answers
            .iter()
            .flat_map(|answer| &answer.reason)
            .map(String::len)
            .sum();

        document_bytes + reason_bytes
    }
}

/// The response after answering questions.
#[derive(Serialize, utoipa::ToSchema)]
#[schema(as = OpenTaskQuestions)]
pub struct OpenTaskQuestions {
    /// The questions that are still open.
    pub questions: Vec<TaskQuestion>,
}
