//! Storage for the tasks that wait for a *deal*, which here means either a negotiation or a team
//! vote.

use async_trait::async_trait;
use muster_protocol::base::ids::{AgentId, NegotiationId, TaskId, TeamId, VoteId};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::record::Task;

use super::StoreResult;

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

#[async_trait]
pub trait DealStore: Send + Sync + 'static {
    async fn due_deal_waits(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<DueDealWait>>;
    /// Stores the result of a deal. Does nothing if the wait's revision has changed.
    async fn set_deal_result(&self, deal: Deal, revision: u64, result: Json) -> StoreResult<()>;
    /// Sets when a waiting task is checked next, or deletes its record if `due_at` is `None`. Each
    /// change to the deal increments the record's revision, and this does nothing if `revision` is
    /// outdated.
    async fn finish_deal_wait(
        &self,
        deal: Deal,
        revision: u64,
        due_at: Option<Timestamp>,
    ) -> StoreResult<()>;
}
