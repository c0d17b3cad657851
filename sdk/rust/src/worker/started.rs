//! Creates the children of `Task::start`, and continues them in a retry, although the code that
//! started them does not run.
//!
//! Each has two records. Its step holds the request, and a retry keeps or drops that with the steps
//! around it. A waiting call directly in the handler names the child. A retry reopens that one, and
//! through it the server finds the child to continue.

use serde_json::{Value, json};

use super::attempt::Attempt;
use super::children::{child_of, is_final_budget_refusal};
use super::meters::pause_for_budget;
use super::records::{Kind, ROOT, Record, Records, STARTED, Status, stem_of};
use crate::client::api::task_path;
use crate::client::text;
use crate::error::{Error, Result};

/// Ends the id of a step that has started a child.
pub const ID_SUFFIX: &str = ":$start";

fn call_key(request: &Value) -> String {
    format!("{STARTED}{}#1", text(&request["key"]))
}

fn call_number(attempt: &Attempt, request: &Value) -> Option<u32> {
    attempt
        .state
        .lock()
        .replay
        .records
        .get(&call_key(request))
        .map(|call| call.number)
}

/// The child that this task has for a request.
fn recorded_child(attempt: &Attempt, request: &Value) -> Option<String> {
    let state = attempt.state.lock();
    let call = state.replay.records.get(&call_key(request))?;
    call.child
        .clone()
        .filter(|_| call.status == Status::Waiting)
}

/// Creates or continues the child, unless this task has it. The request's key makes this safe to
/// repeat.
pub async fn ensure_child(attempt: &Attempt, request: &Value) -> Result<String> {
    if let Some(child) = recorded_child(attempt, request) {
        return Ok(child);
    }

    let body =
        json!({ "children": [{ "task": request, "record": call_number(attempt, request) }] });
    let child = loop {
        let answers = attempt
            .api
            .post(&task_path(attempt.id(), "/children"), &body)
            .await?;
        let wait_ms = match child_of(&answers[0]) {
            Ok(child) => break text(&child["id"]).to_owned(),
            Err(error) if is_final_budget_refusal(&error) => return Err(attempt.fail_with(error)),
            Err(error) => error.details()["wait_ms"].as_u64().ok_or(error)?,
        };
        Box::pin(pause_for_budget(attempt, wait_ms)).await?;
    };

    let target = request["capability"]
        .as_str()
        .unwrap_or_else(|| text(&request["provider_agent_id"]));
    attempt.change(|state| {
        let call = state.replay.put(ROOT, &call_key(request));
        call.kind = Kind::Call;
        call.name = format!("started {target}");
        call.status = Status::Waiting;
        call.child = Some(child.clone());
        call.tries = 1;
        // A retry's `from` drops what began after its step, so this call begins before all.
        call.began = 0;
    });
    Ok(child)
}

/// For a step that does not run again. A refusal fails the task, since the handler would take it
/// for that step's error.
pub async fn continue_children_in(attempt: &Attempt, key: &str) -> Result {
    for request in requests_to_continue(attempt, key)? {
        if let Err(error) = Box::pin(ensure_child(attempt, &request)).await {
            attempt.check_running()?;
            let step = call_number(attempt, &request).map(|number| format!(" of step {number}"));
            let message = format!(
                "Muster could not retry the child task{}: {error}",
                step.unwrap_or_default()
            );
            return Err(attempt.fail_with(Error::fatal(message)));
        }
    }

    Ok(())
}

/// The winner of a race stands for the other branches too.
fn requests_to_continue(attempt: &Attempt, key: &str) -> Result<Vec<Value>> {
    let state = attempt.state.lock();
    let scope = state.replay.scope(key);
    let outer = if scope.identity.kind == Kind::Branch {
        scope.parent()
    } else {
        key
    };

    let mut requests = Vec::new();
    if let Some(outer) = state.replay.records.get(outer) {
        add_requests(&state.replay.records, outer, &mut requests)?;
    }
    Ok(requests)
}

fn add_requests(records: &Records, outer: &Record, requests: &mut Vec<Value>) -> Result {
    if outer.status == Status::Completed && stem_of(&outer.key).ends_with(ID_SUFFIX) {
        requests.push(outer.value()?["request"].take());
    }

    for inner in records.inside(&outer.key) {
        // What the last try of a step did not reach is no part of its result.
        let is_of_earlier_try = inner.kind == Kind::Step
            && matches!(inner.status, Status::Pending | Status::Failed)
            && outer.status.is_finished();
        if !inner.left_behind && !is_of_earlier_try {
            add_requests(records, inner, requests)?;
        }
    }

    Ok(())
}
