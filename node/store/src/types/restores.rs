//! What a node learns after the store has been restored from a backup, or a failover has lost
//! commits.

use muster_protocol::base::ids::TaskId;

/// A task that was open in the backup.
#[derive(Clone, Copy, Debug)]
pub struct RestoredTask {
    pub id: TaskId,
    /// Whether the task was offered to an agent in a handoff, and the agent has neither accepted nor
    /// begun it. This is never set for a child.
    pub is_only_offered: bool,
}

/// The tasks among one page of open tasks whose providers work without asking for a claim.
#[derive(Clone, Debug)]
pub struct UnclaimedTaskPage {
    pub tasks: Vec<TaskId>,
    /// The id after which the next page begins, or `None` after the last page.
    pub next_after: Option<TaskId>,
}
