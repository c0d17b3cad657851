//! Notices a program that builds lists for Anthropic, which omit the system messages, but never
//! reads those messages.
//!
//! A correct program may call `system` just after `anthropic`, or on another history. So the state
//! belongs to the process, and the first omission only starts a grace period.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use crate::logging::log_warning;

const GRACE: Duration = Duration::from_secs(10);

/// Whether the program has called `system`, or has been warned.
static IS_SETTLED: AtomicBool = AtomicBool::new(false);
static FIRST_OMISSION: OnceLock<Instant> = OnceLock::new();

pub(super) fn note_read() {
    IS_SETTLED.store(true, Ordering::Relaxed);
}

pub(super) fn note_omitted() {
    let is_overdue = FIRST_OMISSION.get_or_init(Instant::now).elapsed() > GRACE;
    if is_overdue && !IS_SETTLED.swap(true, Ordering::Relaxed) {
        log_warning(
            "`anthropic()` omits a history's system messages, and this program has not called \
             `system()`. If the model should get them, pass `history.system()` as the `system` \
             parameter.",
        );
    }
}
