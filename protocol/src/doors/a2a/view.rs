//! Formats a Muster task as an A2A task object.

use super::A2A;
use super::artifacts::{STATUS, artifacts};
use super::content::{write_answer, write_message, write_part};
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::doors::follower::{Output, failure};
use crate::doors::history::{Turn, seq_of};
use crate::doors::object::{Object, object};
use crate::doors::questions::prompts;
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::Question;
use crate::tasks::record::{Ending, Note, Task, TaskStatus};

/// The error type of a task that `muster connect` forwarded to an A2A server, and which that server
/// rejected.
pub(super) const REJECTED: &str = "rejected";

text_forms! {
    /// An A2A task state. The variants are in the order of their Protobuf numbers, starting at 1.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum State {
        Submitted = "TASK_STATE_SUBMITTED",
        Working = "TASK_STATE_WORKING",
        Completed = "TASK_STATE_COMPLETED",
        Failed = "TASK_STATE_FAILED",
        Canceled = "TASK_STATE_CANCELED",
        InputRequired = "TASK_STATE_INPUT_REQUIRED",
        Rejected = "TASK_STATE_REJECTED",
        AuthRequired = "TASK_STATE_AUTH_REQUIRED",
    }
}

impl State {
    pub(super) fn read(json: &Json) -> Option<Self> {
        match json.parse::<usize>() {
            Ok(number) => Self::ALL.get(number.checked_sub(1)?).copied(),
            Err(_) => Self::parse(&json.parse::<String>().ok()?),
        }
    }

    pub(super) fn of(task: &Task) -> Self {
        let waiting = task.questions().next().map(Self::of_question);
        Ending::of(task)
            .as_ref()
            .map(Self::of_ending)
            .or(waiting)
            .unwrap_or_else(|| Self::of_running(task))
    }

    fn of_running(task: &Task) -> Self {
        let was_claimed = task.status != TaskStatus::Pending
            || task.queue.as_ref().is_some_and(|record| record.attempt > 0);
        if was_claimed {
            Self::Working
        } else {
            Self::Submitted
        }
    }

    fn of_question(question: &Question) -> Self {
        let needs_credential =
            A2A.fields_in(question.extra.as_ref()).text("state") == Self::AuthRequired.as_str();
        if needs_credential {
            Self::AuthRequired
        } else {
            Self::InputRequired
        }
    }

    fn of_ending(ending: &Ending) -> Self {
        match ending.status {
            TaskStatus::Completed => Self::Completed,
            TaskStatus::Cancelled => Self::Canceled,
            _ if failure(ending).0 == REJECTED => Self::Rejected,
            _ => Self::Failed,
        }
    }

    /// Returns the Muster status of all tasks in this state, or `None` if such tasks can have
    /// different statuses.
    #[must_use]
    pub const fn status(self) -> Option<TaskStatus> {
        match self {
            Self::Submitted => Some(TaskStatus::Pending),
            Self::Completed => Some(TaskStatus::Completed),
            Self::Failed | Self::Rejected => Some(TaskStatus::Failed),
            Self::Canceled => Some(TaskStatus::Cancelled),
            Self::Working | Self::InputRequired | Self::AuthRequired => None,
        }
    }
}

/// The information that is needed to format a task, apart from its output.
pub struct TaskView {
    pub(super) id: TaskId,
    pub context: String,
    /// The state to report while the task is neither waiting for input nor ended.
    pub(super) running: State,
    pub updated_at: Timestamp,
    pub(super) message: Option<Object>,
    /// The messages that were sent to the task while it was running.
    pub(super) steering: Vec<Object>,
    history_length: usize,
}

impl TaskView {
    /// Creates the view of a task that no worker has claimed yet.
    #[must_use]
    pub fn of_new(
        turn: Turn,
        context: String,
        now: Timestamp,
        history_length: Option<usize>,
    ) -> Self {
        let id = turn.id;
        let message = Turn {
            context: None,
            ..turn
        }
        .into_messages()
        .next()
        .as_ref()
        .map(write_message);

        let history_length = history_length.unwrap_or(usize::MAX);
        Self {
            id,
            context,
            running: State::Submitted,
            updated_at: now,
            message,
            steering: Vec::new(),
            history_length,
        }
    }

    #[must_use]
    pub fn of(
        task: &Task,
        context: String,
        steering: &[Note],
        history_length: Option<usize>,
    ) -> Self {
        let message = |note: &Note| object! { "messageId": note.id, "role": "ROLE_USER", "parts": [object! { "text": note.content }] };
        Self {
            running: State::of_running(task),
            steering: steering.iter().map(message).collect(),
            ..Self::of_new(Turn::of(task), context, task.updated_at, history_length)
        }
    }

    pub(super) fn ids(&self) -> Object {
        object! { "taskId": self.id, "contextId": self.context }
    }

    /// Builds a message from the agent, or returns `None` if there are no parts. If the message
    /// came from another A2A server, `relayed` has its original fields.
    pub(super) fn said(&self, seq: u64, parts: &[Object], relayed: &Object) -> Option<Object> {
        let default_fields = object! { "messageId": format!("{}-{seq}", self.id), "role": "ROLE_AGENT", "parts": parts };
        (!parts.is_empty()).then(|| {
            relayed
                .only(&["messageId", "metadata", "extensions"])
                .or(default_fields)
                .or(self.ids())
        })
    }

    pub(super) fn waiting(&self, parts: &[Part], open: &[Question]) -> Object {
        let Some(first) = open.first() else {
            return object! { "state": self.running.as_str() };
        };

        let relayed = A2A.fields_in(first.extra.as_ref()).object("message");
        let mut message_parts = relayed.objects("parts");
        if message_parts.is_empty() {
            message_parts.push(object! { "text": prompts(open, parts) });
        }

        let questions: Vec<Question> = open
            .iter()
            .map(|question| Question {
                extra: None,
                ..question.clone()
            })
            .collect();
        message_parts.push(object! { "data": object! { "questions": questions } });
        object! { "state": State::of_question(first).as_str(), "message": self.said(parts.last().map_or(0, seq_of), &message_parts, &relayed) }
    }

    pub(super) fn ended(&self, parts: &[Part], ending: &Ending) -> Object {
        let final_message_parts: Vec<&Part> = parts
            .iter()
            .filter(|part| A2A.extra(part).text(STATUS) == State::Completed.as_str())
            .collect();

        // If a relayed server's final message only repeated an artifact, it was stored as a `raw`
        // part.
        let repeated_message = parts
            .last()
            .and_then(|last| A2A.event(last))
            .unwrap_or_default()
            .object("message");

        let message_parts = match ending.status {
            TaskStatus::Failed => vec![object! { "text": failure(ending).1 }],
            _ if final_message_parts.is_empty() => repeated_message.objects("parts"),
            _ => final_message_parts
                .iter()
                .copied()
                .filter_map(write_part)
                .collect(),
        };
        let relayed = final_message_parts
            .first()
            .map_or(repeated_message, |part| A2A.extra(part));
        object! { "state": State::of_ending(ending).as_str(), "message": self.said(parts.last().map_or(0, seq_of) + 1, &message_parts, &relayed) }
    }

    pub(super) fn with_status(&self, parts: &[Part], status: Object) -> Object {
        let artifacts: Vec<Object> = artifacts(parts)
            .iter()
            .map(|artifact| {
                artifact
                    .head
                    .clone()
                    .with("parts", &artifact.written_parts())
            })
            .collect();

        let answers = parts
            .iter()
            .filter(|part| part.kind == PartKind::Answer)
            .map(write_answer);
        let history = self
            .message
            .iter()
            .cloned()
            .chain(answers)
            .chain(self.steering.iter().cloned());

        let history: Vec<Object> = history.map(|message| self.ids().or(message)).collect();
        let history = &history[history.len().saturating_sub(self.history_length)..];
        object! {
            "id": self.id,
            "contextId": self.context,
            "status": status.with("timestamp", &self.updated_at),
            "artifacts": Some(&artifacts).filter(|artifacts| !artifacts.is_empty()),
            "history": Some(history).filter(|history| !history.is_empty()),
            "metadata": parts.iter().rev().find_map(|part| A2A.event(part)?.get("metadata").cloned()),
        }
    }

    /// Returns the A2A task object with this output.
    #[must_use]
    pub fn show(&self, output: &Output) -> Object {
        let parts = output.parts();
        let status = output.ending().map_or_else(
            || self.waiting(parts, &output.questions()),
            |ending| self.ended(parts, ending),
        );
        self.with_status(parts, status)
    }
}
