//! The fields that only one protocol knows.

use serde_json::json;

use super::*;
use crate::protocol_endpoints::fixture::{parsed, value};

#[test]
fn reserved_fields_are_left_out_in_any_spelling() {
    let fields =
        parsed(json!({ "threadId": 1, "thread_id": 1, "THREADID": 1, "meſſages": 1, "thread": 1 }));
    assert_eq!(
        value(without_reserved_fields(&fields, &["threadId", "messages"])),
        json!({ "thread": 1 })
    );
}

#[test]
fn new_options_replace_only_those_of_their_protocol() {
    let options = Json::from_value(&json!({ "a": { "n": 1 }, "model": "m" }));
    let replaced = |fields| {
        ProtocolName("a")
            .replace_in(Some(&options), &parsed(fields))
            .map(value)
    };
    assert_eq!(
        replaced(json!({ "k": 2 })),
        Some(json!({ "a": { "k": 2 }, "model": "m" }))
    );
    assert_eq!(replaced(json!({ "n": 1 })), None);
}

#[test]
fn a_raw_part_is_an_event_only_for_its_own_protocol() {
    let event = parsed(json!({ "type": "t" }));
    let part = ProtocolName("a").raw_part(&event);
    assert_eq!(ProtocolName("a").raw_event(&part), Some(event));
    assert_eq!(ProtocolName("b").raw_event(&part), None);
}
