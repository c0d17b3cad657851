//! Parts as the chunks of a completion, and as a whole completion.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::protocol_endpoints::fixture::*;
use crate::protocol_endpoints::openai::decoder::build_request;
use crate::protocol_endpoints::relay::RelayOutcome;

fn encoder_with(mut options: Value, after_seq: u64) -> CompletionEncoder {
    options["model"] = json!("code");
    options["messages"] = json!([{ "role": "user", "content": "hi" }]);
    CompletionEncoder::new(
        &CompletionRequest::parse(&parsed(options)).unwrap(),
        TASK,
        after_seq,
        Respondent::Owner,
        Timestamp::from_unix_ms(5_000),
    )
}

fn encoder() -> CompletionEncoder {
    encoder_with(json!({ "stream": true }), 0)
}

fn whole(outputs: &[Value], ending: Option<&TaskOutcome>) -> Result<Value, Value> {
    encoder_with(json!({}), 0)
        .into_completion(output_of(outputs, ending))
        .map(value)
        .map_err(value)
}

fn content(chunks: &[Value]) -> String {
    chunks
        .iter()
        .map(|chunk| string(&chunk["choices"][0]["delta"]["content"]))
        .collect()
}

#[test]
fn a_stream_has_the_role_each_token_and_a_finish_reason_but_not_the_workers_calls() {
    let outputs = [
        json!({ "type": "reasoning", "text": "Hm." }),
        call("c"),
        result("c", "paid"),
        json!("a"),
        json!("b"),
    ];

    let chunk = |delta: Value, reason: Option<&str>| {
        json!({
            "id": format!("chatcmpl-{TASK_ID}"), "object": "chat.completion.chunk", "created": 5, "model": "code",
            "choices": [{ "index": 0, "delta": delta, "finish_reason": reason }],
        })
    };
    let expected = [
        chunk(json!({ "role": "assistant" }), None),
        chunk(json!({ "reasoning_content": "Hm." }), None),
        chunk(json!({ "content": "a" }), None),
        chunk(json!({ "content": "b" }), None),
        chunk(json!({}), Some("stop")),
    ];
    assert_eq!(follow(encoder(), &outputs, Some(&completed())), expected);
    assert!(response_of(encoder(), &outputs).ends_with(b"}\n\ndata: [DONE]\n\n"));
}

#[test]
fn a_whole_completion_has_only_the_text_that_survived_a_restart() {
    let outputs = [
        json!("kept "),
        step(),
        json!("lost "),
        Value::Null,
        json!("again"),
    ];

    let expected = json!({
        "id": format!("chatcmpl-{TASK_ID}"), "object": "chat.completion", "created": 5, "model": "code",
        "choices": [{ "index": 0, "message": { "role": "assistant", "content": "kept again" }, "finish_reason": "stop" }],
    });
    assert_eq!(whole(&outputs, Some(&completed())), Ok(expected));
}

#[test]
fn a_stream_fails_at_a_restart_only_if_it_would_have_to_take_text_back() {
    let chunks = follow(
        encoder(),
        &[json!("lost"), Value::Null, json!("again")],
        Some(&completed()),
    );
    assert_eq!(content(&chunks), "lost");
    assert_eq!(chunks.last().unwrap()["error"]["code"], "stream_restarted");

    let chunks = follow(
        encoder(),
        &[
            json!("kept "),
            step(),
            call("c"),
            Value::Null,
            json!("again"),
        ],
        Some(&completed()),
    );
    assert_eq!(content(&chunks), "kept again");
}

#[test]
fn a_failed_task_is_an_error_with_its_type_as_the_code() {
    let error = json!({ "error": { "message": "It broke.", "type": "server_error", "code": "broken", "param": null } });
    assert_eq!(
        follow(encoder(), &[json!("half")], Some(&failed())).last(),
        Some(&error)
    );
    assert_eq!(whole(&[json!("half")], Some(&failed())), Err(error));
}

#[test]
fn only_the_calls_that_the_client_is_to_run_are_tool_calls() {
    let choice =
        &whole(&[call("own"), call("c"), wait(client_tool())], None).unwrap()["choices"][0];
    let function = json!({ "name": "pay", "arguments": r#"{"eur":10}"# });
    let calls = json!([{ "id": call_id(TASK, 0), "type": "function", "function": function }]);
    assert_eq!(
        choice["message"],
        json!({ "role": "assistant", "content": null, "tool_calls": calls })
    );
    assert_eq!(choice["finish_reason"], "tool_calls");
}

#[test]
fn an_approval_ends_the_reply_with_a_text_that_names_its_call() {
    let choice =
        &whole(&[json!("Well."), call("c"), wait(approval())], None).unwrap()["choices"][0];
    assert_eq!(
        choice["message"]["content"],
        "Well.\n\nDo you approve? pay({\"eur\":10})"
    );
    assert_eq!(choice["finish_reason"], "stop");
}

#[test]
fn the_reply_to_a_tools_result_has_only_what_follows_the_wait() {
    let outputs = [
        json!("before"),
        call("c"),
        wait(client_tool()),
        answered("run", json!("Oslo")),
        json!("after"),
    ];

    let chunks = join(
        encoder_with(json!({ "stream": true }), 3),
        &outputs,
        Some(&completed()),
        4,
    );
    assert_eq!(content(&chunks), "after");
}

#[test]
fn a_relayed_servers_finish_reason_is_kept_and_its_usage_is_streamed_only_on_request() {
    let event = json!({ "finish_reason": "length", "usage": { "total_tokens": 9 } });
    let outputs = [
        json!("a"),
        json!({ "type": "raw", "protocol": "openai", "event": event }),
    ];
    let last = |encoder| follow(encoder, &outputs, Some(&completed())).pop().unwrap();
    assert_eq!(last(encoder())["choices"][0]["finish_reason"], "length");

    let usage = last(encoder_with(
        json!({ "stream": true, "stream_options": { "include_usage": true } }),
        0,
    ));
    assert_eq!(usage["choices"], json!([]));
    assert_eq!(usage["usage"], event["usage"]);
    assert_eq!(
        whole(&outputs, Some(&completed())).unwrap()["usage"],
        event["usage"]
    );
}

#[test]
fn a_relayed_refusal_is_in_its_own_field_and_another_protocols_token_limit_is_the_finish_reason() {
    let refusal =
        json!({ "type": "text", "text": "No.", "extra": { "openai": { "field": "refusal" } } });
    let limit = json!({ "type": "raw", "protocol": "ai-sdk", "event": { "type": "finish", "finishReason": "length" } });
    let choice = &whole(&[refusal, limit], Some(&completed())).unwrap()["choices"][0];
    assert_eq!(
        choice["message"],
        json!({ "role": "assistant", "content": "", "refusal": "No." })
    );
    assert_eq!(choice["finish_reason"], "length");
}

proptest! {
    #![proptest_config(quick_config())]

    #[test]
    fn a_whole_completion_has_the_kept_text_and_a_stream_has_the_same_or_fails(outputs in any_outputs(true)) {
        let expected = Transcript::from_outputs(&outputs).text;
        let completion = whole(&outputs, Some(&completed())).unwrap();
        prop_assert_eq!(string(&completion["choices"][0]["message"]["content"]), &expected);
        let chunks = follow(encoder(), &outputs, Some(&completed()));
        if chunks.last().unwrap()["error"]["code"] == "stream_restarted" {
            prop_assert!(outputs.contains(&Value::Null));
        } else {
            prop_assert_eq!(content(&chunks), expected);
        }
    }

    #[test]
    fn the_relay_reads_back_the_text_and_reasoning_that_the_endpoint_wrote(outputs in any_outputs(false), bytes in 1..200_usize) {
        let response = response_of(encoder(), &outputs);
        let decoded = DecodedResponse::from_byte_slices(build_request(&claimed_after(json!([])), "code"), response.chunks(bytes));
        let Transcript { text, reasoning, .. } = Transcript::from_outputs(&outputs);
        prop_assert_eq!(Transcript::from_outputs(&decoded.parts), Transcript { text, reasoning, ..Transcript::default() });
        prop_assert_eq!(decoded.outcome, RelayOutcome::Completed(None));
    }
}
