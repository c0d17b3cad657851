//! Types into which the arguments of MCP tool calls are parsed. The tools that write a task's
//! output or end a task have no types here, because they reuse the request types of the REST and
//! WebSocket APIs.
//!
//! `external_client` names the end user on whose behalf a task was submitted.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::parse_object;
use muster_protocol::tasks::record::TaskStatus;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// Arguments of `list_my_tasks`.
#[derive(Deserialize)]
pub struct ListTasksArguments {
    pub status: Option<TaskStatus>,
    pub capability: Option<String>,
    pub external_client: Option<String>,
    /// Maximum number of tasks; clamped to the allowed range.
    pub limit: Option<usize>,
    pub cursor: Option<String>,
}

/// Arguments of `add_hiring_message`.
#[derive(Deserialize)]
pub struct HiringMessageArguments {
    pub content: String,
}

/// Selects the argument that holds an id.
pub trait IdField: DeserializeOwned {
    /// The unparsed id.
    fn text(self) -> String;
}

#[derive(Deserialize)]
pub struct TaskIdArgument {
    task_id: String,
}

#[derive(Deserialize)]
pub struct HiringIdArgument {
    hiring_id: String,
}

#[derive(Deserialize)]
pub struct MessageIdArgument {
    message_id: String,
}

impl IdField for MessageIdArgument {
    fn text(self) -> String {
        self.message_id
    }
}

impl IdField for TaskIdArgument {
    fn text(self) -> String {
        self.task_id
    }
}

impl IdField for HiringIdArgument {
    fn text(self) -> String {
        self.hiring_id
    }
}

/// Reads an id from the arguments. Fails if the field is missing or not a string; a malformed id is
/// `not_found`. The caller checks the names of the arguments.
pub fn parse_id<F: IdField, T: std::str::FromStr>(arguments: &str) -> Result<T, Refusal> {
    let text = parse_object::<F>(arguments)?.text();
    text.parse().map_err(|_| Refusal::new(ErrorCode::NotFound))
}
