//! Finds the questions and answers in a task's output, and converts them for other protocols.
//!
//! A task asks questions with a `wait` part, and each answer is recorded as an `answer` part. A
//! question asks for free input, for an approval, or for the result of a tool that the client runs.

use std::collections::{HashMap, HashSet};

use serde::Serialize;

use super::object::{Object, as_text};
use crate::base::json::Json;
use crate::base::schema_input::ScalarSchema;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{
    QuestionKind, Respondent, TaskAnswer, TaskQuestion, fingerprint,
};

/// What a client is told if it may answer none of a task's open questions.
pub(super) const WAITS_FOR_OWNER: &str = "The task waits for the app's owner.";

/// A text that starts with one of these words sounds like a yes.
const YES_WORDS: &[&str] = &["yes", "yeah", "yep", "yup"];
/// A short text that starts with one of these words sounds like a yes. A longer one may be the
/// reason for a denial, such as "approved budget is used up".
const CONSENT_WORDS: &[&str] = &[
    "accept",
    "accepted",
    "agree",
    "agreed",
    "allow",
    "allowed",
    "approve",
    "approved",
    "confirm",
    "confirmed",
    "ok",
    "okay",
    "proceed",
    "sure",
];
const CONSENT_WORDS_MAX: usize = 3;
/// These words make a yes into an objection, as in "yes, but less".
const OBJECTION_WORDS: &[&str] = &["but", "except", "however", "no", "not", "nothing", "only"];

/// Returns the questions of a `wait` part. Any other part has none.
pub(super) fn questions_in(part: &StreamPart) -> Vec<TaskQuestion> {
    if part.kind != PartKind::Wait {
        return Vec::new();
    }

    part.get("questions")
        .and_then(|questions| questions.parse().ok())
        .unwrap_or_default()
}

pub(super) fn answered_ids(parts: &[StreamPart]) -> HashSet<String> {
    parts
        .iter()
        .filter(|part| part.kind == PartKind::Answer)
        .filter_map(|part| part.string("question"))
        .collect()
}

/// Returns the questions that have no answer, oldest first.
#[must_use]
pub fn open_questions(parts: &[StreamPart]) -> Vec<TaskQuestion> {
    let answered = answered_ids(parts);
    parts
        .iter()
        .flat_map(questions_in)
        .filter(|question| !answered.contains(&question.id))
        .collect()
}

/// Returns the id of the tool call that a question is about. Returns `None` if a descendant task
/// asked the question, because the call is then in another stream.
pub(super) fn own_call_id(question: &TaskQuestion) -> Option<&str> {
    let is_about_own_call = question.task_id.is_none() && question.kind != QuestionKind::Input;
    if is_about_own_call {
        question.call.as_deref()
    } else {
        None
    }
}

pub(super) fn prompt_of(question: &TaskQuestion) -> &str {
    question.prompt.as_deref().unwrap_or(match question.kind {
        QuestionKind::Approval => "Do you approve?",
        QuestionKind::Tool => "The result of a tool is needed.",
        QuestionKind::Input => "An answer is needed.",
    })
}

/// Describes questions as text, for protocols that do not show tool calls. If a question has no
/// prompt, the text includes its tool call, so that the user knows what they are approving.
pub(super) fn describe_questions(questions: &[TaskQuestion], parts: &[StreamPart]) -> String {
    let calls = parts.iter().filter(|part| part.kind == PartKind::ToolCall);
    let calls: HashMap<_, _> = calls
        .filter_map(|call| Some((call.string("id")?, call)))
        .collect();

    let descriptions = questions.iter().map(|question| {
        let call = match question.prompt {
            Some(_) => None,
            None => own_call_id(question).and_then(|id| calls.get(id)),
        };
        let call_description = call.map(|call| {
            format!(
                " {}({})",
                call.string("name").unwrap_or_default(),
                call.text()
            )
        });
        format!(
            "{}{}",
            prompt_of(question),
            call_description.unwrap_or_default()
        )
    });
    descriptions.collect::<Vec<_>>().join("\n")
}

/// Returns the questions that a response may show. The prompt of a question for the app's owner can
/// contain internal notes, which an end user must not see.
pub(super) fn questions_for(open: &[TaskQuestion], respondent: Respondent) -> Vec<TaskQuestion> {
    let mut shown = open.to_vec();
    shown.retain(|question| question.is_answerable_by(respondent));
    shown
}

/// Like [`describe_questions`], for the result of [`questions_for`] while a task is waiting.
pub(super) fn describe_wait(shown: &[TaskQuestion], parts: &[StreamPart]) -> String {
    if shown.is_empty() {
        WAITS_FOR_OWNER.to_owned()
    } else {
        describe_questions(shown, parts)
    }
}

/// Returns the `answer` parts, by the ids of their questions.
pub(super) fn stored_answers(parts: &[StreamPart]) -> HashMap<String, &StreamPart> {
    parts
        .iter()
        .filter(|part| part.kind == PartKind::Answer)
        .filter_map(|part| Some((part.string("question")?, part)))
        .collect()
}

/// Returns whether an answer has another value than the `answer` part that the task has received.
pub(super) fn differs_from_stored(
    question: &TaskQuestion,
    answer: &TaskAnswer,
    stored: &StreamPart,
) -> bool {
    let stored_value = stored.get("value").cloned().unwrap_or_else(Json::null);
    let sent_value = answer.value.clone().unwrap_or_else(Json::null);

    // The stored value may have been converted to the question's schema.
    let stored_fingerprint = fingerprint(&stored_value);
    fingerprint(&sent_value) != stored_fingerprint
        && fingerprint(&question.converted_answer(&sent_value)) != stored_fingerprint
}

pub(super) fn value_answer(
    question: &TaskQuestion,
    value: &(impl Serialize + ?Sized),
) -> TaskAnswer {
    TaskAnswer {
        question: question.id.clone(),
        value: Some(Json::from_value(value)),
        ..TaskAnswer::default()
    }
}

pub(super) fn error_answer(question: &TaskQuestion, error: &str) -> TaskAnswer {
    TaskAnswer {
        question: question.id.clone(),
        error: Some(Json::from_value(error)),
        ..TaskAnswer::default()
    }
}

/// Returns whether the text is a way to say yes, such as "sure". Unless a protocol defines such a
/// text as an approval, it is too vague to grant one, and its sender did not mean to deny one.
pub(super) fn sounds_like_yes(text: &str) -> bool {
    let schema = serde_json::json!({ "type": "boolean" });
    let decision = ScalarSchema::of(&schema).and_then(|boolean| boolean.parse(text));
    decision == Some(serde_json::Value::Bool(true)) || starts_with_consent(text)
}

/// Returns whether the text starts with a word of consent, and raises no objection after it.
fn starts_with_consent(text: &str) -> bool {
    let text = text.trim().to_lowercase();
    let words: Vec<&str> = text
        .strip_prefix("i ")
        .unwrap_or(&text)
        .split(|letter: char| !letter.is_alphanumeric())
        .filter(|word| !word.is_empty())
        .collect();
    let Some(first) = words.first() else {
        return false;
    };

    let is_consent = YES_WORDS.contains(first)
        || CONSENT_WORDS.contains(first) && words.len() <= CONSENT_WORDS_MAX;
    // A text that starts with a brace is JSON, and its first word is the name of a field.
    is_consent && !text.starts_with('{') && !words.iter().any(|word| OBJECTION_WORDS.contains(word))
}

/// Converts the text that a person has typed into an answer. For an approval, only `yes` approves.
#[must_use]
pub fn text_answer(question: &TaskQuestion, text: &str) -> TaskAnswer {
    if question.kind == QuestionKind::Approval {
        let is_yes = text
            .trim()
            .trim_end_matches(['.', '!'])
            .eq_ignore_ascii_case("yes");
        if !is_yes && sounds_like_yes(text) {
            // The task rejects a value that is not a boolean, and its question stays open.
            return value_answer(question, &text);
        }
        return TaskAnswer {
            reason: (!is_yes).then(|| text.to_owned()),
            ..value_answer(question, &is_yes)
        };
    }

    let wants_json = !matches!(
        &*Object::from_json(question.schema.as_ref()).kind(),
        "" | "string"
    );
    let json = if wants_json {
        serde_json::from_str::<Json>(text).ok()
    } else {
        None
    };
    let json = json.or_else(|| question.coerce_value(&Json::from_value(text)));
    json.map_or_else(
        || value_answer(question, text),
        |json| value_answer(question, &question.converted_answer(&json)),
    )
}

/// Chooses the question that a plain text reply is meant for. This is the first open question that
/// the reply's sender (`respondent`) may answer. If the sender may answer none of them, the first
/// open question is returned.
#[must_use]
pub fn first_question_for(open: &[TaskQuestion], respondent: Respondent) -> Option<&TaskQuestion> {
    open.iter()
        .find(|question| question.is_answerable_by(respondent))
        .or(open.first())
}

/// Converts an `answer` part into the result of the tool call with the id `call_id`.
pub(super) fn answer_as_tool_result(answer: &StreamPart, call_id: &str) -> StreamPart {
    let result = StreamPart::new(PartKind::ToolResult)
        .with("call", call_id)
        .with_some("extra", answer.get("extra"));
    let mut result = result
        .with_some("output", answer.get("value"))
        .with_some("error", answer.get("error"));
    result.seq = answer.seq;
    result
}

/// Returns the error of a tool result, if it has one.
pub(super) fn error_text(result: &StreamPart) -> Option<String> {
    result
        .get("error")
        .filter(|error| **error != Json::null())
        .map(as_text)
}

/// Formats a tool result for protocols that allow only text results.
pub(super) fn result_text(result: &StreamPart) -> String {
    if result.is_true("denied") {
        return "The call was denied.".to_owned();
    }

    error_text(result)
        .or_else(|| result.get("output").map(as_text))
        .unwrap_or_default()
}

/// Collects the reasons that people gave when they denied tool calls.
#[derive(Default)]
pub(super) struct DenialReasons {
    call_ids_by_question: HashMap<String, String>,
    reasons_by_call: HashMap<String, String>,
}

impl DenialReasons {
    pub fn record(&mut self, part: &StreamPart) {
        for question in questions_in(part) {
            if let Some(call_id) = own_call_id(&question) {
                self.call_ids_by_question
                    .insert(question.id.clone(), call_id.to_owned());
            }
        }

        if part.kind == PartKind::Answer
            && let Some(question_id) = part.string("question")
            && let Some(call_id) = self.call_ids_by_question.remove(&question_id)
            && let Some(reason) = part.string("reason")
        {
            self.reasons_by_call.insert(call_id, reason);
        }
    }

    /// Formats a tool result as text for a model, and includes the reason if the call was denied.
    pub fn result_text_with_reason(&mut self, result: &StreamPart) -> String {
        let reason = result
            .string("call")
            .and_then(|call| self.reasons_by_call.remove(&call));
        match reason.filter(|reason| result.is_true("denied") && !reason.is_empty()) {
            Some(reason) => format!("The call was denied: {reason}"),
            None => result_text(result),
        }
    }
}

/// Tracks the tool calls that clients were asked to run. It maps question ids to call ids.
#[derive(Default)]
pub(super) struct ClientToolCalls(HashMap<String, String>);

impl ClientToolCalls {
    /// Call this for each part of the output, in order. If the part is a client's answer to a
    /// request to run a tool, returns that answer as a `tool_result` part.
    pub fn track_part(&mut self, part: &StreamPart) -> Option<StreamPart> {
        for question in questions_in(part) {
            if question.kind == QuestionKind::Tool
                && let Some(call_id) = own_call_id(&question)
            {
                self.0.insert(question.id.clone(), call_id.to_owned());
            }
        }

        if part.kind != PartKind::Answer {
            return None;
        }

        let question_id = part.string("question")?;
        Some(answer_as_tool_result(part, self.0.get(&question_id)?))
    }
}

/// Returns the ids of the tool calls that have no result yet, oldest first.
pub(super) fn calls_without_result(parts: &[StreamPart]) -> Vec<String> {
    let mut client_calls = ClientToolCalls::default();
    let mut open_ids = Vec::new();
    for part in parts {
        let client_result = client_calls.track_part(part);
        let part = client_result.as_ref().unwrap_or(part);
        match (part.kind, part.string("call")) {
            (PartKind::ToolCall, _) => open_ids.extend(part.string("id")),
            (PartKind::ToolResult, Some(call_id)) => open_ids.retain(|id| *id != call_id),
            _ => {}
        }
    }

    open_ids
}

#[cfg(test)]
mod tests;
