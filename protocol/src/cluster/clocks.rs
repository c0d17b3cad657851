//! Computes the cluster's common time, which is the median of the nodes' clocks.
//!
//! The nodes need a common time, because several nodes evaluate the same deadlines, leases and
//! expiries. The order of ids also depends on the time. The median is used so that a single wrong
//! clock cannot move the common time. Every two seconds, each node records its offset from the
//! database's clock, and then corrects its own time to match the median. Very small and very large
//! differences are not corrected (see the constants below).
//!
//! The database's clock is only a reference point. It is not used as the common time, because it
//! can be wrong too, and it changes with a failover.

/// Skew up to this many milliseconds is not corrected. It is harmless, and frequent corrections
/// would keep setting the clock back.
const TOLERATED_SKEW_MS: i64 = 50;
/// The largest skew that is corrected, in milliseconds. A larger skew is a deliberate test or a
/// misconfiguration, and is only reported.
const CORRECTED_SKEW_MS_MAX: i64 = 50_000;

/// The clock offsets known to a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClockOffsets {
    /// How far this node's clock is ahead of the database's clock.
    pub ahead_ms: i64,
    /// Measurement error due to the round trip.
    pub uncertainty_ms: i64,
    /// Every node's offset, including this one's.
    pub all_ahead_ms: Vec<i64>,
}

impl ClockOffsets {
    /// Returns how far the median of all clocks is ahead of this node's clock, in milliseconds.
    #[must_use]
    pub fn skew_ms(&self) -> Option<i64> {
        let mut all = self.all_ahead_ms.clone();
        all.sort_unstable();
        // With an even number of nodes, the lower of the two middle values is used, so that all
        // nodes choose the same offset.
        Some(all.get(all.len().saturating_sub(1) / 2)? - self.ahead_ms)
    }

    /// Returns the milliseconds to add to this node's clock so that it matches the cluster's common
    /// time. `current_ms` is the correction that has been used until now.
    #[must_use]
    pub fn correction(&self, current_ms: i64) -> i64 {
        let Some(target_ms) = self.skew_ms() else {
            return current_ms;
        };
        if target_ms.abs() > CORRECTED_SKEW_MS_MAX {
            return 0;
        }

        let needs_update = (target_ms - current_ms).abs() > TOLERATED_SKEW_MS + self.uncertainty_ms;
        if needs_update { target_ms } else { current_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(ahead_ms: i64, others: &[i64]) -> ClockOffsets {
        let all_ahead_ms = others.iter().copied().chain([ahead_ms]).collect();
        ClockOffsets {
            ahead_ms,
            uncertainty_ms: 0,
            all_ahead_ms,
        }
    }

    #[test]
    fn nodes_go_by_the_clock_in_the_middle() {
        for clocks in [[0, 30_000, 60_000], [-30_000, 0, 40_000], [7, 7, -5_000]] {
            let shown = |n: usize| {
                let others = [clocks[(n + 1) % 3], clocks[(n + 2) % 3]];
                clocks[n] + of(clocks[n], &others).correction(0)
            };
            let mut sorted = clocks;
            sorted.sort_unstable();
            assert_eq!([shown(0), shown(1), shown(2)], [sorted[1]; 3], "{clocks:?}");
        }

        // Two nodes go by the earlier clock, and a lone node by its own.
        assert_eq!(of(5_000, &[0]).correction(0), -5_000);
        assert_eq!(of(0, &[5_000]).correction(0), 0);
        assert_eq!(of(5_000, &[]).correction(0), 0);
        assert_eq!(ClockOffsets::default().correction(3), 3, "nobody was asked");

        // Moved on purpose, or not to be believed.
        assert_eq!(of(3_600_000, &[0, 0]).correction(0), 0);
    }

    #[test]
    fn what_nobody_sees_and_what_may_be_wrong_moves_no_clock() {
        assert_eq!(of(40, &[0, 0]).correction(0), 0);
        assert_eq!(of(1_000, &[0, 0]).correction(-970), -970);
        assert_eq!(of(1_000, &[0, 0]).correction(-900), -1_000);
        let slow = ClockOffsets {
            uncertainty_ms: 1_000,
            ..of(900, &[0, 0])
        };
        assert_eq!(slow.correction(0), 0);
    }
}
