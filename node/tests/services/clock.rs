//! A clock that a test moves. Each node has its own, so tests can run in parallel.

use std::sync::atomic::{AtomicU64, Ordering};

use muster_platform::environment::Clock;
use muster_protocol::base::time::Timestamp;

// Durations are in milliseconds, as in requests.
pub const MINUTE: u64 = 60_000;
pub const HOUR: u64 = 60 * MINUTE;
pub const DAY: u64 = 24 * HOUR;

/// 2030-01-01T00:00:00Z.
const START_UNIX_MS: i64 = 1_893_456_000_000;

/// Stands still between calls of [`Self::advance`], so results do not depend on the machine's
/// speed.
#[derive(Default)]
pub struct TestClock {
    advanced_ms: AtomicU64,
}

impl TestClock {
    pub fn advance(&self, ms: u64) {
        self.advanced_ms.fetch_add(ms, Ordering::Relaxed);
    }
}

impl Clock for TestClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(
            START_UNIX_MS + self.advanced_ms.load(Ordering::Relaxed).cast_signed(),
        )
    }

    fn monotonic_us(&self) -> u64 {
        self.advanced_ms.load(Ordering::Relaxed) * 1_000
    }

    /// If this moved, the node would treat each jump as its own outage and extend all leases.
    fn elapsed_ms(&self) -> u64 {
        0
    }
}
