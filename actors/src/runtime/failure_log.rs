//! Logs the failures of work that is repeated, without a line for each repetition.
//!
//! A run of failures is logged at its 1st, 10th, 100th and so on. It ends only after several
//! successes in a row, so work that fails every other time floods no log either.

use std::fmt::Display;

use parking_lot::Mutex;

const SUCCESSES_TO_RECOVER: u32 = 10;

/// The failures of one job. It can be a `static`.
pub struct FailureLog {
    job: &'static str,
    streak: Mutex<Streak>,
}

struct Streak {
    failures: u64,
    /// Since the last failure.
    successes: u32,
}

impl Streak {
    const NONE: Self = Self {
        failures: 0,
        successes: 0,
    };

    /// The number of failures so far, if this one is to be logged.
    fn fail(&mut self) -> Option<u64> {
        *self = Self {
            failures: self.failures + 1,
            successes: 0,
        };
        let is_logged = self.failures == 10_u64.pow(self.failures.ilog10());
        is_logged.then_some(self.failures)
    }

    /// The number of failures, if this success ends their run.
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
            streak: Mutex::new(Streak::NONE),
        }
    }

    /// Takes note of an outcome, and gives its value.
    pub fn note<T, E: Display>(&self, outcome: Result<T, E>) -> Option<T> {
        match &outcome {
            Ok(_) => self.succeeded(),
            Err(error) => self.failed(error),
        }
        outcome.ok()
    }

    /// For a failure without a success to compare it with.
    pub fn failed(&self, error: &dyn Display) {
        let logged = self.streak.lock().fail();
        if let Some(failures) = logged {
            tracing::warn!(job = self.job, %error, failures, "background job failed");
        }
    }

    fn succeeded(&self) {
        let ended = self.streak.lock().succeed();
        if let Some(failures) = ended {
            tracing::info!(job = self.job, failures, "background job works again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_failure_is_logged_and_later_ones_rarely_even_between_successes() {
        let mut streak = Streak::NONE;
        let mut logged = Vec::new();
        for _ in 0..2_500 {
            logged.extend(streak.fail());
            assert_eq!(streak.succeed(), None);
        }
        assert_eq!(logged, [1, 10, 100, 1_000]);
    }

    #[test]
    fn a_recovery_is_logged_once_and_the_next_failure_at_once() {
        let mut streak = Streak::NONE;
        assert_eq!([streak.fail(), streak.fail()], [Some(1), None]);
        let recoveries: Vec<u64> = (0..100).filter_map(|_| streak.succeed()).collect();
        assert_eq!(recoveries, [2]);
        assert_eq!(streak.fail(), Some(1));
    }
}
