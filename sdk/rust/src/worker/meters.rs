//! Reports what a task uses, and waits while its rules or its budget have no room.

use std::collections::HashMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::attempt::Attempt;
use super::records::ROOT;
use super::scope::{Scope, Wait};
use super::state::State;
use super::waits::digest;
use crate::client::api::task_path;
use crate::client::random_key;
use crate::error::{Error, Result};

/// A task keeps its slot for a wait up to this long. One that cannot be parked asks again so often.
const SHORT_WAIT_MS: u64 = 2_000;
/// How often a step asks again while other branches keep its task from being parked.
const POLL_MS: u64 = 5_000;

/// The reports of usage in one try of a scope.
#[derive(Default)]
pub struct Reports {
    has_acquired: bool,
    /// The scope's `last_order` at the newest, and how often each was made there.
    last_order: Option<u32>,
    counts: HashMap<String, u32>,
}

pub(super) async fn report(attempt: &Attempt, amounts: Value) -> Result {
    // What an attempt that is over has used is paid for all the same.
    let report = match attempt.scope() {
        Ok(key) => report_of(attempt, &key, &amounts, false),
        Err(_) => Some(json!({ "id": random_key(), "amounts": amounts })),
    };
    match report {
        Some(report) => send(attempt, &report).await.map(drop),
        None => Ok(()),
    }
}

pub(super) async fn acquire(attempt: &Attempt, amounts: Value) -> Result {
    let key = attempt.scope()?;
    let parkable = if_parkable(attempt, &key);
    let Some(report) = report_of(attempt, &key, &amounts, true) else {
        return Ok(());
    };
    wait_for_room(attempt, parkable, report).await
}

/// Before new work begins in a scope.
pub(super) async fn check_budget(attempt: &Attempt, key: &str) -> Result {
    let has_room = attempt
        .has_room_until
        .is_some_and(|until| tokio::time::Instant::now() < until)
        && attempt.state.lock().replay.records.last_order == 0;
    if (has_room || !attempt.has_budget) && !attempt.state.lock().is_spent {
        return Ok(());
    }

    Box::pin(wait_for_room(
        attempt,
        if_parkable(attempt, key),
        json!({ "id": random_key() }),
    ))
    .await
}

/// Nothing if a replay would pay again: for anything in a step, and in the handler for what follows
/// its last operation.
fn if_parkable<'a>(attempt: &Attempt, key: &'a str) -> Option<&'a str> {
    let replay = &attempt.state.lock().replay;
    let has_paid = |key: &String| {
        let scope = replay.scope(key);
        scope
            .reports
            .last_order
            .is_some_and(|order| key != ROOT || order == scope.last_order)
    };
    (!replay.scope(key).path.iter().any(has_paid)).then_some(key)
}

/// Whether an earlier attempt or task is known to have got beyond this point.
fn is_passed_through(
    State {
        replay,
        last_inherited_order,
        ..
    }: &State,
    key: &str,
    attempt: u64,
) -> bool {
    let scope = replay.scope(key);
    if scope.last_order > 0 {
        return scope.last_order <= *last_inherited_order || scope.is_replaying && key == ROOT;
    }
    replay
        .records
        .inside(key)
        .any(|record| record.attempt != attempt)
}

/// Nothing for code that a replay or a retry only passes through.
fn report_of(attempt: &Attempt, key: &str, amounts: &Value, is_acquiring: bool) -> Option<Value> {
    let state = &mut *attempt.state.lock();
    let is_step = key != ROOT;
    let was_passed = is_passed_through(state, key, attempt.number);
    let Scope {
        reports,
        last_order,
        failures,
        identity,
        ..
    } = state.replay.scope_mut(key);

    reports.has_acquired |= is_acquiring;
    // After an operation, a report may be about that one's result, which a replay gets without
    // paying again.
    let is_real = is_step && (reports.has_acquired || *last_order == 0);
    if !is_real && was_passed {
        return None;
    }

    if reports.last_order.replace(*last_order) != Some(*last_order) {
        reports.counts.clear();
    }

    let place = digest(json!([
        key,
        last_order,
        is_step.then_some((failures, &attempt.task["tries"])),
        amounts
    ]));
    let occurrence = *reports
        .counts
        .entry(place.clone())
        .and_modify(|count| *count += 1)
        .or_insert(1);

    let ticket = format!("{place}-{occurrence}");
    let id = if *last_order > 0 && !is_real {
        ticket.clone()
    } else {
        random_key()
    };

    Some(
        json!({ "id": id, "ticket": ticket, "amounts": amounts, "step": is_step.then_some(&identity.label) }),
    )
}

/// Returns how long to wait.
async fn send(attempt: &Attempt, report: &Value) -> Result<u64> {
    let answer = attempt
        .api
        .post(&task_path(attempt.id(), "/usage"), report)
        .await?;
    attempt.state.lock().is_spent = answer["is_spent"] == true;
    Ok(answer["wait_ms"].as_u64().unwrap_or(0))
}

async fn wait_for_room(attempt: &Attempt, parkable: Option<&str>, mut report: Value) -> Result {
    report["acquire"] = true.into();
    loop {
        let failing = |error: Error| match error.code() {
            Some("budget_spent") => attempt.fail_with(error),
            _ => error,
        };
        let ms = attempt
            .ending_if_lost(send(attempt, &report).await)
            .map_err(failing)?;
        attempt.check_running()?;
        if ms == 0 {
            return Ok(());
        }
        pause(attempt, parkable, ms).await?;
    }
}

/// Waits before the caller repeats a request that a budget has refused.
pub(super) async fn pause_for_budget(attempt: &Attempt, ms: u64) -> Result {
    let key = attempt.scope()?;
    pause(attempt, if_parkable(attempt, &key), ms).await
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
