//! The log lines that a task's handler writes with its programming language's logger.

use serde::{Deserialize, Serialize};

use crate::base::json::is_default;
use crate::base::time::Timestamp;

/// A line of a handler's log, as the worker sends it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct NewLogLine {
    /// The line's id. Lines with a duplicate id are dropped, so that a replay does not log them twice.
    pub id: String,
    /// The key of the step record for the operation that wrote this line.
    #[serde(default, skip_serializing_if = "is_default")]
    pub key: Option<String>,
    /// The name of the step that wrote this line.
    #[serde(default, skip_serializing_if = "is_default")]
    pub step: Option<String>,
    /// The time on the worker's clock, in Unix milliseconds.
    pub at_ms: i64,
    /// Such as `info` or `error`.
    pub level: String,
    /// The message. Messages longer than 4,000 characters are truncated in the middle.
    pub message: String,
}

/// A line of a handler's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct LogLine {
    pub at: Timestamp,
    pub level: String,
    /// The name of the step that wrote it.
    #[schema(required)]
    pub step: Option<String>,
    pub message: String,
}
