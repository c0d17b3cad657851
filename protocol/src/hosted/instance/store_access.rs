//! Tracks an instance's use of the store. Only one operation runs at a time, which keeps the
//! instance's writes in order.

use super::InstanceEffect;
use super::effects::InstanceEffects;
use crate::hosted::storage::InstanceStoreOperation;

/// The progress of checking an instance's state against the store. The check is needed when another
/// node may have run the instance and changed the state. No events are sent to the host until the
/// check is done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum StateVerification {
    #[default]
    NotNeeded,
    Needed,
    Reading,
}

#[derive(Debug, Default)]
pub(super) struct InstanceStoreAccess {
    is_busy: bool,
    verification: StateVerification,
    /// Set when a run has ended without storing any state. The value is that run's epoch (its start
    /// number). Starting the run created a row in the store, and that row must be deleted if it is
    /// still empty.
    pub cleanup_epoch: Option<u64>,
}

impl InstanceStoreAccess {
    pub const fn is_busy(&self) -> bool {
        self.is_busy
    }

    pub fn begin(&mut self, operation: InstanceStoreOperation, effects: &mut InstanceEffects) {
        self.is_busy = true;
        effects.push(InstanceEffect::Store(operation));
    }

    pub const fn record_finished(&mut self) {
        self.is_busy = false;
    }

    pub fn is_verified(&self) -> bool {
        self.verification == StateVerification::NotNeeded
    }

    /// Marks the state as needing a check against the store. A read that is already in progress
    /// does not count, because its result may be out of date.
    pub const fn require_verification(&mut self) {
        self.verification = StateVerification::Needed;
    }

    pub const fn cancel_verification(&mut self) {
        self.verification = StateVerification::NotNeeded;
    }

    /// Starts reading the instance's epoch and state, if that is needed and the store is free.
    pub fn begin_verification(&mut self, effects: &mut InstanceEffects) {
        if self.verification == StateVerification::Needed && !self.is_busy {
            self.verification = StateVerification::Reading;
            self.begin(InstanceStoreOperation::Read, effects);
        }
    }

    /// Records that the read has finished. Returns `false` if its result is already out of date.
    /// For example, a client may have joined during the read, and that client may have seen a newer
    /// state.
    pub fn finish_verification(&mut self) -> bool {
        let is_current = self.verification == StateVerification::Reading;
        if is_current {
            self.verification = StateVerification::NotNeeded;
        }
        is_current
    }

    /// Call this after a store operation has failed. If that operation was the read of the state,
    /// the read is scheduled again.
    pub fn retry_verification(&mut self) {
        if self.verification == StateVerification::Reading {
            self.verification = StateVerification::Needed;
        }
    }
}
