//! Finds the tasks that have lost commits in a database failover, and reports them to their state
//! machines. An affected task is then held or fails, and the other tasks continue.
//!
//! A *witness* is anybody who saw a commit, and outlived the failover. There are three kinds:
//!
//! * A worker says what the server has confirmed to it, when it reconnects or is asked.
//! * A node remembers what its batches have committed.
//! * A stream knows which chunks it has acknowledged, and calls `WorkClaims::commit_lost`.
//!
//! `protocol/src/tasks/lifecycle/machine/failover.rs` decides on the tasks that have no witness.

use std::sync::Arc;
use std::time::Duration;

use muster_platform::failure_log::FailureLog;
use muster_protocol::base::database_history::CommitLoss;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::limits::rate_limiter::Rate;
use muster_protocol::queues::batch::FailoverSource;
use muster_protocol::queues::matching::WorkFilter;
use muster_protocol::queues::recent_changes::SeenChanges;
use muster_protocol::queues::testimony::{ReportedClaim, WorkerTestimony};
use muster_protocol::streams::chunk::{ChunkClaim, NewChunk};
use muster_protocol::tasks::lifecycle::era::LostCommit;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::record::Task;
use muster_store::{StoreResult, if_found};

use super::calls::{TaskCalls, loss_event};
use super::command::BATCH_MAX;
use super::state::QueueState;
use super::unwitnessed::UnwitnessedTasks;
use crate::runtime::rate_limits::RateLimitBuckets;
use crate::streams::StreamService;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How many claims of each reconnecting worker are searched for signs of a restore. The number is
/// small, because all workers reconnect at once after a restart.
const RESTORE_SAMPLE_CLAIMS: usize = 4;

/// How often the log may warn that one agent's workers are ahead of the store.
pub(super) const RESTORE_LOG_RATE: Rate = Rate {
    tokens: 1,
    period_ms: 60_000,
    burst: 1,
};

pub struct Witnesses {
    pub(super) state: Arc<QueueState>,
    pub(super) calls: Arc<TaskCalls>,
    pub(super) streams: StreamService,
    pub(super) unwitnessed: UnwitnessedTasks,
    pub(super) is_ledger_required: bool,
    pub(super) restore_logs: RateLimitBuckets<AgentId>,
}

impl Witnesses {
    /// Compares a worker's claim with the store. This costs nothing unless a failover may have lost
    /// commits.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn hear_worker(&self, agent: AgentId, claim: &ReportedClaim) -> Result<(), Refusal> {
        let (Some(failover), Some(attempt)) = (self.state.doubtful_failover(), claim.attempt)
        else {
            return Ok(());
        };
        let era = self.state.context.history.era();
        let Some(task) = self.stored_task(claim.task_id).await? else {
            return Ok(());
        };

        let is_at_risk = failover.may_affect(task.created_at) && !task.status.is_final();
        if !is_at_risk || !self.may_have_claimed(agent, &task).await? {
            return Ok(());
        }

        let event = match self.find_loss(agent, attempt, claim, &task).await? {
            Some(commit) => {
                tracing::warn!(task = %task.id, attempt, ?commit, "a worker saw a commit that the database has lost");
                self.state.context.history.report_loss("a worker");
                loss_event(commit, attempt)
            }
            None if claim.seen.is_some() => JobEvent::ClaimVerified {
                agent,
                attempt,
                era,
            },
            None => return Ok(()),
        };
        self.calls.apply_reports(vec![(task.id, event)]).await
    }

    /// Warns if a reconnecting worker knows more than the store, although no failover explains that.
    /// The store has then probably been restored. A worker could lie, so nothing is reset.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn warn_of_unmarked_restore(
        &self,
        agent: AgentId,
        claims: &[ReportedClaim],
    ) -> StoreResult<()> {
        for claim in claims.iter().take(RESTORE_SAMPLE_CLAIMS) {
            if !self.is_ahead_without_failover(agent, claim).await? {
                continue;
            }

            let now_ms = self.state.context.environment.monotonic_ms();
            if self.restore_logs.take(agent, now_ms).is_ok() {
                tracing::warn!(%agent, task = %claim.task_id, "a worker has seen writes that the store \
                    lacks. If you have restored a snapshot or a copy of the store, stop the nodes, run \
                    `muster store mark-restored`, and start them again");
            }
            break;
        }
        Ok(())
    }

    /// Ignores chunks, because `stream.ack = "memory"` lets an ordinary crash lose them.
    async fn is_ahead_without_failover(
        &self,
        agent: AgentId,
        claim: &ReportedClaim,
    ) -> StoreResult<bool> {
        let Some(task) = self.stored_task(claim.task_id).await? else {
            return Ok(false);
        };

        let failover = self.state.doubtful_failover();
        let may_be_failover = failover.is_some_and(|found| found.may_affect(task.created_at));
        if may_be_failover || task.status.is_final() {
            return Ok(false);
        }

        let seen = claim.seen.clone().unwrap_or_default();
        let is_ahead = claim.is_ahead_of(&task)
            || self.lacks_record(task.id, &seen).await?
            || self.lacks_event(task.id, seen.event_number).await?;
        if !is_ahead || !self.may_have_claimed(agent, &task).await? {
            return Ok(false);
        }

        // A restore that is known makes the task skip the worker's attempt number.
        let Some(state) = self.state.context.store.job_state(task.id).await? else {
            return Ok(false);
        };
        Ok(!state.is_unclaimed_since_restore() && claim.attempt >= Some(state.attempt))
    }

    /// Looks for the affected tasks after each failover. Runs until the future is dropped.
    pub(super) async fn run(&self) {
        tokio::join!(self.check_own_commits(), Box::pin(self.unwitnessed.run()));
    }

    /// Compares this node's recent commits with the store after each failover that has lost
    /// commits.
    async fn check_own_commits(&self) {
        let failures = FailureLog::new("tasks with lost commits");
        let mut changes = self.state.context.history.changes();
        loop {
            let history = *changes.borrow_and_update();
            if history.loss == CommitLoss::Certain {
                let seen = self.state.recent_changes.lock().take_before(history.era);
                for page in seen.chunks(BATCH_MAX) {
                    while failures.record(self.check_seen(page).await).is_none() {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }

            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    async fn check_seen(&self, page: &[(TaskId, SeenChanges)]) -> Result<(), Refusal> {
        let mut events = Vec::new();
        for (task_id, seen) in page.iter().copied() {
            if self.lacks_event(task_id, seen.last_event).await? {
                events.push((task_id, loss_event(LostCommit::Input, seen.attempt)));
            }
            for loss in seen.possible_losses() {
                events.push((task_id, JobEvent::CommitLost(loss)));
            }
            if self.lacks_task(seen.last_child).await? {
                events.push((task_id, loss_event(LostCommit::Work, seen.attempt)));
            }
        }

        self.calls.apply_reports(events).await
    }

    /// Returns whether the agent is a credible witness. The record of its claim may be lost, so it
    /// is enough that the agent could claim the task. Such an agent could fail the task anyway.
    async fn may_have_claimed(&self, agent: AgentId, task: &Task) -> StoreResult<bool> {
        if task.queue.recent_workers.contains(&agent) {
            return Ok(true);
        }

        let store = &self.state.context.store;
        let candidates = store.candidates(vec![agent], self.state.now()).await?;
        Ok(candidates.get(&agent).is_some_and(|candidate| {
            candidate.may_claim(task, &WorkFilter::default(), self.is_ledger_required)
        }))
    }

    async fn find_loss(
        &self,
        agent: AgentId,
        attempt: u32,
        claim: &ReportedClaim,
        task: &Task,
    ) -> StoreResult<Option<LostCommit>> {
        let seen = claim.seen.clone().unwrap_or_default();
        if claim.proves_lost_input(task) || self.lacks_event(task.id, seen.event_number).await? {
            return Ok(Some(LostCommit::Input));
        }

        let has_lost_work = claim.is_ahead_of(task)
            || self.lacks_record(task.id, &seen).await?
            || self.lacks_task(seen.child_id).await?
            || self.lacks_chunk(agent, task, attempt, &seen).await?;
        Ok(has_lost_work.then_some(LostCommit::Work))
    }

    async fn stored_task(&self, task_id: TaskId) -> StoreResult<Option<Task>> {
        if_found(self.state.context.store.task_without_input(task_id).await)
    }

    async fn lacks_task(&self, task_id: Option<TaskId>) -> StoreResult<bool> {
        match task_id {
            Some(task_id) => Ok(self.stored_task(task_id).await?.is_none()),
            None => Ok(false),
        }
    }

    async fn lacks_event(&self, task_id: TaskId, number: Option<u32>) -> StoreResult<bool> {
        match number {
            Some(number) => Ok(self.state.context.store.last_event_number(task_id).await? < number),
            None => Ok(false),
        }
    }

    async fn lacks_record(&self, task_id: TaskId, seen: &WorkerTestimony) -> StoreResult<bool> {
        let (Some(number), Some(revision)) = (seen.record_number, seen.record_revision) else {
            return Ok(false);
        };

        let stored = if_found(self.state.context.store.step_record(task_id, number).await)?;
        Ok(stored.is_none_or(|record| record.revision < revision))
    }

    async fn lacks_chunk(
        &self,
        agent: AgentId,
        task: &Task,
        attempt: u32,
        seen: &WorkerTestimony,
    ) -> StoreResult<bool> {
        let claim = ChunkClaim {
            attempt,
            resume: true,
            is_last: true,
        };
        let chunk = NewChunk {
            idempotency_key: seen.chunk_key.as_deref().map(Into::into),
            ..NewChunk::empty()
        };
        let chunk = chunk.with_task_claim(claim, task.queue.has_plain_chunk_keys);
        let Some(stored_key) = chunk.idempotency_key else {
            return Ok(false);
        };

        let store = &self.state.context.store;
        let keys = [stored_key];
        if !store.seqs_of_keys(task.id, &keys).await?.is_empty() {
            return Ok(false);
        }

        // With `stream.ack = "memory"`, an acknowledged chunk may still be on its way to the store.
        // If the flush fails, the chunk counts as lost.
        let _ = Box::pin(self.streams.flush(task.id, agent, claim)).await;
        Ok(store.seqs_of_keys(task.id, &keys).await?.is_empty())
    }
}
