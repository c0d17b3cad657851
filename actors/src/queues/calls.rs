//! Passes requests about a queued task, such as renewing a claim or completing the task, to the
//! dispatcher. The dispatcher is the actor that applies many such requests in one transaction,
//! called a batch.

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

/// The maximum total size of one agent's pending requests.
const CALL_BYTES_PER_AGENT: usize = 8 * 1024 * 1024;
/// The maximum total size of all agents' pending requests.
const CALL_BYTES_MAX: usize = 32 * CALL_BYTES_PER_AGENT;

/// Returns how many bytes of its agent's quota a request uses. The minimum ensures that one agent
/// never has more pending requests than fit in one batch.
fn weight(bytes: usize) -> usize {
    bytes.max(CALL_BYTES_PER_AGENT / BATCH_MAX)
}

/// Returns the agent whose quota an event uses. Timeouts and clients' requests share one common
/// quota.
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
    /// Limits each agent's pending requests, so that one agent delays the others by at most one
    /// batch.
    shares: Shares<AgentId>,
}

impl Calls {
    pub(super) fn new(state: &Arc<QueueState>, streams: &Streams) -> Self {
        let byte_permits = Shares::fixed(CALL_BYTES_PER_AGENT, CALL_BYTES_MAX);
        Self {
            state: state.clone(),
            streams: streams.clone(),
            shares: byte_permits,
        }
    }

    /// Queues an event for the dispatcher, which applies events in order. Waits for a permit, but
    /// not for the result.
    pub async fn submit(&self, task_id: TaskId, event: Event, reply: Reply<Answered>) {
        // The task's input counts too, because SQLite rewrites the task's entire row.
        let input_bytes = self
            .state
            .workers
            .lock()
            .held
            .get(&task_id)
            .map_or(0, |claim| claim.input_bytes);
        let bytes = weight(event.document_bytes() + input_bytes);

        let permit = self.shares.take(share_owner(&event), bytes).await;
        self.state
            .send(Command::Apply(task_id, event, reply.holding(permit)));
    }

    /// Like [`Self::submit`], but fails with `overloaded` instead of waiting.
    pub fn submit_now(&self, task_id: TaskId, event: Event, reply: Reply<Answered>) {
        match self.shares.try_take(share_owner(&event), weight(0)) {
            Some(permit) => self
                .state
                .send(Command::Apply(task_id, event, reply.holding(permit))),
            None => reply.send(Err(ErrorCode::Overloaded.into())),
        }
    }

    /// Records on the task why a worker's output was rejected, so that the client can see the
    /// reason if the worker gives up.
    pub fn note_refusal(&self, principal: &Principal, task_id: TaskId, refusal: &Refusal) {
        if let Some(agent) = principal.agent
            && refusal.is_of_content()
            && principal.scopes.allows(Scope::Write)
        {
            self.submit_now(
                task_id,
                Event::Refused(agent, refusal.sentence().to_owned()),
                Reply::NOBODY,
            );
        }
    }

    /// Works like [`Self::note_refusal`] for a request that was rejected before it was parsed. The
    /// task is unknown, so the reason is recorded on all of the agent's claimed tasks.
    pub async fn note_refusal_on_all(&self, principal: &Principal, refusal: &Refusal) {
        let claims = self
            .state
            .context
            .store
            .claims_of(principal.agent.into_iter().collect())
            .await;

        for (task_id, ..) in claims.into_iter().flatten() {
            self.note_refusal(principal, task_id, refusal);
        }
    }

    /// Submits several events and returns their results once all are committed.
    pub async fn apply_all(&self, events: Vec<(TaskId, Event)>) -> Vec<Result<Answered, Refusal>> {
        let mut pending = Vec::new();
        for (task_id, event) in events {
            let (reply, pending_result) = Reply::channel();
            self.submit(task_id, event, reply).await;
            pending.push(pending_result);
        }

        let mut results = Vec::new();
        for pending_result in pending {
            results.push(pending_result.await);
        }
        results
    }

    /// Submits one event and waits for its result.
    ///
    /// # Errors
    /// Fails if the task's state machine rejects the event, or if the store fails.
    pub async fn apply(&self, task_id: TaskId, event: Event) -> Result<Answered, Refusal> {
        self.apply_all(vec![(task_id, event)])
            .await
            .pop()
            .ok_or(ErrorCode::Internal)?
    }

    /// Works like [`Self::apply`], but returns only when the output parts that the event has
    /// written can be read on every node.
    pub(crate) async fn apply_and_show(
        &self,
        task_id: TaskId,
        event: Event,
    ) -> Result<Answered, Refusal> {
        let (job, attempt) = self.apply(task_id, event).await?;
        let wrote_parts = job
            .effects
            .iter()
            .any(|effect| matches!(effect, Effect::Part(_)));

        // On a single node, the commit has already updated the stream.
        if wrote_parts
            && !self.state.context.cluster.is_alone()
            && let Some(updated_task) = job.task()
        {
            // The parts are already stored, so a failure here does not fail the request.
            let _ = Box::pin(self.streams.catch_up(updated_task)).await;
        }

        Ok((job, attempt))
    }

    /// Checks that the cluster supports a worker's request to wait, and that the request is valid.
    async fn admit_wait(&self, task_id: TaskId, wait: &Wait) -> Result<(), Refusal> {
        let context = &self.state.context;

        // The feature is checked for every wait, even one without step records. The cached result
        // also tells the dispatcher whether it may move a task's older answers to their own table.
        if let Err(refusal) = context.upgrades.require(Feature::StepRecords).await
            && wait.needs_records()
        {
            return Err(refusal);
        }

        if let Some(writes) = &wait.steps {
            context.admit_steps(task_id, writes).await?;
        }

        // With `until_first`, an id that is not an open child simply wakes the task at once, so the
        // ids need no check.
        if let Some(child_ids) = &wait.children
            && wait.until_first.is_none()
        {
            self.check_children(task_id, child_ids).await?;
        }

        Ok(())
    }

    /// Checks that all of these tasks are children of `parent`. The state machine knows only the
    /// open children, so it would mistake an unrelated task for a child that has ended.
    async fn check_children(&self, parent: TaskId, task_ids: &[TaskId]) -> Result<(), Refusal> {
        if task_ids.is_empty() {
            return Ok(());
        }

        let children = self
            .state
            .context
            .store
            .children_among(parent, task_ids.to_vec())
            .await?;
        if task_ids.iter().all(|task_id| children.contains(task_id)) {
            return Ok(());
        }

        Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "tasks",
            "must contain only the ids of this task's children",
        ))
    }

    /// Builds the event for a worker's action. If the action ends the claim or writes to the task's
    /// stream, this first waits until the worker's earlier chunks are stored.
    pub async fn after_chunks_stored(
        &self,
        caller: Caller,
        task_id: TaskId,
        attempt: Option<u32>,
        action: Act,
    ) -> Result<Event, Refusal> {
        if let Act::Wait(wait) = &action {
            self.state.context.upgrades.require(Feature::Waits).await?;
            self.admit_wait(task_id, wait).await?;
        }

        if action.follows_chunks() {
            let known_attempt = attempt.or_else(|| self.renew_in_memory(caller, task_id, None));
            let attempt = known_attempt.unwrap_or(1);

            // Unfinished output from an earlier attempt must not become part of this attempt's
            // result.
            let restarts_stream = attempt > 1 && matches!(action, Act::Complete(_));
            let claim = ChunkClaim {
                attempt,
                resume: !restarts_stream,
                is_last: true,
            };
            self.streams.flush(task_id, caller.agent, claim).await?;
        }

        Ok(Event::Call(caller.into(), attempt, action))
    }

    /// Applies a worker's action to its claim.
    ///
    /// # Errors
    /// Fails if the task's state machine rejects the action, or if the store fails.
    pub async fn call(
        &self,
        caller: Caller,
        task_id: TaskId,
        attempt: Option<u32>,
        action: Act,
    ) -> Result<Answered, Refusal> {
        let event = self
            .after_chunks_stored(caller, task_id, attempt, action)
            .await?;
        self.apply_and_show(task_id, event).await
    }

    /// Renews a claim without the store, which is possible if a socket on this node holds the
    /// claim. Returns the claim's attempt number, or `None` if the store is needed.
    pub fn renew_in_memory(
        &self,
        caller: Caller,
        task_id: TaskId,
        attempt: Option<u32>,
    ) -> Option<u32> {
        let mut workers = self.state.workers.lock();
        let claim = workers
            .held
            .get_mut(&task_id)
            .filter(|claim| claim.agent == caller.agent && !claim.is_ending)?;

        let is_current_claim = match attempt {
            Some(attempt) => attempt == claim.attempt,
            None => caller.worker_id == Some(claim.worker),
        };
        if !is_current_claim {
            return None;
        }

        claim.heard_at = self.state.now();
        Some(claim.attempt)
    }

    /// Renews a claim, and returns its attempt number. The store is skipped if the claim has just
    /// been renewed.
    ///
    /// # Errors
    /// Fails if the task's state machine rejects the renewal, or if the store fails.
    pub async fn renew(
        &self,
        caller: Caller,
        task_id: TaskId,
        requested_attempt: Option<u32>,
    ) -> Result<u32, Refusal> {
        if let Some(attempt) = self.renew_in_memory(caller, task_id, requested_attempt) {
            return Ok(attempt);
        }

        let now = self.state.now();
        let last_renewal = self.state.workers.lock().renewals.get(&task_id).copied();
        if let Some(last_renewal) = last_renewal
            && last_renewal.caller == caller
            && last_renewal.named == requested_attempt
            && last_renewal.is_recent(now)
        {
            return Ok(last_renewal.attempt);
        }

        let event = Event::Call(
            caller.into(),
            requested_attempt,
            Act::Renew(Report::default()),
        );
        let (_, attempt) = self.apply(task_id, event).await?;

        let renewal = Renewal {
            caller,
            named: requested_attempt,
            attempt,
            at: now,
        };
        self.state.workers.lock().renewals.insert(task_id, renewal);
        Ok(attempt)
    }

    /// Releases claims that were never delivered to their worker.
    pub async fn release_undelivered(&self, jobs: &[Arc<Job>]) {
        let events = jobs
            .iter()
            .map(|job| (job.id, Event::Undelivered(job.work.attempt)))
            .collect();
        self.apply_all(events).await;
    }
}

#[async_trait::async_trait]
impl WorkClaims for Calls {
    fn chunk_refused(&self, principal: &Principal, task_id: TaskId, refusal: &Refusal) {
        self.note_refusal(principal, task_id, refusal);
    }

    async fn renew_claim(
        &self,
        agent: AgentId,
        worker_id: Option<u64>,
        task_id: TaskId,
        attempt: Option<u32>,
    ) -> Result<u32, Refusal> {
        let caller = Caller { agent, worker_id };
        self.renew(caller, task_id, attempt).await
    }
}
