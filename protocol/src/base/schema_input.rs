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

/// Returns a keyword that [`fits`] ignores because the schema gives it an invalid value, as in
/// `{"type": "bool"}`.
#[must_use]
pub fn invalid_keyword(schema: &Value) -> Option<&'static str> {
    BoundedSchema::for_value(schema, &Value::Null).invalid_keyword
}
