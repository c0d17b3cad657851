//! Reports a task's usage, such as tokens or cost, and waits if a limit does not allow more usage.
//!
//! A replay repeats the code outside steps, so a report from there counts in every attempt. Inside a
//! step, a report that follows a finished operation counts once.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::client::transport::api::{random_key, task_path};
use crate::client::transport::responses::parse_response;
use crate::error::{Error, Result};
use crate::json::or_default;
use crate::worker::attempt::handle::Attempt;
use crate::worker::attempt::step_timeouts::PausedTimeouts;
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
    let parkable = key_if_parkable(attempt, &key);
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
    if (was_just_checked || !attempt.has_budget()) && !attempt.state.lock().is_spent {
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
/// A replay would repeat paid work, or acquire again and so never get further. Parking repeats nothing
/// if the worker keeps the task, as it does inside a step of the application.
fn key_if_parkable<'a>(attempt: &Attempt, key: &'a str) -> Option<&'a str> {
    let replay = &attempt.state.lock().replay;
    let would_repeat_usage = |outer: &String| {
        let Scope {
            reports,
            last_order,
            ..
        } = replay.scope(outer);
        if outer == ROOT {
            reports.has_acquired || reports.last_order == Some(*last_order)
        } else {
            reports.last_order.is_some()
        }
    };

    let path = &replay.scope(key).path;
    let is_kept = path.iter().any(|outer| replay.scope(outer).is_unrepeatable);
    (is_kept || !path.iter().any(would_repeat_usage)).then_some(key)
}

/// Builds a usage report. Returns `None` if the task that this task retries has reported the usage.
fn build_report(
    attempt: &Attempt,
    key: &str,
    amounts: &Value,
    is_acquiring: bool,
) -> Option<Value> {
    let state = &mut *attempt.state.lock();
    let is_step = key != ROOT;
    let last_inherited_order = state.last_inherited_order;
    let Scope {
        reports,
        last_order,
        failures,
        identity,
        ..
    } = state.replay.scope_mut(key);

    reports.has_acquired |= is_acquiring;
    // A step often runs an operation, and then reports what the operation used. A replay skips the
    // operation but still reaches the report, which would count the usage twice. That is ruled out if
    // the step has acquired capacity, or if no operation has ended in the step yet.
    let is_new_usage = !is_step || reports.has_acquired || *last_order == 0;
    if !is_new_usage && *last_order <= last_inherited_order {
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
    let id = if is_new_usage {
        random_key()
    } else {
        ticket.clone()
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
        attempt.until_thawed().await?;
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
    match parkable.filter(is_idle) {
        None => {
            let short_wait = sleep(Duration::from_millis(ms.min(SHORT_WAIT_MS)));
            attempt.unless_ended(short_wait).await
        }
        Some(ROOT) => Err(attempt.park_for(ms)),
        Some(key) => {
            let wait = Wait::Backoff {
                until: attempt.now_ms() + ms,
                needs_new_claim: false,
            };
            // A step's timeout limits its work, and the step has not been allowed to work yet.
            let _paused = PausedTimeouts::new(attempt, key);
            let poll = timeout(Duration::from_millis(ms.min(POLL_MS)), attempt.next_thaw());
            let polled = attempt.wait_in(key, wait, attempt.unless_ended(poll)).await;
            polled.map(drop)
        }
    }
}
