//! A claim without replay, for `muster connect`, which continues from the task's history and passes
//! JSON on unparsed.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;

use super::Task;
use super::attempt::Attempt;
use super::meters;
use super::uploads::transfers_of;
use crate::Result;
use crate::client::api::task_path;
use crate::client::attachments::load_raw_turns;

/// A handler that takes the raw claim must not use the task's other methods.
#[derive(Clone)]
pub struct RawClaim(Arc<Attempt>);

impl From<Task> for RawClaim {
    fn from(Task(attempt): Task) -> Self {
        Self(attempt)
    }
}

impl RawClaim {
    /// The task as it was assigned.
    #[must_use]
    pub fn task(&self) -> &Value {
        &self.0.task
    }

    /// The number of the claim.
    #[must_use]
    pub fn attempt(&self) -> u64 {
        self.0.number
    }

    /// The task as it is now.
    pub async fn read_task(&self) -> Result<Value> {
        self.0.api.get(&task_path(self.0.id(), "")).await
    }

    /// The last is the task's own, with the parts that earlier attempts have finished. Stored files
    /// are `data:` URLs within the budget of a history, and texts with their notes beyond it.
    pub async fn turns<T: DeserializeOwned>(&self) -> Result<Vec<T>> {
        self.last_turns(None).await
    }

    /// The same with at most so many earlier turns.
    pub async fn last_turns<T: DeserializeOwned>(&self, last: Option<u32>) -> Result<Vec<T>> {
        let last = last.map(|last| format!("&last={last}")).unwrap_or_default();
        let path = task_path(self.0.id(), &format!("/history?files=reference{last}"));
        let turns: Vec<Box<RawValue>> = self.0.api.turns(&path).await?;
        let mut turns: Vec<String> = turns
            .into_iter()
            .map(|turn| Box::<str>::from(turn).into())
            .collect();
        load_raw_turns(transfers_of(&self.0), &mut turns).await?;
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

    /// Sends `task.<action>` until the server has answered. The payload names task and attempt.
    pub async fn send(&self, action: &str, payload: String) -> Result {
        self.0.send_encoded(action, payload).await
    }

    /// As [`Task::report`].
    pub async fn report(&self, amounts: Value) -> Result {
        meters::report(&self.0, amounts).await
    }

    /// As [`Task::acquire`].
    pub async fn acquire(&self, amounts: Value) -> Result {
        meters::acquire(&self.0, amounts).await
    }

    /// Tells the worker that the handler has released or failed the task itself.
    pub async fn forget(&self) -> ! {
        self.0.lost.cancel();
        std::future::pending().await
    }
}
