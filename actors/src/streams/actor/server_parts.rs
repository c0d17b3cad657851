//! Appends the parts that the server itself writes to a stream, such as a task's questions and
//! their answers. This runs on the node that owns the stream.
//!
//! A change to a task can produce such *server parts*. The transaction that makes the change stores
//! them in a separate table, and counts them in the task's record. The stream's owner appends the
//! parts as soon as it sees the new count. The parts therefore come before the chunks of any later
//! attempt, and no reader sees the changed task without its parts.
//!
//! The `log` holds the stream's newest chunks in memory. Its *summary* holds totals over all
//! chunks, such as their size and the number of server parts. The summary is incomplete until the
//! chunks that are only in the store have been read.

use muster_protocol::cluster::stream_ownership::OwnershipEvent;
use muster_protocol::streams::chunk::NewChunk;
use muster_store::StoreResult;

use super::LoadedStream;
use crate::streams::ack::ChunkAck;
use crate::streams::command::StreamCommand;

impl LoadedStream {
    /// Returns whether this node should append server parts now.
    pub(super) fn lacks_server_parts(&self) -> bool {
        self.task.record.server_part_count() > self.ownership.replica().log.summary().server_parts
            && !self.task.has_ended()
            && !self.is_closed
            && self.ownership.may_write()
    }

    /// Returns whether [`Self::prepare_log`] must succeed before this node can append the chunk.
    /// Either server parts are missing, or the chunk needs the complete summary.
    ///
    /// The summary is needed by a new attempt, to know which earlier output to keep. It is also
    /// needed by a conversation turn, to enforce the limit on the size of its output.
    pub(super) fn lacks_preparation_for(&self, chunk: &NewChunk) -> bool {
        if self.lacks_server_parts() {
            return true;
        }

        let log = &self.ownership.replica().log;
        if log.is_summarised() || self.task.has_ended() || !self.ownership.is_owner() {
            return false;
        }
        let is_new_attempt = chunk
            .claim
            .is_some_and(|claim| claim.attempt > log.attempt());
        is_new_attempt || self.task.record.conversation_if_turn().is_some()
    }

    pub(super) fn must_prepare_for(&self, command: &StreamCommand) -> bool {
        match command {
            // The task could not be reloaded. Preparing has to wait for the scheduled retry.
            _ if self.task.is_outdated => false,
            StreamCommand::Emit { chunk, .. } => self.lacks_preparation_for(chunk),
            StreamCommand::Read { .. }
            | StreamCommand::Attach { .. }
            | StreamCommand::Peer { .. } => self.lacks_server_parts(),
            _ => false,
        }
    }

    /// Prepares the log for the next chunk. If the summary is incomplete, this reads the older
    /// chunks from the store to complete it. It then appends any missing server parts. If either
    /// step fails, a retry is scheduled.
    pub(super) async fn prepare_log(&mut self) {
        if let Err(error) = self.try_prepare_log().await {
            tracing::warn!(%error, "cannot read the parts of a stream");
            self.reload_task_later();
        }
    }

    async fn try_prepare_log(&mut self) -> StoreResult<()> {
        let registry = self.io.registry.clone();
        let task = self.task.record.id;
        let log = &mut self.ownership.replica_mut().log;
        if !log.is_summarised() {
            let mut summary = log.summary();
            let after = summary.last_seq;
            let upto = log.first_in_memory() - 1;
            registry
                .visit_stored_chunks(task, after, upto, |chunk| summary.add(chunk))
                .await?;
            log.summarise(summary);
        }

        let appended_count = log.summary().server_parts;
        if !self.lacks_server_parts() {
            return Ok(());
        }

        let store = &registry.context.store;
        let parts = store.server_parts(task, appended_count).await?;
        if parts.is_empty() {
            // The task has ended, and the transaction that ended it has appended the parts.
            self.submit_new_chunks().await;
            self.reload_task().await;
            return Ok(());
        }

        let (ack, stored) = ChunkAck::for_request(self.io.now_ms());
        self.appender().append_server_parts(parts, ack);
        self.submit_new_chunks().await;

        // A failure is reported through `StreamCommand::Stored`, as for any other append.
        if let Ok(Ok(seq)) = stored.await {
            self.ownership.replica_mut().log.confirm(seq);
            self.apply(OwnershipEvent::RevealCommitted);
        }
        Ok(())
    }
}
