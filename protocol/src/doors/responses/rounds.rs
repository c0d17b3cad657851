//! The questions at which a task's responses end. They follow from its `wait` parts alone, so a
//! response stays the same whoever answers, and whenever it is read.

use std::collections::HashMap;
use std::slice;

use crate::doors::history::seq_of;
use crate::doors::questions::{asked_in, own_call, prompts};
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::Task;
use crate::tasks::record::questions::{Question, QuestionKind, Respondent};

/// The item in which a client gets a question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Call,
    Approval,
    /// A message, which the user's next message answers.
    Prompt,
}

pub(super) struct Asked<'a> {
    /// Counts the task's questions.
    pub index: usize,
    pub question: Question,
    pub form: Form,
    pub call: Option<&'a Part>,
}

impl Asked<'_> {
    /// The question in words.
    pub fn prompt(&self) -> String {
        prompts(
            slice::from_ref(&self.question),
            self.call.map(slice::from_ref).unwrap_or_default(),
        )
    }
}

/// The questions with which one response ends: a wait's calls and approvals together, or one of its
/// other questions.
pub(super) struct Round<'a> {
    /// The seq of the `wait` part.
    pub seq: u64,
    pub asked: Vec<Asked<'a>>,
}

/// Whose questions a task's responses show. A response for a user goes on while the task waits for
/// the app's staff.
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

/// The round at a place ends the response with that number.
pub(super) fn rounds_in(parts: &[Part], respondent: Respondent) -> Vec<Round<'_>> {
    let mut calls = HashMap::new();
    let mut rounds = Vec::new();
    let mut count = 0;
    for part in parts {
        if part.kind == PartKind::ToolCall {
            calls.insert(part.string("id").unwrap_or_default(), part);
        }

        let questions = asked_in(part);
        let first = count;
        count += questions.len();
        let admitted = questions
            .into_iter()
            .zip(first..)
            .filter(|(question, _)| question.admits(respondent));
        let all = admitted.map(|(question, index)| {
            let call = own_call(&question).and_then(|id| calls.get(id)).copied();
            Asked {
                index,
                form: form_of(&question),
                question,
                call,
            }
        });

        let (prompted, together): (Vec<_>, Vec<_>) =
            all.partition(|asked| asked.form == Form::Prompt);
        let groups = [together]
            .into_iter()
            .chain(prompted.into_iter().map(|asked| vec![asked]));
        let groups = groups.filter(|asked| !asked.is_empty());
        rounds.extend(groups.map(|asked| Round {
            seq: seq_of(part),
            asked,
        }));
    }

    rounds
}
