//! Tracks a sleeping instance's attempts to start: the search for a host that can run its code, and
//! the delay after a failure.

use super::InstanceEffect;
use super::effects::InstanceEffects;
use crate::base::backoff::Backoff;

/// After this many consecutive failed starts, the queued events are rejected.
const FAILED_STARTS_MAX: u32 = 5;
const RETRY_DELAY_MS: u64 = 1_000;
const BACKOFF: Backoff = Backoff {
    first_ms: RETRY_DELAY_MS,
    max_ms: 30_000,
};

#[derive(Debug, Default)]
pub(super) struct StartAttempts {
    is_searching: bool,
    consecutive_failures: u32,
    /// The instance neither starts nor rereads the store before this time.
    retry_at_ms: u64,
}

impl StartAttempts {
    /// Returns whether the instance is waiting for a host to become available.
    pub const fn is_searching(&self) -> bool {
        self.is_searching
    }

    pub const fn has_failures(&self) -> bool {
        self.consecutive_failures > 0
    }

    pub const fn is_delayed(&self, now_ms: u64) -> bool {
        now_ms < self.retry_at_ms
    }

    /// Returns when the current delay ends, if there is one.
    pub fn due_ms(&self, now_ms: u64) -> Option<u64> {
        self.is_delayed(now_ms).then_some(self.retry_at_ms)
    }

    /// Asks for a host, unless a search or a delay is in progress.
    pub fn search(&mut self, now_ms: u64, effects: &mut InstanceEffects) {
        if !self.is_searching && !self.is_delayed(now_ms) {
            self.is_searching = true;
            effects.push(InstanceEffect::FindHost);
        }
    }

    /// Marks the search for a host as finished. Call this when a host was found, or to allow a new
    /// search because the available hosts have changed.
    pub const fn end_search(&mut self) {
        self.is_searching = false;
    }

    /// Withdraws the request for a host, if there is one.
    pub fn cancel_search(&mut self, effects: &mut InstanceEffects) {
        if std::mem::take(&mut self.is_searching) {
            effects.push(InstanceEffect::CancelHostSearch);
        }
    }

    pub const fn record_success(&mut self) {
        self.consecutive_failures = 0;
    }

    /// Delays the next start. Returns whether so many starts have failed that the queued events
    /// should be rejected.
    pub fn record_failure(&mut self, now_ms: u64) -> bool {
        self.retry_at_ms = now_ms + BACKOFF.delay_ms(self.consecutive_failures);
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        self.consecutive_failures >= FAILED_STARTS_MAX
    }

    /// Delays the next start after a problem that is not the fault of the agent's code.
    pub const fn delay(&mut self, now_ms: u64) {
        self.retry_at_ms = now_ms + RETRY_DELAY_MS;
    }

    pub const fn clear_delay(&mut self) {
        self.retry_at_ms = 0;
    }
}
