//! Reports what a task uses, and waits while its rules or its budget have no room.

use std::collections::HashMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::attempt::Attempt;
use super::records::ROOT;
use super::scope::{Scope, Wait};
use super::state::State;
use super::waits::{digest, now_ms};
use crate::client::api::task_path;
use crate::client::random_key;
use crate::error::{Error, Result};

/// A task keeps its slot for a wait up to this long. One that cannot be parked asks again so often.
const SHORT_WAIT_MS: u64 = 2_000;

pub(super) async fn report(attempt: &Attempt, amounts: Value) -> Result {
    // What an attempt that is over has used is paid for all the same.
    let report = match attempt.scope() {
        Ok(key) => report_of(attempt, &key, &amounts),
        Err(_) => Some(json!({ "id": random_key(), "amounts": amounts })),
    };
    match report {
        Some(report) => send(attempt, &report).await.map(drop),
        None => Ok(()),
    }
}

pub(super) async fn acquire(attempt: &Attempt, amounts: Value) -> Result {
    let key = attempt.scope()?;
    // After parking, the code since the scope's last operation runs again, and so would what it has paid for.
    let may_park = reports_at(attempt.state.lock().replay.scope_mut(&key)).is_empty();
    let Some(report) = report_of(attempt, &key, &amounts) else { return Ok(()) };
    wait_for_room(attempt, may_park.then_some(&key), report).await
}

/// Before new work begins in a scope.
pub(super) async fn check_budget(attempt: &Attempt, key: &str) -> Result {
    if !attempt.state.lock().is_spent {
        return Ok(());
    }
    Box::pin(wait_for_room(attempt, Some(key), json!({ "id": random_key() }))).await
}

fn reports_at(scope: &mut Scope) -> &mut HashMap<String, u32> {
    let place = (scope.tries, scope.last_order);
    if scope.reports.0 != place {
        scope.reports = (place, HashMap::new());
    }
    &mut scope.reports.1
}

/// Whether an earlier attempt or task is known to have got beyond this point of the scope.
fn is_passed_through(State { replay, last_inherited_order, .. }: &State, key: &str, attempt: u64) -> bool {
    let scope = replay.scope(key);
    if scope.last_order > 0 {
        return scope.is_replaying || scope.last_order <= *last_inherited_order;
    }
    replay.records.inside(key).any(|record| record.attempt != attempt)
}

/// Nothing for code that a replay or a retry only passes through.
fn report_of(attempt: &Attempt, key: &str, amounts: &Value) -> Option<Value> {
    let state = &mut *attempt.state.lock();
    if is_passed_through(state, key, attempt.number) {
        return None;
    }
    let scope = state.replay.scope_mut(key);
    let last_order = scope.last_order;
    let place = digest(json!([key, last_order, amounts]));
    let occurrence = *reports_at(scope).entry(place.clone()).and_modify(|count| *count += 1).or_insert(1);
    let ticket = format!("{place}-{occurrence}");
    // After an operation it may be about that one's result, which a replay gets without paying again.
    let id = if last_order > 0 { ticket.clone() } else { random_key() };
    let step = (key != ROOT).then_some(&scope.identity.label);
    Some(json!({ "id": id, "ticket": ticket, "amounts": amounts, "step": step }))
}

/// Returns how long to wait.
async fn send(attempt: &Attempt, report: &Value) -> Result<u64> {
    let answer = attempt.api.post(&task_path(attempt.id(), "/usage"), report).await?;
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
        let ms = attempt.ending_if_lost(send(attempt, &report).await).map_err(failing)?;
        attempt.check_running()?;
        if ms == 0 {
            return Ok(());
        }
        let is_idle = |key: &&str| {
            let replay = &attempt.state.lock().replay;
            ms > SHORT_WAIT_MS && replay.scope(key).open == 0 && replay.scope(key).wait.is_none()
        };
        let pause = |ms| attempt.unless_ended(sleep(Duration::from_millis(ms)));
        match parkable.filter(is_idle) {
            None => pause(ms.min(SHORT_WAIT_MS)).await?,
            Some(ROOT) => return Err(attempt.park_for(ms)),
            Some(key) => {
                let wait = Wait::Backoff { until: now_ms() + ms, needs_new_attempt: false };
                attempt.wait_in(key, wait, pause(ms)).await?;
            }
        }
    }
}
