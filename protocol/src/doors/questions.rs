//! The questions and answers among a task's parts.

use std::collections::{HashMap, HashSet};

use serde::Serialize;

use super::object::{Object, as_text};
use crate::base::json::Json;
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::{Answer, Question, QuestionKind, Respondent};

/// The questions of a `wait` part.
pub(super) fn asked_in(part: &Part) -> Vec<Question> {
    let questions = part
        .get("questions")
        .filter(|_| part.kind == PartKind::Wait);
    questions
        .and_then(|questions| questions.parse().ok())
        .unwrap_or_default()
}

pub(super) fn answered_ids(parts: &[Part]) -> HashSet<String> {
    parts
        .iter()
        .filter(|part| part.kind == PartKind::Answer)
        .filter_map(|part| part.string("question"))
        .collect()
}

/// The questions without an answer, oldest first.
#[must_use]
pub fn open_questions(parts: &[Part]) -> Vec<Question> {
    let answered = answered_ids(parts);
    parts
        .iter()
        .flat_map(asked_in)
        .filter(|question| !answered.contains(&question.id))
        .collect()
}

/// The call that a question is about, unless that call is in a descendant's stream.
pub(super) fn own_call(question: &Question) -> Option<&str> {
    question
        .call
        .as_deref()
        .filter(|_| question.task_id.is_none() && question.kind != QuestionKind::Input)
}

pub(super) fn prompt_of(question: &Question) -> &str {
    question.prompt.as_deref().unwrap_or(match question.kind {
        QuestionKind::Approval => "Do you approve?",
        QuestionKind::Tool => "The result of a tool is needed.",
        QuestionKind::Input => "An answer is needed.",
    })
}

/// For doors that leave tool calls out: a question without a prompt names its call, so that nobody
/// approves blindly.
pub(super) fn prompts(questions: &[Question], parts: &[Part]) -> String {
    let calls = parts.iter().filter(|part| part.kind == PartKind::ToolCall);
    let calls: HashMap<_, _> = calls
        .filter_map(|call| Some((call.string("id")?, call)))
        .collect();
    let described = questions.iter().map(|question| {
        let call = own_call(question)
            .filter(|_| question.prompt.is_none())
            .and_then(|id| calls.get(id));
        let about = call.map(|call| {
            format!(
                " {}({})",
                call.string("name").unwrap_or_default(),
                call.text()
            )
        });
        format!("{}{}", prompt_of(question), about.unwrap_or_default())
    });
    described.collect::<Vec<_>>().join("\n")
}

pub(super) fn answer(question: &Question, value: &(impl Serialize + ?Sized)) -> Answer {
    Answer {
        question: question.id.clone(),
        value: Some(Json::of(value)),
        ..Answer::default()
    }
}

pub(super) fn error_answer(question: &Question, error: &str) -> Answer {
    Answer {
        question: question.id.clone(),
        error: Some(Json::of(error)),
        ..Answer::default()
    }
}

/// What a person has typed, as an answer. Only `yes` approves.
#[must_use]
pub fn text_answer(question: &Question, text: &str) -> Answer {
    if question.kind == QuestionKind::Approval {
        let is_yes = text
            .trim()
            .trim_end_matches(['.', '!'])
            .eq_ignore_ascii_case("yes");
        return Answer {
            reason: (!is_yes).then(|| text.to_owned()),
            ..answer(question, &is_yes)
        };
    }

    let wants_json = !matches!(&*Object::of(question.schema.as_ref()).kind(), "" | "string");
    let json = serde_json::from_str::<Json>(text)
        .ok()
        .filter(|_| wants_json);
    let json = json.or_else(|| question.fitted(&Json::of(text)));
    json.map_or_else(|| answer(question, text), |json| answer(question, &json))
}

/// The question that a text answers: the first that is for this respondent.
#[must_use]
pub fn first_for(open: &[Question], respondent: Respondent) -> Option<&Question> {
    open.iter()
        .find(|question| question.admits(respondent))
        .or(open.first())
}

/// An `answer` part as the result of a call.
pub(super) fn as_result(answer: &Part, call: &str) -> Part {
    let result = Part::new(PartKind::ToolResult)
        .with("call", call)
        .with_some("extra", answer.get("extra"));
    let mut result = result
        .with_some("output", answer.get("value"))
        .with_some("error", answer.get("error"));
    result.seq = answer.seq;
    result
}

/// The error of a result, if it has one.
pub(super) fn error_text(result: &Part) -> Option<String> {
    result
        .get("error")
        .filter(|error| **error != Json::null())
        .map(as_text)
}

/// A result as text, for a protocol whose results are only text.
pub(super) fn result_text(result: &Part) -> String {
    let denial = result
        .is("denied")
        .then(|| "The call was denied.".to_owned());
    denial
        .or_else(|| error_text(result))
        .or_else(|| result.get("output").map(as_text))
        .unwrap_or_default()
}

/// The reasons that people gave for denying calls.
#[derive(Default)]
pub(super) struct Denials {
    calls_of_questions: HashMap<String, String>,
    reasons_of_calls: HashMap<String, String>,
}

impl Denials {
    pub fn note(&mut self, part: &Part) {
        for question in asked_in(part) {
            self.calls_of_questions
                .extend(own_call(&question).map(|call| (question.id.clone(), call.to_owned())));
        }

        if part.kind == PartKind::Answer {
            let call = part
                .string("question")
                .and_then(|id| self.calls_of_questions.remove(&id));
            self.reasons_of_calls
                .extend(call.zip(part.string("reason")));
        }
    }

    /// A result as text for a model, with the reason if the call was denied.
    pub fn explain(&mut self, result: &Part) -> String {
        let reason = result
            .string("call")
            .and_then(|call| self.reasons_of_calls.remove(&call));
        match reason.filter(|reason| result.is("denied") && !reason.is_empty()) {
            Some(reason) => format!("The call was denied: {reason}"),
            None => result_text(result),
        }
    }
}

/// The calls that clients were asked to run, by the ids of their questions.
#[derive(Default)]
pub(super) struct ClientCalls(HashMap<String, String>);

impl ClientCalls {
    /// Notes the next part. If that part answers a client's call, returns the answer as the call's
    /// result.
    pub fn result_in(&mut self, part: &Part) -> Option<Part> {
        for question in asked_in(part)
            .iter()
            .filter(|question| question.kind == QuestionKind::Tool)
        {
            self.0
                .extend(own_call(question).map(|call| (question.id.clone(), call.to_owned())));
        }

        let question = part
            .string("question")
            .filter(|_| part.kind == PartKind::Answer)?;
        Some(as_result(part, self.0.get(&question)?))
    }
}

/// The ids of the calls that have no result yet, oldest first.
pub(super) fn open_calls(parts: &[Part]) -> Vec<String> {
    let mut of_clients = ClientCalls::default();
    let mut open = Vec::new();
    for part in parts {
        let answered = of_clients.result_in(part);
        let part = answered.as_ref().unwrap_or(part);
        match (part.kind, part.string("call")) {
            (PartKind::ToolCall, _) => open.extend(part.string("id")),
            (PartKind::ToolResult, Some(call)) => open.retain(|id| *id != call),
            _ => {}
        }
    }

    open
}

#[cfg(test)]
mod tests;
