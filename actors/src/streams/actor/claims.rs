//! The stream of a queued task.
//!
//! Claims change and the task ends in the queue's batched transaction; going through the stream's
//! actor would take two transactions per task. The stream is flushed before and notified
//! afterwards. It therefore shows readers only committed chunks, and refuses chunks of earlier
//! attempts.

use std::time::Duration;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::streams::chunk::{ChunkClaim, ChunkPart, NewChunk};
use muster_protocol::streams::log::StreamLog;
use muster_protocol::streams::part::{Part, PartKind};
use muster_protocol::tasks::lifecycle::machine::claim_lost;
use muster_protocol::tasks::record::{Task, TaskAction, TaskStatus};
use ractor::ActorRef;

use super::{Role, State};
use crate::ports::store::{StoreError, StoreResult};
use crate::runtime::inbox::Wake;
use crate::runtime::span;
use crate::streams::ack::Ack;
use crate::streams::command::Command;

const READ_AGAIN: Duration = Duration::from_millis(500);

impl State {
    /// Checks that `claim` is the task's current claim.
    pub(super) fn check_claim(&self, by: AgentId, claim: ChunkClaim) -> Result<(), Refusal> {
        self.task.status.after(TaskAction::Emit)?;
        let newest = self.task.queue.as_ref().map_or(0, |record| record.attempt);
        if (by, claim.attempt, self.task.status)
            == (self.task.provider, newest, TaskStatus::InProgress)
        {
            return Ok(());
        }

        Err(if self.is_outdated {
            ErrorCode::StoreUnavailable.into()
        } else {
            claim_lost(newest)
        })
    }

    /// Whether to reload the task: a chunk may arrive before the notification of its claim.
    pub(super) fn doubts(&self, command: &Command) -> bool {
        let (Command::Emit { by, chunk, .. }, Role::Owner(_)) = (command, &self.role) else {
            return false;
        };
        chunk.claim.is_some_and(|claim| {
            claim == ChunkClaim::CATCH_UP
                || !(claim.is_last && claim.resume) && self.check_claim(*by, claim).is_err()
        })
    }

    /// Acknowledges once all earlier chunks are durable. Unless the claim resumes, first takes back
    /// what an earlier attempt has left unfinished.
    pub(super) fn flush(&mut self, by: AgentId, claim: ChunkClaim, ack: Ack) {
        if self.check_claim(by, claim).is_ok() {
            let now = self.registry.context.environment.now();
            let summary = self.log.summary();

            // A worker that resumes with every chunk has none left to send if the answer was whole.
            // Only the actor that took those chunks knows that.
            let may_resume = self.resuming >= self.log.attempt() || self.appended_at_ms.is_none();
            let is_silent = claim.attempt > self.log.attempt();
            if !claim.resume && !may_resume && is_silent && summary.keep_seq < summary.last_seq {
                let part = Some(ChunkPart::plain(Json::of(&Part::new(PartKind::Step))));
                self.fresh.push(self.log.append(
                    NewChunk {
                        part,
                        ..NewChunk::empty().under(claim)
                    },
                    now,
                ));
            }

            self.fresh.extend(self.log.append_rest(now));
        }

        match self.log.last_seq() {
            seq if seq <= self.log.durable_seq() => ack.ok(seq),
            seq => self.acks.push((seq, ack)),
        }
    }

    /// Whether this node owns the stream, and the store has all that was emitted.
    pub(super) fn is_flushed(&self) -> bool {
        matches!(self.role, Role::Owner(_))
            && self.log.is_flushed()
            && self.held.is_empty()
            && self.acks.is_empty()
    }

    /// Takes a record that this node has committed. An end is read from the store unless the log is
    /// known to match it.
    pub(super) async fn updated(&mut self, task: Task, last_seq: Option<u64>) {
        let matches_store = self.is_flushed() && last_seq == Some(self.log.last_seq());
        if !matches!(self.role, Role::Owner(_)) || task.status.is_final() && !matches_store {
            return self.read_again().await;
        }

        let is_news = task.updated_at != self.task.updated_at;
        // The end must follow the last chunk.
        self.show();
        self.task_read(Ok(task));
        self.parties_changed();
        if is_news {
            self.tell_changed();
        }
    }

    /// Reloads the task, and schedules a retry on failure.
    pub(super) async fn read_again(&mut self) {
        self.is_outdated = self.ending.is_none() && Box::pin(self.take_record()).await.is_err();
        if self.is_outdated {
            self.read_again_later();
        }
    }

    pub(super) fn read_again_later(&mut self) {
        self.is_outdated = true;
        let handle = self.handle.clone();
        span::spawn(async move {
            tokio::time::sleep(READ_AGAIN).await;
            let _stream_gone = handle.inbox.push_always(Command::Changed);
        });
    }

    /// Forgets the chunks and the result that are in memory, and takes what the store still has.
    pub(super) async fn erased(&mut self, myself: &ActorRef<Wake>) {
        match self
            .registry
            .context
            .store
            .stream_head(self.task.id, 0, 0)
            .await
        {
            Ok(head) => {
                self.read_again().await;
                self.log = StreamLog::default();
                self.end_read(head);
            }
            Err(StoreError::NotFound) => self.close(myself, &ErrorCode::NotFound.into()),
            Err(error) => self.give_up(myself, &error),
        }
    }

    async fn take_record(&mut self) -> StoreResult<()> {
        let task = self
            .registry
            .context
            .store
            .task_without_input(self.task.id)
            .await?;
        let is_news = task.updated_at != self.task.updated_at;
        if task.status.is_final() {
            let (chunks_max, bytes_max) = self.registry.head_bounds();
            let head = self
                .registry
                .context
                .store
                .stream_head(task.id, chunks_max, bytes_max)
                .await?;

            // In-flight appends are either in `head` or arrived after the task ended.
            self.log.truncate(self.log.durable_seq());
            let too_late = Refusal::wrong_status(ErrorCode::TaskNotActive, task.status.as_str());
            for (seq, ack) in self.acks.drain(..) {
                if seq <= head.last_seq {
                    ack.ok(seq)
                } else {
                    ack.refuse(&too_late)
                }
            }

            self.end_read(head);
        } else {
            self.task_read(Ok(task));
        }

        self.parties_changed();
        if is_news {
            self.tell_changed();
        }
        Ok(())
    }
}
