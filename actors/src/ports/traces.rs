//! The port to a tracing backend. Of a task's content, only its usage, the names of its steps and
//! the types of their errors pass it.

use muster_protocol::base::ids::{ConversationId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::base::trace_parent::TraceParent;
use muster_protocol::tasks::lifecycle::periods::Period;
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::record::amounts::Amounts;
use muster_protocol::tasks::steps::view::StepView;

pub struct EndedTask {
    pub id: TaskId,
    /// `None` if the task's span is the root of its own trace.
    pub caller: Option<TraceParent>,
    pub capability: String,
    pub conversation: Option<ConversationId>,
    pub status: TaskStatus,
    pub created_at: Timestamp,
    pub ended_at: Timestamp,
}

/// Sends the spans of ended tasks to a backend. No method may block.
pub trait TraceExporter: Send + Sync + 'static {
    /// Whether a task is traced. The answer is the same on every node, and each time.
    fn is_sampled(&self, task: TaskId, caller: Option<TraceParent>) -> bool;
    fn export(&self, task: &EndedTask, periods: &[Period], steps: &[StepView], used: &Amounts);
}
