//! Submits a stream's new chunks to the store, and handles the results.
//!
//! The chunks of local workers are acknowledged directly from the callback of the store's commit,
//! without waking the stream's actor. The actor learns of the commit the next time that it runs.

use std::sync::atomic::Ordering;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::cluster::stream_ownership::{OwnershipEvent, WriteFailure};
use muster_protocol::reports::analytics::AnalyticsEvent;
use muster_store::StoreError;
use muster_store::types::{AppendDone, StreamAppend};

use super::LoadedStream;
use super::io::StreamIo;
use crate::runtime::inbox::{PushError, Wake};
use crate::streams::ack::{AckBatch, ChunkAck};
use crate::streams::command::StreamCommand;

impl LoadedStream {
    /// Returns whether chunks must be committed to the store before readers may see them.
    ///
    /// This is required in a cluster, because another node can take over the stream at any time. It
    /// is also required if the queue may end the claim before the chunks are committed. A request to
    /// end a lasting claim first sends a flush request.
    fn delivers_only_committed(&self) -> bool {
        !self.io.context().cluster.is_alone()
            || self.writer.has_handled_flush()
            || !self.task.record.has_lasting_claim()
    }

    /// Returns whether this node owns the stream and the store has all of its chunks.
    pub(super) fn is_flushed(&self) -> bool {
        self.ownership.is_owner()
            && self.ownership.replica().log.is_flushed()
            && self
                .ownership
                .is_checked_in(self.io.context().history.era())
            && self.deferred.is_empty()
            && !self.writer.has_waiting_acks()
    }

    /// Submits the new chunks to the store. If readers may see uncommitted chunks, the chunks are
    /// delivered to the readers first.
    pub(super) async fn submit_new_chunks(&mut self) {
        let Some(unsubmitted) = self.writer.take_unsubmitted() else {
            return;
        };
        let chunks = unsubmitted.chunks;
        let first_seq = chunks.first().map_or(0, |chunk| chunk.seq);
        let last_seq = chunks.last().map_or(0, |chunk| chunk.seq);

        let do_readers_wait = self.delivers_only_committed();
        if !do_readers_wait {
            self.ownership.replica_mut().visible_seq = last_seq;
            self.delivery().deliver(&chunks);
        }

        let task = &self.task.record;
        let registry = &self.io.registry;
        let now = registry.context.environment.now();
        let analytics = &registry.analytics;
        analytics.record(AnalyticsEvent::Chunks(task, chunks.len() as u64));
        if first_seq == 1 {
            analytics.record(AnalyticsEvent::FirstChunk(task, now));
        }

        let append = StreamAppend {
            task: task.id,
            epoch: self.ownership.epoch(),
            chunks,
            step_data: unsubmitted.step_data,
            urgency: self
                .writer
                .urgency(last_seq, do_readers_wait, self.active_at_ms),
            now,
        };
        let context = &registry.context;
        context.quotas.add(task.client_owner, append.weight());

        // A parent that relays this output may have left its worker during the silence.
        if task.queue.wakes_parent
            && self.writer.has_been_silent(self.active_at_ms)
            && let Some(parent) = task.parent()
            && let Some(queues) = registry.queues()
        {
            queues.wake_relaying_parent(parent);
        }

        self.ownership.record_append();
        let local_acks = self.writer.record_append(first_seq, self.active_at_ms);
        let on_stored = commit_callback(self.io.clone(), last_seq, local_acks);
        context.store.append_chunks(append, on_stored).await;
    }

    /// Decides whether the next commit must wake the actor, and records that in `awaits_store`. The
    /// actor must be woken if a reader, an acknowledgement or the state machine is waiting for the
    /// commit, or if the chunks in memory exceed their limit.
    pub(super) fn update_awaits_store(&self) {
        let replica = self.ownership.replica();
        let log = &replica.log;
        let awaits_commit = self.writer.has_waiting_acks()
            || self.ownership.pending_appends() > 0
                && (replica.visible_seq < log.last_seq()
                    || self.delivers_only_committed()
                    || !self.ownership.may_write()
                    || log.needs_trim(self.io.registry.memory_limits()));

        let handle = &self.io.handle;
        handle.awaits_store.store(awaits_commit, Ordering::Release);
        if awaits_commit && !handle.inbox.is_empty() {
            // A commit's result may have been queued before the flag was set, so the actor is woken
            // to be safe. Sending fails only if the actor is stopping.
            let _ = self.actor.send_message(Wake::Work);
        }
    }

    pub(super) fn on_committed(&mut self, last_seq: u64) {
        let result = Ok(());
        self.apply(OwnershipEvent::AppendFinished { last_seq, result });
        if self.writer.has_acks_upto(last_seq) {
            // A follower must get the chunks before their acknowledgements.
            self.apply(OwnershipEvent::RevealCommitted);
            self.writer.acknowledge_upto(last_seq);
        }
    }

    pub(super) async fn on_append_failed(&mut self, last_seq: u64, error: &StoreError) {
        let failure = match error {
            StoreError::Fenced => WriteFailure::Fenced,
            _ => WriteFailure::Uncertain,
        };
        // `Fenced` can mean that another node has taken over the stream. It can also mean that the
        // work queue has ended the task, so reload the task to find out.
        if failure == WriteFailure::Fenced {
            self.reload_task().await;
        }

        if let Some(refusal) = self.refusal_if_ended() {
            self.writer.refuse_acks(last_seq, &refusal);
        }
        let result = Err(failure);
        self.apply(OwnershipEvent::AppendFinished { last_seq, result });
        if self.is_closed {
            tracing::error!(%error, task = %self.task.record.id, "stream cannot be written; closing it");
        }
    }

    pub(super) fn refuse_fenced_chunks(&self, acks: Vec<(u64, ChunkAck)>) {
        let refusal = self
            .refusal_if_ended()
            .unwrap_or_else(|| ErrorCode::OwnerUnreachable.into());
        for (_, ack) in acks {
            ack.refuse(&refusal);
        }
    }

    fn refusal_if_ended(&self) -> Option<Refusal> {
        let status = self.task.record.status.as_str();
        self.task
            .has_ended()
            .then(|| Refusal::wrong_status(ErrorCode::TaskNotActive, status))
    }
}

/// Builds an append's completion callback, which acknowledges or rejects the append's chunks.
fn commit_callback(io: StreamIo, last_seq: u64, acks: Vec<(u64, ChunkAck)>) -> AppendDone {
    Box::new(move |result| {
        let handle = &io.handle;
        let stored = StreamCommand::Stored {
            last_seq,
            result: result.clone(),
        };

        // This callback wakes the actor if the `awaits_store` flag is set. But the actor may set
        // the flag just after the callback has read it, and would then wait forever. So the
        // commit's result is queued before the flag is read. An actor that sets the flag too late
        // then finds the result in its inbox.
        let queued = if result.is_err() {
            handle.inbox.push_always(stored)
        } else {
            handle.inbox.push_quietly(stored)
        };

        // The error for these chunks depends on whether the task has ended, which only the actor
        // can find out.
        if matches!(result, Err(StoreError::Fenced)) {
            if let Err(PushError::Closed(fenced)) =
                handle.inbox.push_always(StreamCommand::Fenced(acks))
            {
                fenced.refuse(&ErrorCode::OwnerUnreachable.into());
            }
            return;
        }

        // The chunks are acknowledged only after the result is queued, so that any read that
        // follows an acknowledgement finds the chunk.
        let now_ms = io.now_ms();
        let mut batch = AckBatch::default();
        for (seq, ack) in acks {
            match &result {
                Ok(()) => {
                    #[allow(
                        clippy::cast_precision_loss,
                        reason = "milliseconds of one acknowledgement"
                    )]
                    let seconds = now_ms.saturating_sub(ack.received_at_ms) as f64 / 1_000.0;
                    io.context().metrics.chunk_ack_seconds.observe(seconds);
                    batch.ok(ack, seq);
                }
                Err(_) => ack.refuse(&ErrorCode::StoreUnavailable.into()),
            }
        }

        drop(batch);
        if queued.is_ok() && handle.awaits_store.load(Ordering::Acquire) {
            handle.process_queued();
        }
    })
}
