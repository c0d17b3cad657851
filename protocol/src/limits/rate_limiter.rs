//! A token bucket. The caller supplies the time.

use serde::{Deserialize, Serialize};

/// Rate and burst of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rate {
    /// The number of tokens that are refilled in each period.
    pub tokens: u32,
    /// Length of the period, in milliseconds.
    pub period_ms: u32,
    /// The maximum number of tokens in the bucket.
    pub burst: u32,
}

impl Rate {
    #[must_use]
    pub const fn per_second(tokens: u32, burst: u32) -> Self {
        Self {
            tokens,
            period_ms: 1_000,
            burst,
        }
    }

    /// The burst equals a full minute's tokens.
    #[must_use]
    pub const fn per_minute(tokens: u32) -> Self {
        Self {
            tokens,
            period_ms: 60_000,
            burst: tokens,
        }
    }
}

impl std::fmt::Display for Rate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} in {} ms, with bursts of {}",
            self.tokens, self.period_ms, self.burst
        )
    }
}

/// State of one bucket. Starts full.
#[derive(Clone, Copy, Debug)]
pub struct TokenBucket {
    /// The balance in thousandths of a token, so that slow rates lose nothing to rounding. It is
    /// negative when the bucket is in debt.
    milli_tokens: i64,
    refilled_at_ms: u64,
}

const MILLI: i64 = 1_000;

impl TokenBucket {
    #[must_use]
    pub fn new(rate: Rate, now_ms: u64) -> Self {
        Self {
            milli_tokens: i64::from(rate.burst) * MILLI,
            refilled_at_ms: now_ms,
        }
    }

    /// Takes `cost` tokens.
    ///
    /// # Errors
    /// Fails if there are too few tokens. No tokens are then taken, and the error is the number of
    /// milliseconds until there are enough.
    pub fn take(&mut self, rate: Rate, cost: u32, now_ms: u64) -> Result<(), u64> {
        match self.wait_ms(rate, cost, now_ms) {
            0 => {
                self.milli_tokens -= i64::from(cost) * MILLI;
                Ok(())
            }
            wait_ms => Err(wait_ms),
        }
    }

    /// Returns the milliseconds until `cost` tokens are available, or 0 if they are available now.
    pub fn wait_ms(&mut self, rate: Rate, cost: u32, now_ms: u64) -> u64 {
        self.refill(rate, now_ms);
        let required = i64::from(cost) * MILLI;
        if self.milli_tokens >= required {
            return 0;
        }

        let missing = self.milli_tokens.abs_diff(required);
        let per_period = u64::from(rate.tokens.max(1)) * MILLI.unsigned_abs();
        (missing * u64::from(rate.period_ms))
            .div_ceil(per_period)
            .max(1)
    }

    /// Refunds tokens taken for work that did not happen.
    pub fn refund(&mut self, rate: Rate, cost: u32) {
        self.milli_tokens =
            (self.milli_tokens + i64::from(cost) * MILLI).min(i64::from(rate.burst) * MILLI);
    }

    /// Deducts `cost` tokens for work that has already happened. If there are too few tokens, the
    /// bucket goes into debt. The debt never exceeds `rate.burst` tokens.
    pub fn charge(&mut self, rate: Rate, cost: u32, now_ms: u64) {
        self.refill(rate, now_ms);
        let floor = -i64::from(rate.burst) * MILLI;
        self.milli_tokens = (self.milli_tokens - i64::from(cost) * MILLI).max(floor);
    }

    /// Returns the number of tokens left at `now_ms`, rounded down.
    pub fn remaining(&mut self, rate: Rate, now_ms: u64) -> u32 {
        self.refill(rate, now_ms);
        u32::try_from(self.milli_tokens.max(0) / MILLI).unwrap_or(u32::MAX)
    }

    /// A full bucket can be dropped, since a new one is equivalent.
    pub fn is_full(&mut self, rate: Rate, now_ms: u64) -> bool {
        self.remaining(rate, now_ms) >= rate.burst
    }

    fn refill(&mut self, rate: Rate, now_ms: u64) {
        // A clock that goes backwards neither adds nor removes tokens.
        let elapsed_ms = now_ms.saturating_sub(self.refilled_at_ms);
        let gained = elapsed_ms.saturating_mul(u64::from(rate.tokens) * MILLI.unsigned_abs())
            / u64::from(rate.period_ms.max(1));
        if gained == 0 {
            return;
        }

        let gained = i64::try_from(gained).unwrap_or(i64::MAX);
        self.milli_tokens = self
            .milli_tokens
            .saturating_add(gained)
            .min(i64::from(rate.burst) * MILLI);
        self.refilled_at_ms = now_ms;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn what_is_charged_is_paid_back_before_anything_is_taken() {
        let rate = Rate::per_second(10, 20);
        let mut bucket = TokenBucket::new(rate, 0);
        bucket.charge(rate, 25, 0);
        assert_eq!(
            (bucket.remaining(rate, 0), bucket.take(rate, 1, 0)),
            (0, Err(600))
        );

        assert_eq!(bucket.take(rate, 1, 600), Ok(()));
        bucket.charge(rate, u32::MAX, 600);
        assert_eq!(
            bucket.take(rate, 1, 600),
            Err(2_100),
            "one burst of debt and no more"
        );
        assert!(bucket.is_full(rate, 4_600));
    }

    #[test]
    fn burst_then_rate() {
        let rate = Rate::per_second(200, 400);
        let mut bucket = TokenBucket::new(rate, 0);
        for _ in 0..400 {
            assert_eq!(bucket.take(rate, 1, 0), Ok(()));
        }
        assert_eq!(bucket.take(rate, 1, 0), Err(5));
        assert_eq!(bucket.take(rate, 1, 4), Err(1));
        assert_eq!(bucket.take(rate, 1, 5), Ok(()));
    }

    #[test]
    fn slow_rates_say_when_to_come_back() {
        let rate = Rate::per_minute(30);
        let mut bucket = TokenBucket::new(rate, 0);
        assert_eq!(bucket.take(rate, 30, 0), Ok(()));
        assert_eq!(bucket.take(rate, 1, 0), Err(2_000));
        assert!(!bucket.is_full(rate, 59_000));
        assert!(bucket.is_full(rate, 60_000));
    }

    proptest! {
        /// Whatever the arrival times: never more than burst + rate × elapsed, and waiting as told
        /// always helps.
        #[test]
        fn never_gives_more_than_the_rate(steps in proptest::collection::vec((0_u64..50, 1_u32..5), 1..200)) {
            let rate = Rate::per_second(100, 20);
            let (mut now, mut taken) = (0_u64, 0_u64);
            let mut bucket = TokenBucket::new(rate, now);
            for (pause, cost) in steps {
                now += pause;
                match bucket.take(rate, cost, now) {
                    Ok(()) => taken += u64::from(cost),
                    Err(wait_ms) => {
                        let mut later = bucket;
                        prop_assert!(later.take(rate, cost, now + wait_ms).is_ok());
                    }
                }
                prop_assert!(taken <= 20 + now / 10);
            }
        }
    }
}
