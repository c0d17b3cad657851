//! Types for a worker's requests about a task that it has claimed: the caller, the result, and the
//! claim's last renewal.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::lifecycle::event::{WorkerIdentity, WorkerSocket};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::Task;

/// The minimum time between two renewals of a claim by output chunks. A claim is a worker's
/// exclusive right to run a task, and each chunk normally renews it. To save writes, a chunk that
/// arrives within this interval after the last renewal does not. As a result, a claim can expire
/// early by up to this interval.
const RENEWAL_INTERVAL_MS: i64 = 250;

/// The caller of an operation on a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimCaller {
    pub agent: AgentId,
    /// The caller's worker id on this node; `None` for a request without a socket.
    pub worker_id: Option<u64>,
}

impl From<AgentId> for ClaimCaller {
    fn from(agent: AgentId) -> Self {
        Self {
            agent,
            worker_id: None,
        }
    }
}

impl From<ClaimCaller> for WorkerIdentity {
    fn from(caller: ClaimCaller) -> Self {
        // `node_id` is a placeholder here. The worker table sets it to the id of this node's
        // heartbeat row when it adds the request to a transaction.
        Self {
            agent: caller.agent,
            socket: caller.worker_id.map(|id| WorkerSocket { node_id: 0, id }),
        }
    }
}

/// A renewal of a claim that has been committed to the store.
#[derive(Clone, Copy)]
pub(super) struct StoredRenewal {
    pub caller: ClaimCaller,
    /// The attempt number that the caller sent, if any.
    pub requested_attempt: Option<u32>,
    pub attempt: u32,
    pub at: Timestamp,
}

impl StoredRenewal {
    pub fn is_recent(&self, now: Timestamp) -> bool {
        now.ms_since(self.at).abs() < RENEWAL_INTERVAL_MS
    }
}

/// The result of applying an event to a job (a queue entry). The first value is the job at the end
/// of the transaction. The second is its attempt number (which run of the job this is) right after
/// the event.
pub type AppliedEvent = (Arc<Job>, u32);

pub(crate) fn into_task(applied: AppliedEvent) -> Result<Task, Refusal> {
    let (job, _) = applied;
    job.task()
        .cloned()
        .ok_or_else(|| ErrorCode::NotFound.into())
}
