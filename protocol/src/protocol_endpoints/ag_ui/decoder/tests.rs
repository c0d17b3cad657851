//! The relay's run, and a server's events as parts.

use serde_json::{Value, json};

use super::*;
use crate::base::json::Json;
use crate::protocol_endpoints::fixture::*;

fn body(claimed: &RelayedTask) -> Value {
    value(build_request(claimed).0)
}

fn decode(earlier: Value, events: &[Value]) -> DecodedResponse {
    DecodedResponse::from_events(build_request(&claimed_after(earlier)), events)
}

fn finished(outcome: Value) -> Value {
    json!({ "type": "RUN_FINISHED", "outcome": outcome })
}

fn call_chunk(id: &str) -> Value {
    json!({ "type": "TOOL_CALL_CHUNK", "toolCallId": id, "toolCallName": "pay", "delta": "{}" })
}

#[test]
fn a_run_has_the_history_and_an_id_of_its_own_for_each_attempt() {
    let mut claimed = claimed_after(json!([call("c"), result("c", "paid")]));
    let first = body(&claimed);
    let calls = json!([{ "id": "c", "type": "function", "function": { "name": "pay", "arguments": r#"{"eur":10}"# } }]);
    let expected = json!({
        "threadId": "thread", "runId": first["runId"], "protocolVersion": "1.0",
        "state": {}, "tools": [], "context": [], "forwardedProps": {},
        "messages": [
            { "id": format!("{TASK_ID}-0"), "role": "user", "content": "hi" },
            { "id": format!("{TASK_ID}-1"), "role": "assistant", "toolCalls": calls },
            { "id": format!("{TASK_ID}-2"), "role": "tool", "toolCallId": "c", "content": "paid" },
        ],
    });
    assert_eq!(first, expected);
    claimed.attempt = 2;
    assert_ne!(body(&claimed)["runId"], first["runId"]);
}

#[test]
fn a_turn_from_another_endpoint_has_the_state_that_earlier_patches_made() {
    let patch = |operation: &str, path: &str| {
        let event = json!({ "type": "STATE_DELTA", "delta": [{ "op": operation, "path": path, "value": 2 }] });
        json!({ "type": "raw", "protocol": "ag-ui", "event": event })
    };
    let mut earlier = turn(
        EARLIER_ID,
        "one",
        json!([patch("replace", "/missing"), patch("add", "/log/-")]),
    );
    earlier.options = Some(Json::from_value(
        &json!({ "ag-ui": { "state": { "log": [1] } } }),
    ));
    assert_eq!(
        body(&claimed(vec![earlier], turn(TASK_ID, "two", json!([]))))["state"],
        json!({ "log": [1, 2] })
    );
}

#[test]
fn answers_from_any_endpoint_are_sent_as_resume_until_a_step_follows_them() {
    let mut output = vec![
        wait(approval()),
        wait(input()),
        answered("ok", json!(true)),
        answered("city", json!("Oslo")),
    ];

    let expected = json!([
        { "interruptId": "ok", "status": "resolved", "payload": { "approved": true } },
        { "interruptId": "city", "status": "resolved", "payload": "Oslo" },
    ]);
    assert_eq!(body(&claimed_after(json!(output)))["resume"], expected);
    output.push(step());
    assert_eq!(body(&claimed_after(json!(output)))["resume"], Value::Null);
}

#[test]
fn an_answers_extra_cannot_turn_a_denial_into_an_approval() {
    let mut denial = answered("ok", json!(false));
    denial["extra"] = json!({ "ag-ui": { "status": "resolved", "payload": { "approved": true } } });
    let resume = &body(&claimed_after(json!([wait(approval()), denial])))["resume"];
    assert_eq!(resume[0]["payload"], json!({ "approved": false }));
}

#[test]
fn chunks_need_no_start_or_end_and_a_call_without_a_result_is_put_to_the_client() {
    let events = [
        json!({ "type": "TEXT_MESSAGE_CHUNK", "messageId": "m", "delta": "He", "timestamp": 1, "rawEvent": {} }),
        json!({ "type": "TEXT_MESSAGE_CHUNK", "delta": "llo" }),
        call_chunk("c"),
        finished(Value::Null),
    ];
    let decoded = decode(json!([]), &events);
    let expected = [
        json!({ "type": "text", "id": "m", "text": "Hello", "done": true, "extra": { "ag-ui": { "messageId": "m" } } }),
        json!({
            "type": "tool_call", "id": "c", "name": "pay", "arguments": "{}", "done": true,
            "extra": { "ag-ui": { "parentMessageId": "c" } },
        }),
    ];

    assert_eq!(decoded.parts, expected);
    assert_eq!(
        decoded.questions(),
        [json!({ "id": "c", "kind": "tool", "call": "c" })]
    );
}

#[test]
fn the_message_after_the_last_result_begins_a_step() {
    let result =
        |id: &str| json!({ "type": "TOOL_CALL_RESULT", "toolCallId": id, "content": "paid" });
    let said = json!({ "type": "TEXT_MESSAGE_CHUNK", "messageId": "m", "delta": "Done." });
    let decoded = decode(
        json!([]),
        &[
            call_chunk("c"),
            call_chunk("d"),
            result("c"),
            result("d"),
            said,
        ],
    );

    assert_eq!(
        types(&decoded.parts),
        [
            "tool_call",
            "tool_call",
            "tool_result",
            "tool_result",
            "step",
            "text"
        ]
    );
}

#[test]
fn an_interrupt_for_a_call_is_an_approval_and_any_other_is_input() {
    let interrupts = json!([
        { "id": "ok", "reason": "tool_call", "toolCallId": "c" },
        { "id": "city", "reason": "choice", "message": "Which city?" },
    ]);
    let events = [
        call_chunk("c"),
        finished(json!({ "type": "interrupt", "interrupts": interrupts })),
    ];
    let mut questions = decode(json!([]), &events).questions();
    questions
        .iter_mut()
        .for_each(|question| _ = question.as_object_mut().unwrap().remove("extra"));
    assert_eq!(questions, [approval(), input()]);
}

#[test]
fn a_result_and_a_text_that_are_only_in_a_snapshot_become_parts() {
    let messages = json!([
        { "id": "u", "role": "user", "content": "hi" },
        { "id": "t", "role": "tool", "toolCallId": "c", "content": "paid" },
        { "id": "m", "role": "assistant", "content": "Done." },
    ]);
    let snapshot = json!({ "type": "MESSAGES_SNAPSHOT", "messages": messages });
    let decoded = decode(
        json!([call("c")]),
        &[snapshot.clone(), snapshot, finished(Value::Null)],
    );

    let results = vec![("c".into(), "paid".into())];
    assert_eq!(
        Transcript::from_outputs(&decoded.parts),
        Transcript {
            text: "Done.".into(),
            results,
            ..Transcript::default()
        }
    );
    assert_eq!(decoded.outcome, RelayOutcome::Completed(None));
}

#[test]
fn langgraphs_interrupt_is_a_question_whose_answer_goes_back_as_a_command() {
    let interrupt = json!({ "type": "CUSTOM", "name": "on_interrupt", "value": "Pay?" });
    let question = decode(json!([]), &[interrupt, finished(Value::Null)])
        .questions()
        .remove(0);
    assert_eq!(question["prompt"], "Pay?");
    let next = body(&claimed_after(json!([
        wait(question),
        answered("on_interrupt", json!("no"))
    ])));
    assert_eq!(
        next["forwardedProps"],
        json!({ "command": { "resume": "no" } })
    );
    assert_eq!(next["resume"], Value::Null);
}

#[test]
fn a_runs_result_is_the_output_and_its_errors_code_is_the_failures_type() {
    let outcome = decode(json!([]), &[json!({ "type": "RUN_FINISHED", "result": 7 })]).outcome;
    assert_eq!(outcome, RelayOutcome::Completed(Some(Json::from_value(&7))));
    let failure = decode(
        json!([]),
        &[json!({ "type": "RUN_ERROR", "code": "quota", "message": "No." })],
    )
    .failure();
    assert_eq!(
        failure,
        json!({ "error": { "type": "quota", "message": "No.", "details": { "traceback": null } }, "retry": false })
    );

    assert_eq!(
        decode(json!([]), &[finished(json!({ "type": "cancelled" }))]).failure()["retry"],
        false
    );
}

#[test]
fn an_end_user_does_not_get_instructions_back_in_a_snapshot_and_the_next_run_still_has_them() {
    let mut first = turn(EARLIER_ID, "hi", json!([]));
    first.context = parsed(json!([{ "role": "system", "parts": [text("SECRET")] }]));
    let run = RelayedTask {
        is_from_end_user: true,
        ..claimed(vec![], first.clone())
    };

    let snapshot = json!({ "type": "MESSAGES_SNAPSHOT", "messages": body(&run)["messages"] });
    assert!(snapshot.to_string().contains("SECRET"));
    let output = json!(
        DecodedResponse::from_events(build_request(&run), &[snapshot, finished(Value::Null)]).parts
    );
    assert!(!output.to_string().contains("SECRET"));
    first.parts = parts(output);
    assert_eq!(
        body(&claimed(vec![first], turn(TASK_ID, "more", json!([]))))["messages"][0]["content"],
        "SECRET"
    );
}

#[test]
fn a_failed_turns_snapshot_does_not_bring_its_file_back() {
    let mut failed = turn(EARLIER_ID, "", json!([]));
    let file =
        json!({ "type": "file", "media_type": "image/png", "url": "data:image/png;base64,QUJD" });
    failed.message = parsed(json!({ "parts": [text("look"), file] }));
    let messages = body(&claimed(vec![], failed.clone()))["messages"].clone();
    assert!(messages.to_string().contains("QUJD"));

    let snapshot = json!({ "type": "MESSAGES_SNAPSHOT", "messages": messages });
    failed.parts = parts(json!([{ "type": "raw", "protocol": "ag-ui", "event": snapshot }]));
    failed.status = parsed(json!("failed"));
    assert!(
        !body(&claimed(vec![failed], turn(TASK_ID, "hello", json!([]))))
            .to_string()
            .contains("QUJD")
    );
}

#[test]
fn a_call_that_is_not_whole_fails_the_attempt() {
    let half = json!({ "type": "TOOL_CALL_CHUNK", "toolCallId": "c", "toolCallName": "pay", "delta": "{\"eur\": 1" });
    assert_eq!(
        decode(json!([]), &[half.clone(), finished(Value::Null)]).failure()["retry"],
        true
    );
    assert_eq!(
        decode(json!([]), &[half, finished(json!({ "type": "cancelled" }))]).failure()["retry"],
        false
    );
}
