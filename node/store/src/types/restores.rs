//! What a node learns after the store has been restored from a backup, or a failover has lost
//! commits.

use muster_protocol::base::ids::TaskId;

/// A task that was open in the backup.
#[derive(Clone, Copy, Debug)]
pub struct RestoredTask {
    pub id: TaskId,
    /// Whether the task was offered to an agent in a handoff, and the agent has not accepted it
    /// yet.
    pub is_only_offered: bool,
}

/// The direct tasks (those without a queue) among one page of open tasks.
#[derive(Clone, Debug)]
pub struct DirectTaskPage {
    pub tasks: Vec<TaskId>,
    /// The id after which the next page begins, or `None` after the last page.
    pub next_after: Option<TaskId>,
}
