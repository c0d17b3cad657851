//! Implements `Task::sleep`, and the timed waits that other operations share.
//!
//! The end time of a sleep is saved in a step record. A replay therefore sleeps only for the time
//! that remains.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use super::operation::Operation;
use super::race_order::{RaceAction, await_race_order, timer_start};
use super::rejections::{caught_rejection, record_rejection};
use crate::error::{Error, Result};
use crate::time::{milliseconds, parse_timestamp_ms};
use crate::worker::attempt::handle::Attempt;
use crate::worker::replay::records::{RecordKind, RecordStatus, RejectedRequest};
use crate::worker::replay::scope::{MatchBy, OperationIdentity, Wait};

/// If a sleep lasts at most this long, the task's deadline is not extended. Extending the deadline
/// takes a request to the server, which is not worthwhile for such a short sleep.
const SHORT_SLEEP_MS: u64 = 2_000;
const STALLED_MS: u64 = 7 * 86_400_000;

/// Extends the task's default deadline if a wait of `ms` would end close to that deadline. A
/// deadline that the client set is not extended, so this returns false if the wait would outlast
/// it.
pub(crate) async fn extend_deadline(attempt: &Attempt, ms: u64) -> Result<bool> {
    if ms <= SHORT_SLEEP_MS {
        return Ok(true);
    }
    match attempt.send("renew", json!({ "needs_ms": ms })).await {
        Err(error) if error.known_details().field == Some("needs_ms") => Ok(false),
        renewed => renewed.map(|()| true),
    }
}

/// Extends the deadline of a retry to cover a wait that began in the original, failed task. The
/// failed task already extended its own deadline, but a retry is a new task with a new deadline.
pub(crate) async fn extend_inherited_deadline(operation: &Operation) -> Result {
    let until = operation.read(|record| {
        if record.attempt == 0 {
            record.state.until
        } else {
            0
        }
    });

    let attempt = &operation.attempt;
    extend_deadline(attempt, until.unwrap_or(0).saturating_sub(attempt.now_ms()))
        .await
        .map(drop)
}

/// Returns whether the task has finished no step for a week. `Error::retry_later` then extends its
/// deadline no more, because its cause may be permanent.
pub(crate) fn is_stalled(attempt: &Attempt) -> bool {
    let state = attempt.state.lock();
    let records = state.replay.records.all().iter();
    let completed = records.filter(|record| record.status == RecordStatus::Completed);
    let last_progress_ms = completed
        .filter_map(|record| record.ended_ms)
        .chain(parse_timestamp_ms(&attempt.task.created_at))
        .max();
    last_progress_ms.is_some_and(|ms| ms.saturating_add(STALLED_MS) < attempt.now_ms())
}

pub(crate) async fn wait_until(operation: &Operation, wait: Wait) -> Result {
    let Operation { attempt, key, .. } = operation;
    let until = wait.until().unwrap_or(0);
    let left = Duration::from_millis(until.saturating_sub(attempt.now_ms()));
    if left.is_zero() {
        return Ok(());
    }

    let due = attempt.until_woken(key, |_| (until <= attempt.now_ms()).then_some(()));
    operation
        .wait(wait, async {
            tokio::time::timeout(left, due).await.unwrap_or(Ok(()))
        })
        .await
}

pub(crate) async fn sleep(attempt: &Arc<Attempt>, duration: Duration) -> Result {
    let ms = milliseconds(duration);
    // A sleep's record key omits the duration, which is often computed from the clock and would
    // differ in a replay.
    let identity = OperationIdentity {
        match_by: MatchBy::Sleep,
        ..OperationIdentity::new(RecordKind::Sleep, "sleep".into(), "", Some(ms.to_string()))
    };
    let operation = Operation::begin(attempt, identity).await?;
    if caught_rejection(&operation).is_some() {
        let rejection = operation.replay_error();
        return operation.end(Err(rejection)).await;
    }
    if operation.is_finished() {
        return operation.end(Ok(())).await;
    }

    if operation.earlier == Some(RecordStatus::Waiting) {
        extend_inherited_deadline(&operation).await?;
    } else {
        let until = timer_start(attempt, &operation.key).saturating_add(ms);
        // A sleep that would end after the deadline is an error, except in a race. There, another
        // branch may finish first, so the sleep may never run to its end.
        if !extend_deadline(attempt, ms).await? && !is_in_race(&operation) {
            // Do not reword this error message. A handler may catch the error and pass its text to
            // a step or a child task. After an upgrade, a replay with different text would not
            // match the saved record.
            let error = Error::client_fault(format!(
                "a sleep of {ms} ms would end after the deadline that the task's caller has set"
            ));
            let rejection = record_rejection(&operation, error, RejectedRequest::default());
            return operation.end(Err(rejection)).await;
        }

        operation
            .commit_wait(None, |record| record.state.until = until)
            .await?;
    }

    let until = operation.read(|record| record.state.until).unwrap_or(0);
    wait_until(&operation, Wait::Sleep(until)).await?;
    // This sleep may be in one branch of `task.race`. If another branch's wait ended before
    // `until`, let that branch continue first.
    await_race_order(attempt, &operation.key, RaceAction::Timer(until)).await?;
    attempt.state.lock().replay.finish(&operation.key, |_| {});
    operation.end(Ok(())).await
}

fn is_in_race(Operation { attempt, key, .. }: &Operation) -> bool {
    let replay = &attempt.state.lock().replay;
    replay
        .scope(key)
        .path
        .iter()
        .any(|outer| replay.scope(outer).identity.kind == RecordKind::Race)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::attempt::interruptions::tests::{begin, new_attempt};
    use crate::worker::replay::records::ROOT;

    #[test]
    fn an_old_task_is_stalled_until_it_finishes_a_step() {
        let mut attempt = new_attempt();
        attempt.task.created_at = "2020-01-01T00:00:00.000Z".into();
        assert!(is_stalled(&attempt));

        let key = begin(&attempt, ROOT, "poll");
        attempt.state.lock().replay.finish(&key, |_| {});
        assert!(!is_stalled(&attempt));
    }
}
