//! Divides a task's output into the responses of the Responses API.
//!
//! A response ends with a *round*: a group of questions that the client answers in its next
//! request. The rounds depend only on the task's `wait` parts. A response therefore has the same
//! content no matter who answers the questions, or when the response is read.

use std::collections::HashMap;
use std::slice;

use crate::protocol_endpoints::history::seq_of;
use crate::protocol_endpoints::questions::{describe_questions, own_call_id, questions_in};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::Task;
use crate::tasks::record::questions::{QuestionKind, Respondent, TaskQuestion};

/// The kind of output item that presents a question to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuestionFormat {
    Call,
    Approval,
    /// A text message, which the user's next message answers.
    Prompt,
}

pub(super) struct RoundQuestion<'a> {
    /// The position among all of the task's questions.
    pub index: usize,
    pub question: TaskQuestion,
    pub format: QuestionFormat,
    pub call: Option<&'a StreamPart>,
}

impl RoundQuestion<'_> {
    /// Returns the question as text.
    pub fn prompt(&self) -> String {
        describe_questions(
            slice::from_ref(&self.question),
            self.call.map(slice::from_ref).unwrap_or_default(),
        )
    }
}

/// The questions that end one response. All tool calls and approvals in a `wait` part form one
/// round together. Every other question in that part forms a round of its own.
pub(super) struct QuestionRound<'a> {
    /// The sequence number of the `wait` part.
    pub wait_seq: u64,
    pub questions: Vec<RoundQuestion<'a>>,
}

/// Returns whether the task's client answers questions as an end user or as the app's owner. A
/// response contains only the questions that its client may answer. For example, an end user never
/// sees a question for the owner. The user's response stays open until the owner has answered.
pub(super) const fn respondent_of(task: &Task) -> Respondent {
    // `external_client` is set if the task was submitted for an end user, who is a user of the
    // developer's product.
    if task.external_client.is_some() {
        Respondent::Client
    } else {
        Respondent::Owner
    }
}

fn question_format(question: &TaskQuestion) -> QuestionFormat {
    match question.kind {
        QuestionKind::Approval => QuestionFormat::Approval,
        QuestionKind::Tool if own_call_id(question).is_some() => QuestionFormat::Call,
        QuestionKind::Tool | QuestionKind::Input => QuestionFormat::Prompt,
    }
}

/// Returns a task's rounds. The round at index `n` ends the response with the number `n`.
pub(super) fn rounds_in(parts: &[StreamPart], respondent: Respondent) -> Vec<QuestionRound<'_>> {
    let mut calls = HashMap::new();
    let mut rounds = Vec::new();
    let mut question_count = 0;
    for part in parts {
        if part.kind == PartKind::ToolCall {
            calls.insert(part.string("id").unwrap_or_default(), part);
        }

        let questions = questions_in(part);
        let first_index = question_count;
        question_count += questions.len();
        let admitted = questions
            .into_iter()
            .zip(first_index..)
            .filter(|(question, _)| question.is_answerable_by(respondent));
        let presented = admitted.map(|(question, index)| {
            let call = own_call_id(&question).and_then(|id| calls.get(id)).copied();
            RoundQuestion {
                index,
                format: question_format(&question),
                question,
                call,
            }
        });

        let (prompts_only, calls_and_approvals): (Vec<_>, Vec<_>) =
            presented.partition(|asked| asked.format == QuestionFormat::Prompt);
        let groups = [calls_and_approvals]
            .into_iter()
            .chain(prompts_only.into_iter().map(|asked| vec![asked]));
        let groups = groups.filter(|asked| !asked.is_empty());
        rounds.extend(groups.map(|asked| QuestionRound {
            wait_seq: seq_of(part),
            questions: asked,
        }));
    }

    rounds
}
