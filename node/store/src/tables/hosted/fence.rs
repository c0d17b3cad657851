//! Stops this node's hosted agents from saving after the database has lost the node's commits.
//!
//! Each claim of an instance gives it a higher epoch. The store normally rejects a save only if the
//! save's epoch is outdated.
//!
//! An instance saves only the pages of its SQLite database that have changed. If earlier saves were
//! lost, saving on top of the older pages would corrupt that database. The epoch does not prevent
//! this, because the claim itself may have survived. So the node rejects (*fences*) the epochs of
//! all its earlier claims. A rejected instance is claimed again, and loads its stored state.

use muster_protocol::base::time::Timestamp;
use parking_lot::Mutex;

#[derive(Default)]
pub struct InstanceFence(Mutex<FencedEpochs>);

#[derive(Default)]
struct FencedEpochs {
    highest_claimed: u64,
    highest_fenced: u64,
}

impl InstanceFence {
    /// Returns the lowest epoch that a new claim may get. A claim normally takes the time as its
    /// epoch.
    pub fn lowest_new_epoch(&self, now: Timestamp) -> Timestamp {
        let first_unfenced = self.0.lock().highest_fenced + 1;
        now.max(Timestamp::from_unix_ms(first_unfenced.cast_signed()))
    }

    pub fn record_claim(&self, epoch: u64) {
        let mut epochs = self.0.lock();
        epochs.highest_claimed = epochs.highest_claimed.max(epoch);
    }

    /// Rejects the epochs of all claims that this node has made so far.
    pub fn fence_existing_claims(&self) {
        let mut epochs = self.0.lock();
        epochs.highest_fenced = epochs.highest_claimed;
    }

    pub fn is_fenced(&self, epoch: u64) -> bool {
        (1..=self.0.lock().highest_fenced).contains(&epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_claims_from_before_the_loss_are_fenced_even_if_the_clock_is_behind() {
        let fence = InstanceFence::default();
        fence.record_claim(5_000);
        assert!(!fence.is_fenced(5_000));

        fence.fence_existing_claims();
        let next = fence.lowest_new_epoch(Timestamp::from_unix_ms(4_000));
        assert!(fence.is_fenced(5_000));
        assert!(!fence.is_fenced(next.unix_ms().cast_unsigned()));
    }
}
