//! Prevents this library from replaying step records of another language or of a newer format.
//!
//! Such records hash arguments and encode results differently, so the replay could repeat a step or
//! misread its result.

use serde::Deserialize;
use serde_json::Value;

use crate::error::{Error, Result};
use crate::json::{object_or_default, or_default, view};
use crate::worker::replay::records::{FORMAT, LANGUAGE};

#[derive(Default, Deserialize)]
#[serde(default)]
struct RecordHeader<'a> {
    #[serde(borrow, deserialize_with = "object_or_default")]
    state: RecordOrigin<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RecordOrigin<'a> {
    #[serde(deserialize_with = "or_default")]
    language: Option<&'a str>,
    #[serde(deserialize_with = "or_default")]
    format: Option<u64>,
}

/// Checks records before they are fully parsed, because an unreadable record might not parse.
pub fn check_readable(records: &[Value]) -> Result {
    for record in records {
        let origin = view::<RecordHeader<'_>>(record).state;
        if let Some(language) = origin.language.filter(|language| *language != LANGUAGE) {
            return Err(Error::diverged(
                None,
                format!(
                    "this task's steps were recorded in another language ({language}), so the {LANGUAGE} library cannot \
                 replay them. Retry the task with a {language} worker. To prevent this error, use a different \
                 handler `version` in each language"
                ),
            ));
        }

        if let Some(format) = origin.format.filter(|format| *format > FORMAT.into()) {
            return Err(Error::diverged(
                None,
                format!(
                    "this task's steps were recorded in format {format} by a newer library, so this library cannot \
                 replay them. To continue, upgrade the library, and retry the task"
                ),
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_newer_format_or_another_language_is_rejected() {
        let check = |state: Value| check_readable(&[json!({}), json!({ "state": state })]);
        assert!(check(json!({ "language": "Rust" })).is_ok());
        assert!(check(json!({ "language": "Rust", "format": FORMAT })).is_ok());

        let newer = check(json!({ "language": "Rust", "format": FORMAT + 1 })).unwrap_err();
        assert!(newer.to_string().contains("upgrade the library"), "{newer}");
        let foreign = check(json!({ "language": "Python", "format": FORMAT })).unwrap_err();
        assert!(foreign.to_string().contains("a Python worker"), "{foreign}");
    }
}
