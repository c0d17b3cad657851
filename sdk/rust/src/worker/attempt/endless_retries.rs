//! Reports a task that keeps returning `Error::retry_later`.
//!
//! That error uses up no try, and its delay extends the default deadline. If its cause is
//! permanent, such as an exhausted quota, nothing ends the task.

use super::handle::Attempt;
use super::warnings::Warning;
use crate::error::Result;
use crate::time::parse_timestamp_ms;
use crate::worker::replay::records::{Record, RecordStatus};

/// The default deadline would have ended the task after this long.
const STALLED_MS: u64 = 7 * 86_400_000;
/// A task with fewer attempts may be old only because its start was delayed.
const ATTEMPTS_MIN: u64 = 10;

/// Call this when a step or the handler has asked to run again later.
pub fn warn_if_retrying_for_days(attempt: &Attempt) -> Result {
    let stalled_since = attempt.now_ms().saturating_sub(STALLED_MS);
    let is_old = parse_timestamp_ms(&attempt.task.created_at).is_some_and(|ms| ms <= stalled_since);
    if attempt.number < ATTEMPTS_MIN || !is_old {
        return Ok(());
    }

    let is_progress = |record: &Record| {
        record.status == RecordStatus::Completed && record.ended_ms > Some(stalled_since)
    };
    let has_progressed = attempt
        .state
        .lock()
        .replay
        .records
        .all()
        .iter()
        .any(is_progress);
    if has_progressed {
        return Ok(());
    }
    attempt.warn(&Warning::retrying_for_days())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::attempt::interruptions::tests::{begin, new_attempt};
    use crate::worker::replay::records::ROOT;

    fn is_reported(number: u64, has_progressed: bool) -> bool {
        let mut attempt = new_attempt();
        attempt.number = number;
        attempt.task.created_at = "2020-01-01T00:00:00.000Z".into();
        if has_progressed {
            let key = begin(&attempt, ROOT, "poll");
            let replay = &mut attempt.state.lock().replay;
            replay.record(&key, RecordStatus::Completed).ended_ms = Some(attempt.now_ms());
        }

        warn_if_retrying_for_days(&attempt).unwrap();
        !attempt
            .state
            .lock()
            .warnings
            .add(&Warning::retrying_for_days())
    }

    #[tokio::test]
    async fn only_an_old_task_with_many_attempts_and_no_progress_is_reported() {
        assert!(is_reported(10, false));
        assert!(!is_reported(1, false) && !is_reported(10, true));
    }
}
