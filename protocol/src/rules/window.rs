//! Amounts that count for a time, and the requests that wait for room among them.

use serde::{Deserialize, Serialize};

use crate::base::time::Timestamp;

/// A sliding window has about so many entries, however much it counts.
const ENTRIES: i64 = 100;
/// A request keeps its place for this long after it should have asked again.
const TICKET_GRACE_MS: i64 = 10_000;
const TICKETS_MAX: usize = 1_000;

/// For how long an amount counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Period {
    Sliding(i64),
    /// The current day or month, in Unix milliseconds.
    Calendar(i64, i64),
}

impl Period {
    /// When an amount from this time no longer counts.
    const fn end_ms(self, at_ms: i64) -> i64 {
        match self {
            Self::Sliding(ms) => at_ms + ms,
            Self::Calendar(from_ms, _) if at_ms < from_ms => from_ms,
            Self::Calendar(_, to_ms) => to_ms,
        }
    }

    /// Amounts of one slot share an entry.
    fn slot(self, at_ms: i64) -> i64 {
        match self {
            Self::Sliding(ms) => at_ms / (ms / ENTRIES).max(1),
            Self::Calendar(..) => self.end_ms(at_ms),
        }
    }

    #[must_use]
    pub const fn length_ms(self) -> i64 {
        match self {
            Self::Sliding(ms) => ms,
            Self::Calendar(from_ms, to_ms) => to_ms - from_ms,
        }
    }

    /// How much longer an acquired amount counts, since its provider sees the request a little later.
    #[must_use]
    pub fn margin_ms(self) -> i64 {
        if let Self::Sliding(ms) = self { (ms / 20).min(1_000) } else { 0 }
    }
}

/// Times with amounts, oldest first. Close ones share the time of the latest, so none leaves too early.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window(Vec<(i64, i64)>);

impl Window {
    fn within(&self, period: Period, now: Timestamp) -> &[(i64, i64)] {
        &self.0[self.0.partition_point(|(at_ms, _)| period.end_ms(*at_ms) <= now.unix_ms())..]
    }

    #[must_use]
    pub fn total(&self, period: Period, now: Timestamp) -> i64 {
        self.within(period, now).iter().fold(0, |total, (_, amount)| total.saturating_add(*amount))
    }

    pub fn add(&mut self, amount: i64, at: Timestamp, period: Period, now: Timestamp) {
        self.0 = self.within(period, now).to_vec();
        match self.0.last_mut() {
            // The last may also be from a node whose clock is ahead.
            Some((last_ms, sum)) if period.slot(*last_ms) >= period.slot(at.unix_ms()) => {
                *last_ms = at.unix_ms().max(*last_ms);
                *sum = sum.saturating_add(amount);
            }
            _ => self.0.push((at.unix_ms(), amount)),
        }
    }

    /// When the total falls below `limit`; `None` if it is below already, or never will be.
    pub(super) fn opens_at(&self, limit: i64, period: Period, now: Timestamp) -> Option<Timestamp> {
        let mut total = 0_i64;
        let (at_ms, _) = self.within(period, now).iter().rev().find(|(_, amount)| {
            total = total.saturating_add(*amount);
            total >= limit
        })?;
        (limit > 0).then(|| Timestamp::from_unix_ms(period.end_ms(*at_ms)))
    }

    /// When it will be empty; `None` if it is.
    pub(super) fn ends_at(&self, period: Period, now: Timestamp) -> Option<Timestamp> {
        self.within(period, now).last().map(|(at_ms, _)| Timestamp::from_unix_ms(period.end_ms(*at_ms)))
    }
}

/// Requests in the order in which they came: each one's ticket, its amount, and until when it keeps its place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line(Vec<(u32, i64, i64)>);

impl Line {
    /// The amounts that go before a request.
    pub(super) fn ahead_of(&self, ticket: u32, now: Timestamp) -> i64 {
        let earlier = self.0.iter().take_while(|(other, ..)| *other != ticket);
        let waiting = earlier.filter(|(.., until_ms)| *until_ms > now.unix_ms());
        waiting.fold(0, |total, (_, amount, _)| total.saturating_add(*amount))
    }

    /// A request beyond [`TICKETS_MAX`] stays behind all that have a place.
    pub fn join(&mut self, ticket: u32, amount: i64, due: Timestamp, now: Timestamp) {
        let entry = (ticket, amount, due.unix_ms() + TICKET_GRACE_MS);
        if let Some(own) = self.0.iter_mut().find(|(other, ..)| *other == ticket) {
            *own = entry;
            return;
        }
        self.leave(ticket, now);
        if amount > 0 && self.0.len() < TICKETS_MAX {
            self.0.push(entry);
        }
    }

    pub fn leave(&mut self, ticket: u32, now: Timestamp) {
        self.0.retain(|(other, _, until_ms)| *other != ticket && *until_ms > now.unix_ms());
    }

    pub(super) fn ends_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.0.iter().map(|(.., until_ms)| Timestamp::from_unix_ms(*until_ms)).max().filter(|at| *at > now)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(55), ..ProptestConfig::default() })]

        #[test]
        fn no_window_has_more_than_its_limit_and_it_opens_when_it_says(max in 1..300_i64, pauses in vec(0..30_i64, 0..600)) {
            let (every_ms, mut window) = (1_000, Window::default());
            let (period, mut now, mut starts) = (Period::Sliding(every_ms), Timestamp::default(), Vec::new());
            for pause_ms in pauses {
                now = now.plus_ms(pause_ms);
                if let Some(at) = window.opens_at(max, period, now) {
                    prop_assert!(window.total(period, at.plus_ms(-1)) >= max);
                    prop_assert!(at.ms_since(starts[starts.len() - max as usize]) <= every_ms + every_ms / ENTRIES);
                    now = at;
                }
                prop_assert!(window.total(period, now) < max);
                window.add(1, now, period, now);
                starts.push(now);
                prop_assert!(starts.iter().filter(|at| now.ms_since(**at) < every_ms).count() <= max as usize);
                prop_assert!(window.0.len() <= ENTRIES as usize + 1);
            }
        }
    }
}
