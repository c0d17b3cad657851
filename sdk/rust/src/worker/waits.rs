//! The operations that wait for children, for a time and for steering messages.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::attempt::Attempt;
use super::replay::Wait;
use crate::client::api::task_path;
use crate::client::history::text_of;
use crate::client::{Submission, items, text};
use crate::error::{Error, Result};

pub(crate) fn milliseconds(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

pub(super) fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, milliseconds)
}

pub(super) fn digest(mut value: Value) -> String {
    value.sort_all_objects();
    Sha256::digest(value.to_string())[..12].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A child task. Awaiting it gives its output, or else the text that it wrote, or its error.
#[must_use = "no child is created until this is awaited"]
pub struct Call {
    pub(super) attempt: Arc<Attempt>,
    pub(super) name: String,
    pub(super) submission: Submission,
}

impl Call {
    /// Names the call for replays, which otherwise recognise it by its target and input.
    pub fn id(self, id: &str) -> Self {
        Self { name: id.to_owned(), ..self }
    }

    /// Sets any field of the API's request, such as `deadline_ms`.
    pub fn field(self, name: &str, value: impl Into<Value>) -> Self {
        Self { submission: self.submission.field(name, value), ..self }
    }

    async fn run(self) -> Result<Value> {
        let Self { attempt, name, submission } = self;
        let operation = attempt.operation(&format!("call:{name}")).await?;
        let mut entry = operation.entry();
        let mut child;
        if entry.is_null() {
            let submission = submission.field("parent_task_id", attempt.id());
            child = submission.field("key", digest(json!(operation.key))).create().await?;
            entry = json!({ "child": child["id"] });
            operation.commit(&entry, Some(task_part(&child))).await?;
        } else {
            child = attempt.api.get(&task_path(text(&entry["child"]), "")).await?;
        }
        let id = text(&child["id"]).to_owned();
        while matches!(text(&child["status"]), "pending" | "in_progress") {
            operation.wait(Wait::Child(id.clone()), attempt.take_news(&format!("child:{id}"))).await?;
            child = attempt.api.get(&task_path(&id, "")).await?;
        }
        if entry["text"].is_null() {
            // The child keeps its output, but its stream expires.
            let only_wrote = child["status"] == "completed" && child["output"].is_null();
            let turn = if only_wrote { attempt.api.turn(&id).await? } else { Value::Null };
            entry["text"] = text_of(&turn["parts"]).into();
            operation.commit(&entry, Some(task_part(&child))).await?;
        }
        operation.finish(child["status"] != "completed").await;
        if child["status"] != "completed" {
            // Another try would find the same child.
            return Err(Error::of_task(&child["error"]).into_fatal());
        }
        Ok(if entry["text"] == "" { child["output"].take() } else { entry["text"].take() })
    }
}

impl IntoFuture for Call {
    type Output = Result<Value>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

fn task_part(child: &Value) -> Value {
    let id = &child["id"];
    json!({ "type": "task", "id": id, "task_id": id, "name": child["capability"], "status": child["status"] })
}

pub(super) async fn sleep(attempt: &Attempt, duration: Duration) -> Result {
    // A sleep's key leaves out its duration, which is often computed from the clock.
    let operation = attempt.operation("sleep").await?;
    let recorded = operation.entry()["until"].as_u64();
    let until = recorded.unwrap_or_else(|| now_ms().saturating_add(milliseconds(duration)));
    if recorded.is_none() {
        operation.commit(&json!({ "until": until }), None).await?;
    }
    let timer = tokio::time::sleep(Duration::from_millis(until.saturating_sub(now_ms())));
    operation.wait(Wait::Sleep(until), attempt.unless_ended(timer)).await?;
    operation.finish(false).await;
    Ok(())
}

/// A task's steering messages. A replay gets the taken ones again.
pub struct Messages {
    attempt: Arc<Attempt>,
    scope: String,
    prefix: String,
    taken: u32,
}

impl Messages {
    pub(super) fn new(attempt: Arc<Attempt>) -> Self {
        let scope = attempt.scope().unwrap_or_default();
        let prefix = attempt.state.lock().replay.next_key(&scope, "messages");
        Self { attempt, scope, prefix, taken: 0 }
    }

    /// Waits for the next message.
    pub async fn next(&mut self) -> Result<String> {
        loop {
            if let Some(message) = self.take(true).await? {
                return Ok(message);
            }
            self.attempt.take_news("messages").await?;
        }
    }

    /// The next message, if it has come.
    pub async fn try_next(&mut self) -> Result<Option<String>> {
        let is_replaying = self.attempt.state.lock().replay.scope(&self.scope).is_replaying;
        self.take(!is_replaying).await
    }

    async fn take(&mut self, may_be_new: bool) -> Result<Option<String>> {
        let key = format!("{}/{}", self.prefix, self.taken + 1);
        let recorded = || self.attempt.state.lock().replay.checkpoint.entries.get(&key).cloned();
        if may_be_new && recorded().is_none() {
            self.record_next(&key).await?;
        }
        let message = recorded().map(|entry| text(&entry["value"]).to_owned());
        self.taken += u32::from(message.is_some());
        Ok(message)
    }

    async fn record_next(&self, key: &str) -> Result {
        let attempt = &self.attempt;
        let path = task_path(attempt.id(), "/messages?steering=true");
        let steering = attempt.unless_ended(attempt.api.get(&path)).await??;
        attempt.change(|state| {
            let entries = &state.replay.checkpoint.entries;
            let is_new = |message: &&Value| entries.values().all(|entry| entry["message"] != message["id"]);
            if let Some(message) = items(&steering).iter().find(is_new) {
                state.replay.take_message(key, &message["id"], &message["content"]);
            }
        });
        Ok(())
    }
}
