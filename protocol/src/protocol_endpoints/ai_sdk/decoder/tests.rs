//! The relay's request to a `useChat` route, and that route's events as parts.

use serde_json::{Value, json};

use super::*;
use crate::protocol_endpoints::fixture::*;

fn decode(events: &[Value]) -> DecodedResponse {
    DecodedResponse::from_events(build_request(&claimed_after(json!([]))), events)
}

fn event(kind: &str) -> Value {
    json!({ "type": kind })
}

fn available(id: &str) -> Value {
    json!({ "type": "tool-input-available", "toolCallId": id, "toolName": "pay", "input": { "eur": 10 } })
}

fn output(id: &str) -> Value {
    json!({ "type": "tool-output-available", "toolCallId": id, "output": "paid" })
}

fn approval_request() -> Value {
    json!({ "type": "tool-approval-request", "approvalId": "ok", "toolCallId": "c" })
}

#[test]
fn a_new_turn_is_posted_as_use_chat_would_post_it() {
    let message = json!({ "id": format!("{TASK_ID}-0"), "role": "user", "parts": [text("hi")] });
    assert_eq!(
        value(build_request(&claimed_after(json!([]))).0),
        json!({ "id": "thread", "trigger": "submit-message", "messages": [message], "message": message })
    );
}

#[test]
fn an_answered_turn_is_posted_as_the_assistants_message_with_the_decision() {
    let claimed = claimed_after(json!([
        call("c"),
        wait(approval()),
        answered("ok", json!(true))
    ]));
    let body = value(build_request(&claimed).0);
    assert_eq!(body["messageId"], TASK_ID);
    assert_eq!(
        body["message"]["parts"][1]["approval"],
        json!({ "id": "ok", "approved": true })
    );
}

#[test]
fn the_arguments_of_an_mcp_call_reach_the_model_as_text() {
    let mut claimed = claimed_after(json!([]));
    claimed.turn.message =
        parsed(json!({ "parts": [{ "type": "data", "name": "arguments", "data": { "n": 1 } }] }));
    assert_eq!(
        value(build_request(&claimed).0)["message"]["parts"],
        json!([text(r#"{"n":1}"#)])
    );
}

#[test]
fn reasoning_keeps_its_signature_and_an_open_text_ends_with_the_response() {
    let signed = json!({ "providerMetadata": { "model": { "signature": "s" } } });
    let events = [
        json!({ "type": "reasoning-start", "id": "r" }),
        json!({ "type": "reasoning-delta", "id": "r", "delta": "Hm." }),
        json!({ "type": "reasoning-end", "id": "r", "providerMetadata": signed["providerMetadata"] }),
        json!({ "type": "text-start", "id": "0" }),
        json!({ "type": "text-delta", "id": "0", "delta": "Hello." }),
        json!("[DONE]"),
    ];

    let parts = vec![
        json!({ "type": "reasoning", "id": "r", "text": "Hm.", "done": true, "extra": { "ai-sdk": signed } }),
        json!({ "type": "text", "id": "0", "text": "Hello.", "done": true }),
    ];
    assert_eq!(
        decode(&events),
        DecodedResponse {
            parts,
            outcome: RelayOutcome::Completed(None)
        }
    );
}

#[test]
fn results_are_kept_by_a_step_before_the_model_is_heard_again() {
    let decoded = decode(&[
        event("start-step"),
        available("c"),
        output("c"),
        event("finish-step"),
    ]);
    assert_eq!(
        types(&decoded.parts),
        ["step", "tool_call", "tool_result", "step"]
    );
    assert_eq!(decoded.parts[1..3], [call("c"), result("c", "paid")]);
}

#[test]
fn a_response_that_ends_on_results_may_be_continued() {
    let first_step = [
        event("start-step"),
        available("c"),
        output("c"),
        event("finish-step"),
    ];
    let outcome = |rest: &[Value]| decode(&[&first_step[..], rest].concat()).outcome;
    assert_eq!(
        outcome(&[event("finish")]),
        RelayOutcome::EndedWithToolResults {
            is_unfinished: false
        }
    );
    assert_eq!(
        outcome(&[json!({ "type": "finish", "finishReason": "tool-calls" })]),
        RelayOutcome::EndedWithToolResults {
            is_unfinished: true
        }
    );
    assert_eq!(
        outcome(&[event("start-step"), event("finish-step"), event("finish")]),
        RelayOutcome::Completed(None)
    );
}

#[test]
fn approvals_and_calls_without_a_result_become_questions() {
    let decoded = decode(&[
        available("c"),
        available("d"),
        approval_request(),
        event("finish"),
    ]);
    assert_eq!(
        decoded.questions(),
        [
            approval(),
            json!({ "id": "d", "kind": "tool", "call": "d" })
        ]
    );
}

#[test]
fn an_approval_that_the_server_decides_itself_is_no_question() {
    let response =
        json!({ "type": "tool-approval-response", "approvalId": "ok", "approved": true });
    let decoded = decode(&[
        available("c"),
        approval_request(),
        response,
        output("c"),
        event("finish"),
    ]);
    assert!(matches!(
        decoded.outcome,
        RelayOutcome::EndedWithToolResults { .. }
    ));
}

#[test]
fn a_call_that_the_server_repeats_after_its_approval_is_written_once() {
    let claimed = claimed_after(json!([
        call("c"),
        wait(approval()),
        answered("ok", json!(true))
    ]));
    let decoded = DecodedResponse::from_events(
        build_request(&claimed),
        &[available("c"), output("c"), event("finish")],
    );
    assert_eq!(types(&decoded.parts), ["tool_result", "step"]);
}

#[test]
fn an_input_that_the_servers_schema_has_completed_is_kept_beside_the_streamed_one() {
    let streamed = |arguments: &str| {
        let start = json!({ "type": "tool-input-start", "toolCallId": "c", "toolName": "pay" });
        let delta =
            json!({ "type": "tool-input-delta", "toolCallId": "c", "inputTextDelta": arguments });
        decode(&[start, delta, available("c")]).parts.remove(0)
    };
    assert_eq!(
        streamed("{}")["extra"],
        json!({ "ai-sdk": { "input": { "eur": 10 } } })
    );
    assert_eq!(streamed(r#"{ "eur": 10 }"#)["extra"], Value::Null);
}

#[test]
fn a_reset_of_written_output_costs_a_try_and_an_abort_fails_the_task() {
    let reset = decode(&[available("c"), event("reset-step")]).failure();
    assert_eq!(reset["retry"], true);
    assert_eq!(reset["retry_in_ms"], 0);
    assert_eq!(
        decode(&[event("start-step"), event("reset-step"), event("finish")]).outcome,
        RelayOutcome::Completed(None)
    );
    assert_eq!(decode(&[event("abort")]).failure()["retry"], false);
}

#[test]
fn an_answer_that_ends_in_an_error_fails_the_attempt_and_a_filter_is_shown() {
    let ending = |reason: &str| decode(&[json!({ "type": "finish", "finishReason": reason })]);
    assert_eq!(ending("error").failure()["retry"], true);
    assert_eq!(ending("interrupted").failure()["retry"], true);
    assert_eq!(
        Transcript::from_outputs(&ending("content-filter").parts).text,
        CONTENT_FILTER_TEXT
    );
}

#[test]
fn a_call_whose_input_never_ends_fails_the_attempt() {
    let start = json!({ "type": "tool-input-start", "toolCallId": "c", "toolName": "pay" });
    assert_eq!(decode(&[start, event("finish")]).failure()["retry"], true);
}
