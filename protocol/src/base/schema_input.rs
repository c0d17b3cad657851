//! Checks values against a JSON Schema, and converts text that a person has entered, such as the
//! answer to a question, into a value that matches one.

mod bounded;
mod scalars;
#[cfg(test)]
mod tests;

use serde_json::Value;

use self::bounded::{BoundedSchema, compile};
pub use self::scalars::ScalarSchema;
use super::charset::without_byte_order_mark;
use super::unknown_fields::truncate_name;

/// Converts the text to a value that matches the schema. The text is first tried as JSON, then as a
/// plain string, and then as a yes/no answer. Returns the first value that matches.
#[must_use]
pub fn parse_for_schema(schema: &Value, input: &str) -> Option<Value> {
    let input = without_byte_order_mark(input);
    let json = if schema["type"] == "string" {
        None
    } else {
        serde_json::from_str::<Value>(input).ok()
    };
    let boolean = match input
        .trim()
        .trim_end_matches(['.', '!'])
        .to_lowercase()
        .as_str()
    {
        "y" | "yes" | "true" => Some(Value::Bool(true)),
        "n" | "no" | "false" => Some(Value::Bool(false)),
        _ => None,
    };

    [json, Some(Value::from(input)), boolean]
        .into_iter()
        .flatten()
        .find(|value| fits(schema, value))
}

/// Checks a value against a JSON Schema, as far as that is possible in bounded time. `true` means
/// that no violation was found, and `false` that the value is certainly invalid.
#[must_use]
pub fn fits(schema: &Value, value: &Value) -> bool {
    let bounded = BoundedSchema::for_value(schema, value);
    compile(&bounded.schema).is_none_or(|validator| validator.is_valid(value))
}

/// The reason why a value is not known to match its schema.
#[derive(Debug, PartialEq, Eq)]
pub enum ValueProblem {
    /// The part of the value at the JSON Pointer `path` breaks a keyword.
    Mismatch { path: String, keyword: String },
    /// The size of the value keeps a part of the schema from being checked.
    TooLarge,
}

/// Like [`fits`], but padding a value does not let it pass unchecked.
pub fn check_value(schema: &Value, value: &Value) -> Result<(), ValueProblem> {
    let bounded = BoundedSchema::for_value(schema, value);
    if let Some(validator) = compile(&bounded.schema)
        && let Err(error) = validator.validate(value)
    {
        return Err(ValueProblem::Mismatch {
            path: truncate_name(error.instance_path().as_str()),
            keyword: error.kind().keyword().to_owned(),
        });
    }

    // A stored schema may be too large by itself, and must still accept some value.
    if bounded.gaps.is_cut_short && !BoundedSchema::gaps_of(schema).is_cut_short {
        return Err(ValueProblem::TooLarge);
    }
    Ok(())
}

/// The reason why a schema cannot be checked completely.
#[derive(Debug, PartialEq, Eq)]
pub enum SchemaProblem {
    /// The keyword has an invalid value, as in `{"type": "bool"}`.
    Invalid(&'static str),
    Unsupported(&'static str),
    /// The schema has a name that resembles this keyword.
    Misspelt(&'static str),
    TooLarge,
}

/// Fails if [`check_value`] would omit a part of the schema.
pub fn check_schema(schema: &Value) -> Result<(), SchemaProblem> {
    let gaps = BoundedSchema::gaps_of(schema);
    match (gaps.invalid_keyword, gaps.unsupported_keyword) {
        (Some(keyword), _) => Err(SchemaProblem::Invalid(keyword)),
        _ if gaps.is_cut_short => Err(SchemaProblem::TooLarge),
        (None, Some(keyword)) => Err(SchemaProblem::Unsupported(keyword)),
        (None, None) => match gaps.misspelt_keyword {
            Some(keyword) => Err(SchemaProblem::Misspelt(keyword)),
            None => Ok(()),
        },
    }
}
