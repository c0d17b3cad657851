//! Stores new queued tasks.
//!
//! Most join the dispatcher's next batch, where a free worker claims them before they are written. One that the store may
//! refuse, or that is slow to write, gets a transaction of its own, so that it neither fails nor delays a batch.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::tasks::conversations::conversation::{NewTurn, Placed};
use muster_protocol::tasks::escrow::Escrow;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::queues::batch::Batch;
use muster_protocol::tasks::queues::position;
use muster_protocol::tasks::task::Task;
use tokio::sync::oneshot;

use super::apply_alone;
use super::command::{AddedTurn, BATCH_MAX, Command, added_turn};
use super::hints::Hints;
use super::state::QueueState;
use crate::ports::store::{StoreError, StoreResult};
use crate::runtime::reply::Reply;
use crate::runtime::shares::Shares;
use crate::streams::Streams;
use crate::tasks::Tasks;

/// The largest input of a task in a batch.
const BATCHED_INPUT_BYTES_MAX: usize = 64 * 1024;
/// A batch that takes longer probably waits for a lock, so new tasks do not wait for it.
const BLOCKED_MS: u64 = 250;
/// One owner's tasks that wait for a batch.
const WAITING_PER_OWNER: usize = BATCH_MAX / 4;

pub(crate) struct Submissions {
    state: Arc<QueueState>,
    streams: Streams,
    hints: Arc<Hints>,
    shares: Shares<AgentId>,
}

impl Submissions {
    pub(super) fn new(state: &Arc<QueueState>, streams: &Streams, hints: &Arc<Hints>) -> Self {
        // All owners together are bounded by the requests in flight.
        let shares = Shares::fixed(WAITING_PER_OWNER, usize::MAX);
        Self { state: state.clone(), streams: streams.clone(), hints: hints.clone(), shares }
    }

    /// Stores a task. `notify` runs once it is stored, and before its batch announces a claim on it.
    pub async fn submit(
        &self,
        task: Arc<Task>,
        notify: impl Fn() + Clone + Send + 'static,
    ) -> StoreResult<()> {
        let mut job = Box::new(Job::new_task(task.clone()));
        job.last_seq = self.streams.prepare(&task).then_some(0);
        let give_up_ms = self.state.monotonic_ms() + self.state.context.limits.store_call_timeout_ms;
        let stored = if !self.may_join_batch(&task) {
            self.store_alone(job, notify).await
        } else if self.store_in_batch(job, position::owner_of(&task), notify.clone()).await {
            Ok(())
        } else if self.state.monotonic_ms() < give_up_ms {
            self.store_again(&task, notify).await
        } else {
            Err(StoreError::Unavailable("the queues cannot be written".into()))
        };
        match &stored {
            Ok(()) => self.state.count("queued"),
            Err(_) => self.streams.changed(task.id, None),
        }
        stored
    }

    /// Adds a turn to its conversation.
    pub async fn submit_turn(&self, tasks: &Arc<Tasks>, mut turn: NewTurn) -> Result<AddedTurn, Refusal> {
        let task = turn.job.as_created.clone().ok_or(ErrorCode::Internal)?;
        turn.job.last_seq = self.streams.prepare(&task).then_some(0);
        let added = if self.may_join_batch(&task) {
            let share = self.shares.take(AgentId::from_bytes(position::owner_of(&task)), 1).await;
            let (reply, added) = Reply::channel();
            self.state.send(Command::AddTurn(Box::new(turn), reply.holding(share)));
            added.await
        } else {
            let result =
                Box::pin(apply_alone(tasks, Batch { new_turns: vec![turn], ..Batch::default() })).await;
            result.map_err(Refusal::from).and_then(|result| added_turn(&result, 0, task.id))
        };
        if !matches!(added, Ok((Placed::Added { .. }, _))) {
            self.streams.changed(task.id, None);
        }
        added
    }

    fn may_join_batch(&self, task: &Task) -> bool {
        let may_be_refused = task.payment.request.is_some() || task.payment.escrow != Escrow::None;
        let running_since_ms = self.state.workers.lock().unconfirmed_since_ms;
        let is_blocked =
            running_since_ms.is_some_and(|since_ms| self.state.monotonic_ms() > since_ms + BLOCKED_MS);
        !may_be_refused && !is_blocked && task.input_bytes() <= BATCHED_INPUT_BYTES_MAX
    }

    /// Stores a task whose batch has failed, perhaps for another task's sake, and perhaps only after its commit.
    async fn store_again(&self, task: &Arc<Task>, notify: impl Fn() + Clone) -> StoreResult<()> {
        self.streams.changed(task.id, None);
        match self.store_alone(Box::new(Job::new_task(task.clone())), notify.clone()).await {
            Err(StoreError::AlreadyExists) => {
                notify();
                Ok(())
            }
            stored => stored,
        }
    }

    async fn store_alone(&self, job: Box<Job>, notify: impl FnOnce()) -> StoreResult<()> {
        let lane = job.lane;
        let due_at = job.work.due_at();
        let floor = self.state.workers.lock().planner.floor(lane);
        let position = self.state.context.store.queue_task(job, floor).await?;
        notify();
        if let Some(position) = position {
            self.hints.queued(lane, position);
        }
        self.state.note_due(due_at);
        Ok(())
    }

    /// Returns whether the batch was committed.
    async fn store_in_batch(
        &self,
        job: Box<Job>,
        owner: [u8; 16],
        notify: impl FnOnce() + Send + 'static,
    ) -> bool {
        let share = self.shares.take(AgentId::from_bytes(owner), 1).await;
        let (sender, stored) = oneshot::channel();
        let reply = Reply::new(move |answer| {
            if answer.is_ok() {
                notify();
                let _caller_gone = sender.send(());
            }
        });
        self.state.send(Command::AddTask(job, reply.holding(share)));
        stored.await.is_ok()
    }
}
