//! Reads the type, message and cause of a task's error.

use serde::Deserialize;

use crate::base::json::Json;

/// The error type of a task that lacks the progress of an earlier handler, and would repeat its work.
pub const HANDLER_RESTARTED: &str = "handler_restarted";

/// Returns the error's message, or its type if it has no message.
#[must_use]
pub fn error_reason(error: &Json) -> Option<String> {
    #[derive(Deserialize)]
    struct Error {
        message: Option<String>,
        #[serde(rename = "type")]
        kind: Option<String>,
    }
    let error: Error = error.parse().ok()?;
    error.message.or(error.kind)
}

/// Returns the underlying error of a task. For a task that ran out of tries, this is the error of
/// its last attempt. Any other error is returned unchanged.
#[must_use]
pub fn underlying_error(error: &Json) -> Json {
    #[derive(Deserialize)]
    struct Error {
        details: Details,
    }
    #[derive(Deserialize)]
    struct Details {
        last_error: Json,
    }

    error
        .parse()
        .map_or_else(|_| error.clone(), |Error { details }| details.last_error)
}

#[must_use]
pub fn error_type(error: &Json) -> Option<String> {
    #[derive(Deserialize)]
    struct Typed {
        r#type: String,
    }
    error.parse().ok().map(|Typed { r#type }| r#type)
}
