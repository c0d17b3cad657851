//! Lists the tasks that match a filter, and applies bulk actions or sends events to them.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::client::base::Client;
use crate::client::transport::api::{percent_encoded, random_key};
use crate::client::transport::responses::parse_response;
use crate::error::{Error, Result};
use crate::json::{as_text, or_default, view};

pub(crate) const PAGE_ITEMS_MAX: usize = 100;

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

/// One page of a bulk action.
#[derive(Deserialize)]
struct BulkPage {
    #[serde(default, deserialize_with = "or_default")]
    matching: u64,
    done: u64,
    #[serde(default, deserialize_with = "or_default")]
    refused: Vec<Value>,
    cursor: Option<String>,
}

/// One page of the tasks to which an event was sent.
#[derive(Deserialize)]
struct NotifyPage {
    tasks: u64,
    #[serde(default, deserialize_with = "or_default")]
    refused: Vec<Value>,
    cursor: Option<String>,
}

/// The reason why the server rejected an action for one task.
#[derive(Default, Deserialize)]
#[serde(default)]
struct TaskRejection<'a> {
    #[serde(deserialize_with = "or_default")]
    code: &'a str,
    #[serde(deserialize_with = "or_default")]
    message: &'a str,
}

pub(crate) fn filter_query(filter: &Value) -> Result<String> {
    let fields = filter
        .as_object()
        .filter(|fields| !fields.values().any(Value::is_null));
    let fields = fields.ok_or_else(|| {
        Error::coded(
            "invalid_payload",
            "a task filter must be a JSON object without null values",
        )
    })?;
    let pairs = fields.iter().map(|(name, value)| {
        format!(
            "{}={}",
            percent_encoded(name),
            percent_encoded(&as_text(value))
        )
    });
    Ok(pairs.collect::<Vec<_>>().join("&"))
}

pub(crate) fn event_request(name: &str, body: impl Serialize, key: &str) -> Result<Value> {
    // If the caller gave no key, use a random one. The event is then delivered only once, even if
    // the library retries the request.
    let key = if key.is_empty() {
        random_key()
    } else {
        key.to_owned()
    };
    Ok(json!({ "name": name, "body": serde_json::to_value(body)?, "key": key }))
}

impl Client {
    /// Returns at most `limit` items of a list. The filter's `user` field is renamed to
    /// `external_client`, which is what the API calls an end user.
    pub(crate) async fn select(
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
            filter_query(&filter)?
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
        let mut is_first_page = request.get("cursor").is_none_or(Value::is_null);
        loop {
            let response = self.api.post("/api/v1/tasks/bulk", &request).await?;
            let page: BulkPage = parse_response("the result of a bulk action", response)?;
            if is_first_page {
                result.matching = page.matching;
                is_first_page = false;
            }

            result.done += page.done;
            result.refused.extend(page.refused);
            on_progress(&result);

            let Some(cursor) = page.cursor else {
                return Ok(result);
            };
            request["cursor"] = cursor.into();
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
            let response = self.api.post("/api/v1/events", &request).await?;
            let page: NotifyPage = parse_response("the recipients of an event", response)?;
            count += page.tasks;
            refused.extend(page.refused);

            let Some(cursor) = page.cursor else { break };
            request["cursor"] = cursor.into();
        }

        let Some(first) = refused.first() else {
            return Ok(count);
        };

        let TaskRejection { code, message: why } = view(first);
        let message = format!(
            "{count} tasks received the event, but {} rejected it: {why}",
            refused.len()
        );
        Err(Error::coded(code, message).with_details(json!({ "refused": refused })))
    }
}
