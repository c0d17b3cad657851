//! Reports a task's usage, such as tokens or cost, and waits if a limit does not allow more usage.
//!
//! Much of this module deals with replays. A replay runs the handler's code again, and must not
//! count the same usage twice.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::client::transport::api::{random_key, task_path};
use crate::client::transport::responses::parse_response;
use crate::error::{Error, Result};
use crate::json::or_default;
use crate::worker::attempt::handle::Attempt;
use crate::worker::attempt::state::AttemptState;
use crate::worker::replay::digests::digest;
use crate::worker::replay::records::ROOT;
use crate::worker::replay::scope::{Scope, Wait};

/// If a wait lasts at most this long, the task stays on its worker. For a longer wait the task is
/// *parked*, which means that it leaves the worker and is replayed later. A task that cannot be
/// parked asks the server again at this interval.
const SHORT_WAIT_MS: u64 = 2_000;
/// A step may be waiting for budget while parallel branches keep the task on its worker. In that
/// case, the step asks the server again at this interval.
const POLL_MS: u64 = 5_000;

#[derive(Serialize)]
struct UsageReport {
    /// The server counts a report with this id only once.
    id: String,
    /// Identifies where in the handler the report was made. A replay sends the same ticket, so the
    /// task keeps its place in the server's wait queue.
    ticket: String,
    amounts: Value,
    step: Option<String>,
}

#[derive(Deserialize)]
struct UsageResponse {
    /// True if one of the task's budgets is used up.
    #[serde(default, deserialize_with = "or_default")]
    is_spent: bool,
    /// How long to wait before asking again. It is 0 if the usage was accepted.
    wait_ms: u64,
}

pub(crate) async fn report(attempt: &Attempt, amounts: Value) -> Result {
    // Usage is reported even after the attempt has ended, because it must still be paid for.
    let report = match attempt.scope() {
        Ok(key) => build_report(attempt, &key, &amounts, false),
        Err(_) => Some(json!({ "id": random_key(), "amounts": amounts })),
    };
    match report {
        Some(report) => send(attempt, &report).await.map(drop),
        None => Ok(()),
    }
}

pub(crate) async fn acquire(attempt: &Attempt, amounts: Value) -> Result {
    let key = attempt.scope()?;
    let mut follows_other_work = false;
    {
        let state = &mut *attempt.state.lock();
        let is_anchored = state.anchored_polls > 0;
        let scope = state.replay.scope_mut(&key);
        if let Some(step_try) = &mut scope.step_try {
            step_try.end_stretch();
            // The step has awaited something else since its last operation.
            follows_other_work = scope.last_order > 0 && !is_anchored;
        }
    }

    let parkable = if follows_other_work {
        None
    } else {
        key_if_parkable(attempt, &key)
    };
    let Some(report) = build_report(attempt, &key, &amounts, true) else {
        return Ok(());
    };
    wait_for_capacity(attempt, parkable, report).await
}

/// Waits until the task's budgets allow new work to begin in a scope.
pub(crate) async fn check_budget(attempt: &Attempt, key: &str) -> Result {
    // The server checked the budgets when it assigned the task. That check still counts if it was
    // moments ago and no operation has ended since (`last_order` is 0).
    let was_just_checked = attempt
        .within_budget_until
        .is_some_and(|until| tokio::time::Instant::now() < until)
        && attempt.state.lock().replay.records.last_order == 0;
    if (was_just_checked || !attempt.has_budget) && !attempt.state.lock().is_spent {
        return Ok(());
    }

    let empty_report = json!({ "id": random_key() });
    Box::pin(wait_for_capacity(
        attempt,
        key_if_parkable(attempt, key),
        empty_report,
    ))
    .await
}

/// Returns the key if the task may be parked in this scope, and `None` otherwise.
///
/// Parking leads to a replay, and the replay must not repeat work that has already been paid for.
/// So a task cannot be parked inside a step that has reported usage or done other work, because
/// the step would run again. It also cannot be parked if the handler itself has reported usage
/// since its last operation ended.
fn key_if_parkable<'a>(attempt: &Attempt, key: &'a str) -> Option<&'a str> {
    let replay = &attempt.state.lock().replay;
    // `has_paid` is true if a replay would repeat work for which this scope has reported usage. An
    // unfinished step runs again in full, so all of its reports count. For the handler itself
    // (`ROOT`), only the reports since the last operation ended count.
    let has_paid = |key: &String| {
        let scope = replay.scope(key);
        scope
            .reports
            .last_order
            .is_some_and(|order| key != ROOT || order == scope.last_order)
    };
    let has_worked = |key: &String| {
        let step_try = replay.scope(key).step_try.as_ref();
        step_try
            .is_some_and(|step_try| step_try.has_awaited_other_work || step_try.has_slow_stretch)
    };

    let mut path = replay.scope(key).path.iter();
    let would_repeat_work = path.any(|outer| has_paid(outer) || has_worked(outer));
    (!would_repeat_work).then_some(key)
}

/// Returns whether the step or handler `key` is repeating code that has run before. The code may
/// have run in an earlier attempt or, if this task is a retry, in the failed task.
fn was_already_run(
    AttemptState {
        replay,
        last_inherited_order,
        ..
    }: &AttemptState,
    key: &str,
    attempt: u64,
) -> bool {
    let scope = replay.scope(key);
    // `last_order` is the number of the last operation that ended in this scope, or 0 if there is
    // none. The current code follows that operation, and is a repeat in two cases. Either the
    // operation was inherited from a failed task, or the handler is still replaying an earlier
    // attempt.
    if scope.last_order > 0 {
        return scope.last_order <= *last_inherited_order || scope.is_replaying && key == ROOT;
    }
    replay
        .records
        .inside(key)
        .any(|record| record.attempt != attempt)
}

/// Builds a usage report. Returns `None` if an earlier attempt or task already ran this code and
/// reported its usage.
fn build_report(
    attempt: &Attempt,
    key: &str,
    amounts: &Value,
    is_acquiring: bool,
) -> Option<Value> {
    let state = &mut *attempt.state.lock();
    let is_step = key != ROOT;
    let was_passed = was_already_run(state, key, attempt.number);
    let Scope {
        reports,
        last_order,
        failures,
        identity,
        ..
    } = state.replay.scope_mut(key);

    reports.has_acquired |= is_acquiring;
    // A report is not always for new usage. For example, a handler may run a step and then report
    // the step's tokens. A replay skips the step, but repeats the report. We can be sure that usage
    // is new only inside a step. Even there, the step must either have called `acquire`, or not
    // have finished an inner operation yet.
    let is_new_usage = is_step && (reports.has_acquired || *last_order == 0);
    if !is_new_usage && was_passed {
        return None;
    }

    if reports.last_order.replace(*last_order) != Some(*last_order) {
        reports.counts.clear();
    }

    let position = digest(json!([
        key,
        last_order,
        is_step.then_some((failures, attempt.task.tries)),
        amounts
    ]));
    let occurrence = *reports
        .counts
        .entry(position.clone())
        .and_modify(|count| *count += 1)
        .or_insert(1);

    let ticket = format!("{position}-{occurrence}");
    // A report that a replay may repeat gets a reproducible id, so that the server counts it once.
    let id = if *last_order > 0 && !is_new_usage {
        ticket.clone()
    } else {
        random_key()
    };

    let step = is_step.then(|| identity.label.clone());
    Some(json!(UsageReport {
        id,
        ticket,
        amounts: amounts.clone(),
        step
    }))
}

/// Sends a report, and returns how many milliseconds to wait before repeating it.
async fn send(attempt: &Attempt, report: &Value) -> Result<u64> {
    let path = task_path(attempt.id(), "/usage");
    let response = attempt.api.post(&path, report).await?;
    let response: UsageResponse = parse_response("the usage", response)?;

    attempt.state.lock().is_spent = response.is_spent;
    Ok(response.wait_ms)
}

async fn wait_for_capacity(attempt: &Attempt, parkable: Option<&str>, mut report: Value) -> Result {
    report["acquire"] = true.into();
    loop {
        let failing = |error: Error| match error.code() {
            Some("budget_spent") => attempt.fail_with(error),
            _ => error,
        };
        let ms = attempt
            .stop_if_claim_lost(send(attempt, &report).await)
            .map_err(failing)?;
        attempt.check_running()?;
        if ms == 0 {
            return Ok(());
        }
        pause(attempt, parkable, ms).await?;
    }
}

/// Waits before the caller repeats a request that a budget has rejected.
pub(crate) async fn pause_for_budget(attempt: &Attempt, ms: u64) -> Result {
    let key = attempt.scope()?;
    pause(attempt, key_if_parkable(attempt, &key), ms).await
}

async fn pause(attempt: &Attempt, parkable: Option<&str>, ms: u64) -> Result {
    let is_idle = |key: &&str| {
        let replay = &attempt.state.lock().replay;
        ms > SHORT_WAIT_MS && replay.scope(key).open == 0 && replay.scope(key).wait.is_none()
    };
    let sleep_for = |ms| attempt.unless_ended(sleep(Duration::from_millis(ms)));
    match parkable.filter(is_idle) {
        None => sleep_for(ms.min(SHORT_WAIT_MS)).await,
        Some(ROOT) => Err(attempt.park_for(ms)),
        Some(key) => {
            let wait = Wait::Backoff {
                until: attempt.now_ms() + ms,
                needs_new_attempt: false,
            };
            attempt.wait_in(key, wait, sleep_for(ms.min(POLL_MS))).await
        }
    }
}
