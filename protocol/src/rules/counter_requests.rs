//! Lists the limit counters that a batch still has to read from the store.

use std::collections::{BTreeMap, BTreeSet};

use super::limit_counter::{LimitBound, LimitCounterId};
use crate::base::ids::{TaskId, UserId};

/// The reason why a batch requests a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CounterPurpose {
    /// The batch is choosing among queued jobs. If another transaction has locked the counter, the
    /// batch skips those jobs instead of waiting.
    ChooseJobs,
    /// The batch must decide about a specific job, so it waits for the counter if necessary.
    DecideOnJob,
    /// The batch changes the counter itself. It updates either the counter's request for a higher
    /// budget, or the counter's queue of `acquire` requests.
    Change,
}

#[derive(Clone, Copy, Debug)]
pub struct CounterRequest {
    pub id: LimitCounterId,
    pub owner: UserId,
    /// The limit that the counter enforces. It is `None` if the counter is requested only for its
    /// periodic check, and not for a job.
    pub bound: Option<LimitBound>,
    /// Whether the store must lock the counter when reading it.
    ///
    /// A counter of usage, such as tokens, is first read without a lock. That is safe because
    /// claiming a task does not change such a counter. With a lock, claims would have to wait for
    /// the workers' usage reports, which lock the same counter.
    pub needs_lock: bool,
    /// Whether the store may skip the counter if another transaction has locked it.
    pub is_optional: bool,
}

impl CounterRequest {
    #[must_use]
    pub fn new(
        id: LimitCounterId,
        owner: UserId,
        bound: Option<LimitBound>,
        purpose: CounterPurpose,
    ) -> Self {
        let needs_lock =
            purpose == CounterPurpose::Change || !matches!(bound, Some(LimitBound::Use(_)));
        Self {
            id,
            owner,
            bound,
            needs_lock,
            is_optional: purpose == CounterPurpose::ChooseJobs,
        }
    }
}

#[derive(Default)]
pub struct CounterRequests {
    /// The counters, sorted by id, which is the order in which every node locks them.
    pub counters: BTreeMap<LimitCounterId, CounterRequest>,
    /// The tasks that a worker had already claimed before this batch. For each of these tasks, the
    /// store must look up which counters include the task.
    pub claimed_tasks: BTreeSet<TaskId>,
}

impl CounterRequests {
    /// Adds a request, or merges it with an earlier request for the same counter.
    pub fn add(&mut self, request: CounterRequest) {
        let merged = self.counters.entry(request.id).or_insert(request);
        merged.bound = request.bound.or(merged.bound);
        merged.needs_lock |= request.needs_lock;
        merged.is_optional &= request.is_optional;
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.counters.is_empty() && self.claimed_tasks.is_empty()
    }
}
