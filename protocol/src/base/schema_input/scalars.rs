//! Reads what people type when they are asked for a boolean, a number or one of several choices. A
//! schema that allows only such values is called a *scalar schema*.
//!
//! The conversion accepts other spellings of a valid value, but never guesses. For example,
//! "No, thanks" is `false`, while "no problem" and "1,000" are rejected.

use serde_json::{Number, Value};

use super::{fits, parse_for_schema};
use crate::base::text::truncate_middle;

const EXPECTED_CHARS_MAX: usize = 300;
const ALTERNATIVES_MAX: usize = 10_000;

/// A JSON Schema that allows only booleans, numbers, listed choices and null.
pub struct ScalarSchema<'a> {
    root: &'a Value,
    choices: Vec<&'a Value>,
    allows_boolean: bool,
    allows_number: bool,
}

impl<'a> ScalarSchema<'a> {
    /// Returns `None` if the schema may allow other values too, such as any string.
    #[must_use]
    pub fn of(root: &'a Value) -> Option<Self> {
        let mut scalar = Self {
            root,
            choices: Vec::new(),
            allows_boolean: false,
            allows_number: false,
        };

        let mut alternatives = vec![root];
        let mut index = 0;
        while let Some(&schema) = alternatives.get(index) {
            // A schema that refers to itself has endless alternatives.
            if alternatives.len() + scalar.choices.len() > ALTERNATIVES_MAX {
                return None;
            }
            if !scalar.add_values_of(schema) {
                alternatives.extend(alternatives_of(root, schema)?);
            }
            index += 1;
        }

        let allows_something =
            scalar.allows_boolean || scalar.allows_number || !scalar.choices.is_empty();
        allows_something.then_some(scalar)
    }

    /// Notes the values that `schema` allows. Returns `false` if the schema's own keywords do not
    /// limit it to scalars.
    fn add_values_of(&mut self, schema: &'a Value) -> bool {
        if let Some(choices) = schema["enum"].as_array() {
            self.choices.extend(choices);
            return true;
        }
        if let Some(choice) = schema.get("const") {
            self.choices.push(choice);
            return true;
        }

        let names: Vec<&str> = match &schema["type"] {
            Value::String(name) => vec![name.as_str()],
            names => array_items(names)
                .iter()
                .filter_map(Value::as_str)
                .collect(),
        };
        let is_scalar = |name: &&str| matches!(*name, "boolean" | "number" | "integer" | "null");
        if names.is_empty() || !names.iter().all(is_scalar) {
            return false;
        }

        self.allows_boolean |= names.contains(&"boolean");
        self.allows_number |= names.contains(&"number") || names.contains(&"integer");
        true
    }

    /// Returns the valid value that the text stands for, if there is one.
    #[must_use]
    pub fn parse(&self, text: &str) -> Option<Value> {
        if let Some(value) = parse_for_schema(self.root, text) {
            return Some(value);
        }

        let text = normalized(text);
        let decision = parse_decision(&text);
        let candidates = [
            self.choice_named(&text),
            parse_number(&text),
            decision.map(Value::Bool),
            decision.and_then(|is_yes| self.choice_named(if is_yes { "yes" } else { "no" })),
        ];
        candidates
            .into_iter()
            .flatten()
            .find(|value| fits(self.root, value))
    }

    /// Returns the choice with this normalized text, unless several different choices have it.
    fn choice_named(&self, text: &str) -> Option<Value> {
        let mut matching = self
            .choices
            .iter()
            .copied()
            .filter(|choice| choice.as_str().is_some_and(|name| normalized(name) == text));
        let first = matching.next()?;
        matching.all(|other| other == first).then(|| first.clone())
    }

    #[must_use]
    pub const fn allows_number(&self) -> bool {
        self.allows_number
    }

    /// Describes the valid values for a person, as in "yes or no".
    #[must_use]
    pub fn describe(&self) -> String {
        let mut kinds = Vec::new();
        if self.allows_boolean {
            kinds.push("yes or no".to_owned());
        }
        if self.allows_number {
            kinds.push("a number that fits the question's schema".to_owned());
        }
        if !self.choices.is_empty() {
            let choices: Vec<String> = self.choices.iter().map(ToString::to_string).collect();
            kinds.push(format!("one of {}", choices.join(", ")));
        }
        truncate_middle(&kinds.join(", or "), EXPECTED_CHARS_MAX).into_owned()
    }
}

fn array_items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns the schemas to which `schema` leaves the decision. Returns `None` if there are none.
fn alternatives_of<'a>(root: &'a Value, schema: &'a Value) -> Option<Vec<&'a Value>> {
    if let Some(path) = schema["$ref"].as_str() {
        return Some(vec![root.pointer(path.strip_prefix('#')?)?]);
    }

    // Pydantic wraps a reference in `allOf` in order to add a description to it.
    if let [only] = array_items(&schema["allOf"]) {
        return Some(vec![only]);
    }

    let listed = schema["anyOf"].as_array().or(schema["oneOf"].as_array())?;
    Some(listed.iter().collect())
}

/// Removes the differences that do not change what a person means.
fn normalized(text: &str) -> String {
    text.trim()
        .trim_end_matches(['.', '!'])
        .trim_matches(['"', '\''])
        .trim()
        .to_lowercase()
}

/// Parses the spellings of a number that JSON lacks, such as "+5", "007" and ".5".
fn parse_number(text: &str) -> Option<Value> {
    if let Ok(integer) = text.parse::<i64>() {
        return Some(integer.into());
    }
    Number::from_f64(text.parse().ok()?).map(Value::Number)
}

/// Parses a yes or a no. Words such as "cancel" and "reject" are left out, because their meaning
/// depends on the question.
fn parse_decision(text: &str) -> Option<bool> {
    let without_courtesy = ["please", "thanks", "thank you"]
        .into_iter()
        .find_map(|courtesy| text.strip_suffix(courtesy))
        .unwrap_or(text);

    match without_courtesy.trim_end_matches([' ', ',']) {
        "y" | "yes" | "yeah" | "yep" | "yup" | "sure" | "ok" | "okay" | "of course"
        | "go ahead" | "true" | "on" | "1" => Some(true),
        "n" | "no" | "nope" | "nah" | "no way" | "false" | "off" | "0" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn other_spellings_of_a_valid_value_are_accepted_and_nothing_is_guessed() {
        let boolean = json!({ "type": "boolean" });
        let count = json!({ "type": "integer", "minimum": 1 });
        let colour = json!({ "enum": ["Red", "dark blue"] });
        let consent = json!({ "enum": ["Yes", "No", "Later"] });
        let cases = [
            (&boolean, "No, thanks.", Some(json!(false))),
            (&boolean, "nope", Some(json!(false))),
            (&boolean, "0", Some(json!(false))),
            (&boolean, " Yes please!", Some(json!(true))),
            (&boolean, "OK", Some(json!(true))),
            (&boolean, "no problem", None),
            (&boolean, "yes, but not today", None),
            (&boolean, "thanks", None),
            (&boolean, "", None),
            (&count, " 42 ", Some(json!(42))),
            (&count, "+007.", Some(json!(7))),
            (&count, "0", None),
            (&count, "2.5", None),
            (&count, "1,000", None),
            (&count, "inf", None),
            (&count, "yes", None),
            (&colour, "RED", Some(json!("Red"))),
            (&colour, "'Dark Blue'.", Some(json!("dark blue"))),
            (&colour, "blue", None),
            (&consent, "false", Some(json!("No"))),
            (&json!({ "enum": ["mb", "MB"] }), "Mb", None),
        ];

        for (schema, text, expected) in cases {
            let scalar = ScalarSchema::of(schema).unwrap();
            assert_eq!(scalar.parse(text), expected, "{text}");
        }
    }

    #[test]
    fn a_schema_is_scalar_only_if_all_of_its_alternatives_are() {
        let scalar = [
            json!({ "type": ["boolean", "null"] }),
            json!({ "anyOf": [{ "type": "number" }, { "type": "null" }] }),
            json!({ "type": "string", "oneOf": [{ "const": "a" }, { "const": "b" }] }),
            json!({ "allOf": [{ "$ref": "#/$defs/size" }], "$defs": { "size": { "enum": [1] } } }),
        ];
        let other = [
            json!({}),
            json!(true),
            json!({ "type": "string" }),
            json!({ "anyOf": [{ "type": "boolean" }, { "type": "string" }] }),
            json!({ "anyOf": vec![json!({ "$ref": "#" }); 50] }),
        ];

        for schema in &scalar {
            assert!(ScalarSchema::of(schema).is_some(), "{schema}");
        }
        for schema in &other {
            assert!(ScalarSchema::of(schema).is_none(), "{schema}");
        }
    }
}
