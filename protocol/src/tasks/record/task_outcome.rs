//! The outcome of a task: its final status, and its output or error.

use super::errors::error_reason;
use super::{Task, TaskStatus};
use crate::base::error_code::Refusal;
use crate::base::error_truncation::truncate_error;
use crate::base::json::Json;
use crate::limit;
use crate::limits::{Limits, check_document};

/// The outcome of a task, which readers of its stream receive as `stream.done` or `stream.error`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskOutcome {
    pub status: TaskStatus,
    /// The output of a completed task, or the error of a failed or cancelled task.
    pub document: Json,
}

impl TaskOutcome {
    /// The reasons with which the server cancels a task on behalf of its ancestors. Stored tasks are
    /// recognised by these texts, so the texts cannot change.
    pub const PARENT_ENDED: &str = "its parent has ended";
    pub const NO_LONGER_NEEDED: &str = "the parent task no longer needs this task";
    pub const ANCESTOR_CANCELLED: &str = "a parent or ancestor task was cancelled";
    /// For a task below a completed task, when a task further up has failed or was cancelled.
    pub const ANCESTOR_ENDED: &str = "an ancestor has failed or was cancelled";

    #[must_use]
    pub fn completed(result: Json) -> Self {
        Self {
            status: TaskStatus::Completed,
            document: result,
        }
    }

    /// Creates a failure. `error` is an object with at least a `type` field.
    #[must_use]
    pub fn failed(error: Json) -> Self {
        Self {
            status: TaskStatus::Failed,
            document: error,
        }
    }

    #[must_use]
    pub fn cancelled(reason: Option<&str>) -> Self {
        let document = match reason {
            Some(reason) => {
                Json::from_value(&serde_json::json!({"type": "cancelled", "message": reason}))
            }
            None => Json::from_value(&serde_json::json!({"type": "cancelled"})),
        };
        Self {
            status: TaskStatus::Cancelled,
            document,
        }
    }

    /// Creates a cancellation by the server. `reason` is a stable code for programs.
    #[must_use]
    pub fn cancelled_because(reason: &str, message: &str) -> Self {
        let error = serde_json::json!({"type": "cancelled", "reason": reason, "message": message});
        Self {
            status: TaskStatus::Cancelled,
            document: Json::from_value(&error),
        }
    }

    /// Returns the outcome of a task, or `None` if the task is still open.
    #[must_use]
    pub fn from_task(task: &Task) -> Option<Self> {
        let document = match task.status {
            TaskStatus::Completed => task.output.clone(),
            TaskStatus::Failed | TaskStatus::Cancelled => task.error.clone(),
            TaskStatus::Pending | TaskStatus::InProgress => return None,
        };
        Some(Self {
            status: task.status,
            document: document.unwrap_or_else(Json::null),
        })
    }

    /// Applies the size limits. An oversized output is rejected, and an oversized error is
    /// truncated.
    pub fn apply_size_limits(self, limits: &Limits) -> Result<Self, Refusal> {
        if self.status != TaskStatus::Completed {
            return Ok(Self {
                document: truncate_error(self.document, limits.task_error_bytes_max),
                ..self
            });
        }

        check_document(
            &self.document,
            "output",
            limit!(limits, task_document_bytes_max),
        )?;
        Ok(self)
    }

    /// The value for [`super::TimelineEntry::event`].
    #[must_use]
    pub const fn timeline_event(&self) -> &'static str {
        match self.status {
            TaskStatus::Completed => "task_completed",
            TaskStatus::Cancelled => "task_cancelled",
            _ => "task_failed",
        }
    }

    /// Returns the task's output and error, in that order. Exactly one of them is set.
    #[must_use]
    pub fn output_and_error(&self) -> (Option<&Json>, Option<&Json>) {
        match self.status {
            TaskStatus::Completed => (Some(&self.document), None),
            _ => (None, Some(&self.document)),
        }
    }

    /// Returns the name and payload of the event that ends the task's stream.
    #[must_use]
    pub fn stream_event(&self) -> (&'static str, Json) {
        let (event, field) = match self.status {
            TaskStatus::Completed => (crate::wire::topic::event::STREAM_DONE, "result"),
            _ => (crate::wire::topic::event::STREAM_ERROR, "error"),
        };
        let mut payload = format!("{{\"{field}\":").into_bytes();
        payload.extend_from_slice(self.document.as_bytes());
        payload.push(b'}');
        (event, Json::from_trusted_bytes(payload.into()))
    }
}

impl Task {
    /// Returns whether the task was cancelled, but not because of one of its ancestors.
    #[must_use]
    pub fn was_cancelled_individually(&self) -> bool {
        let ancestors_reasons = [
            TaskOutcome::PARENT_ENDED,
            TaskOutcome::NO_LONGER_NEEDED,
            TaskOutcome::ANCESTOR_CANCELLED,
            TaskOutcome::ANCESTOR_ENDED,
        ];
        let reason = self.error.as_ref().and_then(error_reason);
        self.status == TaskStatus::Cancelled
            && reason.is_none_or(|reason| !ancestors_reasons.contains(&reason.as_str()))
    }
}
