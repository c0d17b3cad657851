//! Gives a handler direct access to its attempt, without step records.
//!
//! This exists for `muster connect`, the command that forwards tasks to an existing agent. That
//! command does not need steps, because it resumes a task from the conversation's history.
//!
//! * A worker *claims* a task in order to run it. Each claim starts one *attempt*, which is one run
//!   of the handler.
//! * To *report* is to record usage that has already happened, such as tokens spent.
//! * To *acquire* is to ask before the usage happens. The call waits until rules such as rate
//!   limits allow the usage. Then it records the usage.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::handle::{Task, task_transfers};
use crate::client::history::attachments::load_raw_turns;
use crate::client::transport::api::task_path;
use crate::error::Result;
use crate::shortened_lists::ShorteningListener;
use crate::worker::attempt::handle::Attempt;
use crate::worker::operations::usage;

/// Direct access to an attempt. A handler that uses it must not use the task's other methods.
#[derive(Clone)]
pub struct RawClaim(Arc<Attempt>);

impl From<Task> for RawClaim {
    fn from(Task(attempt): Task) -> Self {
        Self(attempt)
    }
}

impl RawClaim {
    /// The end user, as [`Task::user`] returns it.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.0.trusted_user()
    }

    /// The task as it was assigned.
    #[must_use]
    pub fn task(&self) -> &Value {
        &self.0.task_json
    }

    /// The number of the attempt.
    #[must_use]
    pub fn attempt(&self) -> u64 {
        self.0.number()
    }

    /// See [`Task::work_id`].
    #[must_use]
    pub fn work_id(&self) -> &str {
        self.0.task.work_id()
    }

    /// Whether a budget of the task, of an ancestor or of a rule applies.
    #[must_use]
    pub fn has_budget(&self) -> bool {
        self.0.has_budget()
    }

    /// Fetches the usage that has been recorded for the task.
    pub async fn read_usage(&self) -> Result<Value> {
        self.0.api.get(&task_path(self.0.id(), "/usage")).await
    }

    /// Fetches the current state of the task.
    pub async fn read_task(&self) -> Result<Value> {
        self.0.api.get(&task_path(self.0.id(), "")).await
    }

    /// Returns the conversation's turns, each of which is a message and its answer. The last turn
    /// belongs to this task, and includes the output that was kept from earlier attempts. Stored
    /// files are included as `data:` URLs until a total size limit is reached. Each remaining file
    /// is replaced with a text note.
    pub async fn turns<T: DeserializeOwned>(&self) -> Result<Vec<T>> {
        self.last_turns(None).await
    }

    /// Like [`Self::turns`], but with at most `last` earlier turns.
    pub async fn last_turns<T: DeserializeOwned>(&self, last: Option<u32>) -> Result<Vec<T>> {
        let last = last.map(|last| format!("&last={last}")).unwrap_or_default();
        let path = task_path(self.0.id(), &format!("/history?files=reference{last}"));
        let turns: Vec<Box<RawValue>> = self.0.api.turns(&path).await?;
        let mut turns: Vec<String> = turns
            .into_iter()
            .map(|turn| Box::<str>::from(turn).into())
            .collect();
        let has_left_out = load_raw_turns(task_transfers(&self.0), &mut turns).await?;
        if has_left_out {
            self.0.on_shortened_list();
        }
        turns
            .into_iter()
            .map(|turn| Ok(serde_json::from_str(&turn)?))
            .collect()
    }

    /// The idempotency key for the next chunk.
    #[must_use]
    pub fn next_key(&self) -> String {
        let outbox = &mut self.0.state.lock().replay.outbox;
        outbox.sent_chunks += 1;
        outbox.sent_chunks.to_string()
    }

    /// Sends `task.<action>`, with retries. The payload must include the task's id and the
    /// attempt's number.
    pub async fn send(&self, action: &str, payload: String) -> Result {
        self.0.send_encoded(action, payload).await
    }

    /// Registers a task for one of the relay's cleanup handlers, which runs if this task fails or is
    /// cancelled. Repeating the call with the same arguments registers no second cleanup.
    pub async fn defer_if_unsuccessful(&self, handler: &str, input: Value) -> Result {
        let request = json!({
            "attempt": self.0.number(),
            "step": "raw",
            "handler": handler,
            "input": input,
            "when": "unsuccessful",
        });
        let path = task_path(self.0.id(), "/cleanups");
        self.0.api.post(&path, &request).await.map(drop)
    }

    /// Works like [`Task::report`].
    pub async fn report(&self, amounts: Value) -> Result {
        usage::report(&self.0, amounts).await
    }

    /// Works like [`Task::acquire`].
    pub async fn acquire(&self, amounts: Value) -> Result {
        usage::acquire(&self.0, amounts).await
    }

    /// Notifies the worker that the handler has already released or failed the task.
    pub async fn forget(&self) -> ! {
        self.0.lost.cancel();
        std::future::pending().await
    }
}
