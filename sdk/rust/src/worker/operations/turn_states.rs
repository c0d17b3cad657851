//! Saves the state that a conversation turn passes on to later turns, and reads the state of
//! earlier turns.
//!
//! A *turn* is a task that answers one message of a conversation.

use std::sync::Once;

use http::Method;
use serde_json::{Value, json};

use crate::client::transport::api::{percent_encoded, task_path};
use crate::error::{Error, Result};
use crate::json::take_field;
use crate::worker::attempt::handle::Attempt;
use crate::worker::replay::records::{ROOT, checked_depth};

const STATE_NOT_KEPT: &str =
    "keep() has no effect, because this task is not a turn of a conversation.";

fn is_turn(attempt: &Attempt) -> bool {
    attempt.task.conversation_id.is_some()
}

/// Returns the named state, or null if no earlier turn has saved it.
pub async fn read(attempt: &Attempt, name: &str) -> Result<Value> {
    if !is_turn(attempt) {
        return Ok(Value::Null);
    }
    let path = task_path(
        attempt.id(),
        &format!("/state?name={}", percent_encoded(name)),
    );
    attempt.until_thawed().await?;
    let mut found = attempt.stop_if_claim_lost(attempt.api.get(&path).await)?;
    attempt.check_running()?;
    Ok(take_field(&mut found, "state"))
}

pub fn keep(attempt: &Attempt, name: &str, state: Value) -> Result {
    // `ROOT` means that the caller is the handler itself, and not a step or a race inside it.
    if attempt.scope()? != ROOT {
        return Err(Error::fatal(
            "keep() was called inside task.step() or task.race(), where a replay could skip it: call \
             keep() outside steps and races",
        ));
    }
    let state = checked_depth("a state", state)?;
    if !is_turn(attempt) {
        return report_lost_state(attempt);
    }

    attempt
        .state
        .lock()
        .turn_states
        .insert(name.to_owned(), state);
    Ok(())
}

/// A chat handler is often also run alone, for example in a test. No later turn misses its state.
fn report_lost_state(attempt: &Attempt) -> Result {
    static LOGGED: Once = Once::new();

    let task = &attempt.task;
    if task.parent_task_id.is_some() || task.schedule.name.is_some() {
        return attempt.fail_if_new(Error::fatal(format!(
            "{STATE_NOT_KEPT} Call it only if `task.conversation()` is set, or return the value to a \
             turn and keep it there."
        )));
    }

    LOGGED.call_once(|| {
        let id = attempt.id();
        (attempt.log)(&format!(
            "task {id}: {STATE_NOT_KEPT} This is logged only once."
        ));
    });
    Ok(())
}

/// Sends the saved states. Call this before completing the task, because the server applies them on
/// completion.
pub async fn send(attempt: &Attempt) -> Result {
    let states = std::mem::take(&mut attempt.state.lock().turn_states);
    for (name, state) in states {
        let mut body = json!({ "attempt": attempt.number(), "name": name });
        body["state"] = state;
        let sent = attempt
            .api
            .request(Method::PUT, &task_path(attempt.id(), "/state"), &body)
            .await;
        attempt.stop_if_claim_lost(sent)?;
    }

    Ok(())
}
