//! A client's JSON-RPC calls, and their errors.

use serde_json::{Value, json};

use super::*;
use crate::protocol_endpoints::a2a::error::error_response;
use crate::protocol_endpoints::fixture::*;
use crate::tasks::record::questions::AnsweredBy;

fn body(method: &str, params: Value) -> String {
    json!({ "jsonrpc": "2.0", "id": 7, "method": method, "params": params }).to_string()
}

fn read_body(body: &str) -> Result<A2aCall, RpcError> {
    parse_request(body.as_bytes(), "application/json", "1.0", 64).1
}

#[track_caller]
fn error_code(call: Result<A2aCall, RpcError>) -> Value {
    value(call.err().expect("an error").to_response(&Json::null()))["error"]["code"].clone()
}

fn send(method: &str, params: Value) -> SendCall {
    let A2aCall::Send(call) = read_body(&body(method, params)).unwrap() else {
        panic!("another call")
    };
    *call
}

fn message(id: &str, part: Value) -> SendCall {
    send(
        "SendMessage",
        json!({ "message": { "messageId": id, "parts": [part] } }),
    )
}

fn answers(part: Value, open: Value) -> Vec<Value> {
    let answers =
        message("m", part).answers(&parsed::<Vec<TaskQuestion>>(open), Respondent::Client);
    answers.unwrap().iter().map(answer_fields).collect()
}

#[test]
fn a_message_in_either_spelling_makes_a_turn_whose_key_is_its_id() {
    let parts =
        json!([{ "text": "see" }, { "raw": "AA==", "media_type": "image/png" }, { "data": [1] }]);
    let message = json!({ "message_id": "m", "context_id": "c", "taskId": "", "parts": parts });
    let call = send(
        "SendMessage",
        json!({ "message": message, "metadata": { "n": 1 } }),
    );
    assert_eq!(call.context_id.as_deref(), Some("c"));
    assert_eq!(call.task_id, None);
    assert_eq!(call.to_turn_request().key.as_deref(), Some("m"));

    let parts = json!([
        text("see"),
        { "type": "file", "url": PNG, "media_type": "image/png" },
        { "type": "data", "name": "data", "data": [1] },
    ]);
    let input = worker_input(&call.to_turn_request());
    assert_eq!(input["message"], json!({ "id": "m", "parts": parts }));
    assert_eq!(
        input["options"],
        json!({ "a2a": { "metadata": { "n": 1 } } })
    );
}

#[test]
fn the_method_and_return_immediately_decide_when_the_reply_is_complete() {
    let reply = |method, at_once: bool| {
        let message = json!({ "messageId": "m", "parts": [{ "text": "hi" }] });
        send(
            method,
            json!({ "message": message, "configuration": { "returnImmediately": at_once } }),
        )
        .reply_mode
    };
    assert!(reply("SendMessage", false) == ReplyMode::Blocking);
    assert!(reply("SendMessage", true) == ReplyMode::Immediate);
    assert!(reply("SendStreamingMessage", true) == ReplyMode::Streamed);
}

#[test]
fn a_call_that_cannot_be_served_gets_the_protocols_error_code() {
    let sent = |message: Value| body("SendMessage", json!({ "message": message }));
    let pushed = json!({ "message": {}, "configuration": { "taskPushNotificationConfig": {} } });
    for (body, code) in [
        (String::new(), -32700),
        ("{".into(), -32700),
        (format!("{}{}", "[".repeat(65), "]".repeat(65)), -32700),
        ("[]".into(), -32600),
        ("{}".into(), -32600),
        (
            r#"{"jsonrpc":"2.0","id":{},"method":"ListTasks"}"#.into(),
            -32600,
        ),
        (body("message/send", json!({})), -32601),
        (body("GetTask", json!({})), -32602),
        (sent(json!(7)), -32602),
        (sent(json!({ "messageId": "m", "parts": [] })), -32602),
        (sent(json!({ "messageId": "m", "parts": [{}] })), -32602),
        (sent(json!({ "parts": [{ "text": "hi" }] })), -32602),
        (body("ListTasks", json!({ "pageSize": 101 })), -32602),
        (body("ListTasks", json!({ "pageToken": "x" })), -32602),
        (body("ListTasks", json!({ "status": "working" })), -32602),
        (body("CreateTaskPushNotificationConfig", json!({})), -32003),
        (body("SendMessage", pushed), -32003),
        (body("GetExtendedAgentCard", json!({})), -32004),
    ] {
        assert_eq!(error_code(read_body(&body)), code, "{body}");
    }
}

#[test]
fn only_json_and_version_1_0_are_served() {
    let call = |content_type, version| {
        parse_request(
            body("ListTasks", json!({})).as_bytes(),
            content_type,
            version,
            64,
        )
        .1
    };
    assert_eq!(error_code(call("text/xml", "1.0")), -32005);
    assert_eq!(error_code(call("application/json", "0.3")), -32009);
    assert!(call("", "").is_ok());
    assert!(call("application/a2a+json", "1.0.2").is_ok());
}

#[test]
fn the_calls_id_keeps_its_digits_also_in_an_error() {
    let (id, _) = parse_request(
        br#"{"jsonrpc":"2.0","id":9007199254740993.0,"method":"None"}"#,
        "",
        "",
        64,
    );
    assert_eq!(id.as_str(), "9007199254740993.0");
}

#[test]
fn a_refusal_that_a2a_leaves_to_http_keeps_its_status() {
    let (status, body) = error_response(&ErrorCode::Forbidden.into());
    assert_eq!(status, 403);
    assert_eq!(value(body)["error"]["code"], -32000);
    assert_eq!(
        RpcError::from(Refusal::new(ErrorCode::TaskNotActive)).http_status(),
        200
    );
}

#[test]
fn text_or_data_answers_the_only_question_and_a_list_answers_several() {
    let open = || json!([approval(), input()]);
    let several: Vec<TaskQuestion> = parsed(open());
    let ambiguous = message("m", json!({ "text": "Yes" })).answers(&several, Respondent::Client);
    assert!(ambiguous.is_err());

    assert_eq!(
        answers(json!({ "text": "Yes" }), json!([approval()])),
        [json!({ "question": "ok", "value": true })]
    );
    assert_eq!(
        answers(json!({ "data": [1] }), json!([input()])),
        [json!({ "question": "city", "value": [1] })]
    );

    assert_eq!(
        answers(json!({ "data": { "amount": 10 } }), json!([approval()]))[0]["value"],
        false
    );
    let list = [
        json!({ "question": "city", "value": "Oslo" }),
        json!({ "question": "ok", "value": false }),
    ];

    assert_eq!(
        answers(json!({ "data": { "answers": list } }), open()),
        list
    );
}

#[test]
fn an_approval_is_decided_by_each_form_in_which_adk_answers() {
    let response = |response: Value| json!({ "data": { "id": "f", "name": "ask", "response": response }, "metadata": { "adk_type": "function_response" } });
    for (part, is_approved) in [
        (json!({ "text": "True" }), true),
        (json!({ "text": "False" }), false),
        (json!({ "text": r#"{"confirmed": true}"# }), true),
        (json!({ "text": r#"{"confirmed": false}"# }), false),
        (json!({ "text": r#"{"denied": true}"# }), false),
        (json!({ "data": { "approved": true } }), true),
        (response(json!({ "result": "yes" })), true),
        (response(json!({ "result": "no" })), false),
        (response(json!({ "confirmed": true })), true),
    ] {
        assert_eq!(
            answers(part.clone(), json!([approval()]))[0]["value"],
            is_approved,
            "{part}"
        );
    }

    assert_eq!(
        answers(response(json!({ "result": "Oslo" })), json!([input()]))[0]["value"],
        "Oslo"
    );
}

#[test]
fn what_adk_adds_to_a_persons_words_is_no_part_of_their_answer() {
    let parts = json!([{ "text": "yes", "metadata": { "is_user_input": true } }, { "text": "For context: ..." }]);
    let call = send(
        "SendMessage",
        json!({ "message": { "messageId": "m", "parts": parts } }),
    );
    let given = call
        .answers(&[parsed(approval())], Respondent::Client)
        .unwrap();
    assert_eq!(answer_fields(&given[0])["value"], true);
}

#[test]
fn a_message_steers_if_no_question_is_open() {
    assert_eq!(
        answers(json!({ "text": "faster" }), json!([])),
        [Value::Null; 0]
    );
    assert_eq!(message("m", json!({ "text": "faster" })).text(), "faster");
}

#[test]
fn the_retry_of_an_answer_is_told_from_a_new_message_with_the_same_text() {
    let yes = |id| message(id, json!({ "text": "yes" }));
    let given = yes("m")
        .answers(&[parsed(approval())], Respondent::Client)
        .unwrap();
    let parts = [given[0].to_stream_part(AnsweredBy::Client)];
    assert!(yes("m").is_repeated(&parts));
    assert!(!yes("n").is_repeated(&parts));
}

#[test]
fn a_list_is_filtered_by_a_states_name_or_number() {
    let tasks = [task_asking(json!([])), task_asking(json!([input()]))];
    for (status, expected) in [
        (json!("TASK_STATE_SUBMITTED"), [true, false]),
        (json!(6), [false, true]),
        (json!("UNRECOGNIZED"), [true, true]),
    ] {
        let Ok(A2aCall::List(list)) = read_body(&body("ListTasks", json!({ "status": status })))
        else {
            panic!("{status}")
        };
        assert_eq!(
            tasks.each_ref().map(|task| list.matches(task)),
            expected,
            "{status}"
        );
    }
}
