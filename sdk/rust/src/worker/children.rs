//! Creates a task's children: many in one request, and no more than the server lets one task have open.

use std::collections::VecDeque;

use serde_json::{Value, json};

use super::attempt::Attempt;
use super::state::State;
use crate::client::api::task_path;
use crate::client::text;
use crate::error::{Error, Result};

const BATCH_MAX: usize = 100;
/// A request ends with the child that passes this size.
const BATCH_BYTES: usize = 128 * 1024;
/// The reason for cancelling a child that has no record. A later try finds that child by its key, and needs another.
const UNWANTED: &str = "its call was abandoned";

pub struct Creation {
    pub request: Value,
    /// The child is wanted as long as this listener has an inbox.
    pub listener: String,
    pub index: usize,
}

#[derive(Default)]
pub struct Children {
    pub queue: VecDeque<Creation>,
    is_sending: bool,
    /// How many more the server takes. It is unknown until the server refuses one.
    room: Option<usize>,
    ends: usize,
}

impl Children {
    /// Whether a request is in flight, or about to be.
    pub fn is_busy(&self) -> bool {
        self.is_sending || (!self.queue.is_empty() && self.room != Some(0))
    }

    pub fn note_end(&mut self) {
        self.ends += 1;
        self.room = self.room.map(|room| room + 1);
    }
}

/// With the number of children that had ended by then.
fn take_batch(State { children, outcomes, .. }: &mut State) -> Option<(Vec<Creation>, usize)> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while batch.len() < children.room.unwrap_or(BATCH_MAX).min(BATCH_MAX)
        && bytes < BATCH_BYTES
        && let Some(creation) = children.queue.pop_front()
    {
        if outcomes.inboxes.contains_key(&creation.listener) {
            bytes += creation.request.to_string().len();
            batch.push(creation);
        }
    }
    children.room = children.room.map(|room| room - batch.len());
    children.is_sending = !batch.is_empty();
    children.is_sending.then_some((batch, children.ends))
}

pub fn has_ended(child: &Value) -> bool {
    !matches!(text(&child["status"]), "pending" | "in_progress")
}

pub fn child_of(answer: &Value) -> Result<Value> {
    let (code, refusal) = (text(&answer["refusal"]["reason"]), &answer["refusal"]);
    let refused =
        || Error::coded(code, refusal["message"].as_str().unwrap_or(code)).with_details(refusal.clone());
    answer.get("child").cloned().ok_or_else(refused)
}

/// Returns the children that nobody waits for any more.
fn deliver(
    state: &mut State,
    batch: Vec<Creation>,
    ends_before: usize,
    answers: &Result<Value>,
) -> Vec<Value> {
    let (mut deferred, mut unwanted) = (Vec::new(), Vec::new());
    for (place, mut creation) in batch.into_iter().enumerate() {
        let child = answers.as_ref().map_err(Error::clone).and_then(|answers| child_of(&answers[place]));
        match child.as_ref().map_err(Error::details) {
            Err(refusal) if refusal["setting"] == "limits.open_children_max" && refusal["limit"] != 0 => {
                deferred.push(creation);
                continue;
            }
            Err(_) => state.children.room = state.children.room.map(|room| room + 1),
            Ok(child) if child["status"] == "cancelled" && child["error"]["message"] == UNWANTED => {
                state.children.room = state.children.room.map(|room| room + 1);
                creation.request["task"]["key"] =
                    format!("{}+", text(&creation.request["task"]["key"])).into();
                state.children.queue.push_front(creation);
                continue;
            }
            Ok(child) if has_ended(child) => state.child_ended(child),
            Ok(_) => {}
        }
        match state.outcomes.inboxes.get_mut(&creation.listener) {
            Some(inbox) => inbox.created.push((creation.index, child)),
            None => unwanted.extend(child),
        }
        state.wake(&creation.listener);
    }
    if !deferred.is_empty() {
        state.children.room = Some(state.children.ends - ends_before);
        deferred.into_iter().rev().for_each(|creation| state.children.queue.push_front(creation));
    }
    unwanted
}

pub async fn create_children(attempt: &Attempt) -> ! {
    loop {
        let (batch, ends_before) = attempt.until(take_batch).await;
        let requests: Vec<_> = batch.iter().map(|creation| &creation.request).collect();
        let answers =
            attempt.api.post(&task_path(attempt.id(), "/children"), &json!({ "children": requests })).await;
        let unwanted = attempt.change(|state| deliver(state, batch, ends_before, &answers));
        for child in unwanted.iter().filter(|_| !attempt.ended.is_cancelled()) {
            // Its race or try was over before it had a record through which the server could withdraw it.
            let _has_ended = attempt
                .api
                .post(&task_path(text(&child["id"]), "/cancel"), &json!({ "reason": UNWANTED }))
                .await;
        }
        attempt.change(|state| state.children.is_sending = false);
    }
}
