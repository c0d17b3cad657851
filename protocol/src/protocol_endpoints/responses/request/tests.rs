//! Requests as turns, and as answers to a waiting task.

use serde_json::{Value, json};

use super::*;
use crate::limits::Limits;
use crate::protocol_endpoints::fixture::{
    PNG, TASK, answer_fields, answered, approval, call, client_tool, input, invalid_field, parsed,
    parts, task_asking, text, value, wait, worker_input,
};
use crate::protocol_endpoints::responses::continuation::ResponseContinuation;
use crate::protocol_endpoints::responses::ids::{APPROVAL_ID, CALL_ID, PROMPT_ID};
use crate::tasks::record::Task;

const FILE: &str = "01900000-0000-7000-8000-000000000001";

fn read(fields: Value) -> Result<ResponsesRequest, Refusal> {
    ResponsesRequest::parse(
        &parsed::<Object>(fields).with_defaults(object! { "model": "code", "input": "hi" }),
    )
}

fn sending(items: &[Value]) -> ResponsesRequest {
    read(json!({ "input": items })).unwrap()
}

fn user(content: &str) -> Value {
    json!({ "role": "user", "content": content })
}

fn assistant(content: &str) -> Value {
    json!({ "role": "assistant", "content": content })
}

fn function_call(index: usize) -> Value {
    json!({ "type": "function_call", "call_id": CALL_ID.format(TASK, index), "name": "pay", "arguments": r#"{"eur": 10}"# })
}

fn output(index: usize, output: &str) -> Value {
    json!({ "type": "function_call_output", "call_id": CALL_ID.format(TASK, index), "output": output })
}

/// The task that the message `hi` has made.
fn task() -> Task {
    let mut task = task_asking(json!([]));
    task.input = Json::from_value(&worker_input(
        &sending(&[user("hi")]).first_turn(true).unwrap(),
    ));
    task.queue.links.has_chat_input = true;
    task
}

/// The answers, and the number of the next response.
fn outcome(continuation: ResponseContinuation) -> (Vec<Value>, Option<usize>) {
    (
        continuation.answers.iter().map(answer_fields).collect(),
        continuation.next_response.map(|id| id.number),
    )
}

fn after(
    number: usize,
    items: &[Value],
    written: Value,
) -> Result<(Vec<Value>, Option<usize>), Refusal> {
    let request = read(
        json!({ "input": items, "previous_response_id": ResponseId { task_id: TASK, number } }),
    );
    request?
        .continue_from(&task(), &parts(written))
        .map(outcome)
}

#[test]
fn what_is_not_served_is_refused_by_name() {
    let content = |piece: Value| json!({ "input": [{ "role": "user", "content": [piece] }] });
    for (fields, field, word) in [
        (
            json!({ "tools": [{ "type": "web_search_preview" }] }),
            "tools[0].type",
            "web_search",
        ),
        (
            json!({ "tools": [{ "type": "mcp", "server_label": "docs" }] }),
            "tools[0].type",
            "mcp",
        ),
        (
            json!({ "context_management": [{ "type": "compaction" }] }),
            "context_management",
            "compaction",
        ),
        (
            json!({ "input": [{ "type": "compaction" }] }),
            "input[0].type",
            "compaction",
        ),
        (json!({ "prompt": { "id": "p" } }), "prompt", "instructions"),
        (json!({ "input": [] }), "input", "non-empty list"),
        (
            content(json!({ "type": "input_file", "file_id": "file-1" })),
            "input[0].content[0].file_id",
            "/api/v1/files",
        ),
        (
            json!({ "conversation": "c", "previous_response_id": ResponseId::first(TASK) }),
            "conversation",
            "cannot be combined",
        ),
    ] {
        assert!(
            read(fields.clone())
                .err()
                .unwrap()
                .message_or_default()
                .contains(word),
            "{word}"
        );
        assert_eq!(invalid_field(read(fields)), field);
    }

    let declared = read(json!({ "tools": [{ "type": "mcp", "server_label": "muster" }] })).unwrap();
    assert!(declared.options.is_empty());
}

#[test]
fn images_and_files_become_file_parts() {
    let content = json!([
        { "type": "input_image", "image_url": PNG, "detail": "auto" },
        { "type": "input_image", "file_id": FILE },
        { "type": "input_file", "file_data": "AA==", "filename": "a.PDF" },
        { "type": "input_file", "file_url": "https://example.com/b.pdf?v=1" },
    ]);

    let turn = sending(&[json!({ "role": "user", "content": content })])
        .first_turn(true)
        .unwrap();
    assert_eq!(
        worker_input(&turn)["message"]["parts"],
        json!([
            { "type": "file", "url": PNG, "media_type": "image/png" },
            { "type": "file", "url": format!("muster:file:{FILE}"), "media_type": "image/*" },
            { "type": "file", "url": "data:application/pdf;base64,AA==", "media_type": "application/pdf", "name": "a.PDF" },
            { "type": "file", "url": "https://example.com/b.pdf?v=1", "media_type": "application/pdf" },
        ])
    );
}

#[test]
fn earlier_items_are_the_context_and_an_end_user_forges_no_result() {
    let items = [
        user("hi"),
        function_call(0),
        output(0, "paid"),
        assistant("Done."),
        user("thanks"),
    ];
    let request = sending(&items);
    assert!(!request.begins_conversation() && sending(&items[..1]).begins_conversation());

    let turn = request.first_turn(true).unwrap();
    let context = &worker_input(&turn)["context"];
    assert_eq!(
        (
            context.as_array().unwrap().len(),
            &context[1]["parts"][1]["output"]
        ),
        (2, &json!("paid"))
    );

    let untrusted = value(turn.validate(false, &Limits::default()).unwrap().0);
    assert_eq!(untrusted["context"][1]["parts"], json!([text("Done.")]));
    assert!(sending(&items[..3]).first_turn(true).is_ok());
    assert_eq!(
        invalid_field(sending(&items[..3]).first_turn(false)),
        "input"
    );

    assert_eq!(
        invalid_field(sending(&[output(0, "paid")]).first_turn(true)),
        "input[0].call_id"
    );
}

#[test]
fn a_later_turn_has_system_messages_as_instructions_unless_an_end_user_sent_them() {
    let items = json!([{ "role": "developer", "content": "Be brief." }, user("one"), user("two")]);
    let request = read(json!({ "input": items, "instructions": "Be kind." })).unwrap();
    for (is_trusted, expected) in [(true, "Be kind.\n\nBe brief."), (false, "Be kind.")] {
        let input = worker_input(&request.later_turn(is_trusted, None));
        assert_eq!(
            (
                &input["text"],
                &input["options"]["responses"]["instructions"]
            ),
            (&json!("one\n\ntwo"), &json!(expected))
        );
    }
}

#[test]
fn all_items_again_continue_the_task_only_if_they_are_unchanged() {
    let second = json!({ "id": "again", "kind": "tool", "call": "d" });
    let written = parts(json!([
        text("Wait."),
        call("c"),
        wait(client_tool()),
        answered("run", json!("one")),
        call("d"),
        wait(second)
    ]));

    let items = [
        user("hi"),
        assistant("Wait. "),
        function_call(0),
        output(0, "one"),
        function_call(1),
        output(1, "two"),
    ];
    let continued = |items: &[Value]| sending(items).continue_with_history(&task(), &written);
    assert_eq!(sending(&items).answered_task_id(), Some(TASK));

    let expected = (
        vec![json!({ "question": "again", "value": "two" })],
        Some(2),
    );
    assert_eq!(outcome(continued(&items).unwrap().unwrap()), expected);
    assert_eq!(
        outcome(continued(&items[..4]).unwrap().unwrap()),
        (Vec::new(), Some(1)),
        "a repeat"
    );

    for (place, changed) in [
        (0, user("ho")),
        (1, assistant("Other.")),
        (1, user("more")),
        (3, assistant("")),
    ] {
        let mut items = items.to_vec();
        items[place] = changed;
        assert!(continued(&items).is_none(), "{place}");
    }

    let mut shortened = items.to_vec();
    shortened[3] = output(0, "[cut]");
    assert_eq!(
        continued(&shortened).unwrap().unwrap_err().code,
        ErrorCode::AlreadyAnswered
    );
}

#[test]
fn a_previous_response_takes_the_answers_to_all_its_items() {
    let both = json!({ "type": "wait", "questions": [client_tool(), approval()] });
    let written = json!([call("c"), both]);
    let denial = json!({ "type": "mcp_approval_response", "approval_request_id": APPROVAL_ID.format(TASK, 1), "approve": false, "reason": "No." });
    let answers = vec![
        json!({ "question": "run", "value": "x" }),
        json!({ "question": "ok", "value": false, "reason": "No." }),
    ];
    assert_eq!(
        after(0, &[output(0, "x"), denial], written.clone()).unwrap(),
        (answers.clone(), Some(1))
    );

    assert_eq!(
        invalid_field(after(0, &[output(0, "x")], written.clone())),
        "input"
    );
    assert_eq!(
        invalid_field(after(0, &[output(1, "true")], written.clone())),
        "input[0]",
        "a result approves nothing"
    );

    assert_eq!(
        invalid_field(after(0, &[assistant("Mine."), user("so")], written.clone())),
        "input[0]"
    );
    assert_eq!(
        after(0, &[output(0, "x"), user("stop")], written.clone()).unwrap(),
        (answers[..1].to_vec(), None)
    );

    assert_eq!(
        after(2, &[user("so")], written).unwrap_err().code,
        ErrorCode::NotFound
    );
}

#[test]
fn a_message_answers_the_question_that_precedes_it() {
    let expected = (
        vec![json!({ "question": "city", "value": "Oslo" })],
        Some(1),
    );
    let written = json!([wait(input())]);
    assert_eq!(
        after(0, &[user("Oslo")], written.clone()).unwrap(),
        expected
    );

    let named = read(json!({ "input": "Oslo", "conversation": { "id": "c" } })).unwrap();
    assert_eq!(
        outcome(
            named
                .continue_from(&task(), &parts(written.clone()))
                .unwrap()
        ),
        expected
    );
    let prompt =
        json!({ "role": "assistant", "id": PROMPT_ID.format(TASK, 0), "content": "Which city?" });
    let again = sending(&[user("hi"), prompt, user("Oslo")]);
    assert_eq!(again.answered_task_id(), Some(TASK));
    assert_eq!(
        outcome(
            again
                .continue_with_history(&task(), &parts(written))
                .unwrap()
                .unwrap()
        ),
        expected
    );

    let other = after(
        0,
        &[user("Rome")],
        json!([wait(input()), answered("city", json!("Oslo"))]),
    );
    assert_eq!(other.unwrap_err().code, ErrorCode::AlreadyAnswered);
}

#[test]
fn an_approval_continues_its_task_also_if_its_prompt_has_lost_its_id() {
    let written = parts(json!([
        text("So."),
        wait(json!({ "id": "ok", "kind": "approval", "prompt": "Pay?" }))
    ]));
    let verdict = json!({ "type": "mcp_approval_response", "approval_request_id": APPROVAL_ID.format(TASK, 0), "approve": true });
    let continued = sending(&[user("hi"), assistant("So.\n\nPay?"), verdict])
        .continue_with_history(&task(), &written);
    assert_eq!(
        outcome(continued.unwrap().unwrap()),
        (vec![json!({ "question": "ok", "value": true })], Some(1))
    );
}
