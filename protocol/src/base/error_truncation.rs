//! Truncates the error that a worker reports for a failed task, so that it fits the size limit.

use std::collections::BTreeMap;

use super::json::{Json, RawFields};
use super::text::truncate_middle;

/// Shortens the error that a worker reports to at most `bytes_max` bytes. The server does not
/// reject an error for being too large, because the worker would then be unable to mark its task as
/// failed.
///
/// Long fields are truncated in the middle. If a long field is not a string, its JSON text is
/// truncated and stored as a string.
#[must_use]
pub fn truncate_error(error: Json, bytes_max: usize) -> Json {
    if error.as_bytes().len() <= bytes_max {
        return error;
    }

    let fields = serde_json::from_str(error.as_str())
        .map(|RawFields(fields)| fields)
        .unwrap_or_default();
    let mut fields: Vec<(String, Json)> = fields
        .into_iter()
        .map(|(name, value)| (name, Json::from_raw(value)))
        .collect();
    if fields.len() > ERROR_FIELDS_MAX {
        fields.retain(|(name, _)| name == "type" || name == "message");
        fields.push(("details".into(), error));
    }

    // No field in the result can be longer than `bytes_max`. Truncating each field to that length
    // first keeps the loop below cheap.
    let mut chars_max = bytes_max;
    let mut fields: BTreeMap<_, _> = fields
        .into_iter()
        .map(|(name, value)| (name, truncate_field(value, chars_max)))
        .collect();

    while chars_max > 0 && Json::from_value(&fields).as_bytes().len() > bytes_max {
        chars_max = chars_max * 7 / 8;
        fields = fields
            .into_iter()
            .map(|(name, value)| (name, truncate_field(value, chars_max)))
            .collect();
    }

    if chars_max == 0 {
        return Json::from_value(&serde_json::json!({ "type": "failed" }));
    }
    Json::from_value(&fields)
}

/// If an oversized error has more fields than this, only `type` and `message` are retained, and the
/// original error is stored in `details`.
const ERROR_FIELDS_MAX: usize = 16;

fn truncate_field(value: Json, chars_max: usize) -> Json {
    if value.as_bytes().len() <= chars_max {
        return value;
    }
    let text = value
        .parse::<String>()
        .unwrap_or_else(|_| value.as_str().to_owned());
    Json::from_value(&truncate_middle(&text, chars_max))
}
