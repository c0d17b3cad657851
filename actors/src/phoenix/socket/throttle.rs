//! Throttles pushes that exceed their rate.
//!
//! A reconnecting client sends its backlog of chunks all at once, and rejecting some of them would
//! leave gaps in the text. Such pushes are delayed instead, which slows the client down. If a
//! client stays above the rate, its pushes are eventually rejected.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::PhoenixSocket;

/// Longest delay of one push.
const WAIT_MS_MAX: u64 = 1_000;
/// The maximum time for which a socket's pushes may be delayed without a break. It must stay below
/// the clients' heartbeat timeout (10 seconds or more), because heartbeats wait behind the delayed
/// pushes.
const CONTINUOUS_DELAY_MS_MAX: u64 = 5_000;

/// When the current series of delayed pushes began, in monotonic milliseconds, or 0 if no push is
/// being delayed.
#[derive(Default)]
pub(super) struct Throttle(AtomicU64);

impl Throttle {
    /// Returns how long to delay a push. `wait_ms` is the time until the rate limit allows the
    /// push. Returns `None` if the push need not wait, or if the delay would exceed `WAIT_MS_MAX`
    /// or `CONTINUOUS_DELAY_MS_MAX`.
    fn wait_ms(&self, wait_ms: u64, now_ms: u64) -> Option<u64> {
        if wait_ms == 0 {
            self.0.store(0, Ordering::Relaxed);
            return None;
        }

        let since_ms = match self.0.load(Ordering::Relaxed) {
            0 => {
                self.0.store(now_ms.max(1), Ordering::Relaxed);
                now_ms
            }
            since_ms => since_ms,
        };
        (wait_ms <= WAIT_MS_MAX && now_ms.saturating_sub(since_ms) < CONTINUOUS_DELAY_MS_MAX)
            .then_some(wait_ms)
    }
}

impl PhoenixSocket {
    /// Delays a push until its rate limit allows it, unless that would take too long. The callback
    /// `wait_ms` is given the current time, and returns how much longer the push must wait.
    pub async fn throttle(&self, mut wait_ms: impl FnMut(u64) -> u64) {
        loop {
            let now_ms = self.core.environment.monotonic_ms();
            let Some(wait_ms) = self.throttle.wait_ms(wait_ms(now_ms), now_ms) else {
                return;
            };
            tokio::time::sleep(Duration::from_millis(wait_ms)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_waits_and_a_flood_does_not_for_ever() {
        let throttle = Throttle::default();
        assert_eq!(throttle.wait_ms(0, 1), None);
        assert_eq!(
            (throttle.wait_ms(5, 10), throttle.wait_ms(5, 5_009)),
            (Some(5), Some(5))
        );

        assert_eq!(
            throttle.wait_ms(5, 5_010),
            None,
            "it was behind all the time"
        );
        assert_eq!(throttle.wait_ms(0, 5_020), None);
        assert_eq!(throttle.wait_ms(5, 5_030), Some(5), "it had caught up");
        assert_eq!(throttle.wait_ms(1_001, 5_040), None, "that is not soon");
    }
}
