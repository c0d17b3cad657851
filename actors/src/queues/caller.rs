//! The values in a call about a claim: its caller, its result, and the last renewal.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::lifecycle::event::{Socket, Worker};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::Task;

/// Chunks within this time of a renewal do not renew again, so a lease may expire this much early.
const RENEWED_MS: i64 = 250;

/// The caller of an operation on a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    pub agent: AgentId,
    /// The caller's worker id on this node; `None` for a request without a socket.
    pub worker_id: Option<u64>,
}

impl From<AgentId> for Caller {
    fn from(agent: AgentId) -> Self {
        Self {
            agent,
            worker_id: None,
        }
    }
}

impl From<Caller> for Worker {
    fn from(caller: Caller) -> Self {
        // The worker table fills in the holder when it adds the call to a batch.
        Self {
            agent: caller.agent,
            socket: caller.worker_id.map(|id| Socket { holder: 0, id }),
        }
    }
}

/// A renewal that the store has.
#[derive(Clone, Copy)]
pub(super) struct Renewal {
    pub caller: Caller,
    /// The attempt that the caller named.
    pub named: Option<u32>,
    pub attempt: u32,
    pub at: Timestamp,
}

impl Renewal {
    pub fn is_recent(&self, now: Timestamp) -> bool {
        now.ms_since(self.at).abs() < RENEWED_MS
    }
}

/// The job after an event was applied, and its latest attempt at that moment.
pub type Answered = (Arc<Job>, u32);

pub(crate) fn task_of(answered: Answered) -> Result<Task, Refusal> {
    let (job, _) = answered;
    job.task()
        .cloned()
        .ok_or_else(|| ErrorCode::NotFound.into())
}
