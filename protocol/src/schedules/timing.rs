//! Calculates the run times of a schedule.

use serde::{Deserialize, Serialize};

use super::cron::Cron;
use crate::base::time::Timestamp;
use crate::base::time_zone;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScheduleTiming {
    Cron {
        expression: String,
        time_zone: String,
    },
    EveryMs(i64),
    At(Timestamp),
}

impl ScheduleTiming {
    #[must_use]
    pub const fn repeats(&self) -> bool {
        !matches!(self, Self::At(_))
    }

    /// Returns the first run time of a schedule that is declared now.
    pub(super) fn first_time(&self, now: Timestamp) -> Option<Timestamp> {
        if let Self::At(time) = self {
            Some(*time)
        } else {
            self.next_after(now, now)
        }
    }

    /// Returns the first run time after `after`. `anchor` is any known run time, from which fixed
    /// intervals are measured.
    pub(super) fn next_after(&self, after: Timestamp, anchor: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Cron {
                expression,
                time_zone,
            } => Cron::parse(expression, time_zone::parse(time_zone).ok()?)
                .ok()?
                .next_after(after),
            Self::EveryMs(ms) => {
                let elapsed_intervals = after.ms_since(anchor).checked_div_euclid(*ms)?;
                Some(anchor.plus_ms((elapsed_intervals + 1) * ms))
            }
            Self::At(time) => Some(*time).filter(|time| *time > after),
        }
    }

    /// Returns the last run time between `first` and `until`. The search is binary, because
    /// millions of run times can pass during an outage.
    pub(super) fn last_time_until(&self, first: Timestamp, until: Timestamp) -> Timestamp {
        let next = |after| self.next_after(after, first).filter(|time| *time <= until);
        let mut newest = first;
        let mut upper_bound = until;
        while let Some(later) = next(newest) {
            let middle = later.plus_ms(upper_bound.ms_since(later) / 2);
            match next(middle) {
                Some(time) => newest = time,
                None => {
                    newest = later;
                    upper_bound = middle;
                }
            }
        }

        newest
    }
}
