//! The entries of a task's timeline.

use serde::{Deserialize, Serialize};

use crate::base::ids::AgentId;
use crate::base::time::Timestamp;

/// An entry in a task's timeline, which is append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TimelineEntry {
    /// When it happened.
    pub at: Timestamp,
    /// One of `task_created`, `task_started`, `task_claimed`, `task_requeued`, `task_input_needed`, `task_answered`,
    /// `task_parked`, `task_woken`, `task_completed`, `task_failed`, `task_cancelled`, `task_reassigned` and
    /// `task_retried`.
    pub event: String,
    /// The agent that caused the event, if any.
    pub agent_id: Option<AgentId>,
    /// The name of the worker process that claimed the task. Other owners do not see it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker_name: Option<String>,
    /// For a requeued task, the reason. Otherwise, a comma-separated list of the task's waits: `input`, `tasks`, `time`,
    /// `turn`, `cleanup` or `delay`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// A description of why the task was requeued. For `task_answered`, the name of the staff member who answered.
    /// Visible only to the client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}
