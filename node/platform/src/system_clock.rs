//! The only module that reads the system's clocks and random source. All other code receives them
//! through an [`Environment`], so that tests can control them.
#![allow(
    clippy::disallowed_methods,
    reason = "this is the one module the lint leaves them to"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use muster_protocol::base::time::Timestamp;

use crate::environment::{Clock, Entropy, Environment};

struct SystemClock {
    started: Instant,
}

/// How far tests have shifted the wall clock with [`advance`], in milliseconds.
static TEST_OFFSET_MS: AtomicI64 = AtomicI64::new(0);

/// The offset that is added to the wall clock, so that all nodes of a cluster agree on the time.
static CORRECTION_MS: AtomicI64 = AtomicI64::new(0);

/// Shifts this process's wall clock, to test long deadlines and clock skew. The monotonic clock is
/// unaffected.
pub fn advance(ms: i64) {
    TEST_OFFSET_MS.fetch_add(ms, Ordering::Relaxed);
}

/// The wall clock without the cluster's correction.
#[must_use]
pub fn uncorrected_time() -> Timestamp {
    machine_time().plus_ms(TEST_OFFSET_MS.load(Ordering::Relaxed))
}

fn machine_time() -> Timestamp {
    let since_epoch = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    Timestamp::from_unix_ms(i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX))
}

/// The offset that aligns this node's wall clock with the cluster.
#[must_use]
pub fn correction_ms() -> i64 {
    CORRECTION_MS.load(Ordering::Relaxed)
}

/// Sets [`correction_ms`].
pub fn set_correction_ms(ms: i64) {
    CORRECTION_MS.store(ms, Ordering::Relaxed);
}

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        uncorrected_time().plus_ms(correction_ms())
    }

    fn monotonic_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn elapsed_ms(&self) -> u64 {
        machine_time().unix_ms_unsigned()
    }
}

struct SystemEntropy;

impl Entropy for SystemEntropy {
    /// Uses the thread's generator, which is cryptographically secure and seeded by the kernel.
    /// This avoids a system call for every generated id.
    fn fill(&self, buffer: &mut [u8]) {
        rand::fill(buffer);
    }
}

#[must_use]
pub fn environment() -> Environment {
    Environment::new(
        Arc::new(SystemClock {
            started: Instant::now(),
        }),
        Arc::new(SystemEntropy),
    )
}
