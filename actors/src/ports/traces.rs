//! The interface to a tracing backend. Traces contain no inputs or outputs of tasks. They include
//! only a task's usage, the names of its steps and the types of the steps' errors.
//!
//! A `TaskPeriod` is a stretch of a task's history, such as the time in the queue or one attempt.

use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::base::trace_parent::TraceParent;
use muster_protocol::tasks::lifecycle::periods::TaskPeriod;
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::record::amounts::MeterAmounts;
use muster_protocol::tasks::steps::view::StepView;

pub struct EndedTask {
    pub id: TaskId,
    /// The caller's span, or `None` if the task's span is the root of its own trace.
    pub caller: Option<TraceParent>,
    pub capability: String,
    pub conversation: Option<ConversationId>,
    pub status: TaskStatus,
    pub created_at: Timestamp,
    pub ended_at: Timestamp,
}

/// Sends the spans of ended tasks to a backend. No method may block.
pub trait TraceExporter: Send + Sync + 'static {
    /// Returns whether a task is traced. The result must be the same on every node and for every
    /// call.
    fn is_sampled(&self, task: TaskId, caller: Option<TraceParent>) -> bool;
    fn export(
        &self,
        task: &EndedTask,
        periods: &[TaskPeriod],
        steps: &[StepView],
        usage: &MeterAmounts,
    );
}
