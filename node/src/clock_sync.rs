//! Synchronizes the nodes' clocks through their shared store.

use std::sync::atomic::{AtomicBool, Ordering};

use muster_actors::services::Core;
use muster_platform::failure_log::FailureLog;
use muster_platform::system_clock;
use muster_protocol::cluster::clocks::ClockOffsets;
use muster_store::StoreResult;

/// If the node cannot correct its clock, it logs an error when the clock is off by more than this.
const SKEW_LOG_THRESHOLD_MS: i64 = 10_000;
/// Whether excessive skew has already been logged.
static HAS_LOGGED_SKEW: AtomicBool = AtomicBool::new(false);
static FAILURES: FailureLog = FailureLog::new("clocks");

/// Compares this node's clock with the other nodes' clocks, and adjusts it to their median.
pub async fn synchronize(core: &Core) {
    correct(
        core.maintenance
            .compare_clocks(system_clock::uncorrected_time)
            .await,
    );
}

/// Adjusts this node's clock according to the result of a comparison.
pub fn correct(compared: StoreResult<ClockOffsets>) {
    let Some(clocks) = FAILURES.record(compared) else {
        return;
    };

    let before_ms = system_clock::correction_ms();
    let after_ms = clocks.correction(before_ms);
    system_clock::set_correction_ms(after_ms);
    if after_ms != before_ms && after_ms != 0 {
        tracing::warn!(
            off_by_ms = -after_ms,
            "this node's clock differs from the other nodes' clocks. Muster is compensating, but check the time service (NTP)"
        );
    }

    let off_by_ms = -clocks.skew_ms().unwrap_or(0);
    let is_far_off = after_ms == 0 && off_by_ms.abs() > SKEW_LOG_THRESHOLD_MS;
    if is_far_off && !HAS_LOGGED_SKEW.load(Ordering::Relaxed) {
        tracing::error!(
            off_by_ms,
            "this node's clock is too far from the other nodes' clocks for Muster to compensate. Correct the clock"
        );
    }

    HAS_LOGGED_SKEW.store(is_far_off, Ordering::Relaxed);
}
