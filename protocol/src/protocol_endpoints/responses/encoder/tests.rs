//! A worker's output as events, and as whole responses.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::base::json::Json;
use crate::protocol_endpoints::fixture::{
    PNG, TASK_ID, Transcript, answered, any_outputs, approval, call, chunks_of, client_tool,
    completed, failed, follow, input, output_of, parsed, quick_config, result, step, string,
    task_asking, types, value, wait,
};
use crate::protocol_endpoints::follower::StreamFollower;
use crate::tasks::record::amounts::MICROS_PER_UNIT;

fn head(number: usize) -> ResponseHead {
    ResponseHead::for_task(&task_asking(json!([])), number)
}

fn events(number: usize, outputs: &[Value], ending: Option<&TaskOutcome>) -> Vec<Value> {
    follow(
        ResponseEncoder::new(head(number), None, true),
        outputs,
        ending,
    )
}

fn whole(number: usize, outputs: &[Value], ending: Option<&TaskOutcome>) -> Value {
    value(ResponseEncoder::silent(head(number)).into_response(&output_of(outputs, ending)))
}

fn last_response(events: &[Value]) -> &Value {
    &events.last().unwrap()["response"]
}

fn items(response: &Value) -> &[Value] {
    response["output"].as_array().unwrap()
}

fn text_of(response: &Value) -> String {
    items(response)
        .iter()
        .map(|item| string(&item["content"][0]["text"]))
        .collect()
}

/// The text of a client that joins the deltas of each item, and forgets the items that are taken
/// back.
fn joined_deltas(events: &[Value]) -> String {
    let is_void = |id: &Value| {
        events
            .iter()
            .any(|event| event["item"]["id"] == *id && event["item"]["status"] == "incomplete")
    };
    let deltas = events
        .iter()
        .filter(|event| event["type"] == "response.output_text.delta");
    deltas
        .filter(|event| !is_void(&event["item_id"]))
        .map(|event| string(&event["delta"]))
        .collect()
}

#[test]
fn text_around_steps_and_own_calls_is_one_message_with_its_files() {
    let stored = json!({ "type": "file", "url": format!("muster:file:{TASK_ID}"), "media_type": "text/csv", "name": "a.csv" });
    let inline = json!({ "type": "file", "url": PNG, "media_type": "image/png" });
    let thought = json!({ "type": "reasoning", "text": "Hm." });
    let outputs = [
        thought,
        json!("é "),
        call("c"),
        result("c", "paid"),
        step(),
        stored,
        json!("b"),
        inline,
    ];

    let events = events(0, &outputs, Some(&completed()));
    let response = last_response(&events);
    assert_eq!(types(items(response)), ["reasoning", "message"]);
    assert_eq!(
        (
            text_of(response).as_str(),
            &response["output"][0]["summary"][0]["text"]
        ),
        ("é b", &json!("Hm."))
    );

    let cited = &response["output"][1]["content"][0]["annotations"];
    assert_eq!(
        cited[0],
        json!({ "type": "file_citation", "file_id": TASK_ID, "filename": "a.csv", "index": 2 })
    );
    assert_eq!(cited[1]["url"], PNG);
    assert_eq!(*response, whole(0, &outputs, Some(&completed())));
}

#[test]
fn each_round_of_questions_ends_a_response_that_stays_the_same() {
    let asking = json!({ "type": "wait", "questions": [input(), approval()] });
    let outputs = [
        json!("one"),
        call("c"),
        wait(client_tool()),
        answered("run", json!("x")),
        json!("two"),
        asking,
        answered("ok", json!(true)),
        answered("city", json!("Oslo")),
        json!("three"),
    ];

    let expected: [(&[&str], &str); 4] = [
        (&["message", "function_call"], "one"),
        (
            &["message", "message", "mcp_approval_request"],
            "two\n\nDo you approve? pay({\"eur\":10})",
        ),
        (&["message"], "Which city?"),
        (&["message"], "three"),
    ];

    for (number, (kinds, text)) in expected.into_iter().enumerate() {
        let events = events(number, &outputs, Some(&completed()));
        let response = last_response(&events);
        assert_eq!(
            (types(items(response)), text_of(response)),
            (kinds.to_vec(), text.to_owned())
        );
        assert_eq!(*response, whole(number, &outputs, Some(&completed())));
    }

    assert_eq!(
        events(0, &outputs[..3], None),
        events(0, &outputs, Some(&failed()))
    );
    assert!(head(3).exists_in(output_of(&outputs, None).parts()));
    assert!(!head(2).exists_in(output_of(&outputs[..5], None).parts()));
}

#[test]
fn a_users_response_goes_on_while_the_owner_is_asked() {
    let outputs = [
        wait(json!({ "id": "ok", "kind": "approval", "to": "owner" })),
        answered("ok", json!(true)),
        json!("granted"),
    ];
    let task = Task {
        external_client: Some("ada".into()),
        ..task_asking(json!([]))
    };
    let of_user = follow(
        ResponseEncoder::new(ResponseHead::for_task(&task, 0), None, true),
        &outputs,
        Some(&completed()),
    );

    assert_eq!(text_of(last_response(&of_user)), "granted");
    assert_eq!(
        whole(0, &outputs, None)["output"][1]["type"],
        "mcp_approval_request"
    );
}

#[test]
fn a_client_that_cannot_take_text_back_fails_only_if_it_has_lost_text() {
    let last = |lost: Value| {
        let outputs = [json!("kept "), step(), lost, Value::Null, json!("again")];
        follow(
            ResponseEncoder::new(head(0), None, false),
            &outputs,
            Some(&completed()),
        )
        .pop()
        .unwrap()
    };

    assert_eq!(last(json!("lost"))["error"]["code"], "stream_restarted");
    let survived = last(json!({ "type": "reasoning", "text": "lost" }));
    assert_eq!(
        (
            types(items(&survived["response"])),
            text_of(&survived["response"])
        ),
        (vec!["message"], "kept again".into())
    );
}

#[test]
fn an_end_has_its_status_and_the_reported_tokens() {
    let at_limit =
        json!({ "type": "raw", "protocol": "openai", "event": { "finish_reason": "length" } });
    for (outputs, ending, kind, status) in [
        (
            vec![json!("a"), at_limit],
            completed(),
            "response.incomplete",
            "incomplete",
        ),
        (vec![json!("a")], failed(), "response.failed", "failed"),
        (
            vec![],
            TaskOutcome::cancelled(None),
            "response.failed",
            "cancelled",
        ),
    ] {
        let last = events(0, &outputs, Some(&ending)).pop().unwrap();
        assert_eq!(
            (string(&last["type"]), string(&last["response"]["status"])),
            (kind, status)
        );
    }

    assert_eq!(whole(0, &[], None)["status"], "queued");
    let mut encoder = ResponseEncoder::silent(head(0));
    let used: MeterAmounts = [
        ("input_tokens", 3 * MICROS_PER_UNIT),
        ("output_tokens", 4 * MICROS_PER_UNIT),
        ("cost", 1),
    ]
    .into_iter()
    .collect();
    encoder.set_usage(&task_asking(json!([])), &used);

    let response = value(encoder.into_response(&output_of(
        &[],
        Some(&TaskOutcome::completed(Json::from_value(
            &json!({ "a": 1 }),
        ))),
    )));
    assert_eq!(
        (&response["usage"]["total_tokens"], text_of(&response)),
        (&json!(7), r#"{"a":1}"#.into())
    );
}

proptest! {
    #![proptest_config(quick_config())]

    #[test]
    fn every_reading_has_the_same_events_and_only_the_kept_text(outputs in any_outputs(true), after in 0..20_usize) {
        let live = events(0, &outputs, Some(&completed()));
        let kept = Transcript::from_outputs(&outputs).text;
        prop_assert!(live.iter().enumerate().all(|(number, event)| event["sequence_number"] == number));
        prop_assert_eq!(&joined_deltas(&live), &kept);
        prop_assert_eq!(&text_of(last_response(&live)), &kept);
        prop_assert_eq!(&text_of(&whole(0, &outputs, Some(&completed()))), &kept);

        let encoder = ResponseEncoder::new(head(0), Some(after as u64), true);
        let mut late = StreamFollower::new(encoder, TaskOutput::default(), Vec::new());
        chunks_of(&outputs).iter().for_each(|chunk| late.add_chunk(chunk));
        late.end(&completed());
        prop_assert_eq!(parsed::<Vec<Value>>(late.take_events()), live.into_iter().skip(after + 1).collect::<Vec<_>>());
    }
}
