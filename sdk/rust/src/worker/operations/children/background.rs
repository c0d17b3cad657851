//! Creates the background child tasks of `Task::start`.
//!
//! A failed parent can be retried as a new task. The retry skips finished steps, including the
//! steps that started children. This module therefore creates new children for the retry, and each
//! new child continues the work of an old one.
//!
//! Each child has two records:
//!
//! The first is the record of the step that started the child. It contains the request that created
//! the child. The second is a call record at the top level of the handler. It contains the child's
//! id, so that the server can tell which old child a new one continues.
//!
//! The step's record is dropped if a retry runs the enclosing steps again. The call record is
//! always kept.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::creation::{is_final_budget_refusal, post_children};
use crate::client::tasks::targets::TaskRequestView;
use crate::error::{Error, Result};
use crate::json::{into_record, or_default, text, view};
use crate::worker::attempt::children::ChildRequest;
use crate::worker::attempt::handle::Attempt;
use crate::worker::operations::usage::pause_for_budget;
use crate::worker::replay::records::{
    ROOT, Record, RecordKind, RecordStatus, Records, START_ID_SUFFIX, STARTED_KEY_PREFIX, key_stem,
};

/// The recorded result of a step that starts a child.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StartResult {
    #[serde(deserialize_with = "or_default")]
    pub child: String,
    pub request: Value,
}

fn call_key(request: &Value) -> String {
    format!(
        "{STARTED_KEY_PREFIX}{}#1",
        text(&view::<TaskRequestView<'_>>(request).key)
    )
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

/// Returns the id of the child that this task already has for a request.
fn recorded_child(attempt: &Attempt, request: &Value) -> Option<String> {
    let state = attempt.state.lock();
    let call = state.replay.records.get(&call_key(request))?;
    if call.status == RecordStatus::Waiting {
        call.child.clone()
    } else {
        None
    }
}

/// Returns the id of the child for a request, and asks the server to create the child if necessary.
/// If this task is a retry, the new child continues the work of the failed task's child. The
/// request has an idempotency key, so it is safe to repeat.
pub async fn ensure_child(attempt: &Attempt, request: &Value) -> Result<String> {
    if let Some(child) = recorded_child(attempt, request) {
        return Ok(child);
    }

    let creation = ChildRequest {
        task: request.clone(),
        record: call_number(attempt, request),
    };
    let child = loop {
        let wait_ms = match post_children(attempt, &[&creation]).await?.remove(0) {
            Ok(child) => break child.id,
            // A spending limit rejected the child's price, and waiting will not help.
            Err(error) if is_final_budget_refusal(&error) => return Err(attempt.fail_with(error)),
            Err(error) => error.known_details().wait_ms.ok_or(error)?,
        };
        Box::pin(pause_for_budget(attempt, wait_ms)).await?;
    };

    let fields: TaskRequestView<'_> = view(request);
    let target = fields.capability.unwrap_or(fields.provider_agent_id);
    attempt.change(|state| {
        // `ROOT` puts the record at the top level of the handler, outside any step.
        let call = state.replay.put(ROOT, &call_key(request));
        call.kind = RecordKind::Call;
        call.name = format!("started {target}");
        call.status = RecordStatus::Waiting;
        call.child = Some(child.clone());
        call.tries = 1;
        // A retry with the `from` option drops all records that began after the given step. This
        // record must never be dropped, so mark it as having begun before every other operation.
        call.began = 0;
    });
    Ok(child)
}

/// Starts the background children of the finished step `key`, unless this task already has them.
/// This is needed because a replay skips the step, so the step's code does not start them.
///
/// An error fails the whole task. If the error were returned normally, the handler would mistake it
/// for an error of the step.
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

/// Returns the requests of the background children that were started inside the operation `key`. If
/// that operation is the winning branch of a race, the children of the losing branches are included
/// too.
fn requests_to_continue(attempt: &Attempt, key: &str) -> Result<Vec<Value>> {
    let state = attempt.state.lock();
    let scope = state.replay.scope(key);
    let outer = if scope.identity.kind == RecordKind::Branch {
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
    if outer.status == RecordStatus::Completed && key_stem(&outer.key).ends_with(START_ID_SUFFIX) {
        requests.push(into_record::<StartResult>(outer.value()?).request);
    }

    for inner in records.inside(&outer.key) {
        // A step may have run several times before it finished. A failed run can leave behind inner
        // steps that the final run did not repeat. Skip those.
        let is_from_earlier_try = inner.kind == RecordKind::Step
            && matches!(inner.status, RecordStatus::Pending | RecordStatus::Failed)
            && outer.status.is_finished();
        // `left_behind` marks an operation that an earlier attempt ran but a later replay skipped.
        if !inner.left_behind && !is_from_earlier_try {
            add_requests(records, inner, requests)?;
        }
    }

    Ok(())
}
