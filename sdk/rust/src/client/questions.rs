//! Lists the questions that wait for staff.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Client;
use crate::error::{Error, Result};

const FILTERS: [&str; 6] =
    ["capability", "created_after", "created_before", "external_client", "tags", "user"];

/// A question that waits for staff. `muster.task(&question.task_id).answer(&question.id, value)` answers it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OpenQuestion {
    /// Unique within its task.
    pub id: String,
    /// `approval`, `input` or `tool`.
    pub kind: String,
    /// What to show to a person.
    pub prompt: Option<String>,
    /// Who must answer: `owner`.
    pub to: String,
    /// A JSON Schema of the answer.
    pub schema: Option<Value>,
    /// Other fields. A budget's question has `{"budget": {"total": …, "more": …}}`, with decimal strings by meter.
    pub extra: Option<Value>,
    /// The task that asks.
    pub task_id: String,
    /// That task's capability.
    pub capability: String,
    /// That task's end user.
    pub external_client: Option<String>,
    /// That task's tags.
    pub tags: Value,
    /// When that task was created, in the form of RFC 3339.
    pub created_at: String,
}

impl Client {
    /// The questions that wait for staff in this client's tasks and their descendants, newest task first.
    ///
    /// The filter, such as `json!({"tags": {"org": "acme"}})`, may also have `capability`, `user`, `created_after` and
    /// `created_before`.
    pub async fn questions(&self, filter: Value) -> Result<Vec<OpenQuestion>> {
        // The server ignores an unknown field, which would select more questions than the caller meant.
        let unknown = filter
            .as_object()
            .and_then(|fields| fields.keys().find(|name| !FILTERS.contains(&name.as_str())));
        if let Some(name) = unknown {
            return Err(Error::coded("invalid_payload", format!("{name} is not a filter of questions")));
        }
        Ok(serde_json::from_value(self.select("questions", filter, usize::MAX).await?.into())?)
    }
}
