//! Parts as the events of a UI message stream.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::protocol_endpoints::ai_sdk::decoder::build_request;
use crate::protocol_endpoints::ai_sdk::messages::ui_messages;
use crate::protocol_endpoints::ai_sdk::request::{ChatAction, UiChatRequest};
use crate::protocol_endpoints::fixture::*;
use crate::protocol_endpoints::history::Turn;
use crate::protocol_endpoints::relay::RelayOutcome;

fn encoder() -> MessageEncoder {
    MessageEncoder::new(TASK_ID.into(), Respondent::Client, None)
}

/// The encoder for a client that posts its copy of the answer, which has these parts.
fn continuing(parts: Value) -> MessageEncoder {
    let body = json!({ "id": "chat", "messages": [{ "id": TASK_ID, "role": "assistant", "parts": parts }] });
    let ChatAction::Continue(sent) = UiChatRequest::parse(&parsed(body)).unwrap().action else {
        panic!("a new message")
    };
    MessageEncoder::new(TASK_ID.into(), Respondent::Client, Some(sent))
}

fn approved_call() -> Value {
    json!({ "type": "tool-pay", "toolCallId": "c", "state": "approval-responded", "approval": { "id": "ok", "approved": true } })
}

/// What a client shows after these events. Panics where the real client throws.
fn shown(events: &[Value]) -> Transcript {
    let mut before_step = Transcript::default();
    let mut all = Transcript::default();
    let mut open_texts = HashSet::new();
    for event in events {
        let field = |name: &str| string(&event[name]);
        let call = field("toolCallId");
        match field("type").split_once('-').unwrap_or_default() {
            ("start", "step") => before_step = all.clone(),
            ("reset", "step") => {
                all = before_step.clone();
                open_texts.clear();
            }
            ("text" | "reasoning", "start") => assert!(open_texts.insert(field("id")), "{event}"),
            ("text" | "reasoning", "end") => assert!(open_texts.remove(field("id")), "{event}"),
            (_, "delta") if !open_texts.contains(field("id")) => panic!("{event} has no start"),
            ("text", "delta") => all.text += field("delta"),
            ("reasoning", "delta") => all.reasoning += field("delta"),
            ("tool", "input-start") => all.calls.push((call.into(), String::new())),
            ("tool", _) if all.calls.iter().all(|(id, _)| id != call) => {
                panic!("{event} has no call")
            }
            ("tool", "input-delta") => all.add_arguments(call, field("inputTextDelta")),
            ("tool", "output-available") => all.results.push((call.into(), field("output").into())),
            _ => {}
        }
    }

    assert_eq!(open_texts, HashSet::new());
    all
}

/// What a page shows that loads the ended task as history.
fn loaded(outputs: &[Value]) -> Transcript {
    let parts = output_of(outputs, Some(&completed())).parts().to_vec();
    let messages: Vec<_> = Turn {
        parts,
        ..turn(TASK_ID, "hi", json!([]))
    }
    .into_messages()
    .collect();

    let mut all = Transcript::default();
    for part in value(ui_messages(&messages, Respondent::Client, &[]))[1]["parts"]
        .as_array()
        .unwrap()
    {
        let call = string(&part["toolCallId"]);
        match string(&part["type"]) {
            "text" => all.text += string(&part["text"]),
            "reasoning" => all.reasoning += string(&part["text"]),
            "tool-pay" => {
                all.calls.push((call.into(), part["input"].to_string()));
                all.results
                    .push((call.into(), string(&part["output"]).into()));
            }
            _ => {}
        }
    }

    all
}

#[test]
fn a_call_its_result_and_the_text_after_them_are_two_steps() {
    let outputs = [
        call("c"),
        result("c", "paid"),
        step(),
        json!("It "),
        json!("is."),
    ];

    let expected = json!([
        { "type": "start", "messageId": TASK_ID },
        { "type": "start-step" },
        { "type": "tool-input-start", "toolCallId": "c", "toolName": "pay" },
        { "type": "tool-input-delta", "toolCallId": "c", "inputTextDelta": r#"{"eur":10}"# },
        { "type": "tool-input-available", "toolCallId": "c", "toolName": "pay", "input": { "eur": 10 } },
        { "type": "tool-output-available", "toolCallId": "c", "output": "paid" },
        { "type": "finish-step" },
        { "type": "start-step" },
        { "type": "text-start", "id": "part-4" },
        { "type": "text-delta", "id": "part-4", "delta": "It " },
        { "type": "text-delta", "id": "part-4", "delta": "is." },
        { "type": "text-end", "id": "part-4" },
        { "type": "finish-step" },
        { "type": "finish", "finishReason": "stop" },
    ]);

    assert_eq!(
        value(follow(encoder(), &outputs, Some(&completed()))),
        expected
    );
}

#[test]
fn a_failed_task_ends_with_an_error_and_a_cancelled_one_with_abort() {
    let last = |ending| {
        follow(encoder(), &[json!("half")], Some(&ending))
            .pop()
            .unwrap()
    };
    assert_eq!(
        last(failed()),
        json!({ "type": "error", "errorText": "It broke." })
    );
    assert_eq!(
        last(TaskOutcome::cancelled(None)),
        json!({ "type": "abort" })
    );
}

#[test]
fn an_approval_is_requested_for_its_call() {
    let events = follow(encoder(), &[call("c"), wait(approval())], None);
    let expected = [
        json!({ "type": "tool-approval-request", "approvalId": "ok", "toolCallId": "c" }),
        json!({ "type": "finish-step" }),
        json!({ "type": "finish", "finishReason": "tool-calls" }),
    ];
    assert_eq!(events[events.len() - 3..], expected);
}

#[test]
fn other_input_is_a_call_of_the_tool_question() {
    let asked = json!({
        "type": "tool-input-available", "toolCallId": format!("{TASK_ID}:city"), "toolName": "question",
        "input": { "prompt": "Which city?" },
    });
    assert!(follow(encoder(), &[wait(input())], None).contains(&asked));
}

#[test]
fn the_client_does_not_wait_for_the_result_of_a_tool_that_asks_while_it_runs() {
    let events = follow(encoder(), &[call("c"), wait(input())], None);
    assert_eq!(
        events
            .iter()
            .rfind(|event| event["toolCallId"] == "c")
            .unwrap()["providerExecuted"],
        true
    );
}

#[test]
fn an_end_user_is_only_told_that_a_question_waits_for_the_owner() {
    let events = follow(
        encoder(),
        &[wait(
            json!({ "id": "ok", "kind": "approval", "to": "owner" }),
        )],
        None,
    );
    assert_eq!(types(&events), ["start", "data-waiting", "finish"]);
    assert_eq!(
        events[1],
        json!({ "type": "data-waiting", "data": { "for": "owner" }, "transient": true })
    );
}

#[test]
fn a_client_that_resumes_does_not_run_a_call_that_has_its_result() {
    let events = join(
        encoder(),
        &[call("done"), result("done", "paid"), call("open")],
        None,
        3,
    );
    let run = events
        .iter()
        .filter(|event| event["type"] == "tool-input-available");
    assert_eq!(
        run.map(|event| &event["toolCallId"]).collect::<Vec<_>>(),
        ["open"]
    );
}

#[test]
fn a_restart_resets_the_step_only_if_the_client_has_discarded_output() {
    let resets =
        |outputs: &[Value]| types(&follow(encoder(), outputs, None)).contains(&"reset-step");
    assert!(resets(&[
        json!("kept"),
        step(),
        json!("lost"),
        Value::Null,
        json!("again")
    ]));

    assert!(!resets(&[
        json!("kept"),
        step(),
        Value::Null,
        json!("again")
    ]));
}

#[test]
fn a_raw_part_passes_unless_its_event_would_make_the_client_throw() {
    let raw = |protocol: &str, kind: &str| json!({ "type": "raw", "protocol": protocol, "event": { "type": kind, "id": "x" } });
    let outputs = [
        raw("ai-sdk", "text-end"),
        raw("ai-sdk", "error"),
        raw("ag-ui", "custom"),
        raw("ai-sdk", "source-url"),
    ];
    assert_eq!(
        types(&follow(encoder(), &outputs, None)),
        ["start", "source-url"]
    );
}

#[test]
fn a_client_that_answers_gets_only_the_parts_that_its_copy_lacks() {
    let copy = json!([{ "type": "step-start" }, text("Well."), approved_call()]);
    let outputs = [
        json!("Well."),
        call("c"),
        wait(approval()),
        json!("Meanwhile."),
        answered("ok", json!(true)),
        result("c", "paid"),
    ];
    let events = join(continuing(copy), &outputs, Some(&completed()), 5);
    assert_eq!(
        types(&events),
        [
            "start",
            "text-start",
            "text-delta",
            "text-end",
            "tool-output-available",
            "finish"
        ]
    );
    assert_eq!(events[2]["delta"], "Meanwhile.");
}

#[test]
fn a_client_whose_copy_has_discarded_text_is_reset_and_gets_its_step_again() {
    let copy = json!([{ "type": "step-start" }, text("lost")]);
    let events = join(
        continuing(copy),
        &[json!("lost"), Value::Null, json!("again")],
        Some(&completed()),
        2,
    );
    assert_eq!(
        types(&events),
        [
            "start",
            "reset-step",
            "text-start",
            "text-delta",
            "text-end",
            "finish"
        ]
    );
    assert_eq!(events[3]["delta"], "again");
}

#[test]
fn a_client_that_posts_an_answer_which_ended_on_a_result_gets_an_empty_step() {
    let tool = json!({ "type": "tool-pay", "toolCallId": "c", "state": "output-available", "output": "paid" });
    let encoder = continuing(json!([{ "type": "step-start" }, tool]));
    let events = join(
        encoder,
        &[call("c"), result("c", "paid")],
        Some(&completed()),
        usize::MAX,
    );
    assert_eq!(types(&events), ["start-step", "start", "finish"]);
}

#[test]
fn no_event_has_a_field_at_which_early_clients_throw() {
    let mut signed = call("c");
    signed["extra"] =
        json!({ "ai-sdk": { "providerMetadata": { "model": { "signature": "s" } } } });
    let outputs = [
        json!({ "type": "file", "url": PNG, "media_type": "image/png", "name": "a.png" }),
        signed,
        wait(json!({ "id": "ok", "kind": "approval", "call": "c", "prompt": "Pay?" })),
    ];
    let events = follow(encoder(), &outputs, None);

    for expected in [
        json!({ "type": "file", "url": PNG, "mediaType": "image/png" }),
        json!({ "type": "tool-input-start", "toolCallId": "c", "toolName": "pay" }),
        json!({ "type": "data-approval", "data": { "id": "ok", "prompt": "Pay?" }, "transient": true }),
        json!({ "type": "tool-approval-request", "approvalId": "ok", "toolCallId": "c" }),
    ] {
        assert!(events.contains(&expected), "{expected}");
    }
}

#[test]
fn a_model_servers_token_limit_is_the_finish_reason() {
    let limit =
        json!({ "type": "raw", "protocol": "openai", "event": { "finish_reason": "length" } });
    let last = follow(encoder(), &[json!("half"), limit], Some(&completed())).pop();
    assert_eq!(
        last,
        Some(json!({ "type": "finish", "finishReason": "length" }))
    );
}

proptest! {
    #![proptest_config(quick_config())]

    #[test]
    fn early_and_late_clients_and_the_history_show_the_kept_output(outputs in any_outputs(true), missed in 1..24_usize) {
        let expected = Transcript::from_outputs(&outputs);
        prop_assert_eq!(&shown(&follow(encoder(), &outputs, Some(&completed()))), &expected);
        prop_assert_eq!(&shown(&join(encoder(), &outputs, Some(&completed()), missed)), &expected);
        prop_assert_eq!(loaded(&outputs), expected);
    }

    #[test]
    fn the_relay_reads_back_what_the_endpoint_wrote(outputs in any_outputs(false), bytes in 1..200_usize) {
        let response = response_of(encoder(), &outputs);
        let decoded = DecodedResponse::from_byte_slices(build_request(&claimed_after(json!([]))), response.chunks(bytes));
        prop_assert_eq!(Transcript::from_outputs(&decoded.parts), Transcript::from_outputs(&outputs));
        let has_ended = matches!(decoded.outcome, RelayOutcome::Completed(None) | RelayOutcome::EndedWithToolResults { .. });
        prop_assert!(has_ended);
    }
}
