//! Stores new tasks.
//!
//! Most tasks join the dispatcher's next batch. That same transaction can also assign them to a
//! free worker. If the store might reject a task or be slow to write it, the task gets its own
//! transaction, so that it cannot fail or delay a batch.
//!
//! Terms used here:
//!
//! * A `Tick` event only makes a job apply its due timeouts and any pending cancellation.
//! * `store_alone` and `add_child_alone` give a task its own transaction. `streams.on_task_changed`
//!   discards the stream state that was prepared for a task, in case the task was not stored.

use std::sync::Arc;

use muster_platform::reply::Reply;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, MessageId, TaskId};
use muster_protocol::conversations::conversation::{NewTurn, TurnPlacement};
use muster_protocol::queues::batch::Batch;
use muster_protocol::tasks::lifecycle::event::JobEvent;
use muster_protocol::tasks::lifecycle::job::{Job, JobSubject};
use muster_protocol::tasks::position;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::payment::EscrowState;
use muster_protocol::tasks::steps::retry::InheritedRecords;
use muster_protocol::usage::paid::retried_payer;
use muster_store::types::ChildOrigin;
use muster_store::{StoreError, StoreResult};
use tokio::sync::oneshot;

use super::command::{AddedTurn, BATCH_MAX, DispatcherCommand, added_turn};
use super::hints::QueueHints;
use super::separate_batches::SeparateBatches;
use super::state::QueueState;
use crate::runtime::fair_semaphore::FairSemaphore;
use crate::streams::StreamService;

/// The maximum input size of a task that shares a batch with other tasks.
const BATCHED_INPUT_BYTES_MAX: usize = 64 * 1024;

/// The maximum number of one owner's new tasks that wait for a batch.
pub(super) const WAITING_PER_OWNER: usize = BATCH_MAX / 4;

/// A new task. If the task is a retry, the other fields hold the data that it inherits from the
/// earlier task.
#[derive(Clone)]
pub(crate) struct Submission {
    pub task: Arc<Task>,
    pub inheritance: Option<Arc<InheritedRecords>>,
    /// For a retried turn, the steering messages (a user's corrections) that were sent to the
    /// earlier task. If the handler does not read these messages, they become a new turn.
    pub steering: Vec<MessageId>,
    /// See [`Job::is_requested_retry`].
    pub is_requested_retry: bool,
}

impl Submission {
    pub fn job(&self) -> Job {
        let mut job = Job {
            inheritance: self.inheritance.clone(),
            is_requested_retry: self.is_requested_retry,
            ..Job::new_task(self.task.clone())
        };
        job.state.steering_messages.clone_from(&self.steering);

        // A user can send corrections (steering messages) to a running turn. Corrections that the
        // handler does not read become a new turn, to which that user's limits must apply. The
        // user's token is no longer available here, so use the limits that were saved in the task's
        // record.
        let limits = self.task.queue.steering_limits.clone();
        job.state.steered_by = (!self.steering.is_empty()).then(|| limits.unwrap_or_default());
        job
    }

    /// Stores the task with `store`. If another task has just spent the earnings that were meant to
    /// pay for it, the task is replaced by a copy without escrow, and that copy is stored instead.
    pub async fn store_with<T, F>(&mut self, store: impl Fn(Self) -> F) -> Result<T, Refusal>
    where
        F: Future<Output = Result<T, Refusal>>,
    {
        // A task without escrow has no further fallback, so this runs at most twice.
        loop {
            let refusal = match store(self.clone()).await {
                Ok(stored) => return Ok(stored),
                Err(refusal) => refusal,
            };
            let unpaid_task = self.task.without_escrow_after(refusal.code);
            self.task = Arc::new(unpaid_task.ok_or(refusal)?);
        }
    }
}

impl From<Task> for Submission {
    fn from(task: Task) -> Self {
        Arc::new(task).into()
    }
}

impl From<Arc<Task>> for Submission {
    fn from(task: Arc<Task>) -> Self {
        Self {
            task,
            inheritance: None,
            steering: Vec::new(),
            is_requested_retry: false,
        }
    }
}

/// A child task that has been submitted to the store. If the child joined a shared batch, `F` is
/// the future that yields the result.
enum SubmittedChild<F> {
    InBatch(F),
    StoredAlone(Result<(), Refusal>),
}

pub(crate) struct Submissions {
    state: Arc<QueueState>,
    streams: StreamService,
    hints: Arc<QueueHints>,
    batches: Arc<SeparateBatches>,
    permits: FairSemaphore<AgentId>,
}

impl Submissions {
    pub fn new(batches: &Arc<SeparateBatches>, streams: &StreamService) -> Self {
        let state = batches.state.clone();
        let hints = batches.hints.clone();

        // No total limit is needed, because the number of requests in flight is limited.
        let permits = FairSemaphore::with_fixed_quota(WAITING_PER_OWNER, usize::MAX);
        Self {
            state,
            streams: streams.clone(),
            hints,
            batches: batches.clone(),
            permits,
        }
    }

    fn prepare_job(&self, submission: &Submission) -> Box<Job> {
        let mut job = Box::new(submission.job());
        self.streams.prepare_new_stream(&mut job);
        job
    }

    /// Stores a task. `notify` is called once the task is stored, and before any claim on the task
    /// is announced.
    ///
    /// # Errors
    /// Fails with `AlreadyExists` if another task has the same idempotency key.
    pub async fn submit(
        &self,
        submission: &Submission,
        notify: impl Fn() + Clone + Send + 'static,
    ) -> StoreResult<()> {
        let task = &submission.task;
        let job = self.prepare_job(submission);
        let deadline_ms =
            self.state.monotonic_ms() + self.state.context.limits.store_call_timeout_ms;

        let stored = if may_join_batch(&job) {
            match self
                .store_in_batch(job, position::owner_of(task), notify.clone())
                .await
            {
                Some(stored) => stored,
                None if self.state.monotonic_ms() < deadline_ms => {
                    self.store_after_failed_batch(task, notify).await
                }
                None => Err(StoreError::Unavailable(
                    "cannot write the task queues to the store".into(),
                )),
            }
        } else {
            self.store_alone(job, notify).await
        };

        match &stored {
            Ok(()) => self.state.count_metric("queued"),
            Err(_) => self.streams.on_task_changed(task.id, None),
        }
        stored
    }

    /// Adds children to their parent, and returns a result for each child. A child whose
    /// idempotency key is already in use is rejected. A child may lose its escrow, as described in
    /// [`Submission::store_with`].
    pub async fn submit_children(
        &self,
        parent: TaskId,
        mut children: Vec<&mut Submission>,
    ) -> Vec<Result<(), Refusal>> {
        let mut pending = Vec::new();
        for child in &mut children {
            let mut job = Box::new(child.job());
            let task = &child.task;
            let delay_ms = task.queue.available_at.ms_since(task.created_at);

            let event = JobEvent::AddChild {
                child: task.id,
                by: task.client,
                delay_ms,
            };
            if may_join_batch(&job) {
                self.streams.prepare_new_stream(&mut job);
                let permit = self
                    .permits
                    .acquire(AgentId::from_bytes(position::owner_of(task)), 1)
                    .await;
                let (reply, batch_result) = Reply::channel();
                self.state.send(DispatcherCommand::AddChild(
                    job,
                    parent,
                    event,
                    reply.with_permit(permit),
                ));
                pending.push(SubmittedChild::InBatch(batch_result));
            } else {
                let add = |child| self.add_child_alone(parent, event.clone(), child, None);
                let stored = Box::pin(child.store_with(add)).await;
                pending.push(SubmittedChild::StoredAlone(stored));
            }
        }

        let mut results = Vec::new();
        for (child, submitted) in children.iter().zip(pending) {
            results.push(match submitted {
                SubmittedChild::InBatch(batch_result) => batch_result
                    .await
                    .map(drop)
                    .inspect_err(|_| self.streams.on_task_changed(child.task.id, None)),
                SubmittedChild::StoredAlone(result) => result,
            });
        }

        results
    }

    /// Adds the retry of a child to the child's parent, which may have ended. Fails if the
    /// idempotency key is already in use.
    pub async fn submit_retried_child(
        &self,
        parent: TaskId,
        retry: &mut Submission,
    ) -> Result<(), Refusal> {
        let event = JobEvent::AddRetriedChild(retry.task.id);
        let add = |retry| self.add_child_alone(parent, event.clone(), retry, None);
        Box::pin(retry.store_with(add)).await
    }

    /// Adds a child that hires an agent or hands work off to one. Fails if the idempotency key is
    /// already in use.
    pub async fn submit_child_with_origin(
        &self,
        child: Arc<Task>,
        origin: ChildOrigin,
    ) -> Result<(), Refusal> {
        let parent = child.parent().ok_or(ErrorCode::Internal)?;
        let event = JobEvent::AddChild {
            child: child.id,
            by: child.client,
            delay_ms: 0,
        };

        self.add_child_alone(parent, event, child.into(), Some(origin))
            .await
    }

    async fn add_child_alone(
        &self,
        parent: TaskId,
        event: JobEvent,
        child: Submission,
        origin: Option<ChildOrigin>,
    ) -> Result<(), Refusal> {
        let batch = Batch {
            events: vec![(parent, event)],
            new_jobs: vec![*self.prepare_job(&child)],
            ..Batch::default()
        };

        let added = match Box::pin(self.batches.apply_with_origin(batch, origin)).await {
            Ok(mut result) => result.event_results.pop().transpose().map(drop),
            Err(error) => Err(error.into()),
        };
        added.inspect_err(|_| self.streams.on_task_changed(child.task.id, None))
    }

    /// Adds a turn to its conversation.
    pub async fn submit_turn(&self, turn: NewTurn) -> Result<AddedTurn, Refusal> {
        let task = turn.job.as_created.clone().ok_or(ErrorCode::Internal)?;
        // Most turns are stored only once, and need not be copied.
        if !task.payment.is_escrow_optional {
            return Box::pin(self.store_turn(turn)).await;
        }

        let store = |submission: Submission| {
            let mut turn = turn.clone();
            turn.job.subject = JobSubject::Task(Box::new(Task::clone(&submission.task)));
            turn.job.as_created = Some(submission.task);
            Box::pin(self.store_turn(turn))
        };
        Submission::from(task).store_with(store).await
    }

    async fn store_turn(&self, mut turn: NewTurn) -> Result<AddedTurn, Refusal> {
        let task = turn.job.as_created.clone().ok_or(ErrorCode::Internal)?;
        self.streams.prepare_new_stream(&mut turn.job);
        let added = if turn.poster.is_none() && may_join_batch(&turn.job) {
            let permit = self
                .permits
                .acquire(AgentId::from_bytes(position::owner_of(&task)), 1)
                .await;
            let (reply, added) = Reply::channel();
            self.state.send(DispatcherCommand::AddTurn(
                Box::new(turn),
                reply.with_permit(permit),
            ));
            added.await
        } else {
            // A turn may be posted by another task, which must not have ended yet. Add a `Tick`
            // event for the posting task, so that the batch locks that task and checks its status.
            let events = turn
                .poster
                .map(|poster| (poster, JobEvent::Tick))
                .into_iter()
                .collect();
            let batch = Batch {
                events,
                new_turns: vec![turn],
                ..Batch::default()
            };
            let result = Box::pin(self.batches.apply(batch)).await;
            result
                .map_err(Refusal::from)
                .and_then(|result| added_turn(&result, 0, task.id))
        };

        if !matches!(added, Ok((TurnPlacement::Added { .. }, _))) {
            self.streams.on_task_changed(task.id, None);
        }
        added
    }

    /// Tries again to store a task whose shared batch has failed. Another task may have caused the
    /// failure, so this task now gets its own transaction. The task may already exist, because a
    /// batch that reports a failure may still have committed.
    async fn store_after_failed_batch(
        &self,
        task: &Arc<Task>,
        notify: impl Fn() + Clone,
    ) -> StoreResult<()> {
        self.streams.on_task_changed(task.id, None);
        match self
            .store_alone(Box::new(Job::new_task(task.clone())), notify.clone())
            .await
        {
            Err(StoreError::AlreadyExists) => {
                match self.state.context.store.task_without_input(task.id).await {
                    // No task with this id is stored. The conflict must therefore have been with
                    // another task that has the same idempotency key.
                    Err(StoreError::NotFound) => Err(StoreError::AlreadyExists),
                    found => found.map(|_| notify()),
                }
            }
            stored => stored,
        }
    }

    async fn store_alone(&self, job: Box<Job>, notify: impl FnOnce()) -> StoreResult<()> {
        let lane = job.lane;
        let has_named_provider = job.state.policy.has_named_provider;
        let due_at = job.state.due_at();
        let min_position = self.state.workers.lock().planner.min_position(lane);
        let position = self
            .state
            .context
            .store
            .queue_task(job, min_position)
            .await?;
        notify();

        match position {
            Some(position) if has_named_provider => {
                self.hints.addressed_task_queued(lane, position);
            }
            Some(position) => self.hints.job_queued(lane, position),
            None => {}
        }
        self.state.wake_sweeper_if_due_soon(due_at);
        Ok(())
    }

    /// Stores a task as part of the dispatcher's next batch. Returns `None` if the whole batch has
    /// failed.
    async fn store_in_batch(
        &self,
        job: Box<Job>,
        owner: [u8; 16],
        notify: impl FnOnce() + Send + 'static,
    ) -> Option<StoreResult<()>> {
        let permit = self.permits.acquire(AgentId::from_bytes(owner), 1).await;
        let (sender, stored) = oneshot::channel();
        let reply = Reply::new(move |result: Result<bool, Refusal>| {
            let stored = match result {
                Ok(true) => Ok(()),
                Ok(false) => Err(StoreError::AlreadyExists),
                Err(refusal) if refusal.code == ErrorCode::OpenLimitReached => {
                    Err(StoreError::Refused(Box::new(refusal)))
                }
                Err(_) => return,
            };
            // Sending fails only if the caller has gone away.
            let _ = sender.send(stored.inspect(|()| notify()));
        });

        self.state
            .send(DispatcherCommand::AddTask(job, reply.with_permit(permit)));
        stored.await.ok()
    }
}

/// Returns whether the store might reject the task because of a balance, an agreement or another
/// task's budget.
fn may_be_refused(task: &Task) -> bool {
    // Two kinds of task depend on another task's budget. A child with a price is paid from its
    // ancestors' budget. A retry may share a spending limit with the original task.
    let shares_budget =
        (task.payment.is_priced() && task.parent().is_some()) || retried_payer(task).is_some();
    task.payment.escrow != EscrowState::None || task.agreement().is_some() || shares_budget
}

fn may_join_batch(job: &Job) -> bool {
    // A retry counts as large if it copies the earlier task's step records (`inheritance`), because
    // there can be many of them.
    let is_large = job.input_bytes > BATCHED_INPUT_BYTES_MAX || job.inheritance.is_some();
    !job.task().is_some_and(may_be_refused) && !job.is_requested_retry && !is_large
}
