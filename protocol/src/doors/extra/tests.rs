//! The fields that only one protocol knows.

use serde_json::json;

use super::*;
use crate::doors::fixture::{parsed, value};

#[test]
fn reserved_fields_are_left_out_in_any_spelling() {
    let fields =
        parsed(json!({ "threadId": 1, "thread_id": 1, "THREADID": 1, "meſſages": 1, "thread": 1 }));
    assert_eq!(
        value(except(&fields, &["threadId", "messages"])),
        json!({ "thread": 1 })
    );
}

#[test]
fn new_options_replace_only_those_of_their_protocol() {
    let options = Json::of(&json!({ "a": { "n": 1 }, "model": "m" }));
    let replaced = |fields| {
        Protocol("a")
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
    let part = Protocol("a").raw(&event);
    assert_eq!(Protocol("a").event(&part), Some(event));
    assert_eq!(Protocol("b").event(&part), None);
}
