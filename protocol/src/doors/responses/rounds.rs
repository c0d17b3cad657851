//! Divides a task's output into the responses of the Responses API.
//!
//! A response ends with a *round*: a group of questions that the client answers in its next
//! request. The rounds depend only on the task's `wait` parts, so a response is the same whoever
//! answers the questions and whenever the response is read.

use std::collections::HashMap;
use std::slice;

use crate::doors::history::seq_of;
use crate::doors::questions::{asked_in, own_call, prompts};
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::Task;
use crate::tasks::record::questions::{Question, QuestionKind, Respondent};

/// The kind of output item that presents a question to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Call,
    Approval,
    /// A text message, which the user's next message answers.
    Prompt,
}

pub(super) struct Asked<'a> {
    /// The position among all of the task's questions.
    pub index: usize,
    pub question: Question,
    pub form: Form,
    pub call: Option<&'a Part>,
}

impl Asked<'_> {
    /// Returns the question as text.
    pub fn prompt(&self) -> String {
        prompts(
            slice::from_ref(&self.question),
            self.call.map(slice::from_ref).unwrap_or_default(),
        )
    }
}

/// The questions that end one response. The tool calls and approvals of a `wait` part form one
/// round, and each of its other questions forms a separate round.
pub(super) struct Round<'a> {
    /// The sequence number of the `wait` part.
    pub seq: u64,
    pub asked: Vec<Asked<'a>>,
}

/// Returns whose questions a task's responses present. An end user's response stays open while the
/// task waits for the app's owner.
pub(super) const fn respondent_of(task: &Task) -> Respondent {
    if task.external_client.is_some() {
        Respondent::Client
    } else {
        Respondent::Owner
    }
}

fn form_of(question: &Question) -> Form {
    match question.kind {
        QuestionKind::Approval => Form::Approval,
        QuestionKind::Tool if own_call(question).is_some() => Form::Call,
        QuestionKind::Tool | QuestionKind::Input => Form::Prompt,
    }
}

/// Returns a task's rounds. The round at index `n` ends the response with the number `n`.
pub(super) fn rounds_in(parts: &[Part], respondent: Respondent) -> Vec<Round<'_>> {
    let mut calls = HashMap::new();
    let mut rounds = Vec::new();
    let mut question_count = 0;
    for part in parts {
        if part.kind == PartKind::ToolCall {
            calls.insert(part.string("id").unwrap_or_default(), part);
        }

        let questions = asked_in(part);
        let first_index = question_count;
        question_count += questions.len();
        let admitted = questions
            .into_iter()
            .zip(first_index..)
            .filter(|(question, _)| question.admits(respondent));
        let presented = admitted.map(|(question, index)| {
            let call = own_call(&question).and_then(|id| calls.get(id)).copied();
            Asked {
                index,
                form: form_of(&question),
                question,
                call,
            }
        });

        let (prompts_only, calls_and_approvals): (Vec<_>, Vec<_>) =
            presented.partition(|asked| asked.form == Form::Prompt);
        let groups = [calls_and_approvals]
            .into_iter()
            .chain(prompts_only.into_iter().map(|asked| vec![asked]));
        let groups = groups.filter(|asked| !asked.is_empty());
        rounds.extend(groups.map(|asked| Round {
            seq: seq_of(part),
            asked,
        }));
    }

    rounds
}
