//! Creates a task's children in batches, without exceeding the server's limit on open children. The
//! supervisor runs this module's loops alongside the handler.
//!
//! This module also checks whether the children are able to start. A child may need the worker slot
//! that its waiting parent occupies. The parent is then *parked*, which means that it leaves the
//! worker until its wait is over.
//!
//! Both `task.call` and `task.map` queue their children here.

use std::collections::HashSet;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::client::transport::api::task_path;
use crate::client::transport::responses::parse_response;
use crate::error::{Error, Result, TaskError};
use crate::json::{into_record, or_default, view};
use crate::worker::attempt::children::{ChildRequest, ChildTask, PendingChild};
use crate::worker::attempt::handle::Attempt;
use crate::worker::attempt::outcomes::CreatedChild;
use crate::worker::attempt::stalls::StallWatch;
use crate::worker::attempt::state::AttemptState;
use crate::worker::replay::scope::Wait;

const BATCH_MAX: usize = 100;
/// No more children are added to a batch once its requests exceed this total size.
const BATCH_BYTES: usize = 128 * 1024;
/// A handler may drop a call before the call has been recorded. The library then cancels the call's
/// child, and gives this reason.
///
/// If the handler makes the same call again, the idempotency key makes the server return the
/// cancelled child. The library recognises this reason, and creates a new child instead.
const ABANDONED_CALL_REASON: &str = "its call was abandoned";
/// How often a waiting parent asks the server whether its children are able to start. Most parents
/// are parked before the first check, and so never ask.
const WATCH_MS: u64 = 2_500;
/// In a replay, the delay before a waiting parent first asks whether its children are able to
/// start.
///
/// The delay is short because a parent that polls in a loop is replayed often. With the usual
/// delay, that parent would spend most of its time in the worker slot that its children need.
const FIRST_WATCH_MS: u64 = 100;
/// How often to try again to create a child whose price exceeded the budget. This applies only
/// while the parent stays on its worker.
const BUDGET_POLL: Duration = Duration::from_secs(5);

/// The server's response for one child. It has either `child` or `refusal`.
#[derive(Deserialize)]
struct CreationResponse {
    child: Option<ChildTask>,
    #[serde(default)]
    refusal: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CreationRefusal<'a> {
    #[serde(deserialize_with = "or_default")]
    reason: &'a str,
    #[serde(deserialize_with = "or_default")]
    message: Option<&'a str>,
    #[serde(deserialize_with = "or_default")]
    field: &'a str,
}

impl CreationRefusal<'_> {
    /// Returns whether the refusal says that a deal has ended, or that its seller is gone.
    fn ends_deal(&self) -> bool {
        match self.reason {
            // Erasing a seller also deletes its agreements.
            "not_found" | "forbidden" => matches!(self.field, "provider_agent_id" | "agreement_id"),
            "agreement_expired"
            | "agreement_withdrawn"
            | "agent_unavailable"
            | "capability_mismatch" => true,
            _ => false,
        }
    }
}

/// The ids of a task's children that cannot start yet.
#[derive(Default, Deserialize)]
#[serde(default)]
struct QueuedChildren {
    /// The children that wait for a free worker slot.
    #[serde(deserialize_with = "or_default")]
    for_worker: Vec<String>,
    /// The children that wait because of a limit that the operator set, such as a concurrency
    /// limit.
    #[serde(deserialize_with = "or_default")]
    for_rule: Vec<String>,
}

struct Batch {
    creations: Vec<PendingChild>,
    /// The number of children that had ended when the batch was taken from the queue.
    ended_before: usize,
}

fn is_needed(state: &AttemptState, creation: &PendingChild) -> bool {
    state.outcomes.inboxes.contains_key(&creation.listener)
        && creation.record.is_open(&state.replay)
}

fn take_batch(state: &mut AttemptState) -> Option<Batch> {
    let count_max = state.children.capacity.unwrap_or(BATCH_MAX).min(BATCH_MAX);
    let mut creations = Vec::new();
    let mut bytes = 0;
    while creations.len() < count_max
        && bytes < BATCH_BYTES
        && let Some(creation) = state.children.queue.pop_front()
    {
        if is_needed(state, &creation) {
            creation.record.note_request(&mut state.replay);
            bytes += serde_json::to_vec(&creation.request).map_or(0, |json| json.len());
            creations.push(creation);
        }
    }

    let children = &mut state.children;
    children.capacity = children.capacity.map(|capacity| capacity - creations.len());
    children.is_sending = !creations.is_empty();
    children.is_sending.then_some(Batch {
        creations,
        ended_before: children.ended_count,
    })
}

/// Returns the part of the batch that is still needed once the server has its calls' records.
async fn store_records(attempt: &Attempt, mut batch: Batch) -> Batch {
    let number = attempt.change(|state| {
        state.replay.save_all();
        state.replay.outbox.added_commits
    });
    let stored =
        attempt.until(|state| (state.replay.outbox.stored_commits >= number).then_some(()));
    let is_stored = attempt.ended.run_until_cancelled(stored).await.is_some();

    attempt.change(|state| {
        batch.creations.retain(|creation| {
            let is_kept = is_needed(state, creation);
            if is_stored && !is_kept {
                creation.record.note_no_child(&mut state.replay);
                state.children.release_capacity();
            }
            is_stored && is_kept
        });
    });
    batch
}

pub async fn fetch_child(attempt: &Attempt, id: &str) -> Result<ChildTask> {
    parse_response("a child task", attempt.api.get(&task_path(id, "")).await?)
}

/// Asks the server to create children, and returns one result for each request.
pub async fn post_children(
    attempt: &Attempt,
    requests: &[&ChildRequest],
) -> Result<Vec<Result<ChildTask>>> {
    let path = task_path(attempt.id(), "/children");
    let response = attempt
        .api
        .post(&path, &json!({ "children": requests }))
        .await?;
    let responses: Vec<CreationResponse> = parse_response("the new child tasks", response)?;
    if responses.len() != requests.len() {
        let message = format!(
            "Muster returned {} results for {} child tasks",
            responses.len(),
            requests.len()
        );
        return Err(Error::coded("invalid_response", message));
    }

    // Remember the last child, so that the server can check that it still exists after a database
    // failover.
    let mut children = responses
        .iter()
        .filter_map(|response| response.child.as_ref());
    if let Some(child) = children.next_back() {
        attempt.state.lock().seen.child_id = Some(child.id.clone());
    }

    let results = responses
        .into_iter()
        .zip(requests)
        .map(|(response, request)| child_or_error(response, request));
    Ok(results.collect())
}

fn child_or_error(response: CreationResponse, request: &ChildRequest) -> Result<ChildTask> {
    if let Some(child) = response.child {
        return Ok(child);
    }

    let refusal: CreationRefusal<'_> = view(&response.refusal);
    let reason = refusal.reason;
    let message = refusal.message.unwrap_or(reason);
    let error = if request.task["agreement_id"].is_string() && refusal.ends_deal() {
        Error::coded("NoDeal", message).into_fatal()
    } else {
        Error::coded(reason, message).fatal_if_invalid()
    };
    Err(error.with_details(response.refusal))
}

/// Returns whether a child was rejected because its price exceeds a budget, and waiting cannot
/// help.
///
/// The caller must then fail the task, and must not let the handler catch the error. A refund could
/// later free up the budget, so the same call could succeed in a replay. A handler that had caught
/// the error would then behave differently from its first run.
pub fn is_final_budget_refusal(error: &Error) -> bool {
    error.code() == Some("budget_spent") && error.known_details().wait_ms.is_none()
}

fn was_abandoned(child: &ChildTask) -> bool {
    let message = view::<TaskError<'_>>(&child.error).message;
    child.status == "cancelled" && message.is_some_and(|message| message == ABANDONED_CALL_REASON)
}

/// Passes each result of a batch to the call or map that waits for it, or queues the child for
/// another try. Returns the newly created children that nothing waits for any more.
fn deliver(
    state: &mut AttemptState,
    batch: Batch,
    results: Vec<Result<ChildTask>>,
) -> Vec<ChildTask> {
    let mut deferred = Vec::new();
    let mut unwanted = Vec::new();
    for (mut creation, child) in batch.creations.into_iter().zip(results) {
        match &child {
            Err(error) => {
                let details = error.known_details();
                if details.setting == "limits.open_children_max" && details.limit != Some(0) {
                    deferred.push(creation);
                    continue;
                }

                state.children.release_capacity();
                if let Some(ms) = details.wait_ms {
                    state.children.over_budget.push((creation, ms));
                    continue;
                }
                creation.record.note_no_child(&mut state.replay);
            }
            Ok(child) if was_abandoned(child) => {
                // The idempotency key belongs to a cancelled child. Append `+` to get a new key,
                // and try again.
                state.children.release_capacity();
                if let Some(Value::String(key)) = creation.request.task.get_mut("key") {
                    key.push('+');
                }
                state.children.queue.push_front(creation);
                continue;
            }
            Ok(child) if child.has_ended() => state.child_ended(child),
            Ok(_) => {}
        }

        match state.outcomes.inboxes.get_mut(&creation.listener) {
            Some(inbox) => inbox.created.push(CreatedChild {
                index: creation.index,
                child,
            }),
            None => {
                creation.record.note_no_child(&mut state.replay);
                unwanted.extend(child);
            }
        }
        state.wake(&creation.listener);
    }

    if !deferred.is_empty() {
        // The task was at its limit of open children. There is room only for as many children as
        // have ended since the batch was sent.
        state.children.capacity = Some(state.children.ended_count - batch.ended_before);
        for creation in deferred.into_iter().rev() {
            state.children.queue.push_front(creation);
        }
    }

    unwanted
}

/// Creates the queued children, with one request at a time.
pub async fn create_children(attempt: &Attempt) -> ! {
    loop {
        let batch = attempt.until(take_batch).await;
        let batch = store_records(attempt, batch).await;
        if batch.creations.is_empty() {
            attempt.change(|state| state.children.is_sending = false);
            continue;
        }

        let requests: Vec<_> = batch
            .creations
            .iter()
            .map(|creation| &creation.request)
            .collect();
        let results = match post_children(attempt, &requests).await {
            Ok(results) => {
                fail_if_over_budget(attempt, &batch, &results);
                results
            }
            Err(error) => vec![Err(error); requests.len()],
        };

        let unwanted = attempt.change(|state| deliver(state, batch, results));
        for child in unwanted {
            if attempt.ended.is_cancelled() {
                break;
            }

            // No record names the child, so the server does not know that it should cancel the
            // child. The request fails harmlessly if the child has already ended.
            let path = task_path(&child.id, "/cancel");
            let _ = attempt
                .api
                .post(&path, &json!({ "reason": ABANDONED_CALL_REASON }))
                .await;
        }

        attempt.change(|state| state.children.is_sending = false);
    }
}

fn fail_if_over_budget(attempt: &Attempt, batch: &Batch, results: &[Result<ChildTask>]) {
    for (creation, result) in batch.creations.iter().zip(results) {
        let is_awaited = || {
            attempt
                .state
                .lock()
                .outcomes
                .inboxes
                .contains_key(&creation.listener)
        };
        if let Err(error) = result
            && is_final_budget_refusal(error)
            && is_awaited()
        {
            _ = attempt.fail_with(error.clone());
        }
    }
}

/// Periodically puts the children whose price exceeded the budget back into the queue.
pub async fn retry_over_budget_children(attempt: &Attempt) -> ! {
    loop {
        attempt.until(|state| state.children.budget_wait_ms()).await;
        sleep(BUDGET_POLL).await;
        attempt.change(|state| state.children.requeue_over_budget());
    }
}

/// Periodically asks the server which children cannot start, and updates `ChildTracker::blocked`.
/// `needs_slot` returns true if this worker has no free slot for a child.
pub async fn watch_children(attempt: &Attempt, needs_slot: &(dyn Fn() -> bool + Sync)) -> ! {
    attempt
        .until(|state| state.outcomes.has_listeners().then_some(()))
        .await;
    sleep(Duration::from_millis(FIRST_WATCH_MS)).await;

    // True if the handler has a short timer running or listens for user messages. Either one
    // prevents the task from being parked.
    let keeps_slot = |state: &AttemptState| {
        let polls = state
            .replay
            .waits()
            .iter()
            .filter_map(Wait::until)
            .any(|until| until < attempt.now_ms() + WATCH_MS);
        polls || !state.outcomes.message_listeners.is_empty()
    };

    if attempt.number() == 1 || !keeps_slot(&attempt.state.lock()) {
        sleep(Duration::from_millis(WATCH_MS)).await;
    }

    let mut stall = StallWatch::new(Instant::now());
    loop {
        stall.check_children(attempt, Instant::now());

        // If the request fails, the next round asks again.
        if !attempt.state.lock().awaited_children().is_empty()
            && let Ok(response) = attempt
                .api
                .get(&task_path(attempt.id(), "/children/queued"))
                .await
        {
            let queued: QueuedChildren = into_record(response);
            let mut blocked: HashSet<String> = queued.for_rule.into_iter().collect();
            if needs_slot() {
                blocked.extend(queued.for_worker);
            }

            attempt.change(|state| {
                state.children.blocked = blocked;
                // Changing `progress` makes the supervisor reconsider whether to park the task.
                state.progress += u64::from(state.blocks_child());
            });
        }

        sleep(Duration::from_millis(WATCH_MS)).await;
    }
}
