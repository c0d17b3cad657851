//! What a negotiation or a team vote changes in the tasks that wait for it.

use muster_protocol::base::ids::{AgentId, NegotiationId, TaskId, TeamId, VoteId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::Task;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deal {
    Negotiation(NegotiationId),
    Vote(TeamId, VoteId),
    /// The negotiation or vote that this task has failed to answer. Its opener is still waiting.
    FailedHandler(TaskId),
}

impl Deal {
    #[must_use]
    pub fn id(self) -> [u8; 16] {
        match self {
            Self::Negotiation(id) => *id.as_bytes(),
            Self::Vote(_, id) => *id.as_bytes(),
            Self::FailedHandler(task) => *task.as_bytes(),
        }
    }
}

/// Records that a task is waiting for a deal. `agent` is the agent that runs the task and started
/// the deal.
#[derive(Clone, Copy, Debug)]
pub struct DealWait {
    pub deal: Deal,
    pub task: TaskId,
    pub agent: AgentId,
    pub ends_at: Timestamp,
}

/// A `DealWait` that the server must check now. A check is due when the deal or the task has
/// changed, or when the deal's deadline has passed.
#[derive(Clone, Debug)]
pub struct DueDealWait {
    pub wait: DealWait,
    pub revision: u64,
    /// Set once the deal has ended.
    pub result: Option<Json>,
    /// Also set if the task has been deleted.
    pub has_task_ended: bool,
}

/// The extra writes for the transaction that changes a deal.
#[derive(Clone, Debug, Default)]
pub struct DealWrites {
    pub now: Timestamp,
    /// A task to record as waiting for a deal. The transaction fails unless `wait.agent` is working
    /// on `wait.task`.
    pub wait: Option<DealWait>,
    /// The deals whose waiting tasks must be woken, each with its result if it has ended.
    pub updates: Vec<(Deal, Option<Json>)>,
    /// The new tasks that run agents' handlers for an offer or a vote.
    pub tasks: Vec<Task>,
}
