//! Registers a worker with the queues, either for the life of a socket or for one HTTP request.
//!
//! A *trigger* is an agent's handler for incoming messages, offers or votes. The `private_lane`
//! holds the tasks that are addressed to one agent, or the messages of one consumer group.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, CredentialId, TaskId};
use muster_protocol::limits::Limit;
use muster_protocol::queues::matching::WorkFilter;
use muster_protocol::queues::request::{ClaimRef, UnbegunWorkRequest, WorkRequest};
use muster_protocol::tasks::lifecycle::event::{ClaimEndReason, JobEvent, WorkerAction};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::lifecycle::processes::ProcessKey;
use muster_protocol::tasks::record::queue_record::Lane;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::caller::ClaimCaller;
use super::calls::TaskCalls;
use super::command::DispatcherCommand;
use super::state::{QueueState, new_random_id};
use super::worker_table::{WorkerDemand, WorkerEvent, WorkerRegistration};

/// The capacity of a worker's event channel, which is several times the maximum number of slots.
const EVENTS_MAX: usize = 2_048;

/// A registered worker. Dropping the handle unregisters the worker, and starts the grace period in
/// which it can reconnect and keep its claims.
pub struct WorkerHandle {
    state: Arc<QueueState>,
    calls: Arc<TaskCalls>,
    id: u64,
    agent: AgentId,
}

impl Drop for WorkerHandle {
    fn drop(&mut self) {
        self.state
            .send(DispatcherCommand::UnregisterWorker(self.id));
    }
}

/// The lanes from which a worker claims tasks, and its filter on those tasks.
#[derive(Default)]
pub struct WorkSource(WorkerDemand);

impl WorkSource {
    /// Returns the source of the messages for one realtime consumer group.
    #[must_use]
    pub fn for_consumer_group(lane: Lane) -> Self {
        Self(WorkerDemand {
            private_lane: Some(lane),
            ..WorkerDemand::default()
        })
    }

    #[must_use]
    pub fn capabilities(&self) -> &[String] {
        &self.0.capabilities
    }
}

impl WorkerHandle {
    #[must_use]
    pub const fn caller(&self) -> ClaimCaller {
        ClaimCaller {
            agent: self.agent,
            worker_id: Some(self.id),
        }
    }

    /// Returns the text by which the worker can name its socket in [`Workers::release_unbegun`].
    #[must_use]
    pub fn connection(&self) -> String {
        self.id.to_string()
    }

    /// Looks up the lanes from which this worker's agent may claim tasks that match `filter`.
    pub async fn source(&self, filter: WorkFilter) -> Result<WorkSource, Refusal> {
        let mut candidates = self
            .state
            .context
            .store
            .candidates(vec![self.agent], self.state.now())
            .await?;
        let candidate = candidates
            .remove(&self.agent)
            .ok_or(ErrorCode::Unauthorized)?;
        let lanes = candidate.lanes(&filter);
        let capabilities = candidate
            .capabilities(&filter)
            .chain(candidate.triggers(&filter))
            .cloned()
            .collect();

        let private_lane = candidate
            .takes_addressed_tasks(&filter)
            .then_some(*self.agent.as_bytes());
        Ok(WorkSource(WorkerDemand {
            lanes,
            capabilities,
            private_lane,
            filter: Arc::new(filter),
            ..WorkerDemand::default()
        }))
    }

    /// Records why a message from this worker was rejected before it was parsed. It is unknown
    /// which task the message was about, so the reason is recorded on all of the worker's claimed
    /// tasks.
    pub fn record_rejection(&self, reason: String) {
        self.state
            .send(DispatcherCommand::RecordRejection(self.id, reason));
    }

    /// Sets how many claims the worker may hold at once, and what it may claim.
    pub fn set_slots(&self, slots: usize, WorkSource(demand): WorkSource) {
        self.state.send(DispatcherCommand::SetDemand(
            self.id,
            Box::new(WorkerDemand { slots, ..demand }),
        ));
    }

    /// Moves the listed claims to this worker, for example after a reconnect, and releases the
    /// worker's other claims. Returns the listed tasks whose claims have been lost. Afterwards, the
    /// worker has zero slots.
    pub async fn resume_claims(&self, listed_claims: &[ClaimRef]) -> Result<Vec<TaskId>, Refusal> {
        self.set_slots(0, WorkSource::default());

        let to_event = |listed: &ClaimRef| {
            let event =
                JobEvent::WorkerCall(self.caller().into(), listed.attempt, WorkerAction::Reattach);
            (listed.task_id, event)
        };
        let mut events: Vec<_> = listed_claims.iter().map(to_event).collect();
        let current_claims = self.state.workers.lock().claims_of(self.id);
        let unlisted_claims = current_claims.into_iter().filter(|(task_id, _)| {
            listed_claims
                .iter()
                .all(|listed| listed.task_id != *task_id)
        });

        // This socket must be notified that the claims have ended, but a socket gets no
        // notification when it releases a claim itself. So release the claims on behalf of the
        // agent instead.
        let agent = ClaimCaller::from(self.agent).into();
        let release = WorkerAction::Release {
            delay_ms: Some(0),
            message: None,
        };
        events.extend(unlisted_claims.map(|(task_id, attempt)| {
            (
                task_id,
                JobEvent::WorkerCall(agent, Some(attempt), release.clone()),
            )
        }));

        let mut lost_task_ids = Vec::new();
        for (listed, result) in listed_claims.iter().zip(self.calls.apply_all(events).await) {
            match result {
                Ok(_) => {}
                Err(refusal) if refusal.code.retryable() => return Err(refusal),
                Err(_) => lost_task_ids.push(listed.task_id),
            }
        }

        Ok(lost_task_ids)
    }

    /// Returns why the claims on these tasks were lost. The result includes only the tasks that
    /// were cancelled or missed their deadline.
    pub async fn revocation_reasons(
        &self,
        lost_task_ids: &[TaskId],
    ) -> HashMap<TaskId, ClaimEndReason> {
        let mut reasons = HashMap::new();
        // A `Tick` only applies due timeouts. It is used here to get each task's current state.
        for result in self
            .calls
            .apply_all(
                lost_task_ids
                    .iter()
                    .map(|task_id| (*task_id, JobEvent::Tick))
                    .collect(),
            )
            .await
        {
            if let Ok((job, attempt)) = result
                && job
                    .record()
                    .is_some_and(|record| record.recent_workers.contains(&self.agent))
                && let Some(reason @ (ClaimEndReason::Cancelled | ClaimEndReason::Deadline)) =
                    job.revocation_reason(attempt)
            {
                reasons.insert(job.id, reason);
            }
        }

        reasons
    }

    /// Returns those of the tasks that this worker's process should no longer keep in its memory. A
    /// task that cannot be read now stays.
    pub async fn no_longer_kept(
        &self,
        process: Option<ProcessKey>,
        task_ids: &[TaskId],
    ) -> Vec<TaskId> {
        let ticks = task_ids.iter().map(|task_id| (*task_id, JobEvent::Tick));
        let results = self.calls.apply_all(ticks.collect()).await;

        let mut dropped = Vec::new();
        for (task_id, result) in task_ids.iter().zip(results) {
            let is_kept = match result {
                Ok((job, _)) => {
                    let keeper = job.state.processes.keeper;
                    keeper.is_some_and(|keeper| Some(keeper.process) == process)
                }
                Err(refusal) => refusal.code.retryable(),
            };
            if !is_kept {
                dropped.push(*task_id);
            }
        }
        dropped
    }
}

/// Counts a waiting HTTP request against its credential's limit, until this guard is dropped.
struct WaitingRequestGuard<'a> {
    workers: &'a Workers,
    credential: CredentialId,
}

impl Drop for WaitingRequestGuard<'_> {
    fn drop(&mut self) {
        let mut request_counts = self.workers.waiting_requests.lock();
        if let Some(count) = request_counts.remove(&self.credential)
            && count > 1
        {
            request_counts.insert(self.credential, count - 1);
        }
    }
}

pub struct Workers {
    state: Arc<QueueState>,
    calls: Arc<TaskCalls>,
    /// Number of requests waiting for a task, per credential.
    waiting_requests: Mutex<HashMap<CredentialId, usize>>,
}

impl Workers {
    pub(super) fn new(state: &Arc<QueueState>, calls: &Arc<TaskCalls>) -> Self {
        Self {
            state: state.clone(),
            calls: calls.clone(),
            waiting_requests: Mutex::default(),
        }
    }

    fn add(&self, agent: AgentId, is_socket: bool) -> (WorkerHandle, mpsc::Receiver<WorkerEvent>) {
        let id = new_random_id(&self.state.context.environment);
        let (sender, receiver) = mpsc::channel(EVENTS_MAX);
        self.state.send(DispatcherCommand::RegisterWorker(
            id,
            WorkerRegistration::new(agent, is_socket, sender),
        ));

        let handle = WorkerHandle {
            state: self.state.clone(),
            calls: self.calls.clone(),
            id,
            agent,
        };
        (handle, receiver)
    }

    /// Registers a connection as a worker with zero slots. Returns its handle and event receiver.
    #[must_use]
    pub fn register(&self, agent: AgentId) -> (WorkerHandle, mpsc::Receiver<WorkerEvent>) {
        self.add(agent, true)
    }

    /// Returns a socket's claims to their queues without using a try, except the claims whose
    /// handlers have begun. An assignment may lie unread in a blocked or broken socket, so the
    /// worker cannot name the tasks itself. The socket may belong to any node.
    ///
    /// # Errors
    /// Fails if the connection is malformed, or if the store fails.
    pub async fn release_unbegun(
        &self,
        agent: AgentId,
        request: &UnbegunWorkRequest,
    ) -> Result<Vec<TaskId>, Refusal> {
        let socket = request.socket_id()?;
        let begun_ids: HashSet<TaskId> = request.holding.iter().map(|task| task.task_id).collect();
        let store = &self.state.context.store;
        let claims = store.claims_of_socket(agent, socket).await?;
        let events = claims
            .into_iter()
            .filter(|(task_id, _)| !begun_ids.contains(task_id))
            .map(|(task_id, attempt)| (task_id, JobEvent::NeverBegan { socket, attempt }))
            .collect();

        let mut released_ids = Vec::new();
        for result in self.calls.apply_all(events).await {
            match result {
                // The event is ignored if the claim has moved to a newer socket in the meantime.
                Ok((job, attempt)) => {
                    if job.state.attempt > attempt || job.state.claim.is_none() {
                        released_ids.push(job.id);
                    }
                }
                Err(refusal) if refusal.code.retryable() => return Err(refusal),
                Err(_) => {}
            }
        }

        Ok(released_ids)
    }

    fn count_waiting_request(
        &self,
        credential: CredentialId,
    ) -> Result<WaitingRequestGuard<'_>, Refusal> {
        let max_requests = self.state.settings.waiting_claims_per_credential_max;
        let mut request_counts = self.waiting_requests.lock();
        let count = request_counts.entry(credential).or_default();
        if *count >= max_requests {
            let message = Some(format!(
                "too many claim requests are waiting for a task. The limit is {max_requests} per credential. Retry \
                 when one of your requests has returned"
            ));
            let limit = Limit {
                setting: "queue.waiting_claims_per_credential_max",
                value: max_requests,
            };

            return Err(Refusal {
                message,
                ..Refusal::rate_limited(1_000)
            }
            .with_limit(&limit));
        }

        *count += 1;
        Ok(WaitingRequestGuard {
            workers: self,
            credential,
        })
    }

    /// Claims the available tasks under a lease, or waits for the first task. Stops waiting when
    /// `cancelled` resolves.
    ///
    /// # Errors
    /// Fails if a field is invalid, if too many requests are waiting, or if the store fails.
    pub async fn claim(
        &self,
        agent: AgentId,
        credential: CredentialId,
        request: &WorkRequest,
        cancelled: impl Future<Output = ()>,
    ) -> Result<Vec<Arc<Job>>, Refusal> {
        let (slots, wait_ms, filter) = request.validate(&self.state.context.limits)?;
        let _waiting_guard = if wait_ms > 0 {
            Some(self.count_waiting_request(credential)?)
        } else {
            None
        };

        let (worker, mut events) = self.add(agent, false);
        let WorkSource(demand) = worker.source(filter).await?;
        worker.set_slots(
            slots,
            WorkSource(WorkerDemand {
                lease_ms: request.lease_ms,
                ..demand
            }),
        );

        let first_event = tokio::select! {
            event = events.recv() => event,
            () = cancelled => {
                self.state.send(DispatcherCommand::UnregisterWorker(worker.id));
                None
            }
            () = tokio::time::sleep(Duration::from_millis(wait_ms)) => {
                self.state.send(DispatcherCommand::StopWaiting(worker.id));
                None
            }
        };

        // A running transaction may still assign tasks to this worker, so read events until the
        // channel closes. That happens when the worker is unregistered.
        let mut received = Vec::from_iter(first_event);
        while events.recv_many(&mut received, slots).await > 0 {}

        let jobs = received.into_iter().filter_map(|event| match event {
            WorkerEvent::Assigned(job) => Some(job),
            WorkerEvent::Revoked(..) => None,
        });
        Ok(jobs.collect())
    }
}
