//! Logs the failures of a repeated job without writing a line for every repetition.
//!
//! In a streak of failures, only the 1st, 10th, 100th and so on are logged. The streak ends only
//! after several successes in a row, so a job that fails every other time does not flood the log.

use std::fmt::Display;

use parking_lot::Mutex;

const SUCCESSES_TO_RECOVER: u32 = 10;

/// Tracks the failures of one job. It can be declared as a `static`.
pub struct FailureLog {
    job: &'static str,
    streak: Mutex<FailureStreak>,
}

struct FailureStreak {
    failures: u64,
    /// The number of successes since the last failure.
    successes: u32,
}

impl FailureStreak {
    const NONE: Self = Self {
        failures: 0,
        successes: 0,
    };

    /// Counts a failure. Returns the number of failures so far if this failure should be logged.
    fn fail(&mut self) -> Option<u64> {
        *self = Self {
            failures: self.failures + 1,
            successes: 0,
        };
        let is_logged = self.failures == 10_u64.pow(self.failures.ilog10());
        is_logged.then_some(self.failures)
    }

    /// Counts a success. Returns the total number of failures if this success ends the streak.
    fn succeed(&mut self) -> Option<u64> {
        if self.failures == 0 {
            return None;
        }
        self.successes += 1;
        if self.successes < SUCCESSES_TO_RECOVER {
            return None;
        }
        Some(std::mem::replace(self, Self::NONE).failures)
    }
}

impl FailureLog {
    #[must_use]
    pub const fn new(job: &'static str) -> Self {
        Self {
            job,
            streak: Mutex::new(FailureStreak::NONE),
        }
    }

    /// Records the outcome of one run of the job, and returns the value if the run succeeded.
    pub fn record<T, E: Display>(&self, outcome: Result<T, E>) -> Option<T> {
        match &outcome {
            Ok(_) => self.record_success(),
            Err(error) => self.record_failure(error),
        }
        outcome.ok()
    }

    /// Records a failure. Callers that never report successes use this method directly.
    pub fn record_failure(&self, error: &dyn Display) {
        let failures_to_log = self.streak.lock().fail();
        if let Some(failures) = failures_to_log {
            tracing::warn!(job = self.job, %error, failures, "background job failed");
        }
    }

    fn record_success(&self) {
        let ended_streak = self.streak.lock().succeed();
        if let Some(failures) = ended_streak {
            tracing::info!(job = self.job, failures, "background job works again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_failure_is_logged_and_later_ones_rarely_even_between_successes() {
        let mut streak = FailureStreak::NONE;
        let mut logged = Vec::new();
        for _ in 0..2_500 {
            logged.extend(streak.fail());
            assert_eq!(streak.succeed(), None);
        }
        assert_eq!(logged, [1, 10, 100, 1_000]);
    }

    #[test]
    fn a_recovery_is_logged_once_and_the_next_failure_at_once() {
        let mut streak = FailureStreak::NONE;
        assert_eq!([streak.fail(), streak.fail()], [Some(1), None]);
        let recoveries: Vec<u64> = (0..100).filter_map(|_| streak.succeed()).collect();
        assert_eq!(recoveries, [2]);
        assert_eq!(streak.fail(), Some(1));
    }
}
