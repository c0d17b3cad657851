//! The relay's request to a model server, and that server's chunks as parts.

use serde_json::{Value, json};

use super::*;
use crate::base::json::Json;
use crate::protocol_endpoints::fixture::*;

fn body(claimed: &RelayedTask) -> Value {
    value(build_request(claimed, "small").0)
}

fn decode(earlier: Value, events: &[Value]) -> DecodedResponse {
    DecodedResponse::from_events(build_request(&claimed_after(earlier), "small"), events)
}

fn delta(delta: Value) -> Value {
    json!({ "choices": [{ "index": 0, "delta": delta }] })
}

fn finish(reason: &str) -> Value {
    json!({ "choices": [{ "index": 0, "delta": {}, "finish_reason": reason }] })
}

fn call_delta(index: u8, id: Option<&str>, name: Option<&str>, arguments: &str) -> Value {
    delta(
        json!({ "tool_calls": [{ "index": index, "id": id, "function": { "name": name, "arguments": arguments } }] }),
    )
}

#[test]
fn the_request_has_the_history_with_each_result_behind_its_call() {
    let earlier = turn(
        EARLIER_ID,
        "pay",
        json!([
            text("Well."),
            call("c"),
            result("c", "paid"),
            step(),
            text("Done.")
        ]),
    );

    let mut claimed = claimed(vec![earlier], turn(TASK_ID, "thanks", json!([])));
    claimed.turn.options = Some(Json::from_value(
        &json!({ "openai": { "temperature": 0.5, "model": "large" } }),
    ));
    let calls = json!([{ "id": "c", "type": "function", "function": { "name": "pay", "arguments": r#"{"eur":10}"# } }]);
    let expected = json!({
        "model": "small", "stream": true, "stream_options": { "include_usage": true }, "temperature": 0.5,
        "messages": [
            { "role": "user", "content": "pay" },
            { "role": "assistant", "content": "Well.", "tool_calls": calls },
            { "role": "tool", "tool_call_id": "c", "content": "paid" },
            { "role": "assistant", "content": "Done." },
            { "role": "user", "content": "thanks" },
        ],
    });
    assert_eq!(body(&claimed), expected);
}

#[test]
fn a_clients_answer_is_its_calls_result_and_arguments_that_were_cut_short_are_replaced() {
    let half = json!({ "type": "tool_call", "id": "c", "name": "pay", "arguments": "{\"eu" });
    let messages = &body(&claimed_after(json!([
        half,
        wait(client_tool()),
        answered("run", json!("Oslo"))
    ])))["messages"];
    assert_eq!(messages[1]["tool_calls"][0]["function"]["arguments"], "{}");
    assert_eq!(
        messages[2],
        json!({ "role": "tool", "tool_call_id": "c", "content": "Oslo" })
    );
}

#[test]
fn the_model_is_told_why_its_call_was_denied() {
    let denial =
        json!({ "type": "answer", "question": "ok", "value": false, "reason": "Offer a voucher." });
    let denied = json!({ "type": "tool_result", "call": "c", "denied": true });
    let sent = body(&claimed_after(json!([
        call("c"),
        wait(approval()),
        denial,
        denied
    ])));
    assert_eq!(
        sent["messages"][2]["content"],
        "The call was denied: Offer a voucher."
    );
}

#[test]
fn a_steering_message_is_the_users_and_a_sub_agents_text_is_left_out() {
    let inner = json!({ "type": "text", "parent": "s", "text": "inner" });
    let output =
        json!([text("a"), inner, { "type": "message", "id": "n", "text": "faster" }, text("b")]);
    let said = |role: &str, content: &str| json!({ "role": role, "content": content });
    assert_eq!(
        body(&claimed_after(output))["messages"],
        json!([
            said("user", "hi"),
            said("assistant", "a"),
            said("user", "faster"),
            said("assistant", "b")
        ])
    );
}

#[test]
fn the_tools_of_an_ag_ui_page_become_functions() {
    let tool =
        json!({ "name": "locate", "description": "Finds.", "parameters": { "type": "object" } });
    let mut claimed = claimed_after(json!([]));
    claimed.turn.options = Some(Json::from_value(&json!({ "ag-ui": { "tools": [tool] } })));
    assert_eq!(
        body(&claimed)["tools"],
        json!([{ "type": "function", "function": tool }])
    );
}

#[test]
fn reasoning_text_usage_and_an_unusual_finish_reason_become_parts() {
    let usage = json!({ "total_tokens": 9 });
    let events = [
        delta(json!({ "role": "assistant", "reasoning": "Hm." })),
        delta(json!({ "content": "It " })),
        delta(json!({ "content": "is" })),
        finish("length"),
        json!({ "choices": [], "usage": usage }),
        json!("[DONE]"),
    ];

    let parts = vec![
        json!({ "type": "reasoning", "text": "Hm.", "extra": { "openai": { "field": "reasoning" } } }),
        text("It is"),
        json!({ "type": "raw", "protocol": "openai", "event": { "finish_reason": "length", "usage": usage } }),
    ];
    assert_eq!(
        decode(json!([]), &events),
        DecodedResponse {
            parts,
            outcome: RelayOutcome::Completed(None)
        }
    );
}

#[test]
fn interleaved_calls_are_joined_by_their_index_and_put_to_the_client() {
    let events = [
        call_delta(0, Some("a"), Some("pay"), r#"{"eur":"#),
        call_delta(1, Some("b"), Some("pay"), r#"{"eur":"#),
        call_delta(0, None, None, "10}"),
        call_delta(1, None, None, "10}"),
        finish("tool_calls"),
    ];
    let decoded = decode(json!([]), &events);
    assert_eq!(decoded.parts, [call("a"), call("b")]);
    assert_eq!(
        decoded.questions(),
        ["a", "b"].map(|id| json!({ "id": id, "kind": "tool", "call": id }))
    );
}

#[test]
fn calls_get_ids_of_their_own_if_a_server_repeats_an_id_or_an_index() {
    let events = [
        call_delta(0, Some("c"), Some("pay"), "{}"),
        call_delta(0, Some("d"), Some("pay"), "{}"),
        finish("stop"),
    ];
    let calls =
        Transcript::from_outputs(&decode(json!([call("c"), result("c", "paid")]), &events).parts)
            .calls;
    assert_eq!(
        calls,
        [("call00001".into(), "{}".into()), ("d".into(), "{}".into())]
    );
}

#[test]
fn a_call_that_the_token_limit_has_cut_short_is_not_put_to_the_client() {
    let decoded = decode(
        json!([]),
        &[
            call_delta(0, Some("c"), Some("pay"), "{\"eu"),
            finish("length"),
        ],
    );
    assert_eq!(decoded.outcome, RelayOutcome::Completed(None));
}

#[test]
fn a_server_that_cannot_stream_may_send_one_completion() {
    let response = "{\n  \"choices\": [{ \"message\": { \"content\": \"Hello.\" },\n\n \"finish_reason\": \"stop\" }]\n}";
    let decoded = DecodedResponse::from_byte_slices(
        build_request(&claimed_after(json!([])), "small"),
        [response.as_bytes()],
    );
    assert_eq!(
        decoded,
        DecodedResponse {
            parts: vec![text("Hello.")],
            outcome: RelayOutcome::Completed(None)
        }
    );
}

#[test]
fn the_events_of_another_protocol_are_malformed() {
    assert_eq!(
        decode(json!([]), &[json!({ "type": "start" })]).failure()["error"]["type"],
        "malformed_response"
    );
}

#[test]
fn an_answer_that_its_server_has_dropped_or_a_call_that_is_not_whole_fails_the_attempt() {
    let half_call = || call_delta(0, Some("c"), Some("pay"), "{\"eu");
    for events in [
        [
            delta(json!({ "content": "The dose is 1" })),
            finish("abort"),
        ],
        [
            delta(json!({ "content": "The dose is 1" })),
            finish("error"),
        ],
        [
            call_delta(0, Some("c"), Some("pay"), "{}"),
            finish("insufficient_system_resource"),
        ],
        [
            delta(json!({})),
            finish("function_call_filter: MALFORMED_FUNCTION_CALL"),
        ],
        [half_call(), finish("tool_calls")],
        [half_call(), json!("[DONE]")],
    ] {
        assert_eq!(
            decode(json!([]), &events).failure()["retry"],
            true,
            "{events:?}"
        );
    }
}

#[test]
fn a_refusal_and_a_filter_are_shown_as_text() {
    let refusal = |text: &str| delta(json!({ "content": null, "refusal": text }));
    let refused = decode(
        json!([]),
        &[refusal("I can"), refusal("not."), finish("stop")],
    );
    assert_eq!(Transcript::from_outputs(&refused.parts).text, "I cannot.");

    let as_item = delta(json!({ "content": [{ "type": "refusal", "refusal": "No." }] }));
    assert_eq!(
        Transcript::from_outputs(&decode(json!([]), &[as_item, finish("stop")]).parts).text,
        "No."
    );

    for reason in [
        "content_filter",
        "content_filter: PROHIBITED_CONTENT",
        "refusal",
    ] {
        let filtered = decode(
            json!([]),
            &[call_delta(0, Some("c"), Some("pay"), "{}"), finish(reason)],
        );
        assert_eq!(
            Transcript::from_outputs(&filtered.parts).text,
            CONTENT_FILTER_TEXT,
            "{reason}"
        );
        assert_eq!(filtered.outcome, RelayOutcome::Completed(None));
    }
}

#[test]
fn an_error_in_mid_answer_fails_the_task_in_each_of_its_forms() {
    for error in [
        "error: {\"message\":\"No.\"}",
        "event: error\ndata: {\"message\":\"No.\"}",
        "data: {\"choices\":[{\"error\":{\"message\":\"No.\"}}]}",
    ] {
        let response = format!(
            "{}{error}\n\ndata: [DONE]\n\n",
            sse(&[delta(json!({ "content": "The dose is 1" }))])
        );
        let decoded = DecodedResponse::from_byte_slices(
            build_request(&claimed_after(json!([])), "small"),
            [response.as_bytes()],
        );
        assert_eq!(decoded.failure()["error"]["message"], "No.", "{error}");
    }
}

#[test]
fn signed_reasoning_goes_back_with_its_call_in_whole_blocks() {
    let thought = |text: &str, signature: &str| json!({ "type": "thinking", "thinking": text, "signature": signature });
    let encrypted = json!({ "type": "reasoning.encrypted", "data": "e", "index": 0 });
    let events = [
        delta(json!({ "reasoning_content": "I ", "thinking_blocks": [thought("I ", "")] })),
        delta(json!({ "reasoning_content": "pay.", "thinking_blocks": [thought("pay.", "")] })),
        delta(
            json!({ "thinking_blocks": [thought("", "s"), thought("Now.", "t")], "token_id": 7 }),
        ),
        delta(json!({ "reasoning_details": [encrypted] })),
        call_delta(0, Some("c"), Some("pay"), "{}"),
        finish("tool_calls"),
    ];

    let mut output = decode(json!([]), &events).parts;
    output.extend([wait(client_tool()), answered("run", json!("Oslo"))]);
    let expected = json!({
        "role": "assistant", "content": null, "reasoning_content": "I pay.",
        "thinking_blocks": [thought("I pay.", "s"), thought("Now.", "t")], "reasoning_details": [encrypted],
        "tool_calls": [{ "id": "c", "type": "function", "function": { "name": "pay", "arguments": "{}" } }],
    });
    assert_eq!(body(&claimed_after(json!(output)))["messages"][1], expected);
}

#[test]
fn an_end_user_offers_only_tools_that_the_page_runs() {
    let function = json!({ "type": "function", "function": { "name": "locate" } });
    let mut claimed = RelayedTask {
        is_from_end_user: true,
        ..claimed_after(json!([]))
    };
    claimed.turn.options = Some(Json::from_value(
        &json!({ "openai": { "tools": [function, { "type": "web_search" }] } }),
    ));
    assert_eq!(body(&claimed)["tools"], json!([function]));
}
