//! The commands of the dispatcher. Workers are identified by a `u64` id.

use std::sync::Arc;

use muster_platform::reply::Reply;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::conversations::conversation::{NewTurn, TurnPlacement};
use muster_protocol::queues::batch::BatchResult;
use muster_protocol::queues::matching::CandidateAgent;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::queue_record::Lane;

use super::caller::AppliedEvent;
use super::worker_table::{WorkerDemand, WorkerRegistration};

/// The maximum number of events in one batch. The same limit applies separately to new tasks, new
/// turns and new messages.
pub(super) const BATCH_MAX: usize = 500;

/// A command for the dispatcher. Commands are handled between transactions, so the table of workers
/// does not change while a batch runs.
pub(super) enum DispatcherCommand {
    ApplyEvent(TaskId, JobEvent, Reply<AppliedEvent>),
    /// Adds a task. The reply is `false` if another task has the same idempotency key.
    AddTask(Box<Job>, Reply<bool>),
    /// Applies the event to the parent task, and adds the child if the parent accepts the event.
    AddChild(Box<Job>, TaskId, JobEvent, Reply<AppliedEvent>),
    AddTurn(Box<NewTurn>, Reply<AddedTurn>),
    /// Adds the copies of a realtime message, one for each consumer group, in a single batch.
    AddMessages(Vec<Job>, Reply<()>),
    /// A rule can hold tasks back, for example by limiting how many may start per minute. This
    /// command makes the next transaction check such limits again, and let the tasks run if the
    /// limits now allow it.
    CheckDueCounters(Reply<()>),
    RegisterWorker(u64, Box<WorkerRegistration>),
    /// Sets a worker's slots, filters and lanes.
    SetDemand(u64, Box<WorkerDemand>),
    /// These agents have changed, so the lanes from which their workers may claim must be
    /// recomputed.
    RefreshAgents(Vec<CandidateAgent>),
    /// A worker's long-poll request has timed out. The request is answered as soon as the
    /// dispatcher is sure that there is no task for the worker.
    StopWaiting(u64),
    UnregisterWorker(u64),
    /// A worker's message was rejected before it was parsed, so it is unknown which task the
    /// message was about. This command records the reason on all tasks that the worker has claimed.
    RecordRejection(u64, String),
    /// A job was queued at this position of the lane.
    JobQueued(Lane, i64),
    /// The result of a periodic poll: the lowest position of a waiting job in each lane.
    LanesPolled(Vec<(Lane, i64)>),
    /// Another node has changed these tasks.
    TasksChanged(Vec<TaskId>),
    /// Notifications from other nodes may have been lost.
    HintsLost,
    /// Checks the claims whose workers have been silent for too long.
    CheckSilentWorkers,
}

/// The callers that wait for a batch. Each list is in the same order as the batch's contents.
#[derive(Default)]
pub(super) struct BatchReplies {
    pub events: Vec<Reply<AppliedEvent>>,
    pub tasks: Vec<(TaskId, Reply<bool>)>,
    /// The callers that only need to know that the batch has committed.
    pub commits: Vec<Reply<()>>,
    pub turns: Vec<Reply<AddedTurn>>,
}

/// The outcome of adding a turn, and the turn's task as it was created.
pub(crate) type AddedTurn = (TurnPlacement, Option<Arc<Task>>);

/// Extracts the outcome of the batch's new turn at `index`.
pub(super) fn added_turn(
    result: &BatchResult,
    index: usize,
    task_id: TaskId,
) -> Result<AddedTurn, Refusal> {
    let outcome = result
        .turn_results
        .get(index)
        .ok_or(ErrorCode::Internal)?
        .clone()?;
    let created_task = result
        .jobs
        .get(&task_id)
        .and_then(|job| job.as_created.clone());
    Ok((outcome, created_task))
}
