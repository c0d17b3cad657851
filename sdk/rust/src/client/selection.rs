//! Finds tasks by a filter, and retries, cancels or answers all of them.

use serde_json::{Value, json};

use super::api::escaped;
use super::{Client, as_text, items};
use crate::error::{Error, Result};

const PAGE_TASKS: usize = 100;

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

impl Client {
    /// The newest tasks that match a filter, such as `json!({"tags": {"org": "acme"}, "status": "failed"})`.
    pub async fn tasks(&self, filter: Value, limit: usize) -> Result<Vec<Value>> {
        let path = format!("/api/v1/tasks?limit={}&{}", limit.min(PAGE_TASKS), query_of(&filter)?);
        self.api.list_up_to(&path, limit).await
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
}
