//! Checks the value of an answer against the schema of its question.
//!
//! A handler uses an answer without validating it, so an answer that does not match is rejected. If
//! the schema allows only a boolean, a number or a choice (a *scalar schema*), other spellings such as
//! "no" are converted first.

use serde_json::Value;

use super::questions::{QuestionKind, TaskQuestion, fingerprint};
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::base::schema_input::{self, ScalarSchema, SchemaProblem, ValueProblem};

/// An answer with more commas is not parsed, because each parsed value takes many times the memory of
/// its text.
const PARSED_COMMAS_MAX: usize = 128 * 1024;

/// Some protocols can send only objects, so their clients wrap a value in one of these fields.
const WRAPPER_FIELDS: [&str; 5] = ["answer", "value", "result", "approved", "confirmed"];

const INVALID_SCHEMA: &str = "the question's schema is not a valid JSON Schema";

impl TaskQuestion {
    /// Returns the value that the worker receives for an answer.
    ///
    /// # Errors
    /// Fails if the answer must be rejected. The error describes the valid answers.
    pub fn checked_answer(&self, value: &Json) -> Result<Json, String> {
        if !self.accepts_value(value) {
            return Err(
                "true or false for an approval, or \"yes\" where a protocol sends answers as text"
                    .into(),
            );
        }

        // The default comes from the handler, which therefore expects it.
        match self.converted_to_schema(value) {
            Err(_) if self.is_default(value) => Ok(value.clone()),
            checked => checked,
        }
    }

    fn converted_to_schema(&self, value: &Json) -> Result<Json, String> {
        let schema = self.answer_schema();
        if schema.is_null() {
            return Ok(value.clone());
        }

        let checked = match parse_if_small(value) {
            Some(parsed) => schema_input::check_value(&schema, &parsed),
            None => Err(ValueProblem::TooLarge),
        };
        let Err(problem) = checked else {
            return Ok(value.clone());
        };
        let Some(scalar) = ScalarSchema::of(&schema) else {
            return Err(describe_valid_values(problem));
        };

        match typed_text(value).and_then(|text| scalar.parse(&text)) {
            Some(converted) => Ok(Json::from_value(&converted)),
            None if value.parse::<f64>().is_ok() && scalar.allows_number() => {
                Err(describe_valid_values(problem))
            }
            None => Err(scalar.describe()),
        }
    }

    /// Like [`Self::checked_answer`], but returns the value unchanged if it cannot be converted.
    #[must_use]
    pub fn converted_answer(&self, value: &Json) -> Json {
        self.checked_answer(value).unwrap_or_else(|_| value.clone())
    }

    /// Fails if answers cannot be checked against the question's schema, or if its default breaks the
    /// schema. Only a new question is checked, because an open one must stay answerable.
    pub(crate) fn check_schema(&self) -> Result<(), Refusal> {
        let invalid = |message: String| Refusal::invalid(message).with_detail("question", &self.id);
        match self.answer_schema() {
            Value::Null | Value::Bool(_) => {}
            schema @ Value::Object(_) => schema_input::check_schema(&schema)
                .map_err(|problem| invalid(describe_schema_problem(&problem)))?,
            _ => return Err(invalid(format!("{INVALID_SCHEMA}: it must be an object"))),
        }

        // A default of null is the usual way to say that nobody has answered.
        if let Some(default) = &self.default
            && *default != Json::null()
            && let Err(expected) = self.converted_to_schema(default)
        {
            return Err(invalid(format!(
                "the question's default must be null or {expected}. Use null to recognise that \
                 nobody has answered"
            )));
        }
        Ok(())
    }

    /// Returns the parsed schema, or null if there is none. An approval is always a boolean,
    /// whatever its schema says.
    fn answer_schema(&self) -> Value {
        match &self.schema {
            Some(schema) if self.kind != QuestionKind::Approval => {
                schema.parse().unwrap_or_default()
            }
            _ => Value::Null,
        }
    }

    fn is_default(&self, value: &Json) -> bool {
        self.default
            .as_ref()
            .is_some_and(|default| fingerprint(default) == fingerprint(value))
    }
}

/// Returns the words that follow "must be" in the error for an answer.
fn describe_valid_values(problem: ValueProblem) -> String {
    match problem {
        ValueProblem::Mismatch { path, keyword } => {
            let place = if path.is_empty() { "it" } else { path.as_str() };
            format!("a value that matches the question's schema, but {place} breaks `{keyword}`")
        }
        ValueProblem::TooLarge => {
            "a value that is small enough to be checked against the question's schema".to_owned()
        }
    }
}

fn describe_schema_problem(problem: &SchemaProblem) -> String {
    match problem {
        SchemaProblem::Invalid(keyword) => {
            format!("{INVALID_SCHEMA}: its keyword `{keyword}` has an invalid value")
        }
        SchemaProblem::Unsupported(keyword) => format!(
            "Muster cannot check this use of `{keyword}` in the question's schema. Remove the \
             keyword, and check that part of the answer in the handler"
        ),
        SchemaProblem::Misspelt(keyword) => {
            format!("{INVALID_SCHEMA}: it has an unknown keyword. Did you mean `{keyword}`?")
        }
        SchemaProblem::TooLarge => "the question's schema is too large for Muster to check. \
            Shorten it, and check the rest of the answer in the handler"
            .to_owned(),
    }
}

fn parse_if_small(value: &Json) -> Option<Value> {
    if value.as_str().matches(',').count() > PARSED_COMMAS_MAX {
        return None;
    }
    value.parse().ok()
}

/// Returns the text that a person would have typed for this value.
fn typed_text(value: &Json) -> Option<String> {
    match parse_if_small(value)? {
        Value::String(text) => Some(text),
        Value::Bool(_) | Value::Number(_) => Some(value.as_str().to_owned()),
        Value::Object(fields) if fields.len() == 1 => {
            let wrapped = WRAPPER_FIELDS.iter().find_map(|name| fields.get(*name))?;
            Some(match wrapped {
                Value::String(text) => text.clone(),
                other => other.to_string(),
            })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn question(schema: &Value, default: Option<Value>) -> TaskQuestion {
        TaskQuestion {
            schema: Some(Json::from_value(schema)),
            default: default.as_ref().map(Json::from_value),
            ..TaskQuestion::input("q".into(), None)
        }
    }

    fn checked(question: &TaskQuestion, value: &Value) -> Result<Value, String> {
        let checked = question.checked_answer(&Json::from_value(value))?;
        Ok(checked.parse().unwrap())
    }

    #[test]
    fn an_answer_to_a_scalar_schema_is_converted_or_rejected() {
        let boolean = question(&json!({ "type": "boolean" }), None);
        for no in [
            json!(false),
            json!("no"),
            json!(0),
            json!({ "answer": "No" }),
        ] {
            assert_eq!(checked(&boolean, &no), Ok(json!(false)), "{no}");
        }
        for unclear in [json!(null), json!(2), json!([]), json!({ "denied": true })] {
            assert_eq!(checked(&boolean, &unclear), Err("yes or no".into()));
        }
    }

    #[test]
    fn a_default_outside_the_schema_is_rejected_when_it_is_asked_unless_it_is_null() {
        for (default, is_valid) in [(json!("timeout"), false), (json!(null), true)] {
            let asked = question(&json!({ "enum": ["a", "b"] }), Some(default.clone()));
            assert_eq!(asked.check_schema().is_ok(), is_valid);
            assert_eq!(checked(&asked, &default), Ok(default), "once it is stored");
        }
    }

    #[test]
    fn an_answer_to_another_schema_must_match_it() {
        let closed = json!({ "properties": { "a": {} }, "additionalProperties": false });
        let form = json!({ "properties": { "ok": { "type": "boolean" } } });
        let text = json!({ "type": "string", "maxLength": 2 });
        for (schema, valid, invalid) in [
            (text.clone(), json!("éé"), json!("abc")),
            (text, json!(""), json!(",".repeat(PARSED_COMMAS_MAX + 1))),
            (closed, json!({ "a": 1 }), json!({ "b": 1 })),
            (form, json!({ "ok": false }), json!({ "ok": "no" })),
        ] {
            let asked = question(&schema, None);
            assert_eq!(checked(&asked, &valid), Ok(valid));
            assert!(checked(&asked, &invalid).is_err(), "{schema}");
        }
    }
}
