//! Storage of what connects negotiations and votes to tasks. A *deal* is either of the two.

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
}

impl Deal {
    #[must_use]
    pub fn id(self) -> [u8; 16] {
        match self {
            Self::Negotiation(id) => *id.as_bytes(),
            Self::Vote(_, id) => *id.as_bytes(),
        }
    }
}

/// A task that waits for a deal, which its worker's agent has opened.
#[derive(Clone, Copy, Debug)]
pub struct DealWait {
    pub deal: Deal,
    pub task: TaskId,
    pub agent: AgentId,
    pub ends_at: Timestamp,
}

/// A wait whose deal or task has changed, or whose deal should have ended by now.
#[derive(Clone, Debug)]
pub struct DueDealWait {
    pub wait: DealWait,
    pub revision: u64,
    /// Set once the deal has ended.
    pub result: Option<Json>,
    pub has_task_ended: bool,
}

/// What is stored in the transaction that changes a deal.
#[derive(Clone, Debug, Default)]
pub struct DealWrites {
    pub now: Timestamp,
    /// The transaction fails unless the wait's agent works on its task.
    pub wait: Option<DealWait>,
    /// The deals whose waiting tasks are to be woken, each with its result if it has ended.
    pub news: Vec<(Deal, Option<Json>)>,
    /// New tasks for trigger handlers.
    pub tasks: Vec<Task>,
}

#[async_trait]
pub trait DealStore: Send + Sync + 'static {
    async fn due_deal_waits(&self, now: Timestamp, limit: usize) -> StoreResult<Vec<DueDealWait>>;
    /// Does nothing if the wait's revision has changed.
    async fn set_deal_result(&self, deal: Deal, revision: u64, result: Json) -> StoreResult<()>;
    /// Sets when a wait is due next, or deletes it. Does nothing if its revision has changed.
    async fn finish_deal_wait(
        &self,
        deal: Deal,
        revision: u64,
        due_at: Option<Timestamp>,
    ) -> StoreResult<()>;
}
