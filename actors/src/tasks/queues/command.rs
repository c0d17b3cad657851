//! The dispatcher's input, and its replies.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::lifecycle::event::Event;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::queues::Lane;
use muster_protocol::tasks::queues::matching::Candidate;

use super::worker_table::{Demand, Registration};

/// Events per batch; also the limit for new tasks, and for new messages.
pub(super) const BATCH_MAX: usize = 500;

/// Handled between transactions, so the worker table does not change during a batch.
pub(super) enum Command {
    Apply(TaskId, Event, Reply<Answered>),
    AddTask(Box<Job>, Reply<()>),
    /// Adds the copies of a message, all in one batch.
    AddMessages(Vec<Job>, Reply<()>),
    Register(u64, Box<Registration>),
    /// Sets a worker's slots, filters and lanes.
    Ready(u64, Box<Demand>),
    /// Updates agents whose lanes may have changed.
    Refresh(Vec<Candidate>),
    /// Ends a waiting request once it is certain that there is no work for it.
    StopWaiting(u64),
    Unregister(u64),
    /// A worker's message was refused unread, so it may concern any of its claims.
    Refused(u64, String),
    Hint(Lane, i64),
    Polled(Vec<(Lane, i64)>),
    /// Another node has changed these tasks.
    Changed(Vec<TaskId>),
    /// Hints from other nodes may have been lost.
    Missed,
    CheckSilent,
}

/// The job after an event was applied, and its latest attempt at that moment.
pub type Answered = (Arc<Job>, u32);

type Callback<T> = Box<dyn FnOnce(Result<T, Refusal>) + Send>;

/// A reply callback. If dropped unanswered, it reports an internal error.
pub(super) struct Reply<T>(Option<Callback<T>>);

impl<T> Reply<T> {
    pub const NONE: Self = Self(None);

    /// `share` is held until the reply.
    pub fn new(share: impl Send + 'static, then: impl FnOnce(Result<T, Refusal>) + Send + 'static) -> Self {
        Self(Some(Box::new(move |answer| {
            drop(share);
            then(answer);
        })))
    }

    pub fn send(mut self, answer: Result<T, Refusal>) {
        if let Some(call) = self.0.take() {
            call(answer);
        }
    }
}

impl<T> Drop for Reply<T> {
    fn drop(&mut self) {
        if let Some(call) = self.0.take() {
            call(Err(ErrorCode::Internal.into()));
        }
    }
}
