//! Links a cleanup task to the task that registered it. A cleanup is a task that Muster starts
//! after another task ends, for example to delete temporary files.

use serde::{Deserialize, Serialize};

use super::TaskStatus;
use crate::base::ids::TaskId;
use crate::base::json::Json;

/// Marks a task as a cleanup, and describes the ended task that registered it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CleanupOf {
    pub task_id: TaskId,
    pub status: TaskStatus,
    /// The cleanup task that starts when this cleanup has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<TaskId>,
    /// The ended task's output or error. This field is not stored, but is loaded whenever a worker
    /// claims the cleanup. Erasing the ended task therefore leaves no copy behind.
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
        let document = self.document.as_ref();
        let has_completed = self.status == TaskStatus::Completed;
        CleanupOutcome {
            task_id: self.task_id,
            status: self.status,
            output: if has_completed { document } else { None },
            error: if has_completed { None } else { document },
        }
    }
}
