//! Reads what a person has typed as the value that a JSON Schema asks for.
//!
//! The check covers types, choices, required fields and the bounds of numbers. It accepts what it
//! does not know, since the worker has the last word.

use serde_json::Value;

use super::charset::without_mark;

/// A schema may refer to itself, in each of many alternatives.
const DEPTH_MAX: usize = 32;
const STEPS_MAX: usize = 10_000;

/// The first reading that fits the schema: as JSON, as text, or as yes or no.
#[must_use]
pub fn read(schema: &Value, typed: &str) -> Option<Value> {
    let typed = without_mark(typed);
    let json = serde_json::from_str::<Value>(typed)
        .ok()
        .filter(|_| schema["type"] != "string");
    let decision = match typed
        .trim()
        .trim_end_matches(['.', '!'])
        .to_lowercase()
        .as_str()
    {
        "y" | "yes" | "true" => Some(Value::Bool(true)),
        "n" | "no" | "false" => Some(Value::Bool(false)),
        _ => None,
    };

    [json, Some(Value::from(typed)), decision]
        .into_iter()
        .flatten()
        .find(|value| fits(schema, value))
}

/// False only if the value certainly violates the schema.
#[must_use]
pub fn fits(schema: &Value, value: &Value) -> bool {
    Check {
        root: schema,
        steps_left: STEPS_MAX,
    }
    .fits(schema, value, DEPTH_MAX)
}

struct Check<'a> {
    root: &'a Value,
    steps_left: usize,
}

fn list(value: &Value) -> &[Value] {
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

/// Checks the keywords that contain no further schema.
fn fits_itself(schema: &Value, value: &Value) -> bool {
    let number = value.as_f64();
    let is_same = |other: &Value| other == value || (number.is_some() && other.as_f64() == number);
    let with_bound = |keyword: &str| number.zip(schema[keyword].as_f64());
    let mut required = list(&schema["required"]).iter().filter_map(Value::as_str);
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

impl Check<'_> {
    fn fits(&mut self, schema: &Value, value: &Value, depth: usize) -> bool {
        if depth == 0 || self.steps_left == 0 || (value.is_null() && schema["nullable"] == true) {
            return true;
        }

        let listed: usize = ["type", "enum", "required"]
            .iter()
            .map(|name| list(&schema[*name]).len())
            .sum();
        let members = value
            .as_object()
            .map_or(list(value).len(), serde_json::Map::len);
        self.steps_left = self.steps_left.saturating_sub(1 + listed + members);
        if !schema.is_object() {
            return true;
        }

        let root = self.root;
        let referred = schema["$ref"]
            .as_str()
            .and_then(|path| root.pointer(path.strip_prefix('#')?));
        let whole = list(&schema["allOf"])
            .iter()
            .chain(referred)
            .map(|part| (part, value));

        let fields = value.as_object().into_iter().flatten();
        let fields = fields.map(|(name, field)| (&schema["properties"][name], field));
        let items = list(value).iter().skip(list(&schema["prefixItems"]).len());
        let mut parts = whole
            .chain(fields)
            .chain(items.map(|item| (&schema["items"], item)));
        let mut choices = ["anyOf", "oneOf"]
            .into_iter()
            .filter_map(|name| schema[name].as_array());
        fits_itself(schema, value)
            && parts.all(|(schema, value)| self.fits(schema, value, depth - 1))
            && choices.all(|schemas| {
                schemas
                    .iter()
                    .any(|schema| self.fits(schema, value, depth - 1))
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
        assert_eq!(read(&schema, "No"), Some(json!(false)));
    }
}
