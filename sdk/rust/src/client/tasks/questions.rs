//! Lists the questions that tasks have addressed to the application's staff.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::client::base::Client;
use crate::error::{Error, Result};

const FILTERS: [&str; 6] = [
    "capability",
    "created_after",
    "created_before",
    "external_client",
    "tags",
    "user",
];

/// An unanswered question that is addressed to your staff. Answer it with
/// `muster.task(&question.task_id).answer(&question.id, value)`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OpenQuestion {
    /// The id of the question, which is unique within its task.
    pub id: String,
    /// `approval`, `input` or `tool`.
    pub kind: String,
    /// The text to show to the person who answers.
    pub prompt: Option<String>,
    /// Specifies who must answer. The value is `owner` or `provider`.
    pub to: String,
    /// The JSON Schema that describes a valid answer.
    pub schema: Option<Value>,
    /// Additional fields, including protocol-specific fields.
    ///
    /// A request for more budget contains `{"budget": {"total": ..., "more": ...}}`. Both values
    /// map meter names to decimal strings.
    pub extra: Option<Value>,
    /// The id of the task that asked the question.
    pub task_id: String,
    /// The capability of the task.
    pub capability: String,
    /// The end user of the task.
    pub external_client: Option<String>,
    /// The tags of the task.
    pub tags: Value,
    /// The creation time of the task, in RFC 3339 format.
    pub created_at: String,
}

impl Client {
    /// Returns the unanswered questions that are addressed to your staff. The list covers this
    /// client's tasks and their descendants, newest task first. It also has the questions that your
    /// workers have asked with `.to("provider")`.
    ///
    /// An example filter is `json!({"tags": {"org": "acme"}})`. You can also filter by
    /// `capability`, `user`, `created_after` and `created_before`.
    pub async fn questions(&self, filter: Value) -> Result<Vec<OpenQuestion>> {
        // Reject unknown filters. The server would ignore them, and return more questions than the
        // caller intended.
        let unknown = filter
            .as_object()
            .and_then(|fields| fields.keys().find(|name| !FILTERS.contains(&name.as_str())));
        if let Some(name) = unknown {
            return Err(Error::coded(
                "invalid_payload",
                format!(
                    "{name} is not a filter of questions(). The valid filters are `capability`, `user`, \
                     `tags`, `created_after` and `created_before`"
                ),
            ));
        }

        Ok(serde_json::from_value(
            self.select("questions", filter, usize::MAX).await?.into(),
        )?)
    }
}
