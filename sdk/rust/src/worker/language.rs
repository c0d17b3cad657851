//! Keeps this library from replaying the records of a library in another language.
//!
//! The languages hash arguments and encode results differently, so such a replay could repeat a
//! step or misread its result.

use serde_json::Value;

use super::records::LANGUAGE;
use crate::error::{Error, Result};

/// Checks a page before it is parsed, because another language's records might not parse.
/// Records of older libraries name no language, and are accepted.
pub fn check_language(page: &Value) -> Result {
    let records = page["records"].as_array().into_iter().flatten();
    let mut languages = records.filter_map(|record| record["state"]["language"].as_str());
    let Some(language) = languages.find(|language| *language != LANGUAGE) else {
        return Ok(());
    };
    Err(Error::diverged(format!(
        "this task's steps were recorded in another language ({language}), so the {LANGUAGE} library cannot \
         replay them. Retry the task with a {language} worker. To prevent this error, use a different \
         handler `version` in each language"
    )))
}
