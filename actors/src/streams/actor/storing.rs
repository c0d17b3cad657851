//! Acknowledges a stream's chunks directly from the callback of the store's commit, without waking
//! the stream's actor. The actor learns of the commit the next time that it runs.
//!
//! A `seq` is the sequence number of a chunk of the task's output. In a cluster, one node *owns* a
//! stream and writes it, and the other nodes that use the stream are *followers*. The stream's
//! *epoch* increases whenever its owner changes. The store rejects a write with an old epoch as
//! `Fenced`.

use std::sync::atomic::Ordering;

use muster_protocol::base::error_code::ErrorCode;
use ractor::ActorRef;

use super::{Role, State};
use crate::ports::store::{AppendDone, StoreError};
use crate::runtime::inbox::Wake;
use crate::streams::ack::{AckBatch, ChunkAck};
use crate::streams::command::StreamCommand;

impl State {
    /// Builds an append's completion callback, which acknowledges or rejects its chunks.
    pub(super) fn commit_callback(
        &self,
        upto: u64,
        epoch: u64,
        acks: Vec<(u64, ChunkAck)>,
    ) -> AppendDone {
        let handle = self.handle.clone();
        let registry = self.registry.clone();
        Box::new(move |result| {
            let has_failed = result.is_err();
            let stored = StreamCommand::Stored {
                upto,
                epoch,
                result: result.clone(),
            };

            // This callback wakes the actor if the `awaits_store` flag is set. But the actor may
            // set the flag just after the callback has read it, and would then wait forever. So
            // queue the commit's result before reading the flag. An actor that sets the flag too
            // late then finds the result in its inbox.
            let queued = if has_failed {
                handle.inbox.push_always(stored)
            } else {
                handle.inbox.push_quietly(stored)
            };

            // Acknowledge the chunks only after queueing the result, so that any read that follows
            // an acknowledgement finds the chunk.
            let now_ms = registry.context.environment.monotonic_ms();
            let mut batch = AckBatch::default();
            for (seq, ack) in acks {
                match &result {
                    Ok(()) => {}
                    Err(StoreError::Fenced) => {
                        ack.reject_as_former_owner(&ErrorCode::OwnerUnreachable.into());
                        continue;
                    }
                    Err(_) => {
                        ack.refuse(&ErrorCode::StoreUnavailable.into());
                        continue;
                    }
                }

                #[allow(
                    clippy::cast_precision_loss,
                    reason = "milliseconds of one acknowledgement"
                )]
                let seconds = now_ms.saturating_sub(ack.received_at_ms) as f64 / 1_000.0;
                registry.context.metrics.chunk_ack_seconds.observe(seconds);
                batch.ok(ack, seq);
            }

            drop(batch);
            if queued.is_ok() && handle.awaits_store.load(Ordering::Acquire) {
                handle.process_queued();
            }
        })
    }

    /// Decides whether the next commit must wake the actor, and records that in `awaits_store`. The
    /// actor must be woken if a reader, an acknowledgement or a change of owner is waiting for the
    /// commit, or if the chunks in memory exceed their limit. This runs after each batch of
    /// commands.
    pub(super) fn update_awaits_store(&self, myself: &ActorRef<Wake>) {
        let awaits_commit = !self.acks.is_empty()
            || self.appends_pending > 0
                && (self.delivers_only_committed()
                    || self.is_leaving()
                    || self.log.needs_trim(self.retain()));
        self.handle
            .awaits_store
            .store(awaits_commit, Ordering::Release);
        if awaits_commit && !self.handle.inbox.is_empty() {
            // A commit's result may have been queued before the flag was set, so wake the actor to
            // be safe. Sending fails only if the actor is stopping.
            let _ = myself.send_message(Wake::Work);
        }
    }

    pub(super) fn on_stored(
        &mut self,
        myself: &ActorRef<Wake>,
        upto: u64,
        epoch: u64,
        result: Result<(), StoreError>,
    ) {
        self.appends_pending -= 1;
        if let Err(error) = result {
            // Ignore the failure if the write had an older epoch. This node made that write when it
            // owned the stream earlier, and has already handled losing that ownership.
            if epoch == self.epoch && self.ending.is_none() && matches!(self.role, Role::Owner(_)) {
                self.fenced(myself, &error);
            }
            return;
        }

        self.log.confirm(upto);
        if self.acks.iter().any(|(seq, _)| *seq <= upto) {
            self.deliver_committed();
        }

        let mut batch = AckBatch::default();
        for (seq, ack) in self.acks.extract_if(.., |(seq, _)| *seq <= upto) {
            batch.ok(ack, seq);
        }
    }
}
