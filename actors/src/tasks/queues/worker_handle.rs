//! Registers a worker with the queues, for the life of a connection or for one request.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, CredentialId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::limits::Limit;
use muster_protocol::tasks::queues::event::{Act, Event};
use muster_protocol::tasks::queues::job::{Assignment, Job};
use muster_protocol::tasks::queues::matching::WorkFilter;
use muster_protocol::tasks::queues::request::{Named, WorkRequest};
use muster_protocol::tasks::queues::{Lane, turn};
use tokio::sync::mpsc;

use super::worker_table::{Demand, Seat};
use super::{Caller, Command, Heard, Queues, new_id};

/// Capacity of a worker's event channel: several times its slots.
const UNHEARD_MAX: usize = 2_048;

/// A worker's registration. Dropping it starts the grace period of its claims.
pub struct WorkerHandle {
    queues: Arc<Queues>,
    id: u64,
    agent: AgentId,
}

impl Drop for WorkerHandle {
    fn drop(&mut self) {
        self.queues.send(Command::Leave(self.id));
    }
}

/// The lanes and filter that a worker claims from.
pub struct Reach(Demand);

impl Reach {
    /// The messages of a group.
    #[must_use]
    pub fn of_group(lane: Lane) -> Self {
        Self(Demand { own_lane: Some(lane), ..Demand::default() })
    }

    /// Excludes tasks that name the worker's agent.
    #[must_use]
    pub fn without_named(self) -> Self {
        Self(Demand { own_lane: None, ..self.0 })
    }
}

impl WorkerHandle {
    #[must_use]
    pub const fn caller(&self) -> Caller {
        Caller { agent: self.agent, door: Some(self.id) }
    }

    /// The tasks that this worker's agent is eligible for, narrowed by `wishes`.
    pub async fn reach(&self, wishes: WorkFilter) -> Result<Reach, Refusal> {
        let mut found = self
            .queues
            .context
            .store
            .candidates(vec![self.agent], self.queues.context.environment.now())
            .await?;
        let candidate = found.remove(&self.agent).ok_or(ErrorCode::Unauthorized)?;
        let (lanes, own_lane) = (candidate.lanes(&wishes), Some(*self.agent.as_bytes()));
        Ok(Reach(Demand { lanes, own_lane, wishes: Arc::new(wishes), ..Demand::default() }))
    }

    /// Notes on all its claims that a message of the worker was refused unread.
    pub fn note_refusal(&self, why: String) {
        self.queues.send(Command::Refused(self.id, why));
    }

    /// Sets how many claims the worker may hold at once, and what it may claim.
    pub fn take(&self, slots: usize, Reach(demand): Reach) {
        self.queues.send(Command::Ready(self.id, Box::new(Demand { slots, ..demand })));
    }

    /// Takes over the listed claims and releases the worker's others. Returns the listed claims that are lost. Leaves
    /// the worker with zero slots.
    pub async fn hold(&self, holding: &[Named]) -> Result<Vec<TaskId>, Refusal> {
        self.take(0, Reach(Demand::default()));
        let hold =
            |named: &Named| (named.task_id, Event::Call(self.caller().into(), named.attempt, Act::Hold));
        let mut events: Vec<_> = holding.iter().map(hold).collect();
        let had = self.queues.desk.lock().claims_of(self.id);
        let unnamed = had.into_iter().filter(|(task, _)| holding.iter().all(|named| named.task_id != *task));
        // Released as the agent rather than as this socket, so that the socket is notified.
        let (agent, release) =
            (Caller::from(self.agent).into(), Act::Release { delay_ms: Some(0), message: None });
        events.extend(
            unnamed.map(|(task, attempt)| (task, Event::Call(agent, Some(attempt), release.clone()))),
        );
        let mut lost = Vec::new();
        for (named, answer) in holding.iter().zip(self.queues.ask_all(events).await) {
            match answer {
                Ok(_) => {}
                Err(refusal) if refusal.code.retryable() => return Err(refusal),
                Err(_) => lost.push(named.task_id),
            }
        }
        Ok(lost)
    }
}

/// Counts a waiting request against its credential until dropped.
struct Waiting<'a>(&'a Queues, CredentialId);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut waiting = self.0.waiting.lock();
        let left = waiting.remove(&self.1).filter(|count| *count > 1);
        waiting.extend(left.map(|count| (self.1, count - 1)));
    }
}

impl Queues {
    fn enter(self: &Arc<Self>, agent: AgentId, is_socket: bool) -> (WorkerHandle, mpsc::Receiver<Heard>) {
        let (id, (sender, receiver)) = (new_id(&self.context.environment), mpsc::channel(UNHEARD_MAX));
        self.send(Command::Enter(id, Seat::new(agent, is_socket, sender)));
        (WorkerHandle { queues: self.clone(), id, agent }, receiver)
    }

    /// Registers a connection as a worker with zero slots. Returns its handle and event receiver.
    #[must_use]
    pub fn open(self: &Arc<Self>, agent: AgentId) -> (WorkerHandle, mpsc::Receiver<Heard>) {
        self.enter(agent, true)
    }

    /// Hints to an agent's pool, on any node, that a task was assigned directly to the agent.
    pub(crate) fn given(&self, agent: AgentId) {
        self.queued(*agent.as_bytes(), turn::START.0);
    }

    fn begin_to_wait(&self, credential: CredentialId) -> Result<Waiting<'_>, Refusal> {
        let (mut waiting, most) = (self.waiting.lock(), self.settings.waiting_claims_per_credential_max);
        let count = waiting.entry(credential).or_default();
        if *count >= most {
            let message = Some(format!("{most} claims wait under this credential already"));
            let limit = Limit { setting: "queue.waiting_claims_per_credential_max", value: most };
            return Err(Refusal { message, ..Refusal::rate_limited(1_000) }.at(&limit));
        }
        *count += 1;
        Ok(Waiting(self, credential))
    }

    /// Claims available tasks under a lease, or long-polls for the first. Stops waiting when `over` resolves.
    ///
    /// # Errors
    /// A field is invalid, too many requests are waiting, or the store fails.
    pub async fn claim(
        self: &Arc<Self>,
        agent: AgentId,
        credential: CredentialId,
        request: &WorkRequest,
        over: impl Future<Output = ()>,
    ) -> Result<Vec<Arc<Job>>, Refusal> {
        let (slots, wait_ms, wishes) = request.read(&self.tasks()?.context.limits)?;
        let _waiting = (wait_ms > 0).then(|| self.begin_to_wait(credential)).transpose()?;
        let (door, mut hearing) = self.enter(agent, false);
        let Reach(demand) = door.reach(wishes).await?;
        door.take(slots, Reach(Demand { lease_ms: request.lease_ms, ..demand }));
        let first = tokio::select! {
            first = hearing.recv() => first,
            () = over => {
                self.send(Command::Leave(door.id));
                None
            }
            () = tokio::time::sleep(Duration::from_millis(wait_ms)) => {
                self.send(Command::StopWaiting(door.id));
                None
            }
        };
        let mut heard = Vec::from_iter(first);
        while hearing.recv_many(&mut heard, slots).await > 0 {}
        Ok(heard
            .into_iter()
            .filter_map(|heard| if let Heard::Assigned(job) = heard { Some(job) } else { None })
            .collect())
    }

    /// A claim as its worker gets it. A large input is loaded only now, so that it does not wait in memory.
    pub async fn assignment(&self, job: &Job) -> Result<Json, Refusal> {
        let Some(task) = job.task() else { return Ok(Json::null()) };
        let whole = self.tasks()?.with_input(task).await?;
        Ok(Json::of(&job.assignment().map(|assignment| Assignment { task: whole.view(), ..assignment })))
    }

    /// Releases claims that were never delivered to their worker.
    pub async fn give_back(&self, jobs: &[Arc<Job>]) {
        self.ask_all(jobs.iter().map(|job| (job.id, Event::Undelivered(job.work.attempt))).collect()).await;
    }
}
