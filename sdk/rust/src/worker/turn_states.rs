//! What a turn keeps for later turns, and reads of earlier ones.

use http::Method;
use serde_json::{Value, json};

use super::attempt::Attempt;
use super::records::{ROOT, checked_depth};
use crate::client::api::{escaped, task_path};
use crate::error::{Error, Result};

fn is_turn(attempt: &Attempt) -> bool {
    !attempt.task["conversation_id"].is_null()
}

/// `null` if no earlier turn has kept one.
pub async fn read(attempt: &Attempt, name: &str) -> Result<Value> {
    if !is_turn(attempt) {
        return Ok(Value::Null);
    }
    let path = task_path(attempt.id(), &format!("/state?name={}", escaped(name)));
    let mut found = attempt.ending_if_lost(attempt.api.get(&path).await)?;
    attempt.check_running()?;
    Ok(found["state"].take())
}

pub fn keep(attempt: &Attempt, name: &str, state: Value) -> Result {
    if attempt.scope()? != ROOT {
        return Err(Error::fatal(
            "keep() was called inside task.step() or task.race(), where a replay could skip it: call \
             keep() outside steps and races",
        ));
    }
    let state = checked_depth("a state", state)?;
    attempt.state.lock().kept.insert(name.to_owned(), state);
    Ok(())
}

/// Before the completion, with which they count.
pub async fn send(attempt: &Attempt) -> Result {
    let kept = std::mem::take(&mut attempt.state.lock().kept);
    for (name, state) in kept.into_iter().filter(|_| is_turn(attempt)) {
        let mut body = json!({ "attempt": attempt.number, "name": name });
        body["state"] = state;
        let sent = attempt
            .api
            .request(Method::PUT, &task_path(attempt.id(), "/state"), &body)
            .await;
        attempt.ending_if_lost(sent)?;
    }

    Ok(())
}
