//! What `useChat` posts.

use serde_json::{Value, json};

use super::*;
use crate::conversations::conversation::TurnSelector;
use crate::protocol_endpoints::fixture::*;

fn user(id: &str) -> Value {
    json!({ "id": id, "role": "user", "parts": [text("hi")] })
}

fn assistant(parts: Value) -> Value {
    json!({ "id": TASK_ID, "role": "assistant", "parts": parts })
}

fn read(mut body: Value) -> Result<UiChatRequest, Refusal> {
    body["id"] = json!("chat");
    UiChatRequest::parse(&parsed(body))
}

fn new_message(body: Value) -> NewUserMessage {
    let ChatAction::Send(last) = read(body).unwrap().action else {
        panic!("the request continues an answer")
    };
    *last
}

/// The answer that a message with this tool part gives to a question.
fn answer_in(tool_part: Value, question: Value) -> Option<Value> {
    let request = read(json!({ "messages": [user("m"), assistant(json!([tool_part]))] })).unwrap();
    let ChatAction::Continue(sent) = request.action else {
        panic!("the request has a new message")
    };
    sent.answer_for(&parsed(question))
        .as_ref()
        .map(answer_fields)
}

#[test]
fn only_the_last_message_is_taken_and_its_id_makes_a_retry_safe() {
    let last = new_message(
        json!({ "messages": [user("a"), assistant(json!([text("Hello.")])), user("b")], "mood": "calm" }),
    );
    let expected = json!({
        "text": "hi",
        "message": { "id": "b", "parts": [text("hi")] },
        "options": { "ai-sdk": { "mood": "calm" } },
        "context": null,
    });
    assert_eq!(worker_input(&last.request), expected);
    assert_eq!(last.request.key.as_deref(), Some("b"));
    assert_eq!(
        last.earlier_turns,
        [TurnSelector::Task(TASK), TurnSelector::Message("a".into())]
    );
}

#[test]
fn regenerating_and_editing_name_the_turn_to_replace_and_have_no_key() {
    for body in [
        json!({ "messages": [user("m")], "trigger": "regenerate-message" }),
        json!({ "messages": [user("m")], "trigger": "submit-message", "messageId": "m" }),
    ] {
        let last = new_message(body);
        assert_eq!(last.replaced_turn, Some(TurnSelector::Message("m".into())));
        assert_eq!(last.request.key, None);
    }
}

#[test]
fn a_page_may_send_one_message_with_files_data_and_metadata() {
    let parts = json!([{ "type": "file", "url": PNG, "filename": "a.png" }, { "type": "data-plan", "data": [1] }]);
    let last = new_message(
        json!({ "message": { "role": "user", "parts": parts, "metadata": { "n": 1 } } }),
    );
    let expected = json!({
        "parts": [
            { "type": "file", "url": PNG, "media_type": "image/png", "name": "a.png" },
            { "type": "data", "name": "plan", "data": [1] },
        ],
        "extra": { "ai-sdk": { "metadata": { "n": 1 } } },
    });
    assert_eq!(worker_input(&last.request)["message"], expected);
}

#[test]
fn an_imported_context_has_only_the_calls_with_a_result() {
    let tool = |id: &str, state: &str| json!({ "type": "tool-pay", "toolCallId": id, "state": state, "input": { "eur": 10 }, "output": "paid" });
    let earlier = assistant(
        json!([{ "type": "step-start" }, tool("c", "output-available"), tool("d", "input-available")]),
    );
    let context = new_message(json!({ "messages": [earlier, user("m")] }))
        .context()
        .unwrap();
    assert_eq!(
        value(context),
        json!([assistant(json!([step(), call("c"), result("c", "paid")]))])
    );
}

#[test]
fn a_malformed_request_is_refused_by_its_field() {
    for (messages, field) in [
        (json!(7), "messages"),
        (json!([7]), "messages"),
        (json!([]), "messages"),
        (json!([{}]), "messages"),
        (
            json!([{ "id": "of-the-page", "role": "assistant" }]),
            "messages",
        ),
        (
            json!([{ "role": "user", "parts": [{ "type": "text" }] }]),
            "messages[0].text",
        ),
        (
            json!([user("a"), { "role": "user", "parts": [{ "type": "file" }] }]),
            "messages[1].url",
        ),
    ] {
        assert_eq!(
            invalid_field(read(json!({ "messages": messages }))),
            field,
            "{messages}"
        );
    }

    assert_eq!(
        invalid_field(UiChatRequest::parse(&parsed(
            json!({ "messages": [user("m")] })
        ))),
        "id"
    );
}

#[test]
fn an_approval_is_answered_only_by_a_decision_under_its_id() {
    let with = |approval: Value| json!({ "type": "tool-pay", "toolCallId": "c", "state": "output-available", "output": true, "approval": approval });
    assert_eq!(
        answer_in(
            with(json!({ "id": "ok", "approved": false, "reason": "Too much." })),
            approval()
        ),
        Some(json!({ "question": "ok", "value": false, "reason": "Too much." }))
    );

    for undecided in [
        json!(null),
        json!({ "id": "ok" }),
        json!({ "id": "other", "approved": true }),
    ] {
        assert_eq!(answer_in(with(undecided), approval()), None);
    }
}

#[test]
fn a_tools_output_or_error_answers_the_question_of_its_call() {
    let tool = |id: &str, state: &str| json!({ "type": "tool-pay", "toolCallId": id, "state": state, "output": "Oslo", "errorText": "No." });
    assert_eq!(
        answer_in(tool("c", "output-available"), client_tool()),
        Some(json!({ "question": "run", "value": "Oslo" }))
    );
    assert_eq!(
        answer_in(tool("c", "output-error"), client_tool()),
        Some(json!({ "question": "run", "error": "No." }))
    );

    assert_eq!(answer_in(tool("c", "input-available"), client_tool()), None);
    assert_eq!(
        answer_in(
            tool(&format!("{TASK_ID}:city"), "output-available"),
            input()
        ),
        Some(json!({ "question": "city", "value": "Oslo" }))
    );
}

#[test]
fn a_new_message_brings_the_results_in_the_answer_before_it() {
    let tool = json!({ "type": "tool-pay", "toolCallId": "c", "state": "output-available", "output": "Oslo" });
    let previous = read(json!({ "messages": [assistant(json!([tool])), user("m")] }))
        .unwrap()
        .previous_answer
        .unwrap();
    assert_eq!(previous.task_id, TASK);
    assert_eq!(
        value(
            previous
                .tool_answer_for(&parsed(client_tool()))
                .unwrap()
                .value
        ),
        "Oslo"
    );
}
