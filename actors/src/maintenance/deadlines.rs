//! Tracks the earliest deadline of all payment channels, negotiations, votes, interventions and
//! schedules. A periodic job waits for that deadline, and then runs a sweep, which processes
//! everything that is due.
//!
//! A *payment channel* holds two agents' deposits for small payments, and an *intervention* is a
//! question that waits for a person's answer.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::time::Timestamp;
use muster_store::StoreResult;
use parking_lot::Mutex;

use crate::context::Context;

/// The minimum wait, so that deadlines that are close together are handled in one sweep.
const WAIT_MS_MIN: i64 = 25;

/// The result of the last check.
#[derive(Default)]
struct DeadlineCheck {
    overdue: Option<Timestamp>,
    wait_ms: Option<u64>,
}

impl DeadlineCheck {
    /// Records the earliest deadline, and returns whether it has passed.
    fn update(&mut self, earliest: Option<Timestamp>, now: Timestamp) -> bool {
        // If this deadline was already overdue at the previous check, the last sweep failed to
        // process it. Set no timer in that case, because the timer would fire at once and retry the
        // sweep in a tight loop.
        let awaited = if earliest == self.overdue {
            None
        } else {
            earliest
        };
        self.wait_ms =
            awaited.map(|deadline| deadline.ms_since(now).max(WAIT_MS_MIN).unsigned_abs());
        self.overdue = earliest.filter(|deadline| *deadline <= now);
        self.overdue.is_some()
    }
}

pub struct Deadlines {
    context: Arc<Context>,
    last_check: Mutex<DeadlineCheck>,
}

impl Deadlines {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self {
            context: context.clone(),
            last_check: Mutex::default(),
        }
    }

    /// Reads the earliest deadline, and returns whether it has passed. Call this after each sweep.
    /// Also call it every second, because any node may store an earlier deadline.
    pub async fn check(&self) -> StoreResult<bool> {
        let earliest = self.context.store.next_deadline().await?;
        Ok(self
            .last_check
            .lock()
            .update(earliest, self.context.environment.now()))
    }

    /// Waits for the deadline that the last check found. Call this right after that check.
    pub async fn wait(&self) {
        let wait_ms = self.last_check.lock().wait_ms.take();
        match wait_ms {
            Some(ms) => tokio::time::sleep(Duration::from_millis(ms)).await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_deadline_is_waited_for_unless_a_sweep_has_failed_to_end_it() {
        let mut found = DeadlineCheck::default();
        let mut check = |earliest: Option<i64>, now| {
            let is_due = found.update(
                earliest.map(Timestamp::from_unix_ms),
                Timestamp::from_unix_ms(now),
            );
            (is_due, found.wait_ms)
        };
        assert_eq!(check(None, 0), (false, None));
        assert_eq!(check(Some(1_300), 1_000), (false, Some(300)));
        assert!(check(Some(1_300), 1_300).0);
        assert_eq!(
            check(Some(1_305), 1_310),
            (true, Some(25)),
            "it passed during the sweep"
        );
        assert_eq!(check(Some(1_305), 1_340), (true, None));
        assert_eq!(check(Some(2_500), 2_000), (false, Some(500)));
    }
}
