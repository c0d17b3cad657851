//! Tracks how long this node has been serving workers without interruption. A worker must not lose
//! its claim on a task because the node was unreachable, so claim timeouts restart after each
//! interruption.
//!
//! A restart, a pause of the process and an outage of the store are all detected in the same way:
//! as a period without a response from the store. A node that is shutting down counts as
//! interrupted too.
//!
//! Each node considers only its own interruptions. In a cluster, this can delay the detection of a
//! dead worker by one lease period. In return, nodes need no coordination, and an idle node writes
//! nothing.

use muster_protocol::base::time::Timestamp;

/// If the store has not responded for longer than this, the node counts as interrupted. A healthy
/// node has no gaps this long, because it queries the store at least once a second.
const INTERRUPTION_MS: u64 = 3_000;

#[derive(Debug, Default)]
pub(super) struct Uptime {
    since: Timestamp,
    /// When the store last responded, or `None` after a failure.
    last_response_ms: Option<u64>,
    is_draining: bool,
}

impl Uptime {
    /// Returns when the last interruption ended, or `now` if it has not ended.
    pub fn since(&self, now: Timestamp, elapsed_ms: u64) -> Timestamp {
        let is_uninterrupted = self
            .last_response_ms
            .is_some_and(|at_ms| at_ms.abs_diff(elapsed_ms) <= INTERRUPTION_MS);
        if is_uninterrupted && !self.is_draining {
            self.since.min(now)
        } else {
            now
        }
    }

    pub fn record_store_response(&mut self, now: Timestamp, elapsed_ms: u64) {
        self.since = self.since(now, elapsed_ms);
        self.last_response_ms = Some(elapsed_ms);
    }

    pub const fn record_store_failure(&mut self) {
        self.last_response_ms = None;
    }

    /// Marks the node as shutting down. It accepts no more connections, so workers cannot reconnect
    /// to it.
    pub const fn drain(&mut self) {
        self.is_draining = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_a_silence_a_failure_and_a_drain_are_breaks() {
        let at = Timestamp::from_unix_ms;
        let mut uptime = Uptime::default();
        let mut answer = |ms: u32| {
            uptime.record_store_response(at(ms.into()), ms.into());
            uptime.since
        };
        assert_eq!([1_000, 2_000, 5_000].map(&mut answer), [at(1_000); 3]);
        assert_eq!([9_000, 10_000].map(&mut answer), [at(9_000); 2]);
        assert_eq!(
            uptime.since(at(70_000), 10_500),
            at(9_000),
            "a drill is no break"
        );

        uptime.record_store_failure();
        uptime.record_store_response(at(11_000), 11_000);
        assert_eq!(uptime.since(at(12_000), 12_000), at(11_000));
        uptime.drain();
        assert_eq!(uptime.since(at(12_000), 12_000), at(12_000));
    }
}
