//! Finds tasks by a filter, and retries, cancels, answers or notifies all of them.

use serde::Serialize;
use serde_json::{Value, json};

use super::api::escaped;
use super::{Client, as_text, items, random_key, text};
use crate::error::{Error, Result};

pub(super) const PAGE_ITEMS_MAX: usize = 100;

/// The progress of a bulk action.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct BulkResult {
    /// The number of tasks that matched when the action started. The count is capped at 10,000.
    pub matching: u64,
    /// The number of tasks to which the action has been applied.
    pub done: u64,
    /// The tasks for which the action was rejected. Each entry has a `task_id`, a `code` and a
    /// `message`.
    pub refused: Vec<Value>,
}

pub(super) fn query_of(filter: &Value) -> Result<String> {
    let fields = filter
        .as_object()
        .filter(|fields| !fields.values().any(Value::is_null));
    let fields = fields.ok_or_else(|| {
        Error::coded(
            "invalid_payload",
            "a task filter must be a JSON object without null values",
        )
    })?;
    let pairs = fields
        .iter()
        .map(|(name, value)| format!("{}={}", escaped(name), escaped(&as_text(value))));
    Ok(pairs.collect::<Vec<_>>().join("&"))
}

pub(super) fn event_request(name: &str, body: impl Serialize, key: &str) -> Result<Value> {
    // Without a key of the caller's, a random one makes the library's own repeats safe.
    let key = if key.is_empty() {
        random_key()
    } else {
        key.to_owned()
    };
    Ok(json!({ "name": name, "body": serde_json::to_value(body)?, "key": key }))
}

impl Client {
    /// Returns at most `limit` items of a list. The filter's `user` is sent as `external_client`,
    /// the API's name for it.
    pub(super) async fn select(
        &self,
        list: &str,
        mut filter: Value,
        limit: usize,
    ) -> Result<Vec<Value>> {
        if let Some(user) = filter
            .as_object_mut()
            .and_then(|fields| fields.remove("user"))
        {
            filter["external_client"] = user;
        }

        let path = format!(
            "/api/v1/{list}?limit={}&{}",
            limit.min(PAGE_ITEMS_MAX),
            query_of(&filter)?
        );
        self.api.list_up_to(&path, limit).await
    }

    /// Returns the newest tasks that match a filter, such as
    /// `json!({"tags": {"org": "acme"}, "status": "failed"})`.
    ///
    /// Add `"descendants": true` to include child tasks at any depth. Add `user` to select the
    /// tasks of one end user.
    pub async fn tasks(&self, filter: Value, limit: usize) -> Result<Vec<Value>> {
        self.select("tasks", filter, limit).await
    }

    /// Applies an action to all matching tasks. An example request is
    /// `json!({"action": "retry", "tags": {"org": "acme"}})`.
    ///
    /// Add `"dry_run": true` to count the tasks without changing them. `on_progress` is called
    /// after every 100 tasks.
    pub async fn bulk(
        &self,
        mut request: Value,
        mut on_progress: impl FnMut(&BulkResult),
    ) -> Result<BulkResult> {
        let mut result = BulkResult::default();
        loop {
            let page = self.api.post("/api/v1/tasks/bulk", &request).await?;
            if request["cursor"].is_null() {
                result.matching = page["matching"].as_u64().unwrap_or(0);
            }

            result.done += page["done"].as_u64().unwrap_or(0);
            result.refused.extend_from_slice(items(&page["refused"]));
            on_progress(&result);
            let Some(cursor) = page["cursor"].as_str() else {
                return Ok(result);
            };
            request["cursor"] = json!(cursor);
        }
    }

    /// Sends an event to this client's tasks that have the given tags, such as
    /// `json!({"order": "7"})`. Returns the number of recipients.
    ///
    /// Only tasks that are unfinished or waiting for a retry receive the event. If a task rejects
    /// the event, the call continues with the remaining tasks and then returns an error.
    pub async fn notify(&self, tags: Value, name: &str, body: impl Serialize) -> Result<u64> {
        self.notify_with_key(tags, name, body, "").await
    }

    /// Like [`Self::notify`], but safe to repeat. A task ignores an event if it already received an
    /// event with the same name and key.
    pub async fn notify_with_key(
        &self,
        tags: Value,
        name: &str,
        body: impl Serialize,
        key: &str,
    ) -> Result<u64> {
        let mut request = event_request(name, body, key)?;
        request["tags"] = tags;
        let mut count = 0;
        let mut refused = Vec::new();
        loop {
            let mut page = self.api.post("/api/v1/events", &request).await?;
            count += page["tasks"].as_u64().unwrap_or(0);
            refused.extend_from_slice(items(&page["refused"]));
            request["cursor"] = page["cursor"].take();
            if request["cursor"].is_null() {
                break;
            }
        }

        let Some(first) = refused.first() else {
            return Ok(count);
        };

        let why = text(&first["message"]);
        let message = format!(
            "{count} tasks received the event, but {} rejected it: {why}",
            refused.len()
        );
        Err(Error::coded(text(&first["code"]), message).with_details(json!({ "refused": refused })))
    }
}
