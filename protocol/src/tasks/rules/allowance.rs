//! What is used of one limit, and when it has room again.

use serde::{Deserialize, Serialize};

use crate::base::ids::UserId;
use crate::base::time::Timestamp;

pub type AllowanceId = [u8; 16];

/// A window has about so many entries, however much it counts.
const WINDOW_ENTRIES: i64 = 100;

/// The limit of an allowance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Bound {
    Running(u32),
    Starts { max: u32, every_ms: i64 },
}

/// Counts in a sliding window, oldest first. Close ones share the time of the latest, so none leaves too early.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window(Vec<(i64, u32)>);

impl Window {
    fn within(&self, every_ms: i64, now: Timestamp) -> &[(i64, u32)] {
        &self.0[self.0.partition_point(|(at_ms, _)| at_ms + every_ms <= now.unix_ms())..]
    }

    #[must_use]
    pub fn total(&self, every_ms: i64, now: Timestamp) -> u32 {
        self.within(every_ms, now).iter().map(|(_, count)| count).sum()
    }

    pub(super) fn add(&mut self, every_ms: i64, now: Timestamp) {
        self.0 = self.within(every_ms, now).to_vec();
        let slot = |at_ms: i64| at_ms / (every_ms / WINDOW_ENTRIES).max(1);
        match self.0.last_mut() {
            // The last may also be from a node whose clock is ahead.
            Some((at_ms, count)) if slot(*at_ms) >= slot(now.unix_ms()) => {
                *at_ms = now.unix_ms().max(*at_ms);
                *count += 1;
            }
            _ => self.0.push((now.unix_ms(), 1)),
        }
    }

    /// When the total falls below `max`; `None` if it is below already, or never will be.
    fn opens_at(&self, max: u32, every_ms: i64, now: Timestamp) -> Option<Timestamp> {
        let mut total = 0;
        let (at_ms, _) = self.within(every_ms, now).iter().rev().find(|(_, count)| {
            total += count;
            total >= max
        })?;
        (max > 0).then(|| Timestamp::from_unix_ms(at_ms + every_ms))
    }

    /// When it will be empty; `None` if it is.
    fn ends_at(&self, every_ms: i64, now: Timestamp) -> Option<Timestamp> {
        self.within(every_ms, now).last().map(|(at_ms, _)| Timestamp::from_unix_ms(at_ms + every_ms))
    }
}

/// The document of an allowance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllowanceState {
    /// The limit when a job last met it. The allowance with its owner's id has none: it takes the owner's wait lanes when
    /// a rule changes, so that batches look at each of them again.
    pub bound: Option<Bound>,
    pub starts: Window,
}

/// The row that an allowance has while wait lanes name it, or its window counts something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllowanceRow {
    pub owner: UserId,
    pub state: AllowanceState,
    /// When a batch has to look at it, even if no job is concerned.
    pub due_at: Option<Timestamp>,
}

impl AllowanceState {
    /// How many more jobs it admits beside so many claims.
    pub(super) fn room(&self, claims: u32, now: Timestamp) -> u32 {
        match self.bound {
            None => u32::MAX,
            Some(Bound::Running(max)) => max.saturating_sub(claims),
            Some(Bound::Starts { max, every_ms }) => max.saturating_sub(self.starts.total(every_ms, now)),
        }
    }

    /// When time alone gives it room.
    pub(super) fn opens_at(&self, now: Timestamp) -> Option<Timestamp> {
        let Bound::Starts { max, every_ms } = self.bound? else { return None };
        self.starts.opens_at(max, every_ms, now)
    }

    /// When it no longer counts any start.
    pub(super) fn ends_at(&self, now: Timestamp) -> Option<Timestamp> {
        let Bound::Starts { every_ms, .. } = self.bound? else { return None };
        self.starts.ends_at(every_ms, now)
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
        fn no_window_has_more_than_its_limit_and_it_opens_when_it_says(max in 1..300_u32, pauses in vec(0..30_i64, 0..600)) {
            let every_ms = 1_000;
            let mut state = AllowanceState { bound: Some(Bound::Starts { max, every_ms }), ..AllowanceState::default() };
            let (mut now, mut starts) = (Timestamp::default(), Vec::new());
            for pause_ms in pauses {
                now = now.plus_ms(pause_ms);
                if let Some(at) = state.opens_at(now) {
                    prop_assert_eq!(state.room(0, at.plus_ms(-1)), 0);
                    prop_assert!(at.ms_since(starts[starts.len() - max as usize]) <= every_ms + every_ms / WINDOW_ENTRIES);
                    now = at;
                }
                prop_assert!(state.room(0, now) > 0);
                state.starts.add(every_ms, now);
                starts.push(now);
                prop_assert!(starts.iter().filter(|at| now.ms_since(**at) < every_ms).count() <= max as usize);
                prop_assert!(state.starts.0.len() <= WINDOW_ENTRIES as usize + 1);
            }
        }
    }
}
