//! A report of what a task has used, such as tokens.

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::usage::report::UsageReport;

/// A usage report, with its task and the agent that sent it.
#[derive(Clone, Debug)]
pub struct TaskUsageReport {
    pub task: TaskId,
    pub agent: AgentId,
    pub report: UsageReport,
}
