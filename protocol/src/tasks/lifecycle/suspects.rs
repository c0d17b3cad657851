//! Finds the job that crashes its workers, without penalising the other jobs that ran on those
//! workers.
//!
//! When a worker is lost, each of its jobs is called a *suspect*. The loss uses up one of a job's
//! tries only if no other job could have caused the crash.
//!
//! To narrow down the cause, the suspects are split into four groups, and a worker runs at most one
//! group at a time. If a worker crashes again, its group is split again. Once fewer than eight
//! suspects remain, each suspect runs without the others.
//!
//! Isolating every suspect after the first loss would be too slow. If a worker with 100 tasks was
//! merely killed, those tasks would have to run one after another.

use serde::{Deserialize, Serialize};

/// The number of groups into which the suspects of one lost worker are split.
const SUSPECT_GROUPS: u32 = 4;

/// Any of a lost worker's jobs may have caused the crash, so those jobs are split into smaller
/// groups. Returns how many of them may now run together on one worker. The lost worker had
/// `others + 1` such jobs.
#[must_use]
pub fn suspect_limit_after_loss(others: u32) -> u32 {
    ((others + 1) / SUSPECT_GROUPS).max(1)
}

/// Counts the jobs that one worker has claimed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLoad {
    pub claims: u32,
    /// How many of the claimed jobs are suspects.
    pub suspects: u32,
    /// How many suspects this worker may run at once. Each suspect has its own limit, and this is
    /// the smallest of those limits.
    #[serde(skip)]
    limit: Option<u32>,
}

impl WorkerLoad {
    /// Builds the load of a worker from its jobs. `limits` has one item per job. The item is the
    /// job's `suspect_limit`, which is `None` unless the job is suspected of crashing a worker.
    pub fn from_suspect_limits(limits: impl IntoIterator<Item = Option<u32>>) -> Self {
        limits.into_iter().fold(Self::default(), Self::with_job)
    }

    /// Adds one job to the load. `limit` is the job's `suspect_limit`, which is `None` unless the
    /// job is suspected of crashing a worker.
    #[must_use]
    pub fn with_job(self, limit: Option<u32>) -> Self {
        Self {
            claims: self.claims + 1,
            suspects: self.suspects + u32::from(limit.is_some()),
            limit: self.limit.into_iter().chain(limit).min(),
        }
    }

    /// Creates a load for which only the number of claims is known.
    #[must_use]
    pub const fn from_claim_count(claims: u32) -> Self {
        Self {
            claims,
            suspects: 0,
            limit: None,
        }
    }

    /// Returns whether the worker may take one more job. For a suspect, `limit` is how many
    /// suspects may run together on one worker, including the job itself. For any other job,
    /// `limit` is `None`, and the job is always accepted.
    #[must_use]
    pub fn can_take(self, limit: Option<u32>) -> bool {
        limit.is_none_or(|own| self.suspects < own.min(self.limit.unwrap_or(own)))
    }

    /// Combines two loads by taking the maximum of each count.
    #[must_use]
    pub fn peak(self, other: Self) -> Self {
        Self {
            claims: self.claims.max(other.claims),
            suspects: self.suspects.max(other.suspects),
            limit: None,
        }
    }

    /// For one job of a lost worker, returns how many of the worker's other jobs could have caused
    /// the crash. `limit` is that one job's `suspect_limit`.
    ///
    /// If that job is already a suspect, only other suspects count. Their number shrinks with each
    /// loss, so the faulty job is eventually the only suspect, and starts to use up its tries.
    #[must_use]
    pub fn other_suspects(self, limit: Option<u32>) -> u32 {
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
        let load = WorkerLoad::from_suspect_limits([None, Some(2)]);
        assert!(load.can_take(Some(25)));
        assert!(!load.can_take(Some(1)));
        assert!(!load.with_job(Some(25)).can_take(Some(25)));
        assert!(load.with_job(Some(25)).can_take(None));
    }

    #[test]
    fn the_guilty_one_of_a_full_worker_is_alone_after_three_losses() {
        let mut limits = vec![None];
        let mut together = 100;
        while let others @ 1.. =
            WorkerLoad::from_suspect_limits(vec![*limits.last().unwrap(); together])
                .other_suspects(*limits.last().unwrap())
        {
            limits.push(Some(suspect_limit_after_loss(others)));
            together = suspect_limit_after_loss(others) as usize;
        }
        assert_eq!(limits, [None, Some(25), Some(6), Some(1)]);
    }
}
