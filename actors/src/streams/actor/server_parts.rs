//! Appends the parts that the server itself writes to a stream, such as a task's questions and
//! their answers. This runs on the node that owns the stream.
//!
//! A change to a task can produce such *server parts*. The transaction that makes the change stores
//! them in a separate table, and counts them in the task's record. The stream's owner appends the
//! parts as soon as it sees the new count. The parts therefore come before the chunks of any later
//! attempt, and no reader sees the changed task without its parts.
//!
//! Terms used here:
//!
//! * The `log` holds the stream's newest chunks in memory. Its *summary* holds totals over all
//!   chunks, such as their size and the number of server parts. The summary is incomplete until the
//!   chunks that are only in the store have been read.
//! * A new attempt can *restart* the stream, which tells readers to discard the unfinished output
//!   of the earlier attempt.
//! * A *turn* is the task that answers one message of a conversation.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::limit;
use muster_protocol::streams::chunk::NewChunk;

use super::{Role, State};
use crate::ports::store::StoreResult;
use crate::streams::ack::ChunkAck;
use crate::streams::command::StreamCommand;

impl State {
    pub(super) fn lacks_server_parts(&self) -> bool {
        self.task.server_part_count() > self.log.summary().server_parts
            && self.ending.is_none()
            && matches!(self.role, Role::Owner(_))
            && !self.is_leaving()
    }

    /// Returns whether [`Self::prepare`] must run before this chunk can be appended. There are two
    /// possible reasons. Entries that the server itself writes, such as the task's questions, may
    /// still have to be appended. Or the chunk may need the stream's summary (totals over all its
    /// chunks), which has not been loaded yet.
    ///
    /// The summary is needed by a new attempt, to know which earlier output to keep. It is also
    /// needed by a conversation turn, to enforce the limit on the size of its output.
    pub(super) fn needs_preparation_for(&self, chunk: &NewChunk) -> bool {
        let needs_summary = || {
            self.task.conversation_if_turn().is_some()
                || chunk
                    .claim
                    .is_some_and(|claim| claim.attempt > self.log.attempt())
        };
        self.lacks_server_parts()
            || !self.log.is_summarised() && self.ending.is_none() && needs_summary()
    }

    pub(super) fn must_prepare(&self, command: &StreamCommand) -> bool {
        match (command, &self.role) {
            // The task could not be reloaded. Preparing has to wait for the scheduled retry.
            _ if self.is_outdated => false,
            (StreamCommand::Emit { chunk, .. }, Role::Owner(_)) => {
                self.needs_preparation_for(chunk)
            }
            (
                StreamCommand::Read { .. }
                | StreamCommand::Attach { .. }
                | StreamCommand::Peer { .. },
                _,
            ) => self.lacks_server_parts(),
            _ => false,
        }
    }

    /// Prepares the stream for the next chunk. If the summary is incomplete, this reads the older
    /// chunks from the store to complete it. It then appends any missing server parts. If either
    /// step fails, a retry is scheduled.
    pub(super) async fn prepare(&mut self) {
        if let Err(error) = self.try_prepare().await {
            tracing::warn!(%error, "cannot read the parts of a stream");
            self.reload_task_later();
        }
    }

    async fn try_prepare(&mut self) -> StoreResult<()> {
        let registry = self.registry.clone();
        if !self.log.is_summarised() {
            let mut summary = self.log.summary();
            registry
                .visit_stored_chunks(
                    self.task.id,
                    summary.last_seq,
                    self.log.first_in_memory() - 1,
                    |chunk| summary.add(chunk),
                )
                .await?;
            self.log.summarise(summary);
        }

        if !self.lacks_server_parts() {
            return Ok(());
        }

        let parts = registry
            .context
            .store
            .server_parts(self.task.id, self.log.summary().server_parts)
            .await?;
        if parts.is_empty() {
            // The task has ended, and the transaction that ended it has appended the parts.
            self.submit_new_chunks().await;
            self.reload_task().await;
            return Ok(());
        }

        for part in parts {
            self.fresh.push(self.log.append(
                part.into_chunk(self.resuming),
                registry.context.environment.now(),
            ));
        }

        let (ack, stored) = ChunkAck::for_request(registry.context.environment.monotonic_ms());
        self.acks.push((self.log.last_seq(), ack));
        self.submit_new_chunks().await;

        // A failure is reported through `StreamCommand::Stored`, as for any other append.
        if let Ok(Ok(seq)) = stored.await {
            self.log.confirm(seq);
            self.deliver_committed();
        }
        Ok(())
    }

    pub(super) fn check_turn_size(&self, chunk: &NewChunk) -> Result<(), Refusal> {
        let limit = limit!(self.registry.context.limits, turn_output_bytes_max);
        if self.task.conversation_if_turn().is_none()
            || self.log.summary().output_bytes + chunk.output_bytes() <= limit.value
        {
            return Ok(());
        }
        Err(limit
            .refusal(ErrorCode::StreamTooLarge)
            .with_detail("max_bytes", &limit.value))
    }
}
