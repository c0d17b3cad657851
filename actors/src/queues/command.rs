//! The dispatcher's input, and its replies.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::conversations::conversation::{NewTurn, Placed};
use muster_protocol::queues::batch::BatchResult;
use muster_protocol::queues::matching::Candidate;
use muster_protocol::tasks::lifecycle::event::Event;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::terms::Lane;

use super::caller::Answered;
use super::worker_table::{Demand, Registration};
use crate::runtime::reply::Reply;

/// Events per batch; also the limit for new tasks, for new turns, and for new messages.
pub(super) const BATCH_MAX: usize = 500;

/// Handled between transactions, so the worker table does not change during a batch.
pub(super) enum Command {
    Apply(TaskId, Event, Reply<Answered>),
    /// The reply says whether the task was added. It is not if another has its key.
    AddTask(Box<Job>, Reply<bool>),
    /// Adds a task that is a child of the event's task, if that accepts the event.
    AddChild(Box<Job>, TaskId, Event, Reply<Answered>),
    AddTurn(Box<NewTurn>, Reply<AddedTurn>),
    /// Adds the copies of a message, all in one batch.
    AddMessages(Vec<Job>, Reply<()>),
    /// Has the next batch look at the rules' allowances that are due.
    ServeDueAllowances(Reply<()>),
    Register(u64, Box<Registration>),
    /// Sets a worker's slots, filters and lanes.
    Ready(u64, Box<Demand>),
    /// Updates agents whose lanes may have changed.
    Refresh(Vec<Candidate>),
    /// Ends a waiting request once it is certain that there is no work for it.
    StopWaiting(u64),
    Unregister(u64),
    /// A worker's message was refused unread, so the refusal may concern any of the worker's
    /// claims.
    Refused(u64, String),
    Hint(Lane, i64),
    Polled(Vec<(Lane, i64)>),
    /// Another node has changed these tasks.
    Changed(Vec<TaskId>),
    /// Hints from other nodes may have been lost.
    Missed,
    CheckSilent,
}

/// Those who wait for a batch, in the order of its contents.
#[derive(Default)]
pub(super) struct Replies {
    pub events: Vec<Reply<Answered>>,
    pub tasks: Vec<(TaskId, Reply<bool>)>,
    /// Those who learn only that the batch has committed.
    pub commits: Vec<Reply<()>>,
    pub turns: Vec<Reply<AddedTurn>>,
}

/// The outcome of adding a turn, and the turn's task as it was created.
pub(crate) type AddedTurn = (Placed, Option<Arc<Task>>);

pub(super) fn added_turn(
    result: &BatchResult,
    place: usize,
    task: TaskId,
) -> Result<AddedTurn, Refusal> {
    let placed = result
        .placed
        .get(place)
        .ok_or(ErrorCode::Internal)?
        .clone()?;
    Ok((
        placed,
        result
            .jobs
            .get(&task)
            .and_then(|job| job.as_created.clone()),
    ))
}
