//! Describes a capability's input schema for the playground: its fields, and an example to edit.

use muster_protocol::agents::input_schemas::InputSchema;
use serde_json::{Map, Value, json};

/// Limits the depth of an example, because a schema may refer to itself.
const DEPTH_MAX: usize = 4;
/// Limits the size of an example. Each field may refer to an object with many more fields, so the
/// size could grow exponentially.
const VALUES_MAX: usize = 200;

pub fn describe(InputSchema { capability, schema }: &InputSchema) -> Value {
    let root: Value = schema.parse().unwrap_or_default();
    let input = resolve_schema(&root, &root);
    let field = |(name, field): (&String, &Value)| {
        let described = resolve_schema(field, &root);
        json!({
            "name": name, "type": type_label(described), "is_required": required_fields(input).any(|known| known == name),
            "description": field.get("description").or(described.get("description")),
        })
    };
    let fields: Vec<Value> = input["properties"]
        .as_object()
        .into_iter()
        .flatten()
        .map(field)
        .collect();

    json!({
        "capability": capability, "description": input["description"], "fields": fields,
        "example": example(&root, &root, DEPTH_MAX, &mut { VALUES_MAX }).to_string(), "schema": format!("{root:#}"),
    })
}

/// Picks the first alternative (`anyOf`, `oneOf` or `allOf`) that is not `null`, and follows its
/// `$ref` if it has one.
fn resolve_schema<'a>(schema: &'a Value, root: &'a Value) -> &'a Value {
    let alternatives = ["anyOf", "oneOf", "allOf"]
        .into_iter()
        .filter_map(|name| schema[name].as_array())
        .flatten();
    let chosen = alternatives
        .into_iter()
        .find(|alternative| alternative["type"] != "null")
        .unwrap_or(schema);
    let path = chosen["$ref"]
        .as_str()
        .and_then(|reference| reference.strip_prefix('#'));
    path.and_then(|path| root.pointer(path)).unwrap_or(chosen)
}

fn required_fields(schema: &Value) -> impl Iterator<Item = &str> {
    schema["required"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
}

fn type_name(schema: &Value) -> &str {
    schema["type"]
        .as_str()
        .or(schema["type"][0].as_str())
        .unwrap_or("any")
}

fn type_label(schema: &Value) -> String {
    match schema["enum"].as_array() {
        Some(values) => values
            .iter()
            .map(Value::to_string)
            .collect::<Vec<_>>()
            .join(", "),
        None => type_name(schema).to_owned(),
    }
}

fn example(unresolved: &Value, root: &Value, depth: usize, values_left: &mut usize) -> Value {
    let schema = resolve_schema(unresolved, root);
    let suggested_values = [
        unresolved["examples"].get(0),
        unresolved.get("default"),
        schema.get("const"),
        schema["enum"].get(0),
    ];
    if let Some(value) = suggested_values.into_iter().flatten().next() {
        return value.clone();
    }

    match type_name(schema) {
        "object" => {
            let mut fields = Map::new();
            for name in required_fields(schema) {
                if depth > 0 && *values_left > 0 {
                    *values_left -= 1;
                    fields.insert(
                        name.into(),
                        example(&schema["properties"][name], root, depth - 1, values_left),
                    );
                }
            }

            fields.into()
        }
        "array" => json!([]),
        "string" => json!(""),
        "integer" | "number" => json!(0),
        "boolean" => json!(false),
        _ => Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::json::Json;

    use super::*;

    fn described(schema: &Value) -> Value {
        describe(&InputSchema {
            capability: "refund".into(),
            schema: Json::from_value(schema),
        })
    }

    #[test]
    fn an_example_has_the_required_fields() {
        let shown = described(&json!({
            "$defs": { "Reason": { "enum": ["late", "broken"], "description": "Why." } },
            "type": "object", "required": ["order", "reason"],
            "properties": {
                "note": { "anyOf": [{ "type": "null" }, { "type": "string" }] },
                "order": { "type": "integer" }, "reason": { "$ref": "#/$defs/Reason" },
            },
        }));
        assert_eq!(shown["example"], r#"{"order":0,"reason":"late"}"#);
        assert_eq!(
            shown["fields"][0],
            json!({ "name": "note", "type": "string", "is_required": false, "description": null })
        );

        assert_eq!(
            [
                &shown["fields"][2]["type"],
                &shown["fields"][2]["description"]
            ],
            [r#""late", "broken""#, "Why."]
        );
    }

    #[test]
    fn a_schema_that_refers_to_itself_has_a_short_example() {
        let names: Vec<String> = (0..100).map(|number| number.to_string()).collect();
        let fields: Map<_, _> = names
            .iter()
            .map(|name| (name.clone(), json!({ "$ref": "#" })))
            .collect();
        let shown =
            described(&json!({ "type": "object", "properties": fields, "required": names }));
        assert!(shown["example"].as_str().unwrap().len() < 4_000);
    }
}
