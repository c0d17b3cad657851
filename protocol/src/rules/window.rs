//! Adds up the amounts, such as tokens, that were used within a rule's period.
//!
//! The owner may change the rule's period, and the usage in the new period must then be known. So a
//! window keeps each amount for a month, even if the amount is too old to count in the current
//! period. Older amounts are kept with less precision.

use serde::{Deserialize, Serialize};

use crate::base::time::{DAY_MS, Timestamp};

/// The approximate number of entries into which a sliding period is divided.
const SLIDING_ENTRIES: i64 = 100;
const HOUR_MS: i64 = DAY_MS / 24;
/// How long amounts are retained. No period is longer than this.
const RETENTION_MS: i64 = 31 * DAY_MS + HOUR_MS;

/// The span of time over which amounts are added up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UsagePeriod {
    /// A sliding window of this many milliseconds.
    Sliding(i64),
    /// The start and the end of the current day or month, in Unix milliseconds.
    Calendar(i64, i64),
}

impl UsagePeriod {
    /// Returns when an amount that was used at `at_ms` stops counting.
    const fn end_ms(self, at_ms: i64) -> i64 {
        match self {
            Self::Sliding(ms) => at_ms + ms,
            Self::Calendar(from_ms, _) if at_ms < from_ms => from_ms,
            Self::Calendar(_, to_ms) => to_ms,
        }
    }

    /// Returns a key for the time bucket of `at_ms`. Amounts in the same bucket are merged into one
    /// entry. Older buckets are wider, and the buckets of a calendar period are aligned with its
    /// start.
    fn bucket_key(self, at_ms: i64, now: Timestamp) -> (bool, i64, i64) {
        let is_in_period = self.end_ms(at_ms) > now.unix_ms();
        let max_width_ms = match now.unix_ms() - at_ms {
            ..HOUR_MS => HOUR_MS / 12,
            age_ms if age_ms < DAY_MS + 2 * HOUR_MS => HOUR_MS,
            _ => DAY_MS,
        };

        let (origin_ms, width_ms) = match self {
            Self::Sliding(ms) if is_in_period => (0, (ms / SLIDING_ENTRIES).clamp(1, max_width_ms)),
            Self::Sliding(_) => (0, max_width_ms),
            Self::Calendar(from_ms, _) => (from_ms, max_width_ms),
        };
        (
            is_in_period,
            width_ms,
            (at_ms - origin_ms).div_euclid(width_ms),
        )
    }

    #[must_use]
    pub const fn length_ms(self) -> i64 {
        match self {
            Self::Sliding(ms) => ms,
            Self::Calendar(from_ms, to_ms) => to_ms - from_ms,
        }
    }

    /// Returns how much longer than one period a reserved (acquired) amount counts as used.
    ///
    /// A worker first reserves an amount, and then calls an external service, such as a model's
    /// API. The service therefore starts counting the amount later than this server does, and also
    /// stops later. The margin covers that delay, so that the worker stays within the service's own
    /// rate limit.
    #[must_use]
    pub fn margin_ms(self) -> i64 {
        if let Self::Sliding(ms) = self {
            (ms / 20).min(1_000)
        } else {
            0
        }
    }
}

/// Pairs of a time in Unix milliseconds and the amount used at that time, oldest first. When
/// entries are merged to save space, the merged entry gets the latest of their times. So no amount
/// expires too early.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageWindow(Vec<(i64, i64)>);

impl UsageWindow {
    fn entries_in_period(&self, period: UsagePeriod, now: Timestamp) -> &[(i64, i64)] {
        let first_index = self
            .0
            .partition_point(|(at_ms, _)| period.end_ms(*at_ms) <= now.unix_ms());
        &self.0[first_index..]
    }

    #[must_use]
    pub fn total(&self, period: UsagePeriod, now: Timestamp) -> i64 {
        self.entries_in_period(period, now)
            .iter()
            .fold(0, |total, (_, amount)| total.saturating_add(*amount))
    }

    pub fn add(&mut self, amount: i64, at: Timestamp, period: UsagePeriod, now: Timestamp) {
        self.0
            .retain(|(at_ms, _)| at_ms + RETENTION_MS > now.unix_ms());

        // The entries must stay sorted, even if the last one came from a node whose clock is ahead.
        let at_ms = self
            .0
            .last()
            .map_or(at.unix_ms(), |(last_ms, _)| at.unix_ms().max(*last_ms));
        self.0.push((at_ms, amount));

        self.0.dedup_by(|later, earlier| {
            let is_same_bucket =
                period.bucket_key(later.0, now) == period.bucket_key(earlier.0, now);
            if is_same_bucket {
                *earlier = (later.0, earlier.1.saturating_add(later.1));
            }
            is_same_bucket
        });
    }

    /// Returns when the total will fall below `limit`. Returns `None` if it is already below, or
    /// never will be.
    pub(super) fn falls_below_at(
        &self,
        limit: i64,
        period: UsagePeriod,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let mut total = 0_i64;
        let (at_ms, _) = self
            .entries_in_period(period, now)
            .iter()
            .rev()
            .find(|(_, amount)| {
                total = total.saturating_add(*amount);
                total >= limit
            })?;
        (limit > 0).then(|| Timestamp::from_unix_ms(period.end_ms(*at_ms)))
    }

    /// Returns when the newest amount becomes too old for any period, or `None` if that time has
    /// passed.
    pub(super) fn retained_until(&self, now: Timestamp) -> Option<Timestamp> {
        self.0
            .last()
            .map(|(at_ms, _)| Timestamp::from_unix_ms(at_ms + RETENTION_MS))
            .filter(|until| *until > now)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const MONTH: UsagePeriod = UsagePeriod::Calendar(100 * DAY_MS, 131 * DAY_MS);
    const LAST_DAY: UsagePeriod = UsagePeriod::Calendar(130 * DAY_MS, 131 * DAY_MS);

    #[test]
    fn another_period_finds_its_own_usage_in_a_bounded_window() {
        let minutes = (100 * DAY_MS..131 * DAY_MS).step_by(10 * 60_000);
        let now = Timestamp::from_unix_ms(131 * DAY_MS - 1);
        let today =
            |ms: i64| UsagePeriod::Calendar(ms / DAY_MS * DAY_MS, (ms / DAY_MS + 1) * DAY_MS);
        let periods: [&dyn Fn(i64) -> UsagePeriod; 3] =
            [&|_| MONTH, &today, &|_| UsagePeriod::Sliding(60_000)];

        for period in periods {
            let mut window = UsageWindow::default();
            for ms in minutes.clone() {
                window.add(
                    1,
                    Timestamp::from_unix_ms(ms),
                    period(ms),
                    Timestamp::from_unix_ms(ms),
                );
            }

            let totals = [MONTH, LAST_DAY, UsagePeriod::Sliding(HOUR_MS / 2)]
                .map(|period| window.total(period, now));
            assert_eq!(totals, [31 * 144, 144, 3]);
            assert!(window.0.len() < 80, "{}", window.0.len());
        }
    }

    proptest! {
        #[test]
        fn no_window_has_more_than_its_limit_and_it_opens_when_it_says(max in 1..300_i64, pauses in vec(0..30_i64, 0..600)) {
            let (every_ms, mut window) = (1_000, UsageWindow::default());
            let (period, mut now, mut starts) = (UsagePeriod::Sliding(every_ms), Timestamp::default(), Vec::new());
            for pause_ms in pauses {
                now = now.plus_ms(pause_ms);
                if let Some(at) = window.falls_below_at(max, period, now) {
                    prop_assert!(window.total(period, at.plus_ms(-1)) >= max);
                    prop_assert!(at.ms_since(starts[starts.len() - max as usize]) <= every_ms + every_ms / SLIDING_ENTRIES);
                    now = at;
                }
                prop_assert!(window.total(period, now) < max);
                window.add(1, now, period, now);
                starts.push(now);
                prop_assert!(starts.iter().filter(|at| now.ms_since(**at) < every_ms).count() <= max as usize);
                prop_assert!(window.0.len() <= SLIDING_ENTRIES as usize + 5);
            }
        }
    }
}
