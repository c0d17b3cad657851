//! Formats a Muster task as an A2A task object.

use super::A2A;
use super::artifacts::{STATUS_KEY, group_into_artifacts};
use super::content::{write_answer, write_message, write_part};
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::protocol_endpoints::follower::{TaskOutput, error_type_and_message};
use crate::protocol_endpoints::history::{Turn, seq_of};
use crate::protocol_endpoints::object::{Object, object};
use crate::protocol_endpoints::questions::{describe_wait, questions_for};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{Respondent, TaskQuestion};
use crate::tasks::record::{Task, TaskMessage, TaskOutcome, TaskStatus};

/// The error type for a task that was rejected by the A2A server to which `muster connect`
/// forwarded it.
pub(super) const REJECTED_ERROR_TYPE: &str = "rejected";

text_forms! {
    /// An A2A task state. The variants are in the order of their Protobuf numbers, starting at 1.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum A2aTaskState {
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

impl A2aTaskState {
    pub(super) fn from_json(json: &Json) -> Option<Self> {
        match json.parse::<usize>() {
            Ok(number) => Self::ALL.get(number.checked_sub(1)?).copied(),
            Err(_) => Self::parse(&json.parse::<String>().ok()?),
        }
    }

    pub(super) fn for_task(task: &Task) -> Self {
        let waiting = task.open_questions().next().map(Self::for_question);
        TaskOutcome::from_task(task)
            .as_ref()
            .map(Self::for_outcome)
            .or(waiting)
            .unwrap_or_else(|| Self::for_running_task(task))
    }

    fn for_running_task(task: &Task) -> Self {
        // A pending task may be new, or it may be waiting to run again. If its attempt count is
        // above 0, a worker has already taken the task before, so it counts as working.
        let was_claimed = task.status != TaskStatus::Pending || task.queue.attempt > 0;
        if was_claimed {
            Self::Working
        } else {
            Self::Submitted
        }
    }

    fn for_question(question: &TaskQuestion) -> Self {
        let needs_credential =
            A2A.fields_in(question.extra.as_ref()).text("state") == Self::AuthRequired.as_str();
        if needs_credential {
            Self::AuthRequired
        } else {
            Self::InputRequired
        }
    }

    fn for_outcome(ending: &TaskOutcome) -> Self {
        match ending.status {
            TaskStatus::Completed => Self::Completed,
            TaskStatus::Cancelled => Self::Canceled,
            _ if error_type_and_message(ending).0 == REJECTED_ERROR_TYPE => Self::Rejected,
            _ => Self::Failed,
        }
    }

    /// Converts this A2A state into a Muster task status. Returns `None` if a task in this state
    /// can have several different Muster statuses.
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
pub struct A2aTaskView {
    pub(super) id: TaskId,
    pub context_id: String,
    respondent: Respondent,
    /// The state to report while the task is neither waiting for input nor ended.
    pub(super) running_state: A2aTaskState,
    pub updated_at: Timestamp,
    pub(super) message: Option<Object>,
    /// The messages that were sent to the task while it was running.
    pub(super) steering_messages: Vec<Object>,
    history_length: usize,
}

impl A2aTaskView {
    /// Creates the view of a task that no worker has claimed yet.
    #[must_use]
    pub fn for_new_task(
        turn: Turn,
        context: String,
        respondent: Respondent,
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
            context_id: context,
            respondent,
            running_state: A2aTaskState::Submitted,
            updated_at: now,
            message,
            steering_messages: Vec::new(),
            history_length,
        }
    }

    #[must_use]
    pub fn for_task(
        task: &Task,
        context: String,
        respondent: Respondent,
        steering: &[TaskMessage],
        history_length: Option<usize>,
    ) -> Self {
        let message = |note: &TaskMessage| object! { "messageId": note.id, "role": "ROLE_USER", "parts": [object! { "text": note.content }] };
        Self {
            running_state: A2aTaskState::for_running_task(task),
            steering_messages: steering.iter().map(message).collect(),
            ..Self::for_new_task(
                Turn::from_task(task),
                context,
                respondent,
                task.updated_at,
                history_length,
            )
        }
    }

    pub(super) fn ids(&self) -> Object {
        object! { "taskId": self.id, "contextId": self.context_id }
    }

    /// Builds a message from the agent, or returns `None` if there are no parts. If the message
    /// came from another A2A server, `relayed` has its original fields.
    pub(super) fn agent_message(
        &self,
        seq: u64,
        parts: &[Object],
        relayed: &Object,
    ) -> Option<Object> {
        let default_fields = object! { "messageId": format!("{}-{seq}", self.id), "role": "ROLE_AGENT", "parts": parts };
        (!parts.is_empty()).then(|| {
            relayed
                .only(&["messageId", "metadata", "extensions"])
                .with_defaults(default_fields)
                .with_defaults(self.ids())
        })
    }

    pub(super) fn open_status(&self, parts: &[StreamPart], open: &[TaskQuestion]) -> Object {
        let Some(first) = open.first() else {
            return object! { "state": self.running_state.as_str() };
        };

        let shown = questions_for(open, self.respondent);
        let extra = shown.first().and_then(|question| question.extra.as_ref());
        let relayed = A2A.fields_in(extra).object("message");
        let mut message_parts = relayed.objects("parts");
        if message_parts.is_empty() {
            message_parts.push(object! { "text": describe_wait(&shown, parts) });
        }

        let questions: Vec<TaskQuestion> = shown
            .iter()
            .map(|question| TaskQuestion {
                extra: None,
                ..question.clone()
            })
            .collect();
        message_parts.push(object! { "data": object! { "questions": questions } });
        object! { "state": A2aTaskState::for_question(first).as_str(), "message": self.agent_message(parts.last().map_or(0, seq_of), &message_parts, &relayed) }
    }

    pub(super) fn final_status(&self, parts: &[StreamPart], ending: &TaskOutcome) -> Object {
        let final_message_parts: Vec<&StreamPart> = parts
            .iter()
            .filter(|part| {
                A2A.extra_fields(part).text(STATUS_KEY) == A2aTaskState::Completed.as_str()
            })
            .collect();

        // If the task was forwarded to another A2A server, that server's final message may have
        // repeated the text of an artifact. Such a message is stored as a `raw` part, so that other
        // clients do not show the text twice. Read the message back from that part.
        let repeated_message = parts
            .last()
            .and_then(|last| A2A.raw_event(last))
            .unwrap_or_default()
            .object("message");

        let message_parts = match ending.status {
            TaskStatus::Failed => vec![object! { "text": error_type_and_message(ending).1 }],
            _ if final_message_parts.is_empty() => repeated_message.objects("parts"),
            _ => final_message_parts
                .iter()
                .copied()
                .filter_map(write_part)
                .collect(),
        };
        let relayed = final_message_parts
            .first()
            .map_or(repeated_message, |part| A2A.extra_fields(part));
        object! { "state": A2aTaskState::for_outcome(ending).as_str(), "message": self.agent_message(parts.last().map_or(0, seq_of) + 1, &message_parts, &relayed) }
    }

    pub(super) fn render_with_status(&self, parts: &[StreamPart], status: Object) -> Object {
        let artifacts: Vec<Object> = group_into_artifacts(parts)
            .iter()
            .map(|artifact| artifact.fields.clone().with("parts", &artifact.a2a_parts()))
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
            .chain(self.steering_messages.iter().cloned());

        let history: Vec<Object> = history
            .map(|message| self.ids().with_defaults(message))
            .collect();
        let history = &history[history.len().saturating_sub(self.history_length)..];
        object! {
            "id": self.id,
            "contextId": self.context_id,
            "status": status.with("timestamp", &self.updated_at),
            "artifacts": Some(&artifacts).filter(|artifacts| !artifacts.is_empty()),
            "history": Some(history).filter(|history| !history.is_empty()),
            "metadata": parts.iter().rev().find_map(|part| A2A.raw_event(part)?.get("metadata").cloned()),
        }
    }

    /// Returns the A2A task object with this output.
    #[must_use]
    pub fn render(&self, output: &TaskOutput) -> Object {
        let parts = output.parts();
        let status = output.ending().map_or_else(
            || self.open_status(parts, &output.open_questions()),
            |ending| self.final_status(parts, ending),
        );
        self.render_with_status(parts, status)
    }
}
