//! Estimates a total in the store, such as the bytes that a user has stored. The estimate lets a
//! node enforce a limit on the total without updating a counter in the store on every write.
//!
//! Counting the rows is slow. A node therefore remembers its last count, and adds the amounts that
//! it has accepted since then. It counts again only when the last count has expired or the limit is
//! near. All times are on the monotonic clock.

/// The pause after a count, as a multiple of the count's duration.
const PAUSE_PER_COUNT: u64 = 10;

/// An estimated total. The default value has never been counted, so it is expired.
#[derive(Clone, Copy, Debug, Default)]
pub struct EstimatedTotal {
    /// The result of the last count.
    counted: u64,
    /// The amount that this node has accepted since that count.
    added: u64,
    /// When the last count expires. The estimate becomes inaccurate over time, because it misses
    /// later deletions and other nodes' writes.
    pub expires_at_ms: u64,
    /// Until this time, being near the limit does not cause another count.
    pub paused_until_ms: u64,
}

impl EstimatedTotal {
    #[must_use]
    pub const fn counted(&self) -> u64 {
        self.counted
    }

    #[must_use]
    pub const fn added(&self) -> u64 {
        self.added
    }

    #[must_use]
    pub const fn total(&self) -> u64 {
        self.counted + self.added
    }

    #[must_use]
    pub const fn fits(&self, amount: u64, limit: u64) -> bool {
        self.total() + amount <= limit
    }

    /// Returns whether adding `amount` would bring the total near the limit. "Near" means that this
    /// node has used over a quarter of the capacity that was free at the last count. The threshold
    /// is low because other nodes are using up the same capacity.
    #[must_use]
    pub const fn is_near(&self, amount: u64, limit: u64) -> bool {
        self.added + amount > limit.saturating_sub(self.counted) / 4
    }

    #[must_use]
    pub const fn is_expired(&self, now_ms: u64) -> bool {
        now_ms >= self.expires_at_ms
    }

    #[must_use]
    pub const fn is_paused(&self, now_ms: u64) -> bool {
        now_ms < self.paused_until_ms
    }

    #[must_use]
    pub const fn needs_count(&self, is_near: bool, now_ms: u64) -> bool {
        self.is_expired(now_ms) || is_near && !self.is_paused(now_ms)
    }

    pub const fn add(&mut self, amount: u64) {
        self.added += amount;
    }

    /// Subtracts an amount, but never takes the total below the last count. That count may have run
    /// after the amount was removed from the store, and the amount must not be subtracted twice.
    pub const fn remove(&mut self, amount: u64) {
        self.added = self.added.saturating_sub(amount);
    }

    /// Replaces the estimate with a count that includes everything added so far.
    pub const fn set_count(&mut self, counted: u64) {
        self.counted = counted;
        self.added = 0;
    }

    /// Records that a count has started. Any amounts that are added while the count runs will still
    /// be part of the total after [`Self::finish_count`].
    pub const fn begin_count(&mut self) {
        self.set_count(self.total());
    }

    pub const fn finish_count(&mut self, counted: u64) {
        self.counted = counted;
    }

    /// Delays the next count, so that a client that stays near its limit cannot keep the store busy
    /// with counting.
    pub const fn pause_after_count(&mut self, took_ms: u64, now_ms: u64) {
        self.paused_until_ms = now_ms + took_ms * PAUSE_PER_COUNT;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn estimate(counted: u64, added: u64) -> EstimatedTotal {
        EstimatedTotal {
            counted,
            added,
            expires_at_ms: 1_000,
            paused_until_ms: 0,
        }
    }

    #[test]
    fn an_amount_fits_up_to_and_including_the_limit() {
        assert_eq!(
            [30, 31].map(|more| estimate(60, 10).fits(more, 100)),
            [true, false]
        );
    }

    #[test]
    fn the_limit_is_near_after_a_quarter_of_the_remaining_room() {
        assert_eq!(
            [6, 7].map(|more| estimate(60, 4).is_near(more, 100)),
            [false, true]
        );
        assert!(estimate(120, 0).is_near(1, 100));
    }

    #[test]
    fn a_count_is_needed_at_first_and_when_the_last_one_expires() {
        assert!(EstimatedTotal::default().needs_count(false, 0));
        assert_eq!(
            [999, 1_000].map(|now_ms| estimate(0, 0).needs_count(false, now_ms)),
            [false, true]
        );
    }

    #[test]
    fn a_slow_count_postpones_the_next_one_but_not_past_the_expiry() {
        let mut estimate = estimate(0, 0);
        estimate.pause_after_count(20, 100);
        assert_eq!(
            [299, 300].map(|now_ms| estimate.needs_count(true, now_ms)),
            [false, true]
        );
        estimate.pause_after_count(500, 600);
        assert!(estimate.needs_count(true, 1_000));
    }

    #[test]
    fn a_count_replaces_earlier_additions_and_keeps_concurrent_ones() {
        let mut estimate = estimate(60, 10);
        estimate.begin_count();
        estimate.add(5);
        assert_eq!(estimate.total(), 75);
        estimate.finish_count(40);
        assert_eq!(estimate.total(), 45);
        estimate.set_count(30);
        assert_eq!(estimate.total(), 30);
    }

    #[test]
    fn a_removal_stops_at_the_last_count() {
        let mut estimate = estimate(60, 10);
        estimate.remove(4);
        assert_eq!(estimate.total(), 66);
        estimate.remove(50);
        assert_eq!(estimate.total(), 60);
    }
}
