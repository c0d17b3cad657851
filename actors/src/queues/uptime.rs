//! Tracks since when this node has been able to hear workers. A start, a drain, a pause and an
//! outage of the store all look the same from here: a time in which the node got no answer from the
//! store.
//!
//! A node judges by its own time alone. One that has served all along expires claims as usual, and
//! one that has just come back starts their timeouts anew. In a cluster that can give a dead worker
//! one more lease, but it needs no agreement between nodes and no writes while idle.

use muster_protocol::base::time::Timestamp;

/// The store is asked at least once a second, so a longer silence than this is a break.
const BREAK_MS: u64 = 3_000;

#[derive(Debug, Default)]
pub(super) struct Uptime {
    since: Timestamp,
    /// When the store last answered; `None` after a failure.
    answered_at_ms: Option<u64>,
    is_draining: bool,
}

impl Uptime {
    /// When the last break ended: `now`, if it has not.
    pub fn since(&self, now: Timestamp, elapsed_ms: u64) -> Timestamp {
        let is_unbroken = self
            .answered_at_ms
            .is_some_and(|at_ms| at_ms.abs_diff(elapsed_ms) <= BREAK_MS);
        if is_unbroken && !self.is_draining {
            self.since.min(now)
        } else {
            now
        }
    }

    pub fn store_answered(&mut self, now: Timestamp, elapsed_ms: u64) {
        self.since = self.since(now, elapsed_ms);
        self.answered_at_ms = Some(elapsed_ms);
    }

    pub const fn store_failed(&mut self) {
        self.answered_at_ms = None;
    }

    /// A draining node accepts no connection, so a worker cannot come back to it.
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
            uptime.store_answered(at(ms.into()), ms.into());
            uptime.since
        };
        assert_eq!([1_000, 2_000, 5_000].map(&mut answer), [at(1_000); 3]);
        assert_eq!([9_000, 10_000].map(&mut answer), [at(9_000); 2]);
        assert_eq!(
            uptime.since(at(70_000), 10_500),
            at(9_000),
            "a drill is no break"
        );

        uptime.store_failed();
        uptime.store_answered(at(11_000), 11_000);
        assert_eq!(uptime.since(at(12_000), 12_000), at(11_000));
        uptime.drain();
        assert_eq!(uptime.since(at(12_000), 12_000), at(12_000));
    }
}
