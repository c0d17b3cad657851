//! Compares a node's memory of a stream with the store. The parent module defines the terms.
//!
//! A check can find two problems: another node has claimed the stream, or the store has lost
//! committed chunks. To detect a loss, the check looks for the *witness*, which is the newest chunk
//! that this node knows to be committed.
//!
//! A database failover starts a new *era*. The stream is then *in doubt* until a check has passed,
//! and all reads and writes wait. A failover that lost nothing causes only that short pause.

use super::{OwnershipEffect, Role, StoredStream, StreamOwnership, StreamSituation};
use crate::streams::witness::StreamWitness;

pub(super) struct StoreChecks {
    /// The newest era that this stream has noticed.
    era: u64,
    is_in_doubt: bool,
    pending: Option<PendingCheck>,
}

/// A check in flight, with this node's knowledge at its start.
struct PendingCheck {
    number: u64,
    epoch: u64,
    witness: StreamWitness,
}

impl StoreChecks {
    pub fn new(era: u64) -> Self {
        Self {
            era,
            is_in_doubt: false,
            pending: None,
        }
    }
}

impl<R> StreamOwnership<R> {
    /// Returns whether the store may have lost chunks of this stream in a failover.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.checks.is_in_doubt
    }

    /// Returns whether this node's memory is known to match the store in this era.
    #[must_use]
    pub fn is_checked_in(&self, era: u64) -> bool {
        self.checks.era == era && !self.checks.is_in_doubt
    }

    pub(super) fn notice_era(&mut self, situation: &StreamSituation<'_>) {
        if situation.era == self.checks.era {
            return;
        }

        self.checks.era = situation.era;
        self.start_doubting();
        // The owner's messages that are still in flight may be about lost chunks.
        if !self.is_owner() {
            self.retry_search_later(situation);
        }
    }

    pub(super) fn start_doubting(&mut self) {
        self.checks.is_in_doubt = true;
        // A check in flight may have read the database from before the failover.
        self.checks.pending = None;
    }

    pub(super) fn start_era_check(&mut self) {
        if self.checks.is_in_doubt {
            self.check_store_unless_checking();
        }
    }

    pub(super) fn check_store_unless_checking(&mut self) {
        if self.checks.pending.is_none() {
            self.check_store();
        }
    }

    /// Starts a check, which replaces any check in flight.
    pub(super) fn check_store(&mut self) {
        // A pending append may have been committed before the failover, and its chunks may have
        // been acknowledged. The witness includes those chunks only once the append has finished,
        // so the check must wait until then.
        if self.checks.is_in_doubt && self.pending_appends > 0 {
            return;
        }

        let number = self.take_number();
        let witness = self.witness();
        self.checks.pending = Some(PendingCheck {
            number,
            epoch: self.epoch,
            witness,
        });
        self.effects
            .push_back(OwnershipEffect::CheckStore { number, witness });
    }

    pub(super) fn on_store_checked(
        &mut self,
        number: u64,
        stored: Option<StoredStream>,
        situation: &StreamSituation<'_>,
    ) {
        let Some(check) = self.checks.pending.take_if(|check| check.number == number) else {
            return;
        };
        let Some(stored) = stored else {
            if self.checks.is_in_doubt {
                self.effects.push_back(OwnershipEffect::Close);
            }
            return;
        };
        if stored.has_lost_chunks {
            return self.effects.push_back(OwnershipEffect::ChunksLost);
        }

        if std::mem::take(&mut self.checks.is_in_doubt) {
            self.effects.push_back(OwnershipEffect::CatchUpReaders);
            self.effects.push_back(OwnershipEffect::RunDeferred);
        }

        // If this node has learned of another epoch during the check, the epoch that the check has
        // read may be outdated.
        let is_outdated = self.epoch != check.epoch;
        if is_outdated || stored.has_ended || situation.has_ended || stored.epoch == self.epoch {
            return;
        }

        // The stored epoch can also be lower than this node's, if a failover has lost a claim. By
        // adopting the stored epoch, a follower trusts that epoch's owner. That is safe only if the
        // check covered every chunk that this node knows, so the witness must not have changed
        // meanwhile.
        if self.witness() == check.witness && !self.is_owner() {
            self.epoch = stored.epoch;
        }
        match self.role {
            Role::Owner(_) => self.start_handover(situation),
            Role::Follower(_) => self.find_owner_if_used(situation),
        }
    }

    /// Completes the replica from the store. The task has ended, so the owner is not consulted.
    pub(super) fn on_ended(&mut self, stored: StoredStream, situation: &StreamSituation<'_>) {
        // Chunks may have arrived since the store was compared with the witness. The stored stream
        // is final, so it must have those too.
        let has_lost_newer_chunks = situation.era != 0
            && self
                .witness()
                .is_contradicted_by(stored.last_seq, &stored.newest_chunks);
        if stored.has_lost_chunks || has_lost_newer_chunks {
            return self.effects.push_back(OwnershipEffect::ChunksLost);
        }

        // This loses no data. The store has the chunks that were committed before the task ended,
        // and rejects the others.
        self.replica.discard_uncommitted();
        self.replica
            .catch_up(stored.first_seq, stored.last_seq, stored.newest_chunks);
        self.effects.push_back(OwnershipEffect::RunDeferred);
    }
}
