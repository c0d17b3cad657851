//! Acknowledges chunks directly from the store's commit, without waking the stream's actor. The
//! actor learns of the commit when it next wakes.

use std::sync::atomic::Ordering;

use muster_protocol::base::error_code::ErrorCode;
use ractor::ActorRef;

use super::{Role, State};
use crate::ports::store::{AppendDone, StoreError};
use crate::runtime::inbox::Wake;
use crate::streams::ack::{Ack, AckBatch};
use crate::streams::command::Command;

impl State {
    /// Builds an append's completion callback, which acknowledges or rejects its chunks.
    pub(super) fn when_stored(&self, upto: u64, epoch: u64, acks: Vec<(u64, Ack)>) -> AppendDone {
        let handle = self.handle.clone();
        let registry = self.registry.clone();
        Box::new(move |result| {
            let is_news = result.is_err();
            let stored = Command::Stored {
                upto,
                epoch,
                result: result.clone(),
            };

            // Push before reading `awaits_store`, so an actor that starts waiting in between finds
            // the result.
            let told = if is_news {
                handle.inbox.push_always(stored)
            } else {
                handle.inbox.push_quietly(stored)
            };

            // Acknowledge after the push, so an acknowledged chunk is always readable.
            let now_ms = registry.context.environment.monotonic_ms();
            let mut batch = AckBatch::default();
            for (seq, ack) in acks {
                match &result {
                    Ok(()) => {}
                    Err(StoreError::Fenced) => {
                        ack.not_owner(&ErrorCode::OwnerUnreachable.into());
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
            if told.is_ok() && handle.awaits_store.load(Ordering::Acquire) {
                handle.prompt();
            }
        })
    }

    /// Decides after each batch whether commits wake the actor: only if readers, acknowledgements
    /// or a handover wait for them, or the buffer is over its limit.
    pub(super) fn note_waiting(&self, myself: &ActorRef<Wake>) {
        let waits = !self.acks.is_empty()
            || self.appends_pending > 0
                && (self.shows_what_is_stored()
                    || self.is_leaving()
                    || self.log.is_over(self.retain()));
        self.handle.awaits_store.store(waits, Ordering::Release);
        if waits && !self.handle.inbox.is_empty() {
            // A result may have arrived before the flag was set. Sending fails only if the actor is
            // stopping.
            let _ending = myself.send_message(Wake::Work);
        }
    }

    pub(super) fn stored(
        &mut self,
        myself: &ActorRef<Wake>,
        upto: u64,
        epoch: u64,
        result: Result<(), StoreError>,
    ) {
        self.appends_pending -= 1;
        if let Err(error) = result {
            // A failure under an earlier epoch has already been handled.
            if epoch == self.epoch && self.ending.is_none() && matches!(self.role, Role::Owner(_)) {
                self.fenced(myself, &error);
            }
            return;
        }

        self.log.confirm(upto);
        if self.acks.iter().any(|(seq, _)| *seq <= upto) {
            self.show();
        }

        let mut batch = AckBatch::default();
        for (seq, ack) in self.acks.extract_if(.., |(seq, _)| *seq <= upto) {
            batch.ok(ack, seq);
        }
    }
}
