//! Checks the value of an answer against the schema of its question.
//!
//! A handler uses a boolean, a number or a choice without validating it, so the text "no" would
//! count as true. An answer to such a *scalar schema* is therefore converted or rejected. An answer
//! to any other schema is delivered as it is, and a mismatch only adds a warning to the task.

use serde_json::Value;

use super::questions::{QuestionKind, TaskQuestion, fingerprint};
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::base::schema_input::{self, ScalarSchema};

/// A larger answer is not parsed, because parsed JSON takes many times the memory of its text.
const PARSED_BYTES_MAX: usize = 256 * 1024;

/// Some protocols can send only objects, so their clients wrap a value in one of these fields.
const WRAPPER_FIELDS: [&str; 5] = ["answer", "value", "result", "approved", "confirmed"];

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

        let schema = self.answer_schema();
        let Some(scalar) = ScalarSchema::of(&schema) else {
            return Ok(value.clone());
        };
        if parse_if_small(value).is_some_and(|parsed| schema_input::fits(&schema, &parsed)) {
            return Ok(value.clone());
        }

        match typed_text(value).and_then(|text| scalar.parse(&text)) {
            Some(converted) => Ok(Json::from_value(&converted)),
            // A handler may choose a default outside its schema, in order to recognise that nobody
            // has answered.
            None if self.is_default(value) => Ok(value.clone()),
            None => Err(scalar.describe()),
        }
    }

    /// Like [`Self::checked_answer`], but returns the value unchanged if it cannot be converted.
    #[must_use]
    pub fn converted_answer(&self, value: &Json) -> Json {
        self.checked_answer(value).unwrap_or_else(|_| value.clone())
    }

    /// Returns whether the value certainly does not match the question's schema. A default of null
    /// is the usual way to say that nobody has answered, so it is not a mismatch.
    #[must_use]
    pub fn is_mismatch(&self, value: &Json) -> bool {
        let schema = self.answer_schema();
        if schema.is_null() || (*value == Json::null() && self.is_default(value)) {
            return false;
        }
        parse_if_small(value).is_some_and(|parsed| !schema_input::fits(&schema, &parsed))
    }

    /// Fails if the question's schema is not a valid JSON Schema. Only a new question is checked,
    /// because an open one must stay answerable.
    pub(crate) fn check_schema(&self) -> Result<(), Refusal> {
        let problem = match self.answer_schema() {
            Value::Null | Value::Bool(_) => return Ok(()),
            schema @ Value::Object(_) => match schema_input::invalid_keyword(&schema) {
                Some(keyword) => format!("its keyword `{keyword}` has an invalid value"),
                None => return Ok(()),
            },
            _ => "it must be an object".to_owned(),
        };

        let message = format!("the question's schema is not a valid JSON Schema: {problem}");
        Err(Refusal::invalid(message).with_detail("question", &self.id))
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

fn parse_if_small(value: &Json) -> Option<Value> {
    if value.as_bytes().len() > PARSED_BYTES_MAX {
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
    fn a_default_outside_the_schema_is_kept_and_only_null_is_no_mismatch() {
        for (default, is_mismatch) in [(json!("timeout"), true), (json!(null), false)] {
            let asked = question(&json!({ "enum": ["a", "b"] }), Some(default.clone()));
            assert_eq!(asked.is_mismatch(&Json::from_value(&default)), is_mismatch);
            assert_eq!(checked(&asked, &default), Ok(default));
        }
    }

    #[test]
    fn an_answer_to_another_schema_is_unchanged_even_if_it_does_not_match() {
        let schema = json!({ "type": "object", "properties": { "ok": { "type": "boolean" } } });
        let form = question(&schema, None);
        let answer = json!({ "ok": "no" });
        assert!(form.is_mismatch(&Json::from_value(&answer)));
        assert_eq!(checked(&form, &answer), Ok(answer));
        assert!(!form.is_mismatch(&Json::from_value(&json!({ "ok": false }))));
    }

    #[test]
    fn a_wrong_length_or_a_forbidden_field_is_a_mismatch_but_is_not_rejected() {
        let closed = json!({ "properties": { "a": {} }, "additionalProperties": false });
        for (schema, valid, invalid) in [
            (
                json!({ "type": "string", "maxLength": 2 }),
                json!("éé"),
                json!("abc"),
            ),
            (
                json!({ "type": "array", "minItems": 1 }),
                json!([1]),
                json!([]),
            ),
            (closed, json!({ "a": 1 }), json!({ "b": 1 })),
        ] {
            let asked = question(&schema, None);
            assert!(!asked.is_mismatch(&Json::from_value(&valid)), "{valid}");
            assert!(asked.is_mismatch(&Json::from_value(&invalid)), "{invalid}");
            assert_eq!(checked(&asked, &invalid), Ok(invalid));
        }
    }
}
