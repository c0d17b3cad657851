//! The things that a task is waiting for: answers, child tasks, events, a time, a rule or a budget.
//! These waits are stored with the task.
//!
//! A waiting task is usually parked.
//!
//! The end user may answer a question for `Respondent::Client`. Only the application that submitted
//! the task may answer a question for the *owner*.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::TaskStatus;
use super::budget::BudgetState;
use super::prerequisite::Prerequisite;
use super::questions::{QuestionKind, Respondent, TaskAnswer, TaskQuestion, invalid_item};
use super::side::Side;
use super::task_hold::TaskHold;
use super::tool_lease::ToolLease;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{MessageId, TaskId};
use crate::base::json::{Json, is_default};
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::limit;
use crate::limits::{Limits, check_document};

/// The error message for an answer to a question that the task has not asked.
pub const QUESTION_NOT_ASKED_MESSAGE: &str = "the task has not asked a question with this id yet. To send data before the task asks, send an event: POST \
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
        /// Capacity under its owner's rules.
        Rule = "rule",
        /// A higher budget for the task and its descendants.
        Budget = "budget",
        /// An external event.
        Event = "event",
        /// An answer from the worker's own side.
        Provider = "provider",
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenQuestion {
    pub question: TaskQuestion,
    /// When the question expires. This is `None` for a copy of a descendant's question, because the
    /// descendant tracks the expiry.
    pub expires_at: Option<Timestamp>,
    /// When the question expired, if that happened while the task was waiting for a worker. Such a
    /// question no longer accepts an answer, but the task does not fail immediately, because the
    /// next worker might not need the answer. That worker can withdraw the question. Otherwise, the
    /// task fails.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expired_at: Option<Timestamp>,
}

/// The state of a task that wakes as soon as any one of its waits ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitForAny {
    /// How many children the task was waiting for when it was parked.
    #[serde(rename = "children")]
    pub child_count: usize,
    /// When the task wakes to process the children that have completed so far.
    #[serde(rename = "at")]
    pub wakes_at: Option<Timestamp>,
    /// Whether a steering message (an extra instruction from the client) wakes the task.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "listens")]
    pub wakes_on_steering: bool,
}

/// Everything that a task is waiting for. The `#[serde(rename)]` attributes give the names
/// under which the fields are stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskWaits {
    /// The open questions, oldest first. A root task also has copies of its descendants' questions.
    #[serde(rename = "open")]
    pub open_questions: Vec<OpenQuestion>,
    /// The hash of each answer, by question id. Older entries may have been moved to a separate
    /// table.
    #[serde(rename = "answered")]
    pub answer_fingerprints: BTreeMap<String, u64>,
    /// Whether some entries of `answer_fingerprints` were moved to a separate table. Each
    /// transaction loads the entries that it needs.
    #[serde(skip_serializing_if = "is_default")]
    pub has_stored_answers: bool,
    /// The ids of the client's messages that have already been used, either as an answer or to
    /// start a new conversation turn. These messages must not also be delivered to the worker as
    /// extra instructions (steering).
    #[serde(skip_serializing_if = "is_default")]
    pub answering_messages: Vec<MessageId>,
    /// Those of `answering_messages` that have answered a question with `to: "owner"`.
    #[serde(skip_serializing_if = "is_default")]
    pub staff_answers: Vec<MessageId>,
    /// How many times the task has asked questions.
    #[serde(rename = "count")]
    pub times_asked: u32,
    /// Whether the task or a descendant has ever asked a question that only the owner may answer.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) has_asked_owner: bool,
    /// Whether this turn only shows the questions of a background child, and needs no worker.
    #[serde(skip_serializing_if = "is_default")]
    pub is_question_turn: bool,
    /// The newest such turn that shows this task's questions.
    #[serde(skip_serializing_if = "is_default")]
    pub question_turn: Option<TaskId>,
    /// The side of the worker that last asked a question with `to: "provider"`.
    #[serde(skip_serializing_if = "is_default")]
    pub asked_provider: Option<Side>,
    /// How many such questions have been answered.
    #[serde(skip_serializing_if = "is_default")]
    pub provider_answer_count: u32,
    /// The device that runs the task's client-side tools.
    #[serde(skip_serializing_if = "is_default")]
    pub tool_lease: Option<Box<ToolLease>>,
    /// The attempt that most recently asked a question.
    #[serde(rename = "asked_in")]
    pub(crate) last_asking_attempt: u32,
    /// The descendants that have open questions.
    #[serde(rename = "asking")]
    pub(crate) asking_descendants: BTreeSet<TaskId>,
    /// The open children that the parked task is waiting for.
    #[serde(rename = "children")]
    pub(crate) awaited_children: Vec<TaskId>,
    pub(crate) sleeps_until: Option<Timestamp>,
    /// The names of the events that the parked task is waiting for.
    #[serde(skip_serializing_if = "is_default")]
    #[serde(rename = "events")]
    pub awaited_events: BTreeSet<String>,
    /// Set while the task is parked until any one of its waits has ended.
    #[serde(skip_serializing_if = "is_default")]
    #[serde(rename = "first")]
    pub(crate) wait_for_any: Option<WaitForAny>,
    /// Whether no worker may run the task now, because it is parked, or waits for an earlier task,
    /// a rule or a release.
    #[serde(rename = "is_withheld")]
    pub is_blocked: bool,
    /// The earlier work that must be over before the task first starts.
    #[serde(skip_serializing_if = "is_default")]
    #[serde(rename = "hold")]
    pub prerequisite: Option<Box<Prerequisite>>,
    /// Set from when the task is held until a worker has continued it, or somebody has released it.
    #[serde(skip_serializing_if = "is_default")]
    pub task_hold: Option<Box<TaskHold>>,
    /// The name of the rule (an owner's limit, such as on concurrency) that has delayed the task.
    /// It is cleared when a worker claims the task.
    #[serde(skip_serializing_if = "is_default")]
    pub rule: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub budget: BudgetState,
    /// Whether the budget was raised, or a relayed child became active, during the current attempt.
    /// The worker may not know this yet, and may ask to wait. The task must then wake immediately.
    #[serde(skip_serializing_if = "is_default")]
    #[serde(rename = "is_resumed")]
    pub(crate) has_deferred_wakeup: bool,
    /// Whether a steering message arrived during the current attempt. The worker may not have seen
    /// the message yet, and may ask to wait for one. The task must then wake immediately.
    #[serde(skip_serializing_if = "is_default")]
    #[serde(rename = "is_steered")]
    pub(crate) has_new_steering: bool,
    /// When the task's deadline was paused, if it is paused now.
    #[serde(skip_serializing_if = "is_default")]
    pub paused_at: Option<Timestamp>,
    /// The number of milliseconds that are added to the task's deadline. This is the length of all
    /// finished pauses, plus any extra time that the task was given because it or a descendant had
    /// to sleep.
    pub paused_ms: i64,
    /// Whether the task was cancelled because an ancestor failed.
    #[serde(skip_serializing_if = "is_default")]
    pub is_orphaned: bool,
    /// How many entries, such as questions and answers, the server has added to the task's stream.
    #[serde(rename = "parts")]
    pub server_part_count: u32,
}

impl TaskWaits {
    pub fn questions(&self) -> impl Iterator<Item = &TaskQuestion> {
        self.open_questions.iter().map(|open| &open.question)
    }

    /// Returns whether the client's side can answer one of the open questions.
    #[must_use]
    pub fn asks_client_side(&self) -> bool {
        self.questions().any(|question| !question.is_for_provider())
    }

    /// Returns whether this respondent can answer one of the task's own open questions.
    pub(crate) fn has_own_question_for(&self, respondent: Respondent) -> bool {
        self.open_questions
            .iter()
            .any(|open| open.expires_at.is_some() && open.question.is_answerable_by(respondent))
    }

    /// Iterates over the open questions that a client's text message can answer, oldest first.
    pub fn text_questions(&self) -> impl Iterator<Item = &TaskQuestion> {
        let unexpired = self
            .open_questions
            .iter()
            .filter(|open| open.expired_at.is_none());
        unexpired
            .map(|open| &open.question)
            .filter(|question| question.kind == QuestionKind::Input)
    }

    /// Iterates over the ids and expiry times of the questions that have expired but are still
    /// listed as open.
    pub(crate) fn expired_questions(&self) -> impl Iterator<Item = (&str, Timestamp)> {
        self.open_questions
            .iter()
            .filter_map(|open| Some((open.question.id.as_str(), open.expired_at?)))
    }

    pub(crate) fn has_expired(&self, id: &str) -> bool {
        self.expired_questions().any(|(expired, _)| expired == id)
    }

    pub(crate) fn question(&self, id: &str) -> Option<&TaskQuestion> {
        self.questions().find(|question| question.id == id)
    }

    /// Returns the earliest expiry time of the task's own open questions.
    pub(crate) fn expires_at(&self) -> Option<Timestamp> {
        self.open_questions
            .iter()
            .filter_map(|open| open.expires_at)
            .min()
    }

    pub(crate) fn wakes_at(&self) -> Option<Timestamp> {
        self.sleeps_until
            .into_iter()
            .chain(self.wait_for_any.and_then(|first| first.wakes_at))
            .min()
    }

    #[must_use]
    pub fn has_asked(&self, id: &str) -> bool {
        self.question(id).is_some() || self.answer_fingerprints.contains_key(id)
    }

    /// Returns whether a question has been answered. The task must have asked the question.
    #[must_use]
    pub fn is_answered(&self, id: &str) -> bool {
        self.answer_fingerprints.contains_key(id)
            || self.has_stored_answers && self.question(id).is_none()
    }

    /// Returns whether the task has ever asked a question that only the client's or the provider's
    /// owner may answer.
    #[must_use]
    pub fn involves_staff(&self) -> bool {
        self.has_asked_owner || self.asked_provider.is_some()
    }

    /// Returns whether the task has open questions of its own, and not only copies of its
    /// descendants' questions. Copies have no expiry time, so any expiry time must belong to one of
    /// the task's own questions.
    #[must_use]
    pub fn has_own_open_questions(&self) -> bool {
        self.expires_at().is_some()
    }

    /// Returns whether the task is held until somebody releases it.
    #[must_use]
    pub fn needs_release(&self) -> bool {
        self.task_hold
            .as_ref()
            .is_some_and(|hold| hold.needs_release())
    }

    /// Returns the name of the rule that is keeping the task from starting.
    #[must_use]
    pub fn blocking_rule(&self) -> Option<&str> {
        if self.is_blocked {
            self.rule.as_deref()
        } else {
            None
        }
    }

    #[must_use]
    pub fn waiting_for(&self) -> Vec<WaitingFor> {
        let reasons = [
            self.asks_client_side().then_some(WaitingFor::Input),
            self.has_own_question_for(Respondent::Provider)
                .then_some(WaitingFor::Provider),
            (!self.awaited_children.is_empty()).then_some(WaitingFor::Tasks),
            (!self.awaited_events.is_empty()).then_some(WaitingFor::Event),
            self.sleeps_until.map(|_| WaitingFor::Time),
            self.blocking_rule().map(|_| WaitingFor::Rule),
            (!self.budget.stopped_tasks.is_empty()).then_some(WaitingFor::Budget),
        ];
        reasons.into_iter().flatten().collect()
    }

    /// Returns [`Self::waiting_for`] as text for operators. A task that waits for an earlier turn
    /// of its conversation gets the reason `turn`, and a prerequisite or a cleanup gives `steps` or `cleanup`.
    #[must_use]
    pub fn reasons(&self, is_cleanup: bool) -> Vec<String> {
        let reasons: Vec<String> = self
            .waiting_for()
            .iter()
            .map(|reason| reason.as_str().into())
            .collect();
        if !reasons.is_empty() || !self.is_blocked || self.needs_release() {
            return reasons;
        }

        let reason = match self.prerequisite.as_deref() {
            Some(Prerequisite::Steps(_)) => "steps",
            Some(
                Prerequisite::Cleanups(_)
                | Prerequisite::CleanupsAhead(_)
                | Prerequisite::EarlierTurn(_),
            ) => "cleanup",
            Some(Prerequisite::Rules) => "rule",
            None if is_cleanup => "cleanup",
            None => "turn",
        };
        vec![reason.into()]
    }

    /// Rejects a question whose id was used before. The exception is an exact repeat of a question
    /// that is still open, because a handler that runs again also asks its questions again.
    pub(crate) fn check_question_ids(&self, questions: &[TaskQuestion]) -> Result<(), Refusal> {
        let is_used = |new: &TaskQuestion| {
            self.answer_fingerprints.contains_key(&new.id)
                || self.question(&new.id).is_some_and(|open| open != new)
        };
        let Some(index) = questions.iter().position(is_used) else {
            return Ok(());
        };

        Err(invalid_item(
            "questions",
            index,
            "id",
            "is in use by another question. A question's id must be unique within the task",
        ))
    }

    /// Returns those of `questions` that the task has not asked yet.
    #[must_use]
    pub fn new_questions(&self, questions: &[TaskQuestion]) -> Vec<TaskQuestion> {
        questions
            .iter()
            .filter(|new| !self.has_asked(&new.id))
            .cloned()
            .collect()
    }

    /// Checks that adding these questions stays within the limits on the number and size of open
    /// questions.
    pub fn check_question_limits(
        &self,
        new_questions: &[TaskQuestion],
        limits: &Limits,
    ) -> Result<(), Refusal> {
        if self.open_questions.len() + new_questions.len() > limits.questions_per_task_max() {
            return Err(limit!(limits, waits_per_task_max).refusal(ErrorCode::LimitReached));
        }
        let open: Vec<&TaskQuestion> = self.questions().chain(new_questions).collect();
        check_document(
            &Json::from_value(&open),
            "questions",
            limit!(limits, open_questions_bytes_max),
        )
    }

    /// Validates all answers of a request before any of them is applied. A question keeps its first
    /// answer, but repeating that answer is not an error.
    pub(crate) fn check_answers(
        &self,
        answers: &[TaskAnswer],
        respondent: Respondent,
        status: TaskStatus,
    ) -> Result<(), Refusal> {
        for (index, answer) in answers.iter().enumerate() {
            // The client's side must not be able to test guesses against a provider's answer, so it
            // is told that the question is unknown.
            let first_fingerprint = self
                .answer_fingerprints
                .get(&answer.question)
                .copied()
                .filter(|first| {
                    respondent == Respondent::Provider
                        || !TaskAnswer::is_provider_fingerprint(*first)
                });

            match (self.question(&answer.question), first_fingerprint) {
                (_, Some(first))
                    if first == answer.fingerprint() || first == answer.provider_fingerprint() => {}
                (_, Some(_)) => {
                    return Err(Refusal::new(ErrorCode::AlreadyAnswered)
                        .with_detail("question", &answer.question));
                }
                _ if status.is_final() => {
                    return Err(Refusal::wrong_status(
                        ErrorCode::TaskNotActive,
                        status.as_str(),
                    ));
                }
                (None, _) => {
                    let message = QUESTION_NOT_ASKED_MESSAGE;
                    return Err(invalid_item("answers", index, "question", message));
                }
                _ if self.has_expired(&answer.question) => {
                    return Err(Refusal::with_message(
                        ErrorCode::TaskNotActive,
                        "the question has expired",
                    ));
                }
                (Some(question), _)
                    if question.is_for_provider() != (respondent == Respondent::Provider) =>
                {
                    return Err(Refusal::with_message(
                        ErrorCode::Forbidden,
                        "only the worker's owner and that owner's agents can answer a question that was asked \
                         with `to: \"provider\"`. They cannot answer other questions in the same request",
                    ));
                }
                (Some(question), _) if !question.is_answerable_by(respondent) => {
                    return Err(Refusal::with_message(
                        ErrorCode::Forbidden,
                        "this credential cannot answer a question that was asked with `to: \"owner\"`. Only \
                         the agent that submitted the task, or that agent's owner, can answer",
                    ));
                }
                (Some(question), _) => {
                    if let Some(value) = &answer.value
                        && let Err(expected) = question.checked_answer(value)
                    {
                        let message = format!("must be {expected}");
                        return Err(invalid_item("answers", index, "value", &message));
                    }
                }
            }
        }

        Ok(())
    }
}
