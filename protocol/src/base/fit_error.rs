//! Shortens an error that a worker reports.

use std::collections::BTreeMap;

use super::json::{Fields, Json};
use super::text::cut_middle;

/// Shortens an error to `bytes_max`, since a worker whose error is refused cannot end its task. Its
/// long fields lose their middle; one that is no string becomes one.
#[must_use]
pub fn fit_error(error: Json, bytes_max: usize) -> Json {
    if error.as_bytes().len() <= bytes_max {
        return error;
    }

    let fields = serde_json::from_str(error.as_str())
        .map(|Fields(fields)| fields)
        .unwrap_or_default();
    let mut fields: Vec<(String, Json)> = fields
        .into_iter()
        .map(|(name, value)| (name, Json::from_raw(value)))
        .collect();
    if fields.len() > ERROR_FIELDS_MAX {
        fields.retain(|(name, _)| name == "type" || name == "message");
        fields.push(("details".into(), error));
    }

    // Cut once to what could fit at best, so that the search below works on little text.
    let mut chars_max = bytes_max;
    let mut fields: BTreeMap<_, _> = fields
        .into_iter()
        .map(|(name, value)| (name, cut(value, chars_max)))
        .collect();

    while chars_max > 0 && Json::of(&fields).as_bytes().len() > bytes_max {
        chars_max = chars_max * 7 / 8;
        fields = fields
            .into_iter()
            .map(|(name, value)| (name, cut(value, chars_max)))
            .collect();
    }

    let fitted = Some(Json::of(&fields)).filter(|_| chars_max > 0);
    fitted.unwrap_or_else(|| Json::of(&serde_json::json!({ "type": "failed" })))
}

/// An oversized error with more fields than this keeps them as text in `details`.
const ERROR_FIELDS_MAX: usize = 16;

fn cut(value: Json, chars_max: usize) -> Json {
    if value.as_bytes().len() <= chars_max {
        return value;
    }
    let text = value
        .parse::<String>()
        .unwrap_or_else(|_| value.as_str().to_owned());
    Json::of(&cut_middle(&text, chars_max))
}
