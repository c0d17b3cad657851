//! Converts text that a person has entered, such as the answer to a question, into a value that
//! matches a JSON Schema.
//!
//! The validation covers only types, enums, required fields and the bounds of numbers.
//! [`fits_strictly`] adds lengths and unknown fields. Other keywords are ignored, because the worker
//! does the final validation.

mod scalars;

use serde_json::Value;

pub use self::scalars::ScalarSchema;
use super::charset::without_byte_order_mark;

/// These constants limit the work of one validation. Without them, a schema that refers to itself
/// in many alternatives could take exponential time.
const DEPTH_MAX: usize = 32;
const STEPS_MAX: usize = 10_000;
const TEXT_BYTES_PER_STEP: usize = 1024;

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

/// Checks a value against a JSON Schema. Only some keywords are supported, so `true` means that no
/// violation was found. `false` means that the value is certainly invalid.
#[must_use]
pub fn fits(schema: &Value, value: &Value) -> bool {
    SchemaValidator {
        root: schema,
        steps_left: STEPS_MAX,
        checks_sizes: false,
    }
    .matches(schema, value, DEPTH_MAX)
}

/// Like [`fits`], but also checks the lengths of strings and arrays, and `additionalProperties:
/// false`. Use it only for warnings, because released clients may send values that fail these checks.
#[must_use]
pub fn fits_strictly(schema: &Value, value: &Value) -> bool {
    SchemaValidator {
        root: schema,
        steps_left: STEPS_MAX,
        checks_sizes: true,
    }
    .matches(schema, value, DEPTH_MAX)
}

struct SchemaValidator<'a> {
    root: &'a Value,
    steps_left: usize,
    checks_sizes: bool,
}

fn array_items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn has_type(value: &Value, name: &Value) -> bool {
    match name.as_str() {
        Some("null") => value.is_null(),
        Some("boolean") => value.is_boolean(),
        Some("string") => value.is_string(),
        Some("number") => value.is_number(),
        Some("integer") => value.as_f64().is_some_and(|number| number.fract() == 0.0),
        Some("array") => value.is_array(),
        Some("object") => value.is_object(),
        _ => name
            .as_array()
            .is_none_or(|names| names.iter().any(|name| has_type(value, name))),
    }
}

/// Checks the value against the schema keywords that need no recursion, such as `type`, `enum` and
/// the bounds of numbers.
fn matches_simple_keywords(schema: &Value, value: &Value) -> bool {
    let number = value.as_f64();
    let is_same = |other: &Value| other == value || (number.is_some() && other.as_f64() == number);
    let with_bound = |keyword: &str| number.zip(schema[keyword].as_f64());
    let mut required = array_items(&schema["required"])
        .iter()
        .filter_map(Value::as_str);

    has_type(value, &schema["type"])
        && schema.get("const").is_none_or(is_same)
        && schema["enum"]
            .as_array()
            .is_none_or(|choices| choices.iter().any(is_same))
        && with_bound("minimum").is_none_or(|(number, bound)| number >= bound)
        && with_bound("maximum").is_none_or(|(number, bound)| number <= bound)
        && with_bound("exclusiveMinimum").is_none_or(|(number, bound)| number > bound)
        && with_bound("exclusiveMaximum").is_none_or(|(number, bound)| number < bound)
        && (!value.is_object() || required.all(|name| value.get(name).is_some()))
}

/// Checks the length of a string or an array, and that an object has no forbidden field.
fn matches_size_keywords(schema: &Value, value: &Value) -> bool {
    let is_within = |length: usize, min_keyword: &str, max_keyword: &str| {
        let length = length as u64;
        schema[min_keyword].as_u64().is_none_or(|min| length >= min)
            && schema[max_keyword].as_u64().is_none_or(|max| length <= max)
    };

    match value {
        Value::String(text) => is_within(text.chars().count(), "minLength", "maxLength"),
        Value::Array(items) => is_within(items.len(), "minItems", "maxItems"),
        Value::Object(fields) => {
            let is_closed =
                schema["additionalProperties"] == false && schema["patternProperties"].is_null();
            let is_declared = |name: &String| schema["properties"].get(name).is_some();
            !is_closed || fields.keys().all(is_declared)
        }
        _ => true,
    }
}

impl SchemaValidator<'_> {
    fn matches(&mut self, schema: &Value, value: &Value, depth: usize) -> bool {
        if depth == 0 || self.steps_left == 0 || (value.is_null() && schema["nullable"] == true) {
            return true;
        }

        let keyword_entries: usize = ["type", "enum", "required"]
            .iter()
            .map(|name| array_items(&schema[*name]).len())
            .sum();
        let members = value
            .as_object()
            .map_or(array_items(value).len(), serde_json::Map::len);
        self.steps_left = self
            .steps_left
            .saturating_sub(1 + keyword_entries + members);
        if !schema.is_object() {
            return true;
        }

        if self.checks_sizes {
            let text_steps = value.as_str().map_or(0, str::len) / TEXT_BYTES_PER_STEP;
            self.steps_left = self.steps_left.saturating_sub(text_steps);
            if !matches_size_keywords(schema, value) {
                return false;
            }
        }

        let root = self.root;
        let referenced_schema = schema["$ref"]
            .as_str()
            .and_then(|path| root.pointer(path.strip_prefix('#')?));
        let combined_schemas = array_items(&schema["allOf"])
            .iter()
            .chain(referenced_schema)
            .map(|part| (part, value));

        let fields = value.as_object().into_iter().flatten();
        let fields = fields.map(|(name, field)| (&schema["properties"][name], field));
        let items = array_items(value)
            .iter()
            .skip(array_items(&schema["prefixItems"]).len());
        let mut required_checks = combined_schemas
            .chain(fields)
            .chain(items.map(|item| (&schema["items"], item)));
        let mut alternatives = ["anyOf", "oneOf"]
            .into_iter()
            .filter_map(|name| schema[name].as_array());

        matches_simple_keywords(schema, value)
            && required_checks.all(|(schema, value)| self.matches(schema, value, depth - 1))
            && alternatives.all(|schemas| {
                schemas
                    .iter()
                    .any(|schema| self.matches(schema, value, depth - 1))
            })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_schema_that_refers_to_itself_is_checked_in_bounded_time() {
        let schema = json!({ "type": "boolean", "allOf": vec![json!({ "$ref": "#" }); 50] });
        assert_eq!(parse_for_schema(&schema, "No"), Some(json!(false)));
    }
}
