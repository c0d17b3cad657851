//! Objects that are parsed one level deep.

use serde_json::json;

use super::*;
use crate::protocol_endpoints::fixture::{invalid_field, parsed, value};

#[test]
fn values_keep_their_digits_and_the_order_of_their_fields_and_the_type_comes_first() {
    let object =
        Object::parse_untrusted(br#"{"a":{"z":1.50,"b":9007199254740993},"type":"t"}"#, 8).unwrap();
    let expected = r#"{"type":"t","a":{"z":1.50,"b":9007199254740993}}"#;
    assert_eq!(String::from_utf8(object.encode()).unwrap(), expected);
    assert_eq!(Json::from_value(&object).as_str(), expected);
}

#[test]
fn a_body_that_is_no_json_or_too_deep_is_malformed_and_other_json_is_invalid() {
    for (body, code) in [
        ("", ErrorCode::MalformedRequest),
        ("{", ErrorCode::MalformedRequest),
        (r#"{"a":[[[1]]]}"#, ErrorCode::MalformedRequest),
        ("[]", ErrorCode::InvalidPayload),
        ("7", ErrorCode::InvalidPayload),
    ] {
        assert_eq!(
            Object::parse_untrusted(body.as_bytes(), 3)
                .unwrap_err()
                .code,
            code,
            "{body}"
        );
    }

    assert!(Object::parse_untrusted(br#"{"a":[[1]]}"#, 3).is_ok());
}

#[test]
fn null_counts_as_absent_and_is_written_only_on_request() {
    let object: Object = parsed(json!({ "a": null }));
    assert_eq!(object.optional::<String>("a"), Ok(None));
    assert_eq!(
        object
            .required::<String>("a")
            .unwrap_err()
            .message_or_default(),
        "`a` is missing: expected a string"
    );
    let written = object! { "a": None::<u8>, "b": 1 }.with_nullable("c", None);
    assert_eq!(value(written), json!({ "b": 1, "c": null }));
}

#[test]
fn a_field_of_another_type_is_refused_by_its_name() {
    let object: Object = parsed(json!({ "n": -1, "list": [7] }));
    assert_eq!(
        object
            .optional::<usize>("n")
            .unwrap_err()
            .message_or_default(),
        "`n` must be a non-negative integer"
    );
    assert_eq!(invalid_field(object.list("list")), "list");
}

#[test]
fn text_resolves_escapes_and_is_empty_for_other_json() {
    let object =
        Object::parse_untrusted(br#"{"plain":"a","escaped":"\u00e9\"","number":1}"#, 8).unwrap();
    assert_eq!(object.text("plain"), "a");
    assert_eq!(object.text("escaped"), "é\"");
    assert_eq!(object.text("number"), "");
}

#[test]
fn a_list_has_at_most_50000_objects() {
    let list = |count| object! { "list": vec![Object::default(); count] }.list("list");
    assert_eq!(list(50_000).unwrap().len(), 50_000);
    assert_eq!(invalid_field(list(50_001)), "list");
}
