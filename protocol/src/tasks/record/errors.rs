//! Reads the type, message and cause of a task's error.

use serde::Deserialize;

use crate::base::json::Json;

/// An error's message, or else its type.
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

/// The error that a task has failed with: the last of its tries if it has run out of those.
#[must_use]
pub fn cause_of(error: &Json) -> Json {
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
