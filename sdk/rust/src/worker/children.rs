//! Creates a task's children: many in one request, and no more than the server lets one task have
//! open.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::attempt::Attempt;
use super::consumer::Consumer;
use super::scope::Wait;
use super::state::State;
use crate::client::api::task_path;
use crate::client::{items, text};
use crate::error::{Error, Result};

const BATCH_MAX: usize = 100;
/// A request ends with the child that passes this size.
const BATCH_BYTES: usize = 128 * 1024;
/// The reason for cancelling a child that has no record. A later try finds that child by its key,
/// and needs another.
const UNWANTED: &str = "its call was abandoned";
/// How often a task that keeps its slot asks whether its children can start. Most waiting tasks are
/// parked before that.
const WATCH_MS: u64 = 2_500;
/// A replay asks sooner, or a queue of parents that poll would take turns with the slot that their
/// children need.
const FIRST_WATCH_MS: u64 = 100;
/// How often a task that cannot be parked asks again for a child whose price did not fit the
/// budget.
const BUDGET_POLL: Duration = Duration::from_secs(5);

pub struct Creation {
    pub request: Value,
    /// The child is wanted as long as this listener has an inbox.
    pub listener: String,
    pub index: usize,
}

#[derive(Default)]
pub struct Children {
    pub queue: VecDeque<Creation>,
    /// The children that could not start at the last look, and might if this task were parked.
    pub blocked: HashSet<String>,
    /// The children whose price did not fit the budget, each with how long to wait.
    over_budget: Vec<(Creation, u64)>,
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

    /// How long the task may sleep while children wait for the budget. The server wakes it sooner.
    pub fn budget_wait_ms(&self) -> Option<u64> {
        self.over_budget.iter().map(|(_, ms)| *ms).min()
    }

    /// Whether children are queued until the task has fewer open ones.
    pub fn awaits_room(&self) -> bool {
        !self.queue.is_empty() && self.room == Some(0)
    }

    pub fn note_end(&mut self) {
        self.ends += 1;
        self.room = self.room.map(|room| room + 1);
    }
}

/// With the number of children that had ended by then.
fn take_batch(
    State {
        children, outcomes, ..
    }: &mut State,
) -> Option<(Vec<Creation>, usize)> {
    let mut batch = Vec::new();
    let mut bytes = 0;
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
    let code = text(&answer["refusal"]["reason"]);
    let refusal = &answer["refusal"];
    let refused = || {
        Error::coded(code, refusal["message"].as_str().unwrap_or(code))
            .with_details(refusal.clone())
    };
    answer.get("child").cloned().ok_or_else(refused)
}

/// Whether a budget has refused a price, and does not wait. That fails the task. The handler must
/// not catch the error, because a replay after a refund would take another path.
pub fn is_final_budget_refusal(error: &Error) -> bool {
    error.code() == Some("budget_spent") && error.details()["wait_ms"].is_null()
}

/// Returns the children that nobody waits for any more.
fn deliver(
    state: &mut State,
    batch: Vec<Creation>,
    ends_before: usize,
    answers: &Result<Value>,
) -> Vec<Value> {
    let mut deferred = Vec::new();
    let mut unwanted = Vec::new();
    for (place, mut creation) in batch.into_iter().enumerate() {
        let child = answers
            .as_ref()
            .map_err(Error::clone)
            .and_then(|answers| child_of(&answers[place]));
        match child.as_ref().map_err(Error::details) {
            Err(refusal)
                if refusal["setting"] == "limits.open_children_max" && refusal["limit"] != 0 =>
            {
                deferred.push(creation);
                continue;
            }
            Err(refusal) => {
                state.children.room = state.children.room.map(|room| room + 1);
                if let Some(ms) = refusal["wait_ms"].as_u64() {
                    state.children.over_budget.push((creation, ms));
                    continue;
                }
            }
            Ok(child)
                if child["status"] == "cancelled" && child["error"]["message"] == UNWANTED =>
            {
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
        deferred
            .into_iter()
            .rev()
            .for_each(|creation| state.children.queue.push_front(creation));
    }

    unwanted
}

pub async fn create_children(attempt: &Attempt) -> ! {
    loop {
        let (batch, ends_before) = attempt.until(take_batch).await;
        let requests: Vec<_> = batch.iter().map(|creation| &creation.request).collect();
        let answers = attempt
            .api
            .post(
                &task_path(attempt.id(), "/children"),
                &json!({ "children": requests }),
            )
            .await;

        for (creation, answer) in batch.iter().zip(answers.iter().flat_map(items)) {
            let is_wanted = || {
                attempt
                    .state
                    .lock()
                    .outcomes
                    .inboxes
                    .contains_key(&creation.listener)
            };
            if let Err(error) = child_of(answer)
                && is_final_budget_refusal(&error)
                && is_wanted()
            {
                _ = attempt.fail_with(error);
            }
        }

        let unwanted = attempt.change(|state| deliver(state, batch, ends_before, &answers));
        for child in unwanted.iter().filter(|_| !attempt.ended.is_cancelled()) {
            // Its race or try was over before it had a record through which the server could
            // withdraw it.
            let _has_ended = attempt
                .api
                .post(
                    &task_path(text(&child["id"]), "/cancel"),
                    &json!({ "reason": UNWANTED }),
                )
                .await;
        }

        attempt.change(|state| state.children.is_sending = false);
    }
}

pub async fn ask_budget_again(attempt: &Attempt) -> ! {
    loop {
        attempt.until(|state| state.children.budget_wait_ms()).await;
        sleep(BUDGET_POLL).await;
        attempt.change(|State { children, .. }| {
            children
                .over_budget
                .drain(..)
                .rev()
                .for_each(|(creation, _)| children.queue.push_front(creation));
        });
    }
}

/// Keeps [`Children::blocked`] up to date.
pub async fn watch_children(attempt: &Attempt, consumer: &Consumer) -> ! {
    attempt
        .until(|state| state.outcomes.has_listeners().then_some(()))
        .await;
    sleep(Duration::from_millis(FIRST_WATCH_MS)).await;
    let keeps_slot = |state: &State| {
        let polls = state
            .replay
            .waits()
            .iter()
            .filter_map(Wait::until)
            .any(|until| until < attempt.now_ms() + WATCH_MS);
        polls || !state.outcomes.message_listeners.is_empty()
    };

    if attempt.number == 1 || !keeps_slot(&attempt.state.lock()) {
        sleep(Duration::from_millis(WATCH_MS)).await;
    }

    loop {
        if !attempt.state.lock().awaited_children().is_empty() {
            match attempt
                .api
                .get(&task_path(attempt.id(), "/children/queued"))
                .await
            {
                Ok(queued) => {
                    let for_worker = items(&queued["for_worker"])
                        .iter()
                        .filter(|_| consumer.needs_slot());
                    let blocked = items(&queued["for_rule"])
                        .iter()
                        .chain(for_worker)
                        .map(|id| text(id).to_owned())
                        .collect();

                    attempt.change(|state| {
                        state.children.blocked = blocked;
                        state.progress += u64::from(state.blocks_child());
                    });
                }
                // An older server does not have this route.
                Err(error) if error.code() == Some("route_not_found") => {
                    std::future::pending().await
                }
                Err(_) => {}
            }
        }

        sleep(Duration::from_millis(WATCH_MS)).await;
    }
}
