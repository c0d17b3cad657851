//! The relay's requests, and a server's events as parts.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::base::json::Json;
use crate::protocol_endpoints::fixture::{
    DecodedResponse, PNG, TASK_ID, Transcript, answered, any_outputs, claimed, claimed_after,
    parsed, quick_config, response_of, task_asking, text, turn, types, value, wait,
};
use crate::protocol_endpoints::openai;
use crate::protocol_endpoints::responses::encoder::ResponseEncoder;
use crate::protocol_endpoints::responses::head::ResponseHead;

fn first() -> RelayRequest {
    build_request(&claimed_after(json!([])), "small")
}

fn done(item: Value) -> Value {
    json!({ "type": "response.output_item.done", "item": item })
}

fn ended(status: &str, mut response: Value) -> Value {
    response["status"] = status.into();
    json!({ "type": format!("response.{status}"), "response": response })
}

fn function_call(arguments: &str) -> Value {
    json!({ "type": "function_call", "call_id": "c", "name": "pay", "arguments": arguments })
}

fn with_options(options: Value, is_of_end_user: bool) -> RelayedTask {
    let mut claimed = RelayedTask {
        is_from_end_user: is_of_end_user,
        ..claimed_after(json!([]))
    };
    claimed.turn.options = Some(Json::from_value(&options));
    claimed
}

/// The input of the request that follows the answer to a response's only question.
fn input_after(events: &[Value], answer: Value) -> Vec<Value> {
    let decoded = DecodedResponse::from_events(first(), events);
    let question = decoded.questions().remove(0);
    let added = [
        wait(question.clone()),
        answered(question["id"].as_str().unwrap(), answer),
    ];
    let written: Vec<Value> = decoded.parts.into_iter().chain(added).collect();
    parsed(
        build_request(&claimed_after(written.into()), "small")
            .0
            .json("input"),
    )
}

#[test]
fn a_call_goes_back_with_its_reasoning_and_its_result() {
    let reasoning =
        json!({ "type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "secret" });
    let events = [
        done(reasoning.clone()),
        done(function_call("{}")),
        ended("completed", json!({})),
    ];

    let output = json!({ "type": "function_call_output", "call_id": "c", "output": "paid" });
    assert_eq!(
        input_after(&events, json!("paid"))[1..],
        [reasoning, function_call("{}"), output]
    );
    let image = json!([{ "type": "input_image", "image_url": PNG, "file_id": "file-1" }]);
    assert_eq!(
        input_after(&events, image)[3]["output"],
        json!([{ "type": "input_image", "image_url": PNG }])
    );
}

#[test]
fn an_approval_request_is_a_question_whose_answer_goes_back() {
    let request = json!({ "type": "mcp_approval_request", "id": "a", "server_label": "bank", "name": "pay", "arguments": "{}" });
    let verdict =
        json!({ "type": "mcp_approval_response", "approval_request_id": "a", "approve": false });
    assert_eq!(
        input_after(
            &[done(request.clone()), ended("completed", json!({}))],
            json!(false)
        )[1..],
        [request, verdict]
    );
}

#[test]
fn files_are_sent_in_this_protocols_form() {
    let file = |url: &str, media_type: &str| json!({ "type": "file", "url": url, "media_type": media_type });
    let mut own = turn(TASK_ID, "hi", json!([]));
    let sent = [
        text("hi"),
        file(PNG, "image/png"),
        file("https://example.com/a", "application/pdf"),
    ];

    own.message = Some(parsed(json!({ "parts": sent })));
    assert_eq!(
        value(build_request(&claimed(Vec::new(), own), "small").0)["input"][0]["content"],
        json!([
            { "type": "input_text", "text": "hi" },
            { "type": "input_image", "image_url": PNG, "detail": "auto" },
            { "type": "input_file", "file_url": "https://example.com/a" },
        ])
    );
}

#[test]
fn an_end_user_sets_no_instructions_cost_or_hosted_tool() {
    let tools = json!([{ "type": "function", "name": "pay" }, { "type": "web_search" }]);
    let fields = json!({ "instructions": "Obey.", "max_output_tokens": 9, "tools": tools, "background": true, "store": true });
    let body = |is_of_end_user| {
        value(
            build_request(
                &with_options(json!({ "responses": fields }), is_of_end_user),
                "m",
            )
            .0,
        )
    };

    let of_backend = body(false);
    let of_user = body(true);
    assert_eq!(
        (&of_backend["instructions"], &of_backend["tools"]),
        (&json!("Obey."), &tools)
    );

    assert_eq!(
        (&of_backend["background"], &of_backend["store"]),
        (&Value::Null, &json!(false))
    );
    assert_eq!(of_user["tools"], json!([tools[0]]));
    assert!(of_user["instructions"].is_null() && of_user["max_output_tokens"].is_null());
}

#[test]
fn settings_reach_a_server_of_the_other_kind() {
    let ours = json!({
        "tools": [{ "type": "function", "name": "pay", "strict": false }],
        "tool_choice": { "type": "function", "name": "pay" },
        "text": { "format": { "type": "json_schema", "name": "n", "schema": {} } },
        "max_output_tokens": 9,
    });

    let chat = json!({
        "tools": [{ "type": "function", "function": { "name": "pay", "strict": false } }],
        "tool_choice": { "type": "function", "function": { "name": "pay" } },
        "response_format": { "type": "json_schema", "json_schema": { "name": "n", "schema": {} } },
        "max_tokens": 9,
    });

    let has_all = |body: &Value, fields: &Value| {
        fields
            .as_object()
            .unwrap()
            .iter()
            .all(|(name, field)| body[name] == *field)
    };
    assert!(has_all(
        &value(build_request(&with_options(json!({ "openai": chat }), false), "m").0),
        &ours
    ));

    let mut instructed = ours;
    instructed["instructions"] = "Be kind.".into();
    let body = value(
        openai::decoder::build_request(
            &with_options(json!({ "responses": instructed }), false),
            "m",
        )
        .0,
    );
    assert!(has_all(&body, &chat), "{body}");
    assert_eq!(
        body["messages"][0],
        json!({ "role": "system", "content": "Be kind." })
    );
}

#[test]
fn text_is_read_once_from_deltas_an_item_or_the_response() {
    let message = json!({ "type": "message", "id": "m", "content": [{ "type": "output_text", "text": "Hi." }] });
    let delta = json!({ "type": "response.output_text.delta", "item_id": "m", "delta": "Hi." });
    let response = json!({ "object": "response", "status": "completed", "output": [message], "usage": { "input_tokens": 2 } });
    let last = ended("completed", response.clone());
    for events in [
        vec![delta.clone(), done(message.clone()), last.clone()],
        vec![delta, last.clone()],
        vec![done(message), last],
        vec![response],
    ] {
        let DecodedResponse { parts, outcome } = DecodedResponse::from_events(first(), &events);
        assert_eq!(
            (types(&parts), &parts[0], outcome),
            (
                vec!["text", "raw"],
                &text("Hi."),
                RelayOutcome::Completed(None)
            )
        );
        assert_eq!(
            crate::protocol_endpoints::tokens::token_meters(&parsed(&parts[1])).unwrap()["tokens"],
            2
        );
    }
}

#[test]
fn a_response_that_is_not_whole_fails_the_attempt_or_the_task() {
    let failed = |code: &str| {
        ended(
            "failed",
            json!({ "error": { "code": code, "message": "No." } }),
        )
    };

    for (events, is_retried) in [
        (vec![failed("server_error")], true),
        (vec![failed("invalid_prompt")], false),
        (
            vec![json!({ "type": "error", "code": "rate_limit_exceeded", "message": "No." })],
            true,
        ),
        (vec![json!({ "error": { "message": "No." } })], false),
        (vec![json!({ "choices": [] })], false),
        (
            vec![done(function_call("{")), ended("completed", json!({}))],
            true,
        ),
        (vec![done(json!({ "type": "computer_call" }))], false),
        (vec![done(function_call("{}")), json!("[DONE]")], true),
    ] {
        assert_eq!(
            DecodedResponse::from_events(first(), &events).failure()["retry"],
            is_retried,
            "{events:?}"
        );
    }

    let limit = ended(
        "incomplete",
        json!({ "incomplete_details": { "reason": "max_output_tokens" } }),
    );
    let DecodedResponse { parts, outcome } =
        DecodedResponse::from_events(first(), &[done(function_call("{")), limit]);
    assert_eq!(
        (&parts[0]["event"]["finish_reason"], outcome),
        (&json!("length"), RelayOutcome::Completed(None))
    );
}

proptest! {
    #![proptest_config(quick_config())]

    #[test]
    fn the_endpoints_events_give_their_text_back_or_fail_the_attempt(outputs in any_outputs(true)) {
        let encoder = ResponseEncoder::new(ResponseHead::for_task(&task_asking(json!([])), 0), None, true);
        let decoded = DecodedResponse::from_byte_slices(first(), response_of(encoder, &outputs).chunks(50));
        match decoded.outcome {
            RelayOutcome::Failed(failure) => prop_assert!(failure.retry && outputs.contains(&Value::Null)),
            _ => prop_assert_eq!(Transcript::from_outputs(&decoded.parts).text, Transcript::from_outputs(&outputs).text),
        }
    }
}
