//! Tests of what outsiders see.

use serde::Serialize;
use serde_json::{Value, json};

use super::errors::{error_for_buyer, outcome_for_outsider};
use super::output::{chunk_for_outsider, output_for_outsider};
use crate::base::error_truncation::truncate_error;
use crate::base::json::Json;
use crate::conversations::view::AssembledOutput;
use crate::streams::chunk::ChunkHeader;
use crate::tasks::record::TaskOutcome;

const GENERIC: &str = "The provider could not complete the task.";

fn value(source: impl Serialize) -> Value {
    serde_json::to_value(source).unwrap()
}

fn for_buyer(error: &Value) -> Option<Value> {
    error_for_buyer(&Json::from_value(error)).map(value)
}

#[test]
fn a_buyer_reads_only_the_text_that_was_written_for_it() {
    let shown = |details: Value| {
        for_buyer(&json!({ "type": "Fatal", "message": "text", "new": 1, "details": details }))
    };

    assert_eq!(
        shown(json!({ "traceback": null, "field": "secret", "new": 1 })),
        Some(json!({ "type": "Fatal", "message": GENERIC }))
    );
    assert_eq!(
        shown(json!({ "traceback": "line 7", "for_client": true, "client_fault": true })),
        Some(json!({ "type": "Fatal", "message": "text", "details": { "client_fault": true } }))
    );
    assert_eq!(
        shown(json!({ "for_client": true, "user_message": "No." })),
        Some(json!({ "type": "Fatal", "message": "No.", "details": { "user_message": "No." } }))
    );
}

#[test]
fn a_plain_agents_error_reaches_its_buyer_whole() {
    for error in [
        json!({ "type": "busy", "message": "Try later.", "details": { "queue": 7 } }),
        json!({ "type": "odd", "details": [1] }),
        json!("Try later."),
    ] {
        assert_eq!(for_buyer(&error), None, "{error}");
    }
}

#[test]
fn an_exception_is_recognised_in_any_form() {
    let long = json!({ "type": "Error", "details": { "traceback": "line ".repeat(500) } });
    for error in [
        json!({ "type": "Error", "message": "secret", "stack": "line 7" }),
        json!({ "type": "failed", "message": "secret", "details": { "step": "secret" } }),
        json!({ "type": "tries_exhausted", "details": { "last_error": "secret" } }),
        json!({ "type": "strict_stop", "message": "secret", "details": { "cause": "secret" } }),
        json!({ "type": "replay_diverged", "message": "secret" }),
        value(truncate_error(Json::from_value(&long), 300)),
    ] {
        let expected = json!({ "type": error["type"], "message": GENERIC });
        assert_eq!(for_buyer(&error), Some(expected), "{error}");
    }
}

#[test]
fn an_outsider_gets_an_errors_type_and_user_message_and_a_whole_result() {
    let shown = |outcome| value(outcome_for_outsider(outcome).document);
    let failed = |details: Value| {
        let error = json!({ "type": "quota", "message": "secret", "details": details });
        TaskOutcome::failed(Json::from_value(&error))
    };

    assert_eq!(
        shown(failed(json!({ "for_client": true }))),
        json!({ "type": "quota", "message": "The answer could not be completed." })
    );
    let last_error = json!({ "details": { "user_message": "No." } });
    assert_eq!(
        shown(failed(json!({ "last_error": last_error }))),
        json!({ "type": "quota", "message": "No." })
    );
    assert_eq!(
        shown(TaskOutcome::cancelled(Some("secret"))),
        json!({ "type": "cancelled", "message": "The answer was stopped." })
    );
    assert_eq!(
        shown(TaskOutcome::completed(Json::from_value("result"))),
        "result"
    );
}

#[test]
fn an_outsider_learns_only_that_staff_was_asked_and_has_answered() {
    let for_user = json!({ "id": "a", "kind": "input", "prompt": "Which?" });
    let for_staff = json!({ "id": "b", "kind": "input", "to": "owner", "prompt": "secret" });
    let users_answer = json!({ "type": "answer", "question": "a", "value": "red" });
    let parts = json!([
        { "type": "wait", "questions": [for_user, for_staff] },
        users_answer,
        { "type": "answer", "question": "b", "to": "owner", "value": "secret", "seq": 3 },
    ]);

    let shown = output_for_outsider(AssembledOutput {
        parts: Json::from_value(&parts),
        last_seq: 3,
    });
    let expected = json!([
        { "type": "wait", "questions": [for_user, { "id": "b", "kind": "input", "to": "owner" }] },
        users_answer,
        { "type": "answer", "question": "b", "to": "owner", "seq": 3 },
    ]);
    assert_eq!(value(shown.parts), expected);
}

#[test]
fn a_reduced_chunk_keeps_its_header() {
    let body = |more: &str| {
        let part = format!(r#"{{"type":"answer","question":"b","to":"owner"{more}}}"#);
        let text = format!(r#"{{"attempt":2,"restart":true,"part":{part},"seq":4,"content":""}}"#);
        Json::from_trusted_bytes(text.into())
    };

    let shown = chunk_for_outsider(&body(r#","value":"secret""#));
    assert_eq!(shown.as_str(), body("").as_str());
    assert_eq!(ChunkHeader::parse(&shown).attempt, 2);
}
