//! What a cleanup task knows of the task that deferred it.

use serde::{Deserialize, Serialize};

use super::TaskStatus;
use crate::base::ids::TaskId;
use crate::base::json::Json;

/// Marks a task as the cleanup of an ended one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CleanupOf {
    pub task_id: TaskId,
    pub status: TaskStatus,
    /// The cleanup that is held until this one has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<TaskId>,
    /// The ended task's output or error. It is read for each claim and never stored here, so an erasure leaves no copy.
    #[serde(skip)]
    pub document: Option<Json>,
}

/// The outcome of the task that registered a cleanup.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct CleanupOutcome<'a> {
    pub task_id: TaskId,
    pub status: TaskStatus,
    /// The finished task's output. Included only in a claim, and only if that task has not been deleted.
    pub output: Option<&'a Json>,
    /// The finished task's error. Included only in a claim, and only if that task has not been deleted.
    pub error: Option<&'a Json>,
}

impl CleanupOf {
    #[must_use]
    pub fn outcome(&self) -> CleanupOutcome<'_> {
        let has_completed = self.status == TaskStatus::Completed;
        CleanupOutcome {
            task_id: self.task_id,
            status: self.status,
            output: self.document.as_ref().filter(|_| has_completed),
            error: self.document.as_ref().filter(|_| !has_completed),
        }
    }
}
