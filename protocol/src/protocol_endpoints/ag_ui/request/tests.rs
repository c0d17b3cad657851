//! A run's input.

use serde_json::{Value, json};

use super::*;
use crate::protocol_endpoints::fixture::*;

fn read(mut body: Value) -> Result<RunInput, Refusal> {
    body["threadId"] = json!("thread");
    body["runId"] = json!("r");
    RunInput::parse(&parsed(body))
}

fn run(body: Value) -> RunInput {
    read(body).unwrap()
}

fn user(id: &str) -> Value {
    json!({ "id": id, "role": "user", "content": "hi" })
}

fn tool_message() -> Value {
    json!({ "id": "t", "role": "tool", "toolCallId": "c", "content": "Oslo" })
}

fn resumed(question: Value, status: &str, payload: Value) -> Value {
    let run = run(
        json!({ "resume": [{ "interruptId": question["id"], "status": status, "payload": payload }] }),
    );
    answer_fields(&run.answer_for(&parsed(question)).unwrap())
}

#[test]
fn a_last_message_of_the_user_makes_a_turn_whose_key_is_the_runs_id() {
    let last = run(json!({ "messages": [user("m")], "state": { "n": 1 } }))
        .new_message()
        .unwrap()
        .unwrap();
    let expected = json!({
        "text": "hi",
        "message": { "id": "m", "parts": [text("hi")] },
        "options": { "ag-ui": { "state": { "n": 1 } } },
        "context": null,
    });
    assert_eq!(worker_input(&last.request), expected);
    assert_eq!(last.request.key.as_deref(), Some("r"));
}

#[test]
fn a_run_that_ends_with_an_answer_or_a_steering_message_makes_no_turn() {
    let steering = user(&format!("{TASK_ID}-3"));
    for messages in [
        json!([]),
        json!([user("m"), { "role": "assistant" }]),
        json!([user("m"), steering]),
    ] {
        assert!(
            run(json!({ "messages": messages }))
                .new_message()
                .unwrap()
                .is_none(),
            "{messages}"
        );
    }
}

#[test]
fn media_become_files_in_the_form_of_1_0_and_in_the_older_one() {
    for (item, url, media_type) in [
        (
            json!({ "type": "image", "source": { "type": "data", "value": "AA==", "mimeType": "image/png" } }),
            PNG,
            "image/png",
        ),
        (
            json!({ "type": "audio", "source": { "type": "url", "value": "https://example.com/a" } }),
            "https://example.com/a",
            "audio/*",
        ),
        (
            json!({ "type": "binary", "data": "AA==", "mimeType": "image/png" }),
            PNG,
            "image/png",
        ),
    ] {
        let parts = value(
            parse_message(&parsed(json!({ "role": "user", "content": [item] })))
                .unwrap()
                .parts,
        );
        assert_eq!(parts[0]["url"], url);
        assert_eq!(parts[0]["media_type"], media_type);
    }
}

#[test]
fn a_files_name_is_in_its_metadata() {
    let source = json!({ "type": "data", "value": "AA==", "mimeType": "image/png" });
    let content =
        json!([{ "type": "image", "source": source, "metadata": { "filename": "a.png" } }]);
    let read = parse_message(&parsed(json!({ "role": "user", "content": content }))).unwrap();
    assert_eq!(value(read.parts)[0]["name"], "a.png");
    let from_rest =
        parts(json!([{ "type": "file", "url": PNG, "media_type": "image/png", "name": "a.png" }]));
    assert_eq!(value(content::write(&from_rest)), content);
}

#[test]
fn a_malformed_run_is_refused_by_its_field() {
    for (body, field) in [
        (json!({ "messages": 7 }), "messages"),
        (json!({ "messages": [7] }), "messages"),
        (json!({ "messages": [user("m"), {}] }), "messages[1].role"),
        (
            json!({ "messages": [{ "role": "user", "content": [{ "type": "text" }] }] }),
            "messages[0].text",
        ),
        (
            json!({ "resume": [{ "interruptId": "ok" }] }),
            "resume[0].status",
        ),
    ] {
        assert_eq!(
            invalid_field(read(body).and_then(|run| run.new_message())),
            field
        );
    }

    assert_eq!(
        invalid_field(RunInput::parse(&parsed(json!({ "runId": "r" })))),
        "threadId"
    );
    assert_eq!(
        invalid_field(RunInput::parse(&parsed(json!({ "threadId": "t" })))),
        "runId"
    );
}

#[test]
fn only_resolved_with_true_or_approved_true_approves() {
    for (status, payload, is_approved) in [
        ("resolved", json!(true), true),
        ("resolved", json!({ "approved": true }), true),
        ("resolved", json!("no"), false),
        ("resolved", json!({}), false),
        ("resolved", json!({ "decision": "reject" }), false),
        (
            "resolved",
            json!({ "approved": false, "status": "ok" }),
            false,
        ),
        ("resolved", json!(null), false),
        ("cancelled", json!(true), false),
    ] {
        assert_eq!(
            resumed(approval(), status, payload),
            json!({ "question": "ok", "value": is_approved })
        );
    }
}

#[test]
fn other_input_is_answered_by_the_payload_or_cancelled() {
    assert_eq!(
        resumed(input(), "resolved", json!("Oslo")),
        json!({ "question": "city", "value": "Oslo" })
    );
    assert_eq!(
        resumed(input(), "cancelled", json!("Oslo")),
        json!({ "question": "city", "error": "cancelled" })
    );
}

#[test]
fn a_tool_message_answers_its_call_also_before_a_new_message_but_approves_nothing() {
    for messages in [
        json!([user("a"), tool_message()]),
        json!([user("a"), tool_message(), user("b")]),
    ] {
        let run = run(json!({ "messages": messages }));
        let answer = run.answer_for(&parsed(client_tool())).unwrap();
        assert_eq!(
            answer_fields(&answer),
            json!({ "question": "run", "value": "Oslo" })
        );
        assert_eq!(run.answer_for(&parsed(approval())), None);
    }
}

#[test]
fn a_tool_message_of_an_earlier_turn_answers_nothing() {
    let run = run(json!({ "messages": [tool_message(), user("b"), { "role": "assistant" }] }));
    assert!(!run.has_answers());
    assert_eq!(run.answer_for(&parsed(client_tool())), None);
}

#[test]
fn langgraphs_command_answers_only_langgraphs_interrupt() {
    let interrupt = langgraph::question_from_event(&parsed(
        json!({ "type": "CUSTOM", "name": "on_interrupt", "value": "Pay?" }),
    ));
    let run = run(json!({ "forwardedProps": { "command": { "resume": "yes" } } }));
    assert!(run.is_resuming());
    assert_eq!(
        value(run.answer_for(&interrupt.unwrap()).unwrap().value),
        "yes"
    );
    assert_eq!(run.answer_for(&parsed(input())), None);
}

#[test]
fn a_payload_that_only_sounds_like_a_yes_is_no_decision() {
    for payload in [
        json!("approve"),
        json!({ "decision": "approve" }),
        json!({ "accepted": true }),
    ] {
        assert_eq!(
            resumed(approval(), "resolved", payload.clone())["value"],
            payload
        );
    }
}

#[test]
fn a_resent_dismissal_is_no_answer_to_the_runs_own_turn() {
    for (status, is_answer) in [("resolved", true), ("cancelled", false)] {
        let resume = json!([{ "interruptId": "ok", "status": status }]);
        let body = json!({ "threadId": "t", "runId": "r", "resume": resume });
        let run = RunInput::parse(&parsed(body)).unwrap();
        let open: [TaskQuestion; 1] = [parsed(approval())];
        let previous = [StreamPart::new(PartKind::Wait).with("questions", &open)];
        assert_eq!(run.answers_own_turn(&open, &previous), is_answer);
        assert!(run.answers_own_turn(&open, &[]));
    }
}
