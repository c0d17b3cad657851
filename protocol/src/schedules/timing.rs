//! The times of a schedule.

use serde::{Deserialize, Serialize};

use super::cron::Cron;
use crate::base::time::Timestamp;
use crate::base::time_zone;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Timing {
    Cron {
        expression: String,
        time_zone: String,
    },
    EveryMs(i64),
    At(Timestamp),
}

impl Timing {
    #[must_use]
    pub const fn repeats(&self) -> bool {
        !matches!(self, Self::At(_))
    }

    /// The first time of a schedule that is declared now.
    pub(super) fn first(&self, now: Timestamp) -> Option<Timestamp> {
        if let Self::At(time) = self {
            Some(*time)
        } else {
            self.next_after(now, now)
        }
    }

    /// The first time after `after`. `known` is any one of the times, from which an interval
    /// counts.
    pub(super) fn next_after(&self, after: Timestamp, known: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Cron {
                expression,
                time_zone,
            } => Cron::read(expression, time_zone::parse(time_zone).ok()?)
                .ok()?
                .next_after(after),
            Self::EveryMs(ms) => {
                Some(known.plus_ms((after.ms_since(known).checked_div_euclid(*ms)? + 1) * ms))
            }
            Self::At(time) => Some(*time).filter(|time| *time > after),
        }
    }

    /// The newest time from `first` until `until`. It bisects, since an outage may have millions.
    pub(super) fn newest(&self, first: Timestamp, until: Timestamp) -> Timestamp {
        let next = |after| self.next_after(after, first).filter(|time| *time <= until);
        let mut newest = first;
        let mut bound = until;
        while let Some(later) = next(newest) {
            let middle = later.plus_ms(bound.ms_since(later) / 2);
            newest = next(middle).unwrap_or_else(|| {
                bound = middle;
                later
            });
        }

        newest
    }
}
