//! The relay's calls to an A2A server, and that server's events as parts.

use serde_json::{Value, json};

use super::*;
use crate::protocol_endpoints::fixture::*;

fn exchange_after(output: Value) -> RelayRequest {
    build_request(&claimed_after(output), &ServerInterface::WITHOUT_CARD, true)
}

fn decode(output: Value, events: &[Value]) -> DecodedResponse {
    DecodedResponse::from_events(exchange_after(output), events)
}

/// The part that records the server's task `t`.
fn noted() -> Value {
    json!({ "type": "raw", "protocol": "a2a", "event": { "taskId": "t", "contextId": "theirs" } })
}

fn status(state: &str, said: &str) -> Value {
    json!({ "state": format!("TASK_STATE_{state}"), "message": { "messageId": "s", "parts": [{ "text": said }] } })
}

fn status_update(status: Value) -> Value {
    json!({ "result": { "statusUpdate": { "taskId": "t", "contextId": "theirs", "status": status } } })
}

fn report(text: &str) -> Value {
    json!({ "artifactId": "report", "parts": [{ "text": text }] })
}

fn task(status: Value, artifacts: Value) -> Value {
    json!({ "result": { "task": { "id": "t", "contextId": "theirs", "status": status, "artifacts": artifacts } } })
}

fn in_state(state: &str) -> Value {
    json!({ "state": format!("TASK_STATE_{state}") })
}

#[test]
fn the_first_attempt_sends_the_message_in_the_conversations_context() {
    let message = json!({
        "messageId": format!("{TASK_ID}-0"), "contextId": "thread", "role": "ROLE_USER", "parts": [{ "text": "hi" }],
    });
    assert_eq!(
        value(exchange_after(json!([])).0),
        json!({ "jsonrpc": "2.0", "id": 1, "method": "SendStreamingMessage", "params": { "message": message } })
    );
}

#[test]
fn a_card_names_the_endpoint_the_tenant_and_whether_the_server_streams() {
    let interfaces = json!([
        { "url": "old", "protocolBinding": "JSONRPC", "protocolVersion": "0.3" },
        { "url": "grpc", "protocolBinding": "GRPC", "protocolVersion": "1.0" },
        { "url": "rpc", "protocolBinding": "JSONRPC", "protocolVersion": "1.0", "tenant": "shop" },
    ]);
    let interface =
        ServerInterface::from_card(&parsed(json!({ "supportedInterfaces": interfaces })));
    assert_eq!(interface.url.as_deref(), Some("rpc"));
    assert_eq!(
        value(build_request(&claimed_after(json!([])), &interface, true).0)["method"],
        "SendMessage"
    );

    assert_eq!(
        value(cancel_request("t", &interface))["params"],
        json!({ "id": "t", "tenant": "shop" })
    );
}

#[test]
fn a_later_attempt_follows_the_servers_task_and_does_not_send_the_message_again() {
    for (may_subscribe, method) in [(true, "SubscribeToTask"), (false, "GetTask")] {
        let (body, _) = build_request(
            &claimed_after(json!([noted(), step()])),
            &ServerInterface::WITHOUT_CARD,
            may_subscribe,
        );
        assert_eq!(
            value(body),
            json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": { "id": "t" } })
        );
    }
}

#[test]
fn an_answer_goes_to_the_servers_task_in_the_servers_context() {
    let (body, _) = exchange_after(json!([
        noted(),
        wait(input()),
        answered("city", json!("Oslo"))
    ]));
    let expected = json!({
        "messageId": format!("{TASK_ID}-3"), "taskId": "t", "contextId": "theirs", "role": "ROLE_USER",
        "parts": [{ "text": "Oslo" }],
    });
    assert_eq!(value(body)["params"]["message"], expected);
}

#[test]
fn the_servers_task_is_recorded_and_kept_by_a_step_before_any_output() {
    let decoded = decode(
        json!([]),
        &[task(in_state("WORKING"), json!([report("It is")]))],
    );
    assert_eq!(decoded.parts[..2], [noted(), step()]);
    assert_eq!(decoded.parts[2]["text"], "It is");
}

#[test]
fn a_task_that_is_followed_again_adds_only_what_the_stream_lacks() {
    let written =
        json!({ "type": "text", "text": "It is ", "extra": { "a2a": { "artifactId": "report" } } });
    let whole = task(in_state("COMPLETED"), json!([report("It is late.")]));
    let decoded = decode(json!([noted(), written, step()]), &[whole]);
    assert_eq!(Transcript::from_outputs(&decoded.parts).text, "late.");
    assert_eq!(decoded.outcome, RelayOutcome::Completed(None));
}

#[test]
fn a_task_that_cannot_be_subscribed_to_is_fetched_until_it_ends() {
    let refusal = json!({ "error": { "code": -32004, "message": "It has ended." } });
    assert_eq!(
        decode(json!([noted(), step()]), &[refusal]).outcome,
        RelayOutcome::NeedsPolling
    );
    let fetching = build_request(
        &claimed_after(json!([noted(), step()])),
        &ServerInterface::WITHOUT_CARD,
        false,
    );

    let decoded = DecodedResponse::from_events(
        fetching,
        &[task(in_state("WORKING"), json!([report("It is")]))],
    );
    assert_eq!(decoded.outcome, RelayOutcome::NeedsPolling);
    assert_eq!(types(&decoded.parts), ["text", "step"]);
}

#[test]
fn input_required_is_a_question_and_a_rejection_fails_the_task() {
    let questions = decode(
        json!([]),
        &[status_update(status("INPUT_REQUIRED", "Which city?"))],
    )
    .questions();
    assert_eq!(questions[0]["kind"], "input");
    assert_eq!(questions[0]["prompt"], "Which city?");
    assert_eq!(
        decode(json!([]), &[status_update(status("REJECTED", "No."))]).failure(),
        json!({ "error": { "type": "rejected", "message": "No.", "details": { "traceback": null } }, "retry": false })
    );
}

#[test]
fn a_task_that_still_shows_its_old_question_asks_again_only_if_no_event_follows() {
    let output = || json!([noted(), wait(input()), answered("city", json!("Oslo"))]);
    let stale = task(status("INPUT_REQUIRED", "Which city?"), json!([]));
    let outcome = decode(
        output(),
        &[stale.clone(), status_update(in_state("COMPLETED"))],
    )
    .outcome;
    assert_eq!(outcome, RelayOutcome::Completed(None));
    assert_eq!(decode(output(), &[stale]).questions().len(), 1);
}

#[test]
fn a_message_in_place_of_a_task_is_the_whole_answer() {
    let decoded = decode(
        json!([]),
        &[json!({ "result": { "message": { "parts": [{ "text": "Hello." }] } } })],
    );
    assert_eq!(Transcript::from_outputs(&decoded.parts).text, "Hello.");
    assert_eq!(decoded.outcome, RelayOutcome::Completed(None));
}

#[test]
fn a_stream_that_another_muster_interrupts_fails_only_the_attempt() {
    let interrupted = json!({ "error": { "code": -32603, "message": "stream_interrupted" } });
    assert_eq!(decode(json!([]), &[interrupted]).failure()["retry"], true);
}

#[test]
fn an_ended_task_has_only_the_last_version_of_an_artifact() {
    let update = |text: &str, append: bool| json!({ "result": { "artifactUpdate": { "taskId": "t", "artifact": report(text), "append": append } } });
    for draft in [
        [update("Let me look. ", false), update("Sunny.", true)],
        [update("Rainy.", false), update("Cloudy.", false)],
        [
            status_update(in_state("WORKING")),
            status_update(status("WORKING", "Sunny.")),
        ],
    ] {
        let last = [
            update("Sunny.", false),
            status_update(in_state("COMPLETED")),
        ];
        let written = decode(json!([]), &[draft, last].concat()).parts;
        let ended = output_of(&written, Some(&completed()));
        assert_eq!(
            ended
                .parts()
                .iter()
                .map(StreamPart::text)
                .collect::<String>(),
            "Sunny."
        );
    }
}
