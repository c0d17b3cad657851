//! Exponential backoff.

use std::ops::RangeInclusive;

/// A delay that doubles with each retry, up to a maximum.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    pub first_ms: u64,
    pub max_ms: u64,
}

impl Backoff {
    /// Returns the delay before the next retry, given how many retries have already been made.
    #[must_use]
    pub fn delay_ms(self, retries: u32) -> u64 {
        self.first_ms
            .saturating_mul(2_u64.saturating_pow(retries))
            .min(self.max_ms)
    }

    /// Returns the delay with random jitter, so that clients that failed together do not retry
    /// together. For example, if `percent` is `50..=100`, the result is 50% to 100% of the normal
    /// delay. `random_byte` selects the value within that range.
    #[must_use]
    pub fn jittered_ms(self, retries: u32, percent: RangeInclusive<u64>, random_byte: u8) -> u64 {
        let (min_percent, max_percent) = percent.into_inner();
        let per_mille = 10 * min_percent
            + 10 * (max_percent - min_percent) * u64::from(random_byte) / u64::from(u8::MAX);
        self.delay_ms(retries).saturating_mul(per_mille) / 1_000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff {
        first_ms: 100,
        max_ms: 1_000,
    };

    #[test]
    fn the_delay_doubles_up_to_its_maximum_and_never_overflows() {
        let delays = [0, 1, 3, 4, 64, u32::MAX].map(|retries| BACKOFF.delay_ms(retries));
        assert_eq!(delays, [100, 200, 800, 1_000, 1_000, 1_000]);
    }

    #[test]
    fn jitter_reaches_both_ends_of_its_range() {
        assert_eq!(BACKOFF.jittered_ms(9, 80..=120, 0), 800);
        assert_eq!(BACKOFF.jittered_ms(9, 80..=120, u8::MAX), 1_200);
    }
}
