//! Submits calls about a queued task, such as renewing or ending a claim, to the dispatcher.

use std::sync::Arc;

use muster_protocol::agents::account::{Principal, Scope};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::cluster::feature::Feature;
use muster_protocol::streams::chunk::ChunkClaim;
use muster_protocol::tasks::lifecycle::event::{Act, Effect, Event, Report, Wait};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::NOBODY;

use super::caller::{Answered, Caller, Renewal};
use super::command::{BATCH_MAX, Command};
use super::state::QueueState;
use crate::runtime::reply::Reply;
use crate::runtime::shares::Shares;
use crate::streams::Streams;
use crate::streams::queued::WorkClaims;

/// Bytes of one agent's calls that wait for the store.
const CALL_BYTES_PER_AGENT: usize = 8 * 1024 * 1024;
/// Bytes of all agents' calls that wait for the store.
const CALL_BYTES_MAX: usize = 32 * CALL_BYTES_PER_AGENT;

/// What a call takes of its agent's share, which holds at most one batch's worth.
fn weight(bytes: usize) -> usize {
    bytes.max(CALL_BYTES_PER_AGENT / BATCH_MAX)
}

/// The agent whose share an event counts against. Timeouts and the calls of clients use one common
/// share.
fn share_owner(event: &Event) -> AgentId {
    match event {
        Event::Call(worker, ..) | Event::Claim(worker, _) => worker.agent,
        Event::Refused(agent, _) => *agent,
        _ => NOBODY,
    }
}

pub struct Calls {
    state: Arc<QueueState>,
    streams: Streams,
    /// One agent delays the others by at most one batch.
    shares: Shares<AgentId>,
}

impl Calls {
    pub(super) fn new(state: &Arc<QueueState>, streams: &Streams) -> Self {
        let shares = Shares::fixed(CALL_BYTES_PER_AGENT, CALL_BYTES_MAX);
        Self {
            state: state.clone(),
            streams: streams.clone(),
            shares,
        }
    }

    /// Enqueues an event, in order. Waits only for queue capacity.
    pub async fn submit(&self, task: TaskId, event: Event, reply: Reply<Answered>) {
        // The embedded store rewrites a task's whole row.
        let input_bytes = self
            .state
            .workers
            .lock()
            .held
            .get(&task)
            .map_or(0, |held| held.input_bytes);
        let share = self
            .shares
            .take(
                share_owner(&event),
                weight(event.document_bytes() + input_bytes),
            )
            .await;
        self.state
            .send(Command::Apply(task, event, reply.holding(share)));
    }

    /// Like [`Self::submit`], but fails with `overloaded` instead of waiting.
    pub fn submit_now(&self, task: TaskId, event: Event, reply: Reply<Answered>) {
        match self.shares.try_take(share_owner(&event), weight(0)) {
            Some(share) => self
                .state
                .send(Command::Apply(task, event, reply.holding(share))),
            None => reply.send(Err(ErrorCode::Overloaded.into())),
        }
    }

    /// Remembers why a worker's output was refused, for the client to read should the worker give
    /// up.
    pub fn note_refusal(&self, principal: &Principal, task: TaskId, refusal: &Refusal) {
        if let Some(agent) = principal
            .agent
            .filter(|_| refusal.is_of_content() && principal.scopes.allows(Scope::Write))
        {
            self.submit_now(
                task,
                Event::Refused(agent, refusal.sentence().to_owned()),
                Reply::NOBODY,
            );
        }
    }

    /// Like [`Self::note_refusal`] for a request that was not read, and so may concern any of the
    /// worker's claims.
    pub async fn note_refusal_on_all(&self, principal: &Principal, refusal: &Refusal) {
        let claims = self
            .state
            .context
            .store
            .claims_of(principal.agent.into_iter().collect())
            .await;
        claims
            .into_iter()
            .flatten()
            .for_each(|(task, ..)| self.note_refusal(principal, task, refusal));
    }

    /// Submits several events and returns their results once all are committed.
    pub async fn apply_all(&self, events: Vec<(TaskId, Event)>) -> Vec<Result<Answered, Refusal>> {
        let mut pending = Vec::new();
        for (task, event) in events {
            let (reply, answer) = Reply::channel();
            self.submit(task, event, reply).await;
            pending.push(answer);
        }

        let mut answers = Vec::new();
        for answer in pending {
            answers.push(answer.await);
        }
        answers
    }

    /// Submits one event and waits for its result.
    ///
    /// # Errors
    /// The state machine rejects the event, or the store fails.
    pub async fn apply(&self, task: TaskId, event: Event) -> Result<Answered, Refusal> {
        self.apply_all(vec![(task, event)])
            .await
            .pop()
            .ok_or(ErrorCode::Internal)?
    }

    /// Like [`Self::apply`], and returns only when the parts that the event has written can be read
    /// on every node.
    pub(crate) async fn apply_and_show(
        &self,
        task: TaskId,
        event: Event,
    ) -> Result<Answered, Refusal> {
        let (job, attempt) = self.apply(task, event).await?;
        let has_parts = job
            .effects
            .iter()
            .any(|effect| matches!(effect, Effect::Part(_)));

        // A lone node has given the stream its record already.
        if let Some(task) = job
            .task()
            .filter(|_| has_parts && !self.state.context.cluster.is_alone())
        {
            let _stored_anyway = Box::pin(self.streams.catch_up(task)).await;
        }

        Ok((job, attempt))
    }

    async fn admit_wait(&self, task: TaskId, wait: &Wait) -> Result<(), Refusal> {
        let context = &self.state.context;
        // Asked for any wait, since the answer also lets a batch move a task's older answers.
        match context.upgrades.require(Feature::StepRecords).await {
            Err(refusal) if wait.needs_records() => return Err(refusal),
            _ => {}
        }

        if let Some(writes) = &wait.steps {
            context.admit_steps(task, writes).await?;
        }

        // A task that wakes at its first wait does so at once for any task that is not its open
        // child.
        match wait
            .children
            .as_deref()
            .filter(|_| wait.until_first.is_none())
        {
            Some(tasks) => self.check_children(task, tasks).await,
            None => Ok(()),
        }
    }

    /// The state machine knows only open children, and would take any other task for one that has
    /// ended.
    async fn check_children(&self, parent: TaskId, tasks: &[TaskId]) -> Result<(), Refusal> {
        if tasks.is_empty() {
            return Ok(());
        }

        let children = self
            .state
            .context
            .store
            .children_among(parent, tasks.to_vec())
            .await?;
        if tasks.iter().all(|task| children.contains(task)) {
            return Ok(());
        }

        Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "tasks",
            "must contain only the ids of this task's children",
        ))
    }

    /// Builds the event for a worker's call. If it ends the claim or writes to the stream, first
    /// waits until earlier chunks are stored.
    pub async fn after_chunks_stored(
        &self,
        caller: Caller,
        task: TaskId,
        attempt: Option<u32>,
        act: Act,
    ) -> Result<Event, Refusal> {
        if let Act::Wait(wait) = &act {
            self.state.context.upgrades.require(Feature::Waits).await?;
            self.admit_wait(task, wait).await?;
        }

        if act.follows_chunks() {
            let known = attempt.or_else(|| self.renew_in_memory(caller, task, None));
            let attempt = known.unwrap_or(1);
            // What an earlier attempt has left unfinished is no part of this one's answer.
            let restarts = attempt > 1 && matches!(act, Act::Complete(_));
            let claim = ChunkClaim {
                attempt,
                resume: !restarts,
                is_last: true,
            };
            self.streams.flush(task, caller.agent, claim).await?;
        }

        Ok(Event::Call(caller.into(), attempt, act))
    }

    /// Applies a worker's action to its claim.
    ///
    /// # Errors
    /// The state machine rejects the action, or the store fails.
    pub async fn call(
        &self,
        caller: Caller,
        task: TaskId,
        attempt: Option<u32>,
        act: Act,
    ) -> Result<Answered, Refusal> {
        self.apply_and_show(
            task,
            self.after_chunks_stored(caller, task, attempt, act).await?,
        )
        .await
    }

    /// Renews in memory a claim held by a local socket. Returns its attempt.
    pub fn renew_in_memory(
        &self,
        caller: Caller,
        task: TaskId,
        attempt: Option<u32>,
    ) -> Option<u32> {
        let mut workers = self.state.workers.lock();
        let held = workers
            .held
            .get_mut(&task)
            .filter(|held| held.agent == caller.agent && !held.is_ending)?;
        attempt
            .map_or(caller.worker_id == Some(held.worker), |attempt| {
                attempt == held.attempt
            })
            .then(|| {
                held.heard_at = self.state.now();
                held.attempt
            })
    }

    /// Renews a claim, skipping the store if it was just renewed. Returns its attempt.
    ///
    /// # Errors
    /// The state machine rejects the renewal, or the store fails.
    pub async fn renew(
        &self,
        caller: Caller,
        task: TaskId,
        named: Option<u32>,
    ) -> Result<u32, Refusal> {
        if let Some(attempt) = self.renew_in_memory(caller, task, named) {
            return Ok(attempt);
        }

        let at = self.state.now();
        let last = self.state.workers.lock().renewals.get(&task).copied();
        if let Some(last) =
            last.filter(|last| last.caller == caller && last.named == named && last.is_recent(at))
        {
            return Ok(last.attempt);
        }

        let (_, attempt) = self
            .apply(
                task,
                Event::Call(caller.into(), named, Act::Renew(Report::default())),
            )
            .await?;

        self.state.workers.lock().renewals.insert(
            task,
            Renewal {
                caller,
                named,
                attempt,
                at,
            },
        );
        Ok(attempt)
    }

    /// Releases claims that were never delivered to their worker.
    pub async fn release_undelivered(&self, jobs: &[Arc<Job>]) {
        self.apply_all(
            jobs.iter()
                .map(|job| (job.id, Event::Undelivered(job.work.attempt)))
                .collect(),
        )
        .await;
    }
}

#[async_trait::async_trait]
impl WorkClaims for Calls {
    fn chunk_refused(&self, principal: &Principal, task: TaskId, refusal: &Refusal) {
        self.note_refusal(principal, task, refusal);
    }

    async fn renew_claim(
        &self,
        agent: AgentId,
        worker: Option<u64>,
        task: TaskId,
        attempt: Option<u32>,
    ) -> Result<u32, Refusal> {
        self.renew(
            Caller {
                agent,
                worker_id: worker,
            },
            task,
            attempt,
        )
        .await
    }
}
