//! Finds the job that kills its workers, at no cost to the jobs beside it.
//!
//! A job that was lost together with others is a *suspect*. A loss uses a try only if no other job
//! could have caused it. Suspects that were lost together go to workers in groups of a quarter of
//! their number, and so one by one if they were fewer than eight. One by one in every case would
//! make the 100 tasks of a worker that was merely killed wait for each other.

use serde::{Deserialize, Serialize};

/// Into how many groups the suspects of one loss are split.
const GROUPS: u32 = 4;

/// How many suspects, itself included, may share a worker with a job that was lost with `others`.
#[must_use]
pub fn limit_after(others: u32) -> u32 {
    ((others + 1) / GROUPS).max(1)
}

/// The claims that one worker holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    pub claims: u32,
    /// How many of the claims are on suspects.
    pub suspects: u32,
    /// The lowest limit of those suspects.
    #[serde(skip)]
    limit: Option<u32>,
}

impl Load {
    /// The load of jobs with these suspect limits.
    pub fn of(limits: impl IntoIterator<Item = Option<u32>>) -> Self {
        limits.into_iter().fold(Self::default(), Self::with)
    }

    /// The load with one more job. `limit` is set if that job is a suspect.
    #[must_use]
    pub fn with(self, limit: Option<u32>) -> Self {
        Self {
            claims: self.claims + 1,
            suspects: self.suspects + u32::from(limit.is_some()),
            limit: self.limit.into_iter().chain(limit).min(),
        }
    }

    /// A load whose suspects are not known.
    #[must_use]
    pub const fn of_claims(claims: u32) -> Self {
        Self {
            claims,
            suspects: 0,
            limit: None,
        }
    }

    /// Whether the worker may take a job with this limit too.
    #[must_use]
    pub fn admits(self, limit: Option<u32>) -> bool {
        limit.is_none_or(|own| self.suspects < own.min(self.limit.unwrap_or(own)))
    }

    /// The larger counts of two loads.
    #[must_use]
    pub fn peak(self, other: Self) -> Self {
        Self {
            claims: self.claims.max(other.claims),
            suspects: self.suspects.max(other.suspects),
            limit: None,
        }
    }

    /// How many other jobs could have killed the worker, for a job with this limit. A suspect is
    /// excused only by other suspects, and by fewer each time, so that the guilty one does run out
    /// of tries.
    #[must_use]
    pub fn others(self, limit: Option<u32>) -> u32 {
        limit
            .map_or(self.claims, |limit| self.suspects.min(limit))
            .saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspects_share_a_worker_up_to_the_lowest_limit() {
        let load = Load::of([None, Some(2)]);
        assert!(load.admits(Some(25)));
        assert!(!load.admits(Some(1)));
        assert!(!load.with(Some(25)).admits(Some(25)));
        assert!(load.with(Some(25)).admits(None));
    }

    #[test]
    fn the_guilty_one_of_a_full_worker_is_alone_after_three_losses() {
        let mut limits = vec![None];
        let mut together = 100;
        while let others @ 1.. =
            Load::of(vec![*limits.last().unwrap(); together]).others(*limits.last().unwrap())
        {
            limits.push(Some(limit_after(others)));
            together = limit_after(others) as usize;
        }
        assert_eq!(limits, [None, Some(25), Some(6), Some(1)]);
    }
}
