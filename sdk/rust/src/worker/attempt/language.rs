//! Prevents this library from replaying step records that a library in another language wrote.
//!
//! The languages hash arguments and encode results differently, so such a replay could repeat a
//! step or misread its result.

use serde::Deserialize;
use serde_json::Value;

use crate::error::{Error, Result};
use crate::json::{object_or_default, or_default, view};
use crate::worker::replay::records::LANGUAGE;

#[derive(Default, Deserialize)]
#[serde(default)]
struct RecordHeader<'a> {
    #[serde(borrow, deserialize_with = "object_or_default")]
    state: RecordLanguage<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RecordLanguage<'a> {
    #[serde(deserialize_with = "or_default")]
    language: Option<&'a str>,
}

/// Checks records before they are fully parsed, because another language's records might not parse.
/// Records of older libraries name no language, and are accepted.
pub fn check_language(records: &[Value]) -> Result {
    let mut languages = records
        .iter()
        .filter_map(|record| view::<RecordHeader<'_>>(record).state.language);
    let Some(language) = languages.find(|language| *language != LANGUAGE) else {
        return Ok(());
    };
    Err(Error::diverged(format!(
        "this task's steps were recorded in another language ({language}), so the {LANGUAGE} library cannot \
         replay them. Retry the task with a {language} worker. To prevent this error, use a different \
         handler `version` in each language"
    )))
}
