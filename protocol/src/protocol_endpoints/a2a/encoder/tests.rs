//! A task as A2A shows it, whole and as a stream.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::base::time::Timestamp;
use crate::protocol_endpoints::a2a::card::ServerInterface;
use crate::protocol_endpoints::a2a::decoder::build_request;
use crate::protocol_endpoints::fixture::*;
use crate::protocol_endpoints::relay::RelayOutcome;
use crate::tasks::record::questions::Respondent;

fn view(history_length: Option<usize>) -> A2aTaskView {
    A2aTaskView::for_new_task(
        turn(TASK_ID, "hi", json!([])),
        "context".into(),
        Respondent::Owner,
        Timestamp::from_unix_ms(0),
        history_length,
    )
}

fn encoder() -> TaskEncoder {
    TaskEncoder::new(Json::from_value(&7), view(None), ResponseFlow::End)
}

fn get_task(outputs: &[Value], ending: Option<&TaskOutcome>) -> Value {
    value(view(None).render(&output_of(outputs, ending)))
}

fn states(events: &[Value]) -> Vec<&str> {
    events
        .iter()
        .filter_map(|event| event["result"]["statusUpdate"]["status"]["state"].as_str())
        .collect()
}

/// The text of the artifact `answer` that a client has after these events.
fn answer(events: &[Value]) -> String {
    let mut text = String::new();
    for event in events {
        let update = &event["result"]["artifactUpdate"];
        let of_task = event["result"]["task"]["artifacts"]
            .as_array()
            .into_iter()
            .flatten();

        for artifact in of_task
            .chain([&update["artifact"]])
            .filter(|artifact| artifact["artifactId"] == "answer")
        {
            if update["append"] != true {
                text.clear();
            }
            text.extend(
                artifact["parts"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|part| string(&part["text"])),
            );
        }
    }

    text
}

#[test]
fn a_stream_has_the_task_then_its_text_and_its_states() {
    let events = follow(encoder(), &[json!("It "), json!("is.")], Some(&completed()));
    let message = json!({
        "messageId": format!("{TASK_ID}-0"), "taskId": TASK_ID, "contextId": "context", "role": "ROLE_USER",
        "parts": [{ "text": "hi" }],
    });
    let status =
        json!({ "state": "TASK_STATE_SUBMITTED", "timestamp": "1970-01-01T00:00:00.000Z" });
    let task =
        json!({ "id": TASK_ID, "contextId": "context", "status": status, "history": [message] });
    assert_eq!(
        events[0],
        json!({ "jsonrpc": "2.0", "id": 7, "result": { "task": task } })
    );

    for (event, text, append) in [(&events[2], "It ", false), (&events[3], "is.", true)] {
        let artifact =
            json!({ "artifactId": "answer", "name": "answer", "parts": [{ "text": text }] });
        let update = json!({ "taskId": TASK_ID, "contextId": "context", "artifact": artifact, "append": append });
        assert_eq!(event["result"]["artifactUpdate"], update);
    }

    assert_eq!(
        states(&events),
        ["TASK_STATE_WORKING", "TASK_STATE_COMPLETED"]
    );
}

#[test]
fn files_and_data_are_artifacts_and_calls_reasoning_and_sub_agents_are_left_out() {
    let outputs = [
        json!({ "type": "file", "url": PNG, "media_type": "image/png" }),
        json!({ "type": "data", "name": "plan", "data": [1] }),
        json!("out"),
        json!({ "type": "text", "parent": "s", "text": "inner" }),
        json!({ "type": "reasoning", "text": "Hm." }),
        call("c"),
        json!("er"),
    ];

    let expected = json!([
        { "artifactId": "file-1", "parts": [{ "raw": "AA==", "mediaType": "image/png" }] },
        { "artifactId": "data-2", "name": "plan", "parts": [{ "data": [1] }] },
        { "artifactId": "answer", "name": "answer", "parts": [{ "text": "outer" }] },
    ]);
    assert_eq!(
        get_task(&outputs, Some(&completed()))["artifacts"],
        expected
    );
}

#[test]
fn a_waiting_task_has_its_prompts_as_text_and_its_questions_as_data() {
    let status = &get_task(&[call("c"), wait(approval())], None)["status"];
    assert_eq!(status["state"], "TASK_STATE_INPUT_REQUIRED");
    assert_eq!(
        status["message"]["parts"],
        json!([{ "text": r#"Do you approve? pay({"eur":10})"# }, { "data": { "questions": [approval()] } }])
    );
}

#[test]
fn a_messages_stream_ends_at_a_wait_and_a_subscription_outlasts_it() {
    let outputs = [
        wait(input()),
        answered("city", json!("Oslo")),
        json!("got Oslo"),
    ];
    let events = |at_wait| {
        follow(
            TaskEncoder::new(Json::null(), view(None), at_wait),
            &outputs,
            Some(&completed()),
        )
    };

    assert_eq!(
        states(&events(ResponseFlow::End)).last(),
        Some(&"TASK_STATE_INPUT_REQUIRED")
    );
    assert!(states(&events(ResponseFlow::Continue)).ends_with(&[
        "TASK_STATE_INPUT_REQUIRED",
        "TASK_STATE_WORKING",
        "TASK_STATE_COMPLETED"
    ]));
}

#[test]
fn each_ending_has_its_state_and_a_failure_has_its_message() {
    let status = |ending| get_task(&[], Some(&ending))["status"].clone();
    assert_eq!(
        status(TaskOutcome::cancelled(None))["state"],
        "TASK_STATE_CANCELED"
    );
    assert_eq!(
        status(TaskOutcome::failed(Json::from_value(
            &json!({ "type": "rejected" })
        )))["state"],
        "TASK_STATE_REJECTED"
    );

    assert_eq!(status(failed())["state"], "TASK_STATE_FAILED");
    assert_eq!(
        status(failed())["message"]["parts"],
        json!([{ "text": "It broke." }])
    );
}

#[test]
fn the_history_has_the_newest_of_the_message_and_the_answers() {
    let output = output_of(&[wait(input()), answered("city", json!("Oslo"))], None);
    let texts = |length| -> Vec<Value> {
        let history = view(length).render(&output).objects("history");
        history
            .iter()
            .map(|message| value(message)["parts"][0]["text"].clone())
            .collect()
    };
    assert_eq!(texts(None), ["hi", "Oslo"]);
    assert_eq!(texts(Some(1)), ["Oslo"]);
    assert_eq!(texts(Some(0)), [""; 0]);
}

#[test]
fn an_answer_beyond_4_mib_comes_in_smaller_events_early_and_late() {
    let long = "é".repeat(2_150_000);
    let ending = TaskOutcome::completed(Json::from_value(&long));
    for missed in [0, usize::MAX] {
        let events = join(encoder(), &[], Some(&ending), missed);
        assert!(
            events
                .iter()
                .all(|event| event.to_string().len() < 4 * 1024 * 1024)
        );
        assert!(answer(&events) == long);
    }
}

#[test]
fn the_answer_comes_whole_as_the_last_chunk_before_the_task_ends_or_waits() {
    let artifact =
        json!({ "artifactId": "answer", "name": "answer", "parts": [{ "text": "It is." }] });
    let whole = json!({ "taskId": TASK_ID, "contextId": "context", "artifact": artifact, "append": false, "lastChunk": true });
    let ended = follow(encoder(), &[json!("It "), json!("is.")], Some(&completed()));
    let waiting = follow(
        encoder(),
        &[json!("It "), json!("is."), wait(input())],
        None,
    );

    for events in [ended, waiting] {
        assert_eq!(events[events.len() - 2]["result"]["artifactUpdate"], whole);
    }
}

#[test]
fn a_relayed_servers_last_message_that_repeats_its_artifact_is_only_a_status() {
    let said = json!([{ "text": "Sunny." }]);
    let status =
        json!({ "state": "TASK_STATE_COMPLETED", "message": { "messageId": "s", "parts": said } });
    let task =
        json!({ "id": "t", "status": status, "artifacts": [{ "artifactId": "a", "parts": said }] });
    let exchange = build_request(
        &claimed_after(json!([])),
        &ServerInterface::WITHOUT_CARD,
        true,
    );
    let decoded = DecodedResponse::from_events(exchange, &[json!({ "result": { "task": task } })]);
    assert_eq!(Transcript::from_outputs(&decoded.parts).text, "Sunny.");
    assert_eq!(
        get_task(&decoded.parts, Some(&completed()))["status"]["message"]["parts"],
        said
    );
}

proptest! {
    #![proptest_config(quick_config())]

    #[test]
    fn early_and_late_clients_have_the_kept_text(outputs in any_outputs(true), missed in 1..24_usize) {
        let expected = Transcript::from_outputs(&outputs).text;
        prop_assert_eq!(&answer(&follow(encoder(), &outputs, Some(&completed()))), &expected);
        prop_assert_eq!(answer(&join(encoder(), &outputs, Some(&completed()), missed)), expected);
    }

    #[test]
    fn the_relay_reads_back_the_text_and_files_that_the_endpoint_wrote(outputs in any_outputs(false), bytes in 1..200_usize) {
        let response = response_of(encoder(), &outputs);
        let exchange = build_request(&claimed_after(json!([])), &ServerInterface::WITHOUT_CARD, true);
        let decoded = DecodedResponse::from_byte_slices(exchange, response.chunks(bytes));
        let files = |parts: &[Value]| parts.iter().filter(|part| part["url"] == PNG).count();
        prop_assert_eq!(Transcript::from_outputs(&decoded.parts).text, Transcript::from_outputs(&outputs).text);
        prop_assert_eq!(files(&decoded.parts), files(&outputs));
        prop_assert_eq!(decoded.outcome, RelayOutcome::Completed(None));
    }
}
