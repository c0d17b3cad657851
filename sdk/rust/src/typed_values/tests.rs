//! Checks that a typed value is found in each input format. The other libraries have the same test
//! cases.

use serde::{Deserialize, Serialize};

use super::*;
use crate::json::{items, text};

#[derive(Serialize, Deserialize)]
struct Order {
    items: Vec<Item>,
}

#[derive(Serialize, Deserialize)]
struct Item {
    count: u32,
}

#[derive(Serialize, Deserialize)]
struct Note {
    text: String,
}

fn found<T: DeserializeOwned + Serialize>(given: &Value) -> Result<Value> {
    decode_input::<T>(given).map(|input| json!(input.value))
}

#[test]
fn an_input_is_found_wherever_a_client_has_put_it_and_a_bad_one_names_its_field() {
    let cases: Vec<Value> =
        serde_json::from_str(include_str!("../../../tests/inputs.json")).unwrap();
    for case in cases {
        let decode = match text(&case["type"]) {
            "order" => found::<Order>,
            "note" => found::<Note>,
            _ => found::<String>,
        };
        match decode(&case["given"]) {
            Ok(input) => assert_eq!(input, case["found"], "{case}"),
            Err(error) => {
                assert_eq!(
                    (error.code(), error.is_fatal()),
                    (Some("invalid_input"), true)
                );
                assert_eq!(error.details()["field"], case["field"], "{case}");
                assert!(error.to_string().contains(text(&case["field"])), "{error}");
            }
        }
    }
}

#[test]
fn an_input_that_looks_like_a_text_or_a_message_arrives_as_it_is() {
    let inputs = json!([{ "text": "[1]" }, { "text": "hello" }, { "message": { "parts": [] } }, "[1]", null]);
    for input in items(&inputs) {
        for has_options in [false, true] {
            assert_eq!(
                found::<Value>(&as_task_input(input.clone(), has_options)).as_ref(),
                Ok(input)
            );
        }
    }
}

#[test]
fn a_field_that_differs_only_in_case_or_separators_is_rejected() {
    #[derive(Serialize, Deserialize)]
    struct Line {
        unit_price: Option<u32>,
    }
    #[derive(Serialize, Deserialize)]
    struct Basket {
        lines: Option<Vec<Line>>,
    }

    let rejected_field = |input: Value| {
        let mismatch = decode_input::<Basket>(&input).unwrap().mismatch;
        mismatch
            .check()
            .err()
            .map(|error| error.details()["field"].clone())
    };
    assert_eq!(rejected_field(json!({ "Lines": [] })), Some(json!("Lines")));
    assert_eq!(
        rejected_field(json!({ "lines": [{ "unitPrice": 5 }] })),
        Some(json!("lines[].unitPrice"))
    );
    assert_eq!(rejected_field(json!({ "lines": [{ "price": 5 }] })), None);
}

#[test]
fn a_second_data_part_is_rejected() {
    let part = json!({ "type": "data", "data": { "text": "a" } });
    let has_more = |parts: Value| {
        let input = decode_input::<Note>(&json!({ "message": { "parts": parts } })).unwrap();
        input.mismatch.check().is_err()
    };
    assert!(has_more(json!([part, part])));
    assert!(!has_more(json!([{ "type": "text", "text": "b" }, part])));
}

#[test]
fn a_replay_gets_the_random_defaults_of_the_first_attempt() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Line {
        #[serde(alias = "amount")]
        count: u32,
        #[serde(default = "rand::random")]
        reference: u64,
        #[serde(skip_deserializing, default = "secret")]
        token: String,
    }
    fn secret() -> String {
        "not stored".into()
    }

    let sent = json!([{ "count": 1, "reference": 5 }, { "count": 2 }, { "amount": 3 }]);
    let first = decode_input::<Vec<Line>>(&sent).unwrap();
    let defaults = first.defaults();
    assert_eq!(defaults.len(), 2);

    let replay = decode_input::<Vec<Line>>(&sent).unwrap();
    assert_eq!(replay.with_defaults(&defaults), Some(first.value));
}
