//! Passes requests about a task, such as renewing a claim or completing the task, to the
//! dispatcher, which applies many such requests in one batch.
//!
//! Terms used here:
//!
//! * *Server parts* are the entries that the server itself adds to a task's output stream, such as
//!   the task's questions and their answers.
//! * A *permit* is a reservation of bytes from an agent's quota for pending requests.

use std::sync::Arc;
use std::time::Duration;

use muster_platform::reply::Reply;
use muster_protocol::agents::account::{Principal, Scope};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::files::references::MentionedFiles;
use muster_protocol::streams::chunk::ChunkClaim;
use muster_protocol::tasks::lifecycle::era::{LostCommit, TaskLoss};
use muster_protocol::tasks::lifecycle::event::{
    JobEffect, JobEvent, ProgressReport, Signal, WaitRequest, WorkerAction,
};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::record::NOBODY;
use muster_protocol::tasks::record::claim_kind::ClaimKind;
use muster_protocol::tasks::record::private_error::PrivateError;
use muster_protocol::tasks::record::task_hold::Divergence;
use muster_protocol::tasks::record::warnings::TaskWarning;

use super::caller::{AppliedEvent, ClaimCaller, StoredRenewal};
use super::command::{BATCH_MAX, DispatcherCommand};
use super::sellers;
use super::state::QueueState;
use crate::files::holding::hold_for_worker;
use crate::runtime::fair_semaphore::FairSemaphore;
use crate::streams::StreamService;
use crate::streams::queued::WorkClaims;

/// The maximum total size of one agent's pending requests.
const CALL_BYTES_PER_AGENT: usize = 8 * 1024 * 1024;
/// The maximum total size of all agents' pending requests.
const CALL_BYTES_MAX: usize = 32 * CALL_BYTES_PER_AGENT;
/// After a database failover, a call waits this often and this long for the nodes to find out
/// whether commits were lost.
const WITNESS_WAITS_MAX: usize = 40;
const WITNESS_WAIT: Duration = Duration::from_millis(500);

/// Returns the event for a commit that is known to be lost.
pub(super) const fn loss_event(commit: LostCommit, attempt: u32) -> JobEvent {
    JobEvent::CommitLost(TaskLoss {
        commit,
        attempt,
        version: None,
    })
}

/// Returns how many bytes a request counts against its agent's quota. Small requests are rounded up
/// to a minimum size, so that the quota also limits the number of requests. As a result, an agent's
/// pending requests always fit in one batch.
fn permit_bytes(bytes: usize) -> usize {
    bytes.max(CALL_BYTES_PER_AGENT / BATCH_MAX)
}

/// Returns the agent whose quota an event uses. Events that do not come from a worker, such as
/// timeouts and clients' requests, all share the quota of `NOBODY`.
fn quota_owner(event: &JobEvent) -> AgentId {
    match event {
        JobEvent::WorkerCall(worker, ..) | JobEvent::Claim(worker, _) => worker.agent,
        JobEvent::OutputRejected(agent, _) => *agent,
        _ => NOBODY,
    }
}

/// Returns the files that a worker mentions in the data that it stores with a request.
fn files_in_wait(wait: &WaitRequest) -> MentionedFiles {
    let steps = wait.steps.iter().flat_map(|writes| writes.documents());
    let checkpoint = wait.checkpoint.iter().map(|checkpoint| &checkpoint.state);
    let defaults = wait.questions.iter().flat_map(|question| &question.default);
    MentionedFiles::in_documents(steps.chain(checkpoint).chain(defaults))
}

pub struct TaskCalls {
    state: Arc<QueueState>,
    streams: StreamService,
    /// Limits each agent's pending requests, so that one agent delays the others by at most one
    /// batch.
    byte_permits: FairSemaphore<AgentId>,
}

impl TaskCalls {
    pub(super) fn new(state: &Arc<QueueState>, streams: &StreamService) -> Self {
        let byte_permits = FairSemaphore::with_fixed_quota(CALL_BYTES_PER_AGENT, CALL_BYTES_MAX);
        Self {
            state: state.clone(),
            streams: streams.clone(),
            byte_permits,
        }
    }

    /// Queues an event for the dispatcher, which applies events in order. Waits for a permit, but
    /// not for the result.
    pub async fn submit(&self, task_id: TaskId, event: JobEvent, reply: Reply<AppliedEvent>) {
        self.prepare_stream(task_id, &event).await;
        self.send_with_permit(task_id, event, reply).await;
    }

    /// If the event may end an unlimited claim, makes sure that the store has every chunk that readers
    /// have seen.
    async fn prepare_stream(&self, task_id: TaskId, event: &JobEvent) {
        // A tick may apply the deadline, and a reattachment moves the claim to a socket. Both come in
        // large numbers, so they must not read the store.
        let may_end_claim = matches!(
            event,
            JobEvent::Tick | JobEvent::WorkerCall(_, _, WorkerAction::Reattach)
        );
        if may_end_claim && self.streams.is_loaded_with_unlimited_claim(task_id) {
            let _ = Box::pin(self.streams.stop_early_delivery(task_id)).await;
        }

        if !matches!(event, JobEvent::End { .. }) {
            return;
        }
        // A socket's claim is never unlimited.
        let has_socket_claim = self.state.workers.lock().claims.contains_key(&task_id);
        if has_socket_claim {
            return;
        }

        // The task must be able to end even if its stream is broken.
        let _ = Box::pin(self.streams.stop_early_delivery(task_id)).await;
        let _ = Box::pin(self.streams.flush_unlimited_claim(task_id)).await;
    }

    async fn send_with_permit(&self, task_id: TaskId, event: JobEvent, reply: Reply<AppliedEvent>) {
        // Count the size of the task's input as part of the request, because SQLite rewrites the
        // task's entire row on every update.
        let input_bytes = self
            .state
            .workers
            .lock()
            .claims
            .get(&task_id)
            .map_or(0, |claim| claim.input_bytes);
        let bytes = permit_bytes(event.document_bytes() + input_bytes);

        let permit = self.byte_permits.acquire(quota_owner(&event), bytes).await;
        self.state.send(DispatcherCommand::ApplyEvent(
            task_id,
            event,
            reply.with_permit(permit),
        ));
    }

    /// Like [`Self::submit`], but fails with `overloaded` instead of waiting.
    pub fn try_submit(&self, task_id: TaskId, event: JobEvent, reply: Reply<AppliedEvent>) {
        match self
            .byte_permits
            .try_acquire(quota_owner(&event), permit_bytes(0))
        {
            Some(permit) => self.state.send(DispatcherCommand::ApplyEvent(
                task_id,
                event,
                reply.with_permit(permit),
            )),
            None => reply.send(Err(ErrorCode::Overloaded.into())),
        }
    }

    /// Records on the task why a worker's output was rejected, so that the client can see the
    /// reason if the worker gives up.
    pub fn record_rejection(&self, principal: &Principal, task_id: TaskId, refusal: &Refusal) {
        if let Some(agent) = principal.agent
            && refusal.is_caused_by_content()
            && principal.scopes.allows(Scope::Write)
        {
            self.try_submit(
                task_id,
                JobEvent::OutputRejected(agent, refusal.message_or_default().to_owned()),
                Reply::NOBODY,
            );
        }
    }

    /// Works like [`Self::record_rejection`] for a request that was rejected before it was parsed.
    /// The task is unknown, so the reason is recorded on all of the agent's claimed tasks.
    pub async fn record_rejection_on_all_claims(&self, principal: &Principal, refusal: &Refusal) {
        let claims = self
            .state
            .context
            .store
            .claims_of(principal.agent.into_iter().collect())
            .await;

        for (task_id, ..) in claims.into_iter().flatten() {
            self.record_rejection(principal, task_id, refusal);
        }
    }

    /// Submits several events and returns their results once all are committed.
    pub async fn apply_all(
        &self,
        events: Vec<(TaskId, JobEvent)>,
    ) -> Vec<Result<AppliedEvent, Refusal>> {
        // All streams are prepared first, so that the events can share a batch.
        for (task_id, event) in &events {
            self.prepare_stream(*task_id, event).await;
        }

        let mut pending = Vec::new();
        for (task_id, event) in events {
            let (reply, pending_result) = Reply::channel();
            self.send_with_permit(task_id, event, reply).await;
            pending.push(pending_result);
        }

        let mut results = Vec::new();
        for pending_result in pending {
            results.push(pending_result.await);
        }
        results
    }

    /// Applies reports of lost commits, and ignores the errors about tasks that have ended or do
    /// not exist.
    pub(super) async fn apply_reports(
        &self,
        events: Vec<(TaskId, JobEvent)>,
    ) -> Result<(), Refusal> {
        for result in self.apply_all(events).await {
            if let Err(refusal) = result
                && refusal.code.retryable()
            {
                return Err(refusal);
            }
        }
        Ok(())
    }

    /// Submits one event and waits for its result.
    ///
    /// # Errors
    /// Fails if the task's state machine rejects the event, or if the store fails.
    pub async fn apply(&self, task_id: TaskId, event: JobEvent) -> Result<AppliedEvent, Refusal> {
        self.apply_all(vec![(task_id, event)])
            .await
            .pop()
            .ok_or(ErrorCode::Internal)?
    }

    /// Like [`Self::apply`], but if the event adds parts to the task's stream, also waits until
    /// those parts can be read on every node.
    pub(crate) async fn apply_and_sync_stream(
        &self,
        task_id: TaskId,
        event: JobEvent,
    ) -> Result<AppliedEvent, Refusal> {
        let (job, attempt) = self.apply(task_id, event).await?;
        let wrote_parts = job
            .effects
            .iter()
            .any(|effect| matches!(effect, JobEffect::Part(_)));

        // On a single node, the commit has already updated the stream.
        if wrote_parts
            && !self.state.context.cluster.is_alone()
            && let Some(updated_task) = job.task()
        {
            // The parts are already stored, so a failure here does not fail the request.
            let _ = Box::pin(self.streams.wait_for_server_parts(updated_task)).await;
        }

        Ok((job, attempt))
    }

    /// Checks that a worker's request to wait is valid.
    async fn check_wait(&self, task_id: TaskId, wait: &WaitRequest) -> Result<(), Refusal> {
        let context = &self.state.context;

        if let Some(writes) = &wait.steps {
            context.admit_step_records(task_id, writes).await?;
        }

        // Check that the ids belong to children of the task. The check is skipped if the task waits
        // for the first of several events (`until_any`). In that case, a wrong id is harmless,
        // because it only wakes the task immediately.
        if let Some(child_ids) = &wait.children
            && wait.until_any.is_none()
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
    pub async fn event_after_chunks_stored(
        &self,
        caller: ClaimCaller,
        task_id: TaskId,
        attempt: Option<u32>,
        mut action: WorkerAction,
    ) -> Result<JobEvent, Refusal> {
        if let WorkerAction::Wait(wait) = &mut action {
            self.check_wait(task_id, wait).await?;
            hold_for_worker(
                &self.state.context,
                caller.agent,
                task_id,
                files_in_wait(wait),
            )
            .await?;
            if !wait.warnings.is_empty() || !wait.questions.is_empty() {
                Box::pin(sellers::prepare_wait(
                    &self.state.context,
                    caller.agent,
                    task_id,
                    wait,
                ))
                .await?;
            }
        }
        if let WorkerAction::Diverge {
            error,
            retry,
            divergence,
            ..
        } = &mut action
        {
            let worker = Box::pin(self.state.context.side_of(caller.agent)).await?;
            *divergence = Some(Box::new(if *retry {
                Divergence::from_handler_error(worker, error)
            } else {
                Divergence::from_error(worker, error)
            }));
        }
        if let WorkerAction::Fail { error, .. }
        | WorkerAction::GiveUp(error)
        | WorkerAction::Diverge { error, .. } = &mut action
            && let Some(private_error) =
                Box::pin(self.split_error(caller.agent, task_id, error)).await?
        {
            action = action.with_private_error(private_error);
        }

        if action.must_follow_stored_chunks() {
            let era = self.state.context.history.era();
            let known_attempt = attempt.or_else(|| self.renew_in_memory(caller, task_id, None));
            let attempt = known_attempt.unwrap_or(1);

            // A worker whose attempt is known has normally asked for its claim, which is not worth
            // a read of the store to confirm.
            if action.ends_claim() && (known_attempt.is_none() || self.streams.is_loaded(task_id)) {
                self.streams.stop_early_delivery(task_id).await?;
            }

            // Each run of a task is called an attempt. If this is not the first attempt and it
            // completes the task, discard any unfinished output of the earlier attempts. Otherwise,
            // that output would become part of the result.
            let restarts_stream = attempt > 1 && matches!(action, WorkerAction::Complete(_));
            // Setting `is_last` makes the stream flush its pending chunks. If `resume` is true, the
            // stream keeps the output of earlier attempts.
            let claim = ChunkClaim {
                attempt,
                resume: !restarts_stream,
                is_last: true,
            };
            self.streams.flush(task_id, caller.agent, claim).await?;
            if self.state.context.history.era() != era {
                return Err(ErrorCode::StoreUnavailable.into());
            }
        }

        Ok(JobEvent::WorkerCall(caller.into(), attempt, action))
    }

    /// If a seller's error has private details, removes them from `error` and returns the whole error.
    pub(crate) async fn split_error(
        &self,
        worker: AgentId,
        task_id: TaskId,
        error: &mut Json,
    ) -> Result<Option<PrivateError>, Refusal> {
        sellers::split_error(&self.state, &self.streams, worker, task_id, error).await
    }

    /// Applies a worker's action to its claim.
    ///
    /// # Errors
    /// Fails if the task's state machine rejects the action, or if the store fails.
    pub async fn call(
        &self,
        caller: ClaimCaller,
        task_id: TaskId,
        attempt: Option<u32>,
        action: WorkerAction,
    ) -> Result<AppliedEvent, Refusal> {
        let call = |action: WorkerAction| async move {
            let event = self
                .event_after_chunks_stored(caller, task_id, attempt, action)
                .await?;
            self.apply_and_sync_stream(task_id, event).await
        };

        if self.state.is_awaiting_witnesses() {
            return Box::pin(self.repeat_until_judged(move || call(action.clone()))).await;
        }
        call(action).await
    }

    /// Repeats a worker's call for as long as its claim cannot be judged after a failover. Unlike
    /// the libraries, a program that uses REST might not retry.
    async fn repeat_until_judged<F: Future<Output = Result<AppliedEvent, Refusal>>>(
        &self,
        call: impl Fn() -> F,
    ) -> Result<AppliedEvent, Refusal> {
        for _ in 0..WITNESS_WAITS_MAX {
            if !self.state.is_awaiting_witnesses() {
                break;
            }
            match call().await {
                Err(refusal) if refusal.code == ErrorCode::StoreUnavailable => {}
                result => return result,
            }
            tokio::time::sleep(WITNESS_WAIT).await;
        }
        call().await
    }

    /// Renews a claim without the store, which is possible if a socket on this node holds the
    /// claim. Returns the claim's attempt number, or `None` if the store is needed.
    pub fn renew_in_memory(
        &self,
        caller: ClaimCaller,
        task_id: TaskId,
        attempt: Option<u32>,
    ) -> Option<u32> {
        let mut workers = self.state.workers.lock();
        let claim = workers
            .claims
            .get_mut(&task_id)
            .filter(|claim| claim.agent == caller.agent && !claim.is_ending)?;

        let is_current_claim = match attempt {
            Some(attempt) => attempt == claim.attempt,
            None => caller.worker_id == Some(claim.worker_id),
        };
        if !is_current_claim {
            return None;
        }

        claim.last_seen_at = self.state.now();
        Some(claim.attempt)
    }

    /// Like [`Self::renew_in_memory`], but also accepts a claim that has just been renewed.
    fn renew_without_store(
        &self,
        caller: ClaimCaller,
        task_id: TaskId,
        requested_attempt: Option<u32>,
    ) -> Option<u32> {
        if let Some(attempt) = self.renew_in_memory(caller, task_id, requested_attempt) {
            return Some(attempt);
        }

        let last_renewal = self.state.workers.lock().renewals.get(&task_id).copied()?;
        let is_repeated = last_renewal.caller == caller
            && last_renewal.requested_attempt == requested_attempt
            && last_renewal.is_recent(self.state.now());
        is_repeated.then_some(last_renewal.attempt)
    }

    /// Like [`Self::renew`], but only checks that an unlimited claim still exists, which needs no
    /// batch. This may succeed for a task that has ended.
    ///
    /// # Errors
    /// Fails if the task's state machine rejects the renewal, or if the store fails.
    pub async fn renew_unless_unlimited(
        &self,
        caller: ClaimCaller,
        task_id: TaskId,
        requested_attempt: Option<u32>,
    ) -> Result<u32, Refusal> {
        if let Some(attempt) = self.renew_without_store(caller, task_id, requested_attempt) {
            return Ok(attempt);
        }

        let now = self.state.now();
        let parties = Box::pin(self.streams.parties(task_id)).await?;
        if let Some(parties) = parties
            && parties.provider == caller.agent
            && let ClaimKind::Unlimited(attempt) = parties.claim
            && requested_attempt.is_none_or(|requested| requested == attempt)
        {
            // The check may have read the store, so it is not repeated for every chunk.
            let renewal = StoredRenewal {
                caller,
                requested_attempt,
                attempt,
                at: now,
            };
            self.state.workers.lock().renewals.insert(task_id, renewal);
            return Ok(attempt);
        }

        Box::pin(self.renew(caller, task_id, requested_attempt)).await
    }

    /// Renews a claim, and returns its attempt number. The store is skipped if the claim has just
    /// been renewed.
    ///
    /// # Errors
    /// Fails if the task's state machine rejects the renewal, or if the store fails.
    pub async fn renew(
        &self,
        caller: ClaimCaller,
        task_id: TaskId,
        requested_attempt: Option<u32>,
    ) -> Result<u32, Refusal> {
        if let Some(attempt) = self.renew_without_store(caller, task_id, requested_attempt) {
            return Ok(attempt);
        }

        let now = self.state.now();
        let event = JobEvent::WorkerCall(
            caller.into(),
            requested_attempt,
            WorkerAction::Renew(ProgressReport::default()),
        );
        let (_, attempt) = if self.state.is_awaiting_witnesses() {
            Box::pin(self.repeat_until_judged(|| self.apply(task_id, event.clone()))).await?
        } else {
            self.apply(task_id, event).await?
        };

        let renewal = StoredRenewal {
            caller,
            requested_attempt,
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
            .map(|job| (job.id, JobEvent::Undelivered(job.state.attempt)))
            .collect();
        self.apply_all(events).await;
    }
}

#[async_trait::async_trait]
impl WorkClaims for TaskCalls {
    fn chunk_refused(&self, principal: &Principal, task_id: TaskId, refusal: &Refusal) {
        self.record_rejection(principal, task_id, refusal);
    }

    async fn warn(&self, task_id: TaskId, warning: TaskWarning) -> Result<(), Refusal> {
        let signal = JobEvent::Signal(Signal::Warn(Box::new(warning)));
        self.apply(task_id, signal).await.map(drop)
    }

    fn wake_relaying_parent(&self, parent: TaskId) {
        // If the signal is lost, the parent relays the output when the child ends.
        let signal = JobEvent::Signal(Signal::RelayedChildActive);
        self.try_submit(parent, signal, Reply::NOBODY);
    }

    async fn commit_lost(
        &self,
        task_id: TaskId,
        commit: LostCommit,
        attempt: u32,
    ) -> Result<(), Refusal> {
        let event = loss_event(commit, attempt);
        self.apply(task_id, event).await.map(drop)
    }

    async fn renew_claim(
        &self,
        agent: AgentId,
        worker_id: Option<u64>,
        task_id: TaskId,
        attempt: Option<u32>,
    ) -> Result<u32, Refusal> {
        let caller = ClaimCaller { agent, worker_id };
        self.renew(caller, task_id, attempt).await
    }
}
