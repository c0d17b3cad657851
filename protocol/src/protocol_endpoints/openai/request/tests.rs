//! Requests for a completion, and their refusals.

use serde_json::{Value, json};

use super::*;
use crate::base::error_code::ErrorCode;
use crate::base::json::Json;
use crate::limits::Limits;
use crate::protocol_endpoints::fixture::*;
use crate::protocol_endpoints::openai::client_calls::call_id;
use crate::protocol_endpoints::openai::error_response;

fn read(messages: Value) -> CompletionRequest {
    CompletionRequest::parse(&parsed(json!({ "model": "code", "messages": messages }))).unwrap()
}

fn said(role: &str, content: &str) -> Value {
    json!({ "role": role, "content": content })
}

/// The messages with which a client returns `Oslo` for the task's question at `index`.
fn tool_round(instructions: &str, index: usize) -> Value {
    let id = call_id(TASK, index);
    json!([
        said("system", instructions),
        said("user", "where"),
        { "role": "assistant", "tool_calls": [{ "id": id, "function": { "name": "locate", "arguments": "{}" } }] },
        { "role": "tool", "tool_call_id": id, "content": "Oslo" },
    ])
}

#[test]
fn the_last_message_is_the_input_the_others_are_its_context_and_other_fields_are_options() {
    let messages = [said("system", "Be brief."), said("user", "hi")];
    let body = json!({ "model": "code", "stream": true, "temperature": 0.5, "messages": messages });
    let request = CompletionRequest::parse(&parsed(body)).unwrap();
    assert!(request.is_streamed);
    assert_eq!(request.continued_task_id(), None);
    let expected = json!({
        "text": "hi",
        "message": { "parts": [text("hi")] },
        "context": [{ "role": "system", "parts": [text("Be brief.")] }],
        "options": { "openai": { "temperature": 0.5 } },
    });
    assert_eq!(
        worker_input(&request.to_turn_request(true).unwrap()),
        expected
    );
}

#[test]
fn images_and_files_become_file_parts() {
    let content = json!([
        { "type": "image_url", "image_url": { "url": "https://example.com/a", "detail": "low" } },
        { "type": "file", "file": { "file_data": "data:application/pdf;base64,AA==", "filename": "a.pdf" } },
    ]);
    let request = read(json!([{ "role": "user", "content": content }]));
    let expected = json!([
        { "type": "file", "url": "https://example.com/a", "media_type": "image/*", "extra": { "openai": { "detail": "low" } } },
        { "type": "file", "url": "data:application/pdf;base64,AA==", "media_type": "application/pdf", "name": "a.pdf" },
    ]);
    assert_eq!(
        worker_input(&request.to_turn_request(true).unwrap())["message"]["parts"],
        expected
    );
}

#[test]
fn a_malformed_request_is_refused_by_its_field() {
    for (name, misfit, field) in [
        ("model", json!(null), "model"),
        ("n", json!(2), "n"),
        ("stream", json!("yes"), "stream"),
        ("messages", json!([]), "messages"),
        ("messages", json!(7), "messages"),
        ("messages", json!([7]), "messages"),
        ("messages", json!([{}]), "messages[0].role"),
        (
            "messages",
            json!([said("user", "a"), said("tool", "b")]),
            "messages[1].tool_call_id",
        ),
        (
            "messages",
            json!([{ "role": "user", "content": [{ "type": "text" }] }]),
            "messages[0].text",
        ),
    ] {
        let mut body = json!({ "model": "code", "messages": [said("user", "hi")] });
        body[name] = misfit;
        assert_eq!(
            invalid_field(CompletionRequest::parse(&parsed(body))),
            field
        );
    }
}

#[test]
fn only_a_backend_may_begin_a_task_with_a_last_message_that_is_not_the_users() {
    let request = read(json!([said("user", "hi"), said("assistant", "Well,")]));
    assert_eq!(invalid_field(request.to_turn_request(false)), "messages");
    assert_eq!(
        worker_input(&request.to_turn_request(true).unwrap())["context"][1]["parts"],
        json!([text("Well,")])
    );
}

#[test]
fn a_tools_result_continues_the_task_after_the_wait_that_it_answers() {
    let request = read(tool_round("You help.", 1));
    assert_eq!(request.continued_task_id(), Some(TASK));
    let (answers, after_seq) = request.answers(
        TASK,
        &parts(json!([wait(input()), call("c"), wait(client_tool())])),
    );
    assert_eq!(
        answers.iter().map(answer_fields).collect::<Vec<_>>(),
        [json!({ "question": "run", "value": "Oslo" })]
    );
    assert_eq!(after_seq, 3);
}

#[test]
fn a_tools_result_approves_nothing() {
    let (answers, _) = read(tool_round("You help.", 0))
        .answers(TASK, &parts(json!([call("c"), wait(approval())])));
    assert_eq!(answers, []);
}

#[test]
fn a_calls_id_has_at_most_40_characters_and_an_earlier_releases_id_still_names_its_task() {
    assert!(call_id(TASK, 999_999_999).len() <= 40);
    let mut messages = tool_round("You help.", 0);
    messages[3]["tool_call_id"] = json!(format!("call_{TASK_ID}_0"));
    let request = read(messages);
    assert_eq!(request.continued_task_id(), Some(TASK));
    assert_eq!(
        request
            .answers(TASK, &parts(json!([call("c"), wait(client_tool())])))
            .0
            .len(),
        1
    );
}

/// A caller's messages at the second of two rounds.
fn two_rounds() -> Value {
    let asked = |index: usize, content: &str| {
        let function = json!({ "name": "pay", "arguments": r#"{ "eur": 10 }"# });
        json!({ "role": "assistant", "content": content, "tool_calls": [{ "id": call_id(TASK, index), "function": function }] })
    };
    let given = |index: usize, content: &str| json!({ "role": "tool", "tool_call_id": call_id(TASK, index), "content": content });
    json!([
        said("system", "You help."),
        said("user", "where"),
        asked(0, "Well."),
        given(0, "Oslo"),
        asked(1, ""),
        given(1, "Rome")
    ])
}

/// Whether a request departs from the task that has written the replies of [`two_rounds`].
fn departs(request: &CompletionRequest, is_trusted: bool) -> bool {
    let first = read(json!([said("system", "You help."), said("user", "where")]))
        .to_turn_request(is_trusted)
        .unwrap();
    let (input, _) = first.validate(is_trusted, &Limits::default()).unwrap();
    let mut task = Task {
        input: Json::from_value(&input),
        ..task_asking(json!([]))
    };
    task.queue.links.has_chat_input = true;

    let again = wait(json!({ "id": "again", "kind": "tool", "call": "d" }));
    let output = json!([
        text("Well.\n"),
        call("c"),
        wait(client_tool()),
        answered("run", json!("Oslo")),
        call("d"),
        again
    ]);
    request.differs_from(&task, &parts(output), is_trusted)
}

fn changed(pointer: &str, new: Value) -> CompletionRequest {
    let mut messages = two_rounds();
    *messages.pointer_mut(pointer).unwrap() = new;
    read(messages)
}

#[test]
fn any_change_to_what_the_model_would_read_departs_from_the_task() {
    let without_first_round = [0, 1, 4, 5].map(|place: usize| two_rounds()[place].clone());
    for is_trusted in [true, false] {
        for (pointer, new) in [
            ("/1/content", json!("a summary")),
            ("/2/content", json!("We")),
            ("/2/tool_calls/0/function/arguments", json!("{}")),
            ("/3/content", json!("redacted")),
            ("", json!(without_first_round)),
        ] {
            assert!(departs(&changed(pointer, new), is_trusted), "{pointer}");
        }

        assert!(departs(
            &CompletionRequest {
                model: "sales".into(),
                ..read(two_rounds())
            },
            is_trusted
        ));

        // An end user's instructions never reach the model.
        assert_eq!(
            departs(&changed("/0/content", json!("You sell.")), is_trusted),
            is_trusted
        );
    }
}

#[test]
fn messages_that_a_client_has_only_written_anew_continue_the_task() {
    let cached =
        json!([{ "type": "text", "text": "where", "cache_control": { "type": "ephemeral" } }]);
    for is_trusted in [true, false] {
        for request in [
            read(two_rounds()),
            changed("/1/content", cached.clone()),
            changed("/2/content", Value::Null),
        ] {
            assert!(!departs(&request, is_trusted));
        }
    }
}

#[test]
fn a_refusal_has_the_status_and_the_type_that_openais_clients_expect() {
    for (code, status, kind) in [
        (ErrorCode::Forbidden, 403, "permission_error"),
        (ErrorCode::NotFound, 404, "invalid_request_error"),
        (ErrorCode::RateLimited, 429, "rate_limit_error"),
    ] {
        let (got, body) = error_response(&code.into());
        assert_eq!(got, status);
        assert_eq!(value(body)["error"]["type"], kind);
    }

    let (status, body) = error_response(&invalid_field_error("n", "must be 1"));
    let error = json!({ "message": "`n` must be 1", "type": "invalid_request_error", "code": "invalid_payload", "param": "n" });
    assert_eq!(status, 400);
    assert_eq!(value(body), json!({ "error": error }));
}

#[test]
fn a_file_that_the_task_has_as_a_reference_is_compared_as_it_was_sent() {
    let with_image = |url: &str| {
        let mut messages = tool_round("Be brief.", 0);
        messages[1]["content"] = json!([{ "type": "image_url", "image_url": { "url": url } }]);
        messages.as_array().unwrap().clone()
    };
    let mut input = worker_input(
        &read(with_image(PNG)[..2].into())
            .to_turn_request(true)
            .unwrap(),
    );
    input["message"]["parts"][0]["url"] = format!("muster:file:{TASK_ID}").into();

    let mut task = Task {
        input: Json::from_value(&input),
        ..task_asking(json!([]))
    };
    task.queue.links.has_chat_input = true;
    let locate = json!({ "type": "tool_call", "id": "c", "name": "locate", "arguments": "{}" });
    let written = parts(json!([locate, wait(client_tool())]));
    assert!(!read(with_image(PNG).into()).differs_from(&task, &written, true));
    assert!(read(with_image("https://example.com/a").into()).differs_from(&task, &written, true));
}
