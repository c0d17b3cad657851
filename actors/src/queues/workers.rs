//! Registers a worker with the queues, for the life of a connection or for one request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, CredentialId, TaskId};
use muster_protocol::cluster::feature::Feature;
use muster_protocol::limits::Limit;
use muster_protocol::queues::matching::WorkFilter;
use muster_protocol::queues::request::{ClaimRef, WorkRequest};
use muster_protocol::tasks::lifecycle::event::{Act, Event, Reason};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::terms::Lane;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::caller::Caller;
use super::calls::Calls;
use super::command::Command;
use super::state::{QueueState, new_id};
use super::worker_table::{Demand, Registration, WorkerEvent};

/// Capacity of a worker's event channel: several times its slots.
const EVENTS_MAX: usize = 2_048;

/// A worker's registration. Dropping it starts the grace period of its claims.
pub struct WorkerHandle {
    state: Arc<QueueState>,
    calls: Arc<Calls>,
    id: u64,
    agent: AgentId,
}

impl Drop for WorkerHandle {
    fn drop(&mut self) {
        self.state.send(Command::Unregister(self.id));
    }
}

/// The lanes and filter that a worker claims from.
pub struct WorkSource(Demand);

impl WorkSource {
    /// The messages of a group.
    #[must_use]
    pub fn of_group(lane: Lane) -> Self {
        Self(Demand {
            own_lane: Some(lane),
            ..Demand::default()
        })
    }

    #[must_use]
    pub fn capabilities(&self) -> &[String] {
        &self.0.capabilities
    }

    /// Excludes tasks that name the worker's agent.
    #[must_use]
    pub fn without_named(self) -> Self {
        Self(Demand {
            own_lane: None,
            ..self.0
        })
    }
}

impl WorkerHandle {
    #[must_use]
    pub const fn caller(&self) -> Caller {
        Caller {
            agent: self.agent,
            worker_id: Some(self.id),
        }
    }

    /// The tasks that this worker's agent is eligible for, narrowed by `filter`.
    pub async fn source(&self, filter: WorkFilter) -> Result<WorkSource, Refusal> {
        if filter.name.is_some() {
            // Batches cannot wait for this answer, and need it from the worker's first claim on.
            self.state
                .context
                .upgrades
                .allows(Feature::Cleanups)
                .await?;
        }

        let mut found = self
            .state
            .context
            .store
            .candidates(vec![self.agent], self.state.now())
            .await?;
        let candidate = found.remove(&self.agent).ok_or(ErrorCode::Unauthorized)?;
        let lanes = candidate.lanes(&filter);
        let capabilities = candidate
            .capabilities(&filter)
            .chain(candidate.triggers(&filter))
            .cloned()
            .collect();

        let own_lane = candidate
            .takes_named(&filter)
            .then_some(*self.agent.as_bytes());
        Ok(WorkSource(Demand {
            lanes,
            capabilities,
            own_lane,
            filter: Arc::new(filter),
            ..Demand::default()
        }))
    }

    /// Notes on all the worker's claims that one of its messages was refused unread.
    pub fn note_refusal(&self, why: String) {
        self.state.send(Command::Refused(self.id, why));
    }

    /// Sets how many claims the worker may hold at once, and what it may claim.
    pub fn set_slots(&self, slots: usize, WorkSource(demand): WorkSource) {
        self.state.send(Command::Ready(
            self.id,
            Box::new(Demand { slots, ..demand }),
        ));
    }

    /// Takes over the listed claims and releases the worker's others. Returns the listed claims
    /// that are lost. Leaves the worker with zero slots.
    pub async fn hold(&self, holding: &[ClaimRef]) -> Result<Vec<TaskId>, Refusal> {
        self.set_slots(0, WorkSource(Demand::default()));
        let hold = |named: &ClaimRef| {
            (
                named.task_id,
                Event::Call(self.caller().into(), named.attempt, Act::Hold),
            )
        };
        let mut events: Vec<_> = holding.iter().map(hold).collect();
        let had = self.state.workers.lock().claims_of(self.id);
        let unnamed = had
            .into_iter()
            .filter(|(task, _)| holding.iter().all(|named| named.task_id != *task));

        // Released as the agent rather than as this socket, so that the socket is notified.
        let agent = Caller::from(self.agent).into();
        let release = Act::Release {
            delay_ms: Some(0),
            message: None,
        };
        events.extend(
            unnamed
                .map(|(task, attempt)| (task, Event::Call(agent, Some(attempt), release.clone()))),
        );

        let mut lost = Vec::new();
        for (named, answer) in holding.iter().zip(self.calls.apply_all(events).await) {
            match answer {
                Ok(_) => {}
                Err(refusal) if refusal.code.retryable() => return Err(refusal),
                Err(_) => lost.push(named.task_id),
            }
        }

        Ok(lost)
    }

    /// Finds the lost tasks that were cancelled or have missed their deadline.
    pub async fn reasons_for(&self, lost: &[TaskId]) -> HashMap<TaskId, Reason> {
        let mut reasons = HashMap::new();
        for answer in self
            .calls
            .apply_all(lost.iter().map(|task| (*task, Event::Tick)).collect())
            .await
        {
            if let Ok((job, attempt)) = answer
                && job
                    .record()
                    .is_some_and(|record| record.workers.contains(&self.agent))
                && let Some(reason @ (Reason::Cancelled | Reason::Deadline)) =
                    job.why_revoked(attempt)
            {
                reasons.insert(job.id, reason);
            }
        }

        reasons
    }
}

/// Counts a waiting request against its credential until dropped.
struct Waiting<'a>(&'a Workers, CredentialId);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut waiting = self.0.waiting.lock();
        let left = waiting.remove(&self.1).filter(|count| *count > 1);
        waiting.extend(left.map(|count| (self.1, count - 1)));
    }
}

pub struct Workers {
    state: Arc<QueueState>,
    calls: Arc<Calls>,
    /// Number of requests waiting for a task, per credential.
    waiting: Mutex<HashMap<CredentialId, usize>>,
}

impl Workers {
    pub(super) fn new(state: &Arc<QueueState>, calls: &Arc<Calls>) -> Self {
        Self {
            state: state.clone(),
            calls: calls.clone(),
            waiting: Mutex::default(),
        }
    }

    fn add(&self, agent: AgentId, is_socket: bool) -> (WorkerHandle, mpsc::Receiver<WorkerEvent>) {
        let id = new_id(&self.state.context.environment);
        let (sender, receiver) = mpsc::channel(EVENTS_MAX);
        self.state.send(Command::Register(
            id,
            Registration::new(agent, is_socket, sender),
        ));

        (
            WorkerHandle {
                state: self.state.clone(),
                calls: self.calls.clone(),
                id,
                agent,
            },
            receiver,
        )
    }

    /// Registers a connection as a worker with zero slots. Returns its handle and event receiver.
    #[must_use]
    pub fn register(&self, agent: AgentId) -> (WorkerHandle, mpsc::Receiver<WorkerEvent>) {
        self.add(agent, true)
    }

    fn begin_to_wait(&self, credential: CredentialId) -> Result<Waiting<'_>, Refusal> {
        let most = self.state.settings.waiting_claims_per_credential_max;
        let mut waiting = self.waiting.lock();
        let count = waiting.entry(credential).or_default();
        if *count >= most {
            let message = Some(format!(
                "too many claim requests are waiting for a task. The limit is {most} per credential. Retry \
                 when one of your requests has returned"
            ));
            let limit = Limit {
                setting: "queue.waiting_claims_per_credential_max",
                value: most,
            };

            return Err(Refusal {
                message,
                ..Refusal::rate_limited(1_000)
            }
            .at(&limit));
        }

        *count += 1;
        Ok(Waiting(self, credential))
    }

    /// Claims available tasks under a lease, or long-polls for the first. Stops waiting when `over`
    /// resolves.
    ///
    /// # Errors
    /// A field is invalid, too many requests are waiting, or the store fails.
    pub async fn claim(
        &self,
        agent: AgentId,
        credential: CredentialId,
        request: &WorkRequest,
        over: impl Future<Output = ()>,
    ) -> Result<Vec<Arc<Job>>, Refusal> {
        let (slots, wait_ms, filter) = request.read(&self.state.context.limits)?;
        let _waiting = (wait_ms > 0)
            .then(|| self.begin_to_wait(credential))
            .transpose()?;
        let (worker, mut events) = self.add(agent, false);
        let WorkSource(demand) = worker.source(filter).await?;
        worker.set_slots(
            slots,
            WorkSource(Demand {
                lease_ms: request.lease_ms,
                ..demand
            }),
        );

        let first = tokio::select! {
            first = events.recv() => first,
            () = over => {
                self.state.send(Command::Unregister(worker.id));
                None
            }
            () = tokio::time::sleep(Duration::from_millis(wait_ms)) => {
                self.state.send(Command::StopWaiting(worker.id));
                None
            }
        };

        let mut received = Vec::from_iter(first);
        while events.recv_many(&mut received, slots).await > 0 {}
        Ok(received
            .into_iter()
            .filter_map(|event| {
                if let WorkerEvent::Assigned(job) = event {
                    Some(job)
                } else {
                    None
                }
            })
            .collect())
    }
}
