//! Tests of the check against a JSON Schema, and of its bounds.

use serde_json::{Value, json};

use super::{SchemaProblem, ValueProblem, check_schema, check_value, fits, parse_for_schema};

fn nested(levels: usize, innermost: Value, wrap: impl Fn(Value) -> Value) -> Value {
    (0..levels).fold(innermost, |inner, _| wrap(inner))
}

#[test]
fn each_kind_of_keyword_is_checked() {
    let size = json!({ "$ref": "#/$defs/size", "$defs": { "size": { "maximum": 5 } } });
    let zip = json!({ "properties": { "zip": { "pattern": r"^\(?\d{5}\)?$" } } });
    let condition = json!({ "if": { "type": "string" }, "then": { "minLength": 2 } });
    let pair = json!({ "prefixItems": [{ "type": "string" }], "items": { "type": "number" } });
    let nullable = json!({ "type": "boolean", "nullable": true });
    let either = json!({ "oneOf": [{ "minimum": 1 }, { "maximum": 2 }] });
    let tree = json!({ "items": { "$ref": "#" }, "maximum": 5 });
    let open = json!({ "patternProperties": { "^x": {} }, "additionalProperties": false });
    let cases = [
        (either, json!(3), json!(2)),
        (tree, json!([[[5]]]), json!([[[6]]])),
        (open, json!({ "x": 1 }), json!({ "y": 1 })),
        (size, json!(5), json!(6)),
        (zip, json!({ "zip": "10115" }), json!({ "zip": "1011" })),
        (condition, json!(1), json!("a")),
        (pair, json!(["a", 1]), json!(["a", "b"])),
        (nullable, json!(null), json!(1)),
        (json!({ "multipleOf": 0.01 }), json!(19.99), json!(0.001)),
        (
            json!({ "uniqueItems": true }),
            json!([1, 2]),
            json!([1, 1.0]),
        ),
        (json!({ "not": { "const": "a" } }), json!("b"), json!("a")),
        (
            json!({ "contains": { "const": 1 } }),
            json!([2, 1]),
            json!([2]),
        ),
    ];

    for (schema, valid, invalid) in cases {
        assert_eq!(check_value(&schema, &valid), Ok(()), "{schema}");
        assert!(!fits(&schema, &invalid), "{schema}");
        assert_eq!(check_schema(&schema), Ok(()), "{schema}");
    }
}

#[test]
fn annotations_are_accepted() {
    let formats = json!([{ "format": "date" }, { "format": "email" }]);
    let schema =
        json!({ "$schema": "http://127.0.0.1:1/meta", "title": "Contact", "oneOf": formats });
    assert_eq!(check_schema(&schema), Ok(()));
    assert_eq!(check_value(&schema, &json!("any text")), Ok(()));
}

#[test]
fn padding_does_not_let_a_value_pass_unchecked() {
    let properties = json!({ "euros": { "maximum": 50 }, "zip": { "pattern": "^[0-9]+$" } });
    let schema = json!({ "type": "object", "properties": properties });
    let check = |value: Value| check_value(&schema, &value);
    let mismatch = ValueProblem::Mismatch {
        path: "/zip".into(),
        keyword: "pattern".into(),
    };

    let note = "a".repeat(10_000);
    assert_eq!(check(json!({ "zip": "1", "note": note })), Ok(()));
    assert_eq!(check(json!({ "zip": "a", "note": note })), Err(mismatch));
    assert_eq!(check(json!({ "zip": note })), Err(ValueProblem::TooLarge));
    assert_eq!(
        check(json!({ "euros": 5_000, "padding": vec![0; 50_000] })),
        Err(ValueProblem::TooLarge)
    );
}

#[test]
fn an_unsupported_keyword_is_reported_and_rejects_no_valid_value() {
    let lookahead = json!({ "pattern": "^(?!a)" });
    let open = json!({ "patternProperties": { "^(?!a)": {} }, "additionalProperties": false });
    let tuple = json!({ "items": [{ "type": "number" }], "additionalItems": false });
    let cases = [
        (json!({ "not": lookahead }), json!("a")),
        (json!({ "if": lookahead, "then": false }), json!("a")),
        (json!({ "not": { "format": "date" } }), json!("a")),
        (json!({ "contains": false, "minContains": 0 }), json!([])),
        (json!({ "minimum": 1, "exclusiveMinimum": true }), json!(2)),
        (json!({ "$ref": "http://127.0.0.1:1/schema" }), json!(1)),
        (json!({ "$ref": "#" }), json!(1)),
        (open, json!({ "x": 1 })),
        (tuple, json!([1])),
    ];

    for (schema, valid) in cases {
        assert_eq!(check_value(&schema, &valid), Ok(()), "{schema}");
        let problem = check_schema(&schema).unwrap_err();
        assert!(matches!(problem, SchemaProblem::Unsupported(_)), "{schema}");
    }
}

#[test]
fn the_keywords_beside_an_omitted_or_invalid_one_are_still_checked() {
    let form =
        json!({ "properties": { "email": { "pattern": "^(?!\\.)" } }, "required": ["name"] });
    assert!(!fits(&form, &json!({ "email": "a" })));

    let invalid = json!({ "type": "boolean", "required": true });
    assert_eq!(
        check_schema(&invalid),
        Err(SchemaProblem::Invalid("required"))
    );
    assert_eq!(parse_for_schema(&invalid, "no"), Some(json!(false)));

    let misspelt = json!({ "properties": { "ok": { "type": "bool" } } });
    assert_eq!(check_schema(&misspelt), Err(SchemaProblem::Invalid("type")));
    assert!(fits(&misspelt, &json!({ "ok": true })));
}

#[test]
fn a_schema_that_exceeds_the_bounds_rejects_no_valid_value() {
    let names = || (0..5_000).map(|number| format!("field{number}"));
    let properties: Value = names().map(|name| (name, json!({}))).collect();
    let closed =
        json!({ "type": "object", "properties": properties, "additionalProperties": false });
    assert_eq!(check_schema(&closed), Err(SchemaProblem::TooLarge));
    assert_eq!(check_value(&closed, &json!({ "field4999": 1 })), Ok(()));
    assert!(!fits(&closed, &json!(1)));

    let deep = nested(120, json!({ "const": 1 }), |inner| json!({ "not": inner }));
    assert!(fits(&deep, &json!(1)));
    let lists = nested(
        120,
        json!({}),
        |inner| json!({ "items": inner, "nullable": true }),
    );
    assert!(fits(&lists, &nested(120, json!(1), |inner| json!([inner]))));
}

/// Without the bounds, each of these checks would exceed the time limit of a test.
#[test]
fn hostile_schemas_are_checked_in_bounded_time() {
    let recursive = json!({ "type": "boolean", "allOf": vec![json!({ "$ref": "#" }); 50] });
    assert_eq!(parse_for_schema(&recursive, "No"), Some(json!(false)));

    let unevaluated = nested(
        40,
        json!({ "properties": { "a": {} } }),
        |inner| json!({ "allOf": [inner], "unevaluatedProperties": false }),
    );
    assert!(fits(&unevaluated, &json!({ "a": 1 })));

    let each_item = json!({ "allOf": vec![json!({ "items": { "minimum": 0 } }); 20_000] });
    assert!(fits(&each_item, &json!(vec![1; 100_000])));

    let folded = format!("(?i:{})|a", r"\p{Any}".repeat(70));
    let repeated = "((((){1000}){1000}){1000}){1000}";
    for pattern in [folded.as_str(), repeated, "(a*)*b|a"] {
        let schema = json!({ "allOf": vec![json!({ "pattern": pattern }); 1_000] });
        assert!(fits(&schema, &json!("a".repeat(100))), "{pattern}");
    }
}

#[test]
fn a_misspelt_keyword_is_found_but_annotations_and_field_names_are_not() {
    let misspelt = json!({ "properties": { "sum": { "type": "integer", "maximun": 50 } } });
    assert_eq!(
        check_schema(&misspelt),
        Err(SchemaProblem::Misspelt("maximum"))
    );

    let others = "title description default examples example format deprecated readOnly nullable \
        enumNames discriminator definitions placeholder label unit x-type $id $comment";
    for name in others.split_whitespace() {
        let schema = json!({ name: "a", "properties": { "maximun": {} } });
        assert_eq!(check_schema(&schema), Ok(()), "{name}");
    }
}
