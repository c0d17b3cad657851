//! The entries of a task's timeline.

use serde::{Deserialize, Serialize};

use crate::base::ids::AgentId;
use crate::base::time::Timestamp;

/// A line of a task's timeline; lines are only ever added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TimelineEntry {
    /// When it happened.
    pub at: Timestamp,
    /// What: `task_created`, `task_started`, `task_completed`, `task_failed`, `task_cancelled`, `task_reassigned`,
    /// `task_retried`; in a queue also `task_claimed`, `task_requeued`, `task_input_needed`, `task_answered`, `task_parked`
    /// and `task_woken`.
    pub event: String,
    /// Which agent did it, if one did.
    pub agent_id: Option<AgentId>,
    /// The name of the worker process that claimed the task. Other owners do not see it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker_name: Option<String>,
    /// Why it was requeued. Otherwise what it waits for from then on, separated by commas: `input`, `tasks`, `time`, `turn`,
    /// `cleanup` or `delay`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Why it was requeued, in words. Only for its client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}
