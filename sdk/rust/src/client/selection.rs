//! Finds tasks by a filter, and retries, cancels, answers or notifies all of them.

use serde::Serialize;
use serde_json::{Value, json};

use super::api::escaped;
use super::{Client, as_text, items, random_key, text};
use crate::error::{Error, Result};

pub(super) const PAGE_ITEMS_MAX: usize = 100;

/// How far a bulk action has come.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct BulkResult {
    /// The tasks that matched at its start, counted up to 10,000.
    pub matching: u64,
    /// The tasks that it has acted on.
    pub done: u64,
    /// Each has a `task_id`, a `code` and a `message`.
    pub refused: Vec<Value>,
}

pub(super) fn query_of(filter: &Value) -> Result<String> {
    let fields = filter.as_object().filter(|fields| !fields.values().any(Value::is_null));
    let fields =
        fields.ok_or_else(|| Error::coded("invalid_payload", "a filter is an object without null"))?;
    let pairs = fields.iter().map(|(name, value)| format!("{}={}", escaped(name), escaped(&as_text(value))));
    Ok(pairs.collect::<Vec<_>>().join("&"))
}

pub(super) fn event_request(name: &str, body: impl Serialize, key: &str) -> Result<Value> {
    // Without a key of the caller's, a random one makes the library's own repeats safe.
    let key = if key.is_empty() { random_key() } else { key.to_owned() };
    Ok(json!({ "name": name, "body": serde_json::to_value(body)?, "key": key }))
}

impl Client {
    /// Returns at most `limit` items of a list. The filter's `user` is sent as `external_client`, the API's name for it.
    pub(super) async fn select(&self, list: &str, mut filter: Value, limit: usize) -> Result<Vec<Value>> {
        if let Some(user) = filter.as_object_mut().and_then(|fields| fields.remove("user")) {
            filter["external_client"] = user;
        }
        let path = format!("/api/v1/{list}?limit={}&{}", limit.min(PAGE_ITEMS_MAX), query_of(&filter)?);
        self.api.list_up_to(&path, limit).await
    }

    /// The newest tasks that match a filter, such as `json!({"tags": {"org": "acme"}, "status": "failed"})`.
    /// With `"descendants": true` it also lists the descendants of this client's tasks. `user` selects an end user's.
    pub async fn tasks(&self, filter: Value, limit: usize) -> Result<Vec<Value>> {
        self.select("tasks", filter, limit).await
    }

    /// Does a request such as `json!({"action": "retry", "tags": {"org": "acme"}})` for all tasks that match. With
    /// `"dry_run": true` it only counts. `on_progress` is called after each hundred tasks.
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
            let Some(cursor) = page["cursor"].as_str() else { return Ok(result) };
            request["cursor"] = json!(cursor);
        }
    }

    /// Sends an event to this client's tasks with tags such as `json!({"order": "7"})` that are open or await a retry, and
    /// counts them. It fails at its end if a task has refused the event.
    pub async fn notify(&self, tags: Value, name: &str, body: impl Serialize) -> Result<u64> {
        self.notify_with_key(tags, name, body, "").await
    }

    /// Like [`Self::notify`], and safe to repeat: a task takes one event of a name under each key.
    pub async fn notify_with_key(
        &self,
        tags: Value,
        name: &str,
        body: impl Serialize,
        key: &str,
    ) -> Result<u64> {
        let mut request = event_request(name, body, key)?;
        request["tags"] = tags;
        let (mut count, mut refused) = (0, Vec::new());
        loop {
            let mut page = self.api.post("/api/v1/events", &request).await?;
            count += page["tasks"].as_u64().unwrap_or(0);
            refused.extend_from_slice(items(&page["refused"]));
            request["cursor"] = page["cursor"].take();
            if request["cursor"].is_null() {
                break;
            }
        }
        let Some(first) = refused.first() else { return Ok(count) };
        let why = text(&first["message"]);
        let message = format!("{count} tasks have the event, and {} have refused it: {why}", refused.len());
        Err(Error::coded(text(&first["code"]), message).with_details(json!({ "refused": refused })))
    }
}
