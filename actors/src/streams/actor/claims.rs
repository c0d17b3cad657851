//! Keeps the stream of a queued task consistent with the task. When a worker takes a task from a
//! queue, it is said to *claim* the task. Each claim starts a new numbered attempt to run it.
//!
//! The queue changes claims and ends tasks in its own transactions, without going through the
//! stream's actor. That saves one transaction for each task. The queue flushes the stream before
//! its transaction, and notifies the stream afterwards.
//!
//! Because the queue can end a claim at any time, the stream delivers only committed chunks to
//! readers, and rejects chunks from earlier attempts.
//!
//! Terms used here:
//!
//! * A `seq` is the sequence number of a chunk of the task's output.
//! * `log` holds the stream's newest chunks in memory, and `fresh` those that were not yet
//!   submitted to the store.
//! * In a cluster, the *owner* is the one node that writes the stream.
//! * A `ChunkClaim` says which attempt sent a chunk. Its `is_last` flag marks a flush request. Its
//!   `resume` flag means that the attempt continues the output of the earlier attempt.

use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::streams::chunk::{ChunkClaim, ChunkPart, NewChunk};
use muster_protocol::streams::log::StreamLog;
use muster_protocol::streams::part::{PartKind, StreamPart};
use muster_protocol::tasks::lifecycle::machine::claim_lost;
use muster_protocol::tasks::record::{Task, TaskAction, TaskStatus};
use ractor::ActorRef;

use super::{Role, State};
use crate::ports::store::{StoreError, StoreResult};
use crate::runtime::inbox::Wake;
use crate::runtime::span;
use crate::streams::ack::ChunkAck;
use crate::streams::command::StreamCommand;

const RELOAD_RETRY_DELAY: Duration = Duration::from_millis(500);

impl State {
    /// Checks that `claim` is the task's current claim.
    pub(super) fn check_claim(&self, by: AgentId, claim: ChunkClaim) -> Result<(), Refusal> {
        self.task.status.after(TaskAction::Emit)?;
        let current_attempt = self.task.queue.as_ref().map_or(0, |record| record.attempt);
        if (by, claim.attempt, self.task.status)
            == (self.task.provider, current_attempt, TaskStatus::InProgress)
        {
            return Ok(());
        }

        Err(if self.is_outdated {
            ErrorCode::StoreUnavailable.into()
        } else {
            claim_lost(current_attempt)
        })
    }

    /// Returns whether the task must be reloaded before this command runs. A worker's first chunk
    /// can arrive before the stream has heard of the worker's claim, and would be rejected if it
    /// were checked against the stale task.
    pub(super) fn needs_task_reload(&self, command: &StreamCommand) -> bool {
        let (StreamCommand::Emit { by, chunk, .. }, Role::Owner(_)) = (command, &self.role) else {
            return false;
        };
        // Reload the task in two cases. The first is `CATCH_UP`, the server's own request to update
        // the stream. The second is a chunk whose claim looks invalid according to the cached task.
        //
        // A flush request (`is_last`) with `resume` set needs no reload. It never discards any
        // output, so its claim does not matter.
        chunk.claim.is_some_and(|claim| {
            claim == ChunkClaim::CATCH_UP
                || !(claim.is_last && claim.resume) && self.check_claim(*by, claim).is_err()
        })
    }

    /// Handles a flush request, which is acknowledged once all earlier chunks are durable.
    ///
    /// If this attempt has written nothing and does not continue the earlier output, the stream is
    /// restarted first. The restart discards the unfinished output of the earlier attempt.
    pub(super) fn flush(&mut self, by: AgentId, claim: ChunkClaim, ack: ChunkAck) {
        if self.check_claim(by, claim).is_ok() {
            let now = self.registry.context.environment.now();
            let summary = self.log.summary();

            // Do not discard the earlier attempt's output if the worker may be continuing it. A
            // worker says so by setting `resume` on its chunks. If this actor started after the
            // last chunk was written, it cannot know whether the flag was set. It then keeps the
            // output to be safe.
            let may_resume = self.resuming >= self.log.attempt() || self.appended_at_ms.is_none();
            let has_written_nothing = claim.attempt > self.log.attempt();
            // Any chunks after `keep_seq` are unfinished output of an earlier attempt. To discard
            // them, append an empty `Step` chunk on behalf of the new attempt. That chunk restarts
            // the stream.
            if !claim.resume
                && !may_resume
                && has_written_nothing
                && summary.keep_seq < summary.last_seq
            {
                let part = Some(ChunkPart::plain(Json::from_value(&StreamPart::new(
                    PartKind::Step,
                ))));
                self.fresh.push(self.log.append(
                    NewChunk {
                        part,
                        ..NewChunk::empty().with_claim(claim)
                    },
                    now,
                ));
            }

            // If the output ends with half of a UTF-16 surrogate pair, append U+FFFD in its place.
            self.fresh.extend(self.log.flush_surrogate(now));
        }

        match self.log.last_seq() {
            seq if seq <= self.log.durable_seq() => ack.ok(seq),
            seq => self.acks.push((seq, ack)),
        }
    }

    /// Returns whether this node owns the stream and the store has all of its chunks.
    pub(super) fn is_flushed(&self) -> bool {
        matches!(self.role, Role::Owner(_))
            && self.log.is_flushed()
            && self.held.is_empty()
            && self.acks.is_empty()
    }

    /// Applies a task record that this node has just committed. If the task has ended, the log in
    /// memory may differ from the store. In that case, the stream's last chunks are reloaded from
    /// the store.
    pub(super) async fn on_task_updated(&mut self, task: Task, last_seq: Option<u64>) {
        let matches_store = self.is_flushed() && last_seq == Some(self.log.last_seq());
        if !matches!(self.role, Role::Owner(_)) || task.status.is_final() && !matches_store {
            return self.reload_task().await;
        }

        let has_changed = task.updated_at != self.task.updated_at;
        // Deliver the chunks first, because readers must get the task's outcome after the last
        // chunk.
        self.deliver_committed();
        self.task_read(Ok(task));
        self.parties_changed();
        if has_changed {
            // Tell the other nodes that use the stream to reload the task.
            self.tell_changed();
        }
    }

    /// Reloads the task, and schedules a retry on failure.
    pub(super) async fn reload_task(&mut self) {
        self.is_outdated = self.ending.is_none() && Box::pin(self.try_reload_task()).await.is_err();
        if self.is_outdated {
            self.reload_task_later();
        }
    }

    pub(super) fn reload_task_later(&mut self) {
        self.is_outdated = true;
        let handle = self.handle.clone();
        span::spawn(async move {
            tokio::time::sleep(RELOAD_RETRY_DELAY).await;
            let _ = handle.inbox.push_always(StreamCommand::TaskChanged);
        });
    }

    /// Handles the erasure of the task's content. Drops the chunks and the result from memory, and
    /// reloads whatever the store still has.
    pub(super) async fn on_erased(&mut self, myself: &ActorRef<Wake>) {
        match self
            .registry
            .context
            .store
            .stream_head(self.task.id, 0, 0)
            .await
        {
            Ok(head) => {
                self.reload_task().await;
                self.log = StreamLog::default();
                self.end_read(head);
            }
            Err(StoreError::NotFound) => self.close(myself, &ErrorCode::NotFound.into()),
            Err(error) => self.give_up(myself, &error),
        }
    }

    async fn try_reload_task(&mut self) -> StoreResult<()> {
        let task = self
            .registry
            .context
            .store
            .task_without_input(self.task.id)
            .await?;
        let has_changed = task.updated_at != self.task.updated_at;
        if task.status.is_final() {
            let (chunks_max, bytes_max) = self.registry.load_limits();
            let head = self
                .registry
                .context
                .store
                .stream_head(task.id, chunks_max, bytes_max)
                .await?;

            // Drop the chunks whose commit has not been confirmed. This loses no data, because
            // `head` includes the ones that were stored before the task ended, and the store has
            // rejected the rest.
            self.log.truncate(self.log.durable_seq());
            let task_ended_error =
                Refusal::wrong_status(ErrorCode::TaskNotActive, task.status.as_str());
            for (seq, ack) in self.acks.drain(..) {
                if seq <= head.last_seq {
                    ack.ok(seq)
                } else {
                    ack.refuse(&task_ended_error)
                }
            }

            self.end_read(head);
        } else {
            self.task_read(Ok(task));
        }

        self.parties_changed();
        if has_changed {
            self.tell_changed();
        }
        Ok(())
    }
}
