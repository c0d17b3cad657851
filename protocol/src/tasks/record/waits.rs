//! What a task waits for. This is kept in its record, so it outlasts the task's end.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::TaskStatus;
use super::budget::BudgetWaits;
use super::questions::{Answer, Question, QuestionKind, Respondent, invalid_item};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{MessageId, TaskId};
use crate::base::json::{Json, is_default};
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::limit;
use crate::limits::{Limits, check_document};

/// Why an answer is refused whose question the task has not asked.
pub const NOT_OPEN: &str = "the task has not asked a question with this id yet. To send data before the task asks, send an event: POST \
 /api/v1/tasks/{id}/events";

text_forms! {
    /// The reason why a task is waiting.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum WaitingFor {
        /// Answers to the task's questions.
        Input = "input",
        /// The end of its children.
        Tasks = "tasks",
        /// The end of its sleep.
        Time = "time",
        /// Room in its owner's rules.
        Rule = "rule",
        /// A higher budget for its tree.
        Budget = "budget",
        /// An event from outside.
        Event = "event",
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenQuestion {
    pub question: Question,
    /// `None` for a descendant's question, which expires there.
    pub expires_at: Option<Timestamp>,
    /// Set if it expired while its task was waiting for a worker. It takes no answer, and fails the task when a worker parks that.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expired_at: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FirstWake {
    /// How many children the task was parked for.
    pub children: usize,
    /// When it wakes for those that have ended.
    pub at: Option<Timestamp>,
    /// Whether a steering message wakes it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub listens: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Waits {
    /// The open questions, oldest first. A root also has those of its descendants.
    pub open: Vec<OpenQuestion>,
    /// The fingerprint of each question's answer, unless it was moved to the store.
    pub answered: BTreeMap<String, u64>,
    /// Whether some fingerprints are only in the store. A batch reads back those that its events name.
    #[serde(skip_serializing_if = "is_default")]
    pub has_stored_answers: bool,
    /// The client's messages that do not steer the task, because they were taken as answers or have become a turn.
    #[serde(skip_serializing_if = "is_default")]
    pub answering_messages: Vec<MessageId>,
    /// How often the task has asked.
    pub count: u32,
    /// Whether the task or a descendant has ever asked a question that only the owner may answer.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) has_asked_owner: bool,
    /// The attempt that asked last.
    pub(crate) asked_in: u32,
    /// Descendants with open questions.
    pub(crate) asking: BTreeSet<TaskId>,
    /// The open children that it is parked for.
    pub(crate) children: Vec<TaskId>,
    pub(crate) sleeps_until: Option<Timestamp>,
    /// The names of the events that it is parked for.
    #[serde(skip_serializing_if = "is_default")]
    pub events: BTreeSet<String>,
    /// Set while the task is parked until any one of its waits has ended.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) first: Option<FirstWake>,
    /// Whether the task is parked, held or limited, so that nobody may work on it.
    pub is_withheld: bool,
    /// The rule that has limited the task since its last claim.
    #[serde(skip_serializing_if = "is_default")]
    pub rule: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub budget: BudgetWaits,
    /// Whether its budget has got room during the current attempt, which may be about to park for that.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_resumed: bool,
    /// Whether a steering message came during the current attempt, whose worker may park the task before it has read that.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_steered: bool,
    /// Since when the task's deadline stands still. The store's query for stalled tasks looks for this name.
    #[serde(skip_serializing_if = "is_default")]
    pub paused_at: Option<Timestamp>,
    /// How far the task's deadline has moved: by standing still before, or for a sleep.
    pub paused_ms: i64,
    /// Whether the failure of an ancestor has cancelled the task. The store's query for an event's recipients looks for this name.
    #[serde(skip_serializing_if = "is_default")]
    pub is_orphaned: bool,
    /// How many parts the server has written for its stream.
    pub parts: u32,
}

impl Waits {
    pub fn questions(&self) -> impl Iterator<Item = &Question> {
        self.open.iter().map(|open| &open.question)
    }

    /// The open questions that a client's message can answer, oldest first.
    pub fn text_questions(&self) -> impl Iterator<Item = &Question> {
        let timely = self.open.iter().filter(|open| open.expired_at.is_none());
        timely
            .map(|open| &open.question)
            .filter(|question| question.kind == QuestionKind::Input)
    }

    /// The ids of the open questions that have expired, with the times at which they did.
    pub(crate) fn expired_questions(&self) -> impl Iterator<Item = (&str, Timestamp)> {
        self.open
            .iter()
            .filter_map(|open| Some((open.question.id.as_str(), open.expired_at?)))
    }

    pub(crate) fn has_expired(&self, id: &str) -> bool {
        self.expired_questions().any(|(expired, _)| expired == id)
    }

    pub(crate) fn question(&self, id: &str) -> Option<&Question> {
        self.questions().find(|question| question.id == id)
    }

    /// When the first of its own open questions expires.
    pub(crate) fn expires_at(&self) -> Option<Timestamp> {
        self.open.iter().filter_map(|open| open.expires_at).min()
    }

    pub(crate) fn wakes_at(&self) -> Option<Timestamp> {
        self.sleeps_until
            .into_iter()
            .chain(self.first.and_then(|first| first.at))
            .min()
    }

    #[must_use]
    pub fn has_asked(&self, id: &str) -> bool {
        self.question(id).is_some() || self.answered.contains_key(id)
    }

    /// Whether a question that the task has asked is answered.
    #[must_use]
    pub fn is_answered(&self, id: &str) -> bool {
        self.answered.contains_key(id) || self.has_stored_answers && self.question(id).is_none()
    }

    /// Whether the task waits for the owner's answer, or acts on one.
    #[must_use]
    pub fn involves_owner(&self) -> bool {
        // Earlier releases did not note that a task has asked.
        self.has_asked_owner
            || self
                .questions()
                .any(|question| !question.admits(Respondent::Client))
    }

    /// Whether the task has open questions of its own.
    #[must_use]
    pub fn is_asking(&self) -> bool {
        self.expires_at().is_some()
    }

    /// The rule that holds the task.
    #[must_use]
    pub fn holding_rule(&self) -> Option<&str> {
        self.rule.as_deref().filter(|_| self.is_withheld)
    }

    #[must_use]
    pub fn waiting_for(&self) -> Vec<WaitingFor> {
        let all = [
            (!self.open.is_empty()).then_some(WaitingFor::Input),
            (!self.children.is_empty()).then_some(WaitingFor::Tasks),
            (!self.events.is_empty()).then_some(WaitingFor::Event),
            self.sleeps_until.map(|_| WaitingFor::Time),
            self.holding_rule().map(|_| WaitingFor::Rule),
            (!self.budget.stopped.is_empty()).then_some(WaitingFor::Budget),
        ];
        all.into_iter().flatten().collect()
    }

    /// [`Self::waiting_for`] as operators see it, who are also shown a held turn.
    #[must_use]
    pub fn reasons(&self) -> Vec<String> {
        let reasons: Vec<String> = self
            .waiting_for()
            .iter()
            .map(|reason| reason.as_str().into())
            .collect();
        if reasons.is_empty() && self.is_withheld {
            vec!["turn".into()]
        } else {
            reasons
        }
    }

    /// Refuses an id that was used before. An open question may be repeated, as by an attempt that replays.
    pub(crate) fn check_ids(&self, questions: &[Question]) -> Result<(), Refusal> {
        let is_used = |new: &Question| {
            self.answered.contains_key(&new.id)
                || self.question(&new.id).is_some_and(|open| open != new)
        };
        let Some(place) = questions.iter().position(is_used) else {
            return Ok(());
        };

        Err(invalid_item(
            "questions",
            place,
            "id",
            "is in use by another question. A question's id must be unique within the task",
        ))
    }

    /// The `questions` that were not asked yet.
    #[must_use]
    pub fn unasked(&self, questions: &[Question]) -> Vec<Question> {
        questions
            .iter()
            .filter(|new| !self.has_asked(&new.id))
            .cloned()
            .collect()
    }

    /// Checks that more questions fit, whether they are the task's own or a descendant's.
    pub fn check_room(&self, more: &[Question], limits: &Limits) -> Result<(), Refusal> {
        if self.open.len() + more.len() > limits.questions_per_task_max() {
            return Err(limit!(limits, waits_per_task_max).refusal(ErrorCode::LimitReached));
        }
        let open: Vec<&Question> = self.questions().chain(more).collect();
        check_document(
            &Json::of(&open),
            "questions",
            limit!(limits, open_questions_bytes_max),
        )
    }

    /// Checks all answers of a request, before any is taken. The first answer to a question wins.
    pub(crate) fn check_answers(
        &self,
        answers: &[Answer],
        by: Respondent,
        status: TaskStatus,
    ) -> Result<(), Refusal> {
        for (place, answer) in answers.iter().enumerate() {
            let invalid = |field, message| Err(invalid_item("answers", place, field, message));
            match (
                self.question(&answer.question),
                self.answered.get(&answer.question),
            ) {
                (_, Some(first)) if *first == answer.fingerprint() => {}
                (_, Some(_)) => {
                    return Err(
                        Refusal::new(ErrorCode::AlreadyAnswered).with("question", &answer.question)
                    );
                }
                _ if status.is_final() => {
                    return Err(Refusal::wrong_status(
                        ErrorCode::TaskNotActive,
                        status.as_str(),
                    ));
                }
                (None, _) => return invalid("question", NOT_OPEN),
                _ if self.has_expired(&answer.question) => {
                    return Err(Refusal::saying(
                        ErrorCode::TaskNotActive,
                        "the question has expired",
                    ));
                }
                (Some(question), _) if !question.admits(by) => {
                    return Err(Refusal::saying(
                        ErrorCode::Forbidden,
                        "this credential cannot answer a question that was asked with `to: \"owner\"`. Only \
                         the agent that submitted the task, or that agent's owner, can answer",
                    ));
                }
                (Some(question), _)
                    if answer
                        .value
                        .as_ref()
                        .is_some_and(|value| !question.takes(value)) =>
                {
                    return invalid("value", "must be true or false for an approval");
                }
                (Some(_), _) => {}
            }
        }

        Ok(())
    }
}
