//! Parts as the events of a run, and history as its snapshots.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::protocol_endpoints::ag_ui::decoder::build_request;
use crate::protocol_endpoints::fixture::*;
use crate::protocol_endpoints::relay::RelayOutcome;

fn run(messages: Value) -> RunInput {
    RunInput::parse(&parsed(
        json!({ "threadId": "thread", "runId": "r", "messages": messages }),
    ))
    .unwrap()
}

/// The encoder for the run that has made the turn.
fn encoder() -> RunEncoder {
    RunEncoder::new(&run(json!([])), TASK, false, Respondent::Client)
}

fn joining() -> RunEncoder {
    RunEncoder {
        replays_calls: true,
        ..RunEncoder::new(&run(json!([])), TASK, true, Respondent::Client)
    }
}

fn id(seq: u64) -> String {
    format!("{TASK_ID}-{seq}")
}

fn raw(event: Value) -> Value {
    json!({ "type": "raw", "protocol": "ag-ui", "event": event })
}

fn outcome(outputs: &[Value]) -> Value {
    follow(encoder(), outputs, None).pop().unwrap()["outcome"].clone()
}

fn in_snapshot(messages: &Value) -> Transcript {
    let mut all = Transcript::default();
    for message in messages
        .as_array()
        .unwrap()
        .iter()
        .filter(|message| message["subagentRunId"].is_null())
    {
        let content = string(&message["content"]);
        match string(&message["role"]) {
            "assistant" => all.text += content,
            "reasoning" => all.reasoning += content,
            "tool" => all
                .results
                .push((string(&message["toolCallId"]).into(), content.into())),
            _ => {}
        }

        for call in message["toolCalls"].as_array().into_iter().flatten() {
            all.add_arguments(string(&call["id"]), string(&call["function"]["arguments"]));
        }
    }

    all
}

/// What a client shows after these events. Panics where the real client throws.
fn shown(events: &[Value]) -> Transcript {
    let mut all = Transcript::default();
    let mut open = HashSet::new();
    let mut just_started = HashSet::new();
    for event in events {
        let field = |name: &str| string(&event[name]);
        let (sort, stage) = field("type").rsplit_once('_').unwrap_or_default();
        let id = field(if sort == "TOOL_CALL" {
            "toolCallId"
        } else {
            "messageId"
        });

        match stage {
            "START" => assert!(open.insert(id), "{event} is a second start"),
            "END" => assert!(open.remove(id), "{event} has no start"),
            "CONTENT" | "ARGS" => assert!(open.contains(id), "{event} has no start"),
            _ => {}
        }

        match field("type") {
            _ if !event["subagentRunId"].is_null() => {}
            "MESSAGES_SNAPSHOT" => all = in_snapshot(&event["messages"]),
            "TEXT_MESSAGE_CONTENT" => all.text += field("delta"),
            "REASONING_MESSAGE_CONTENT" => all.reasoning += field("delta"),
            "TOOL_CALL_START" => _ = just_started.insert(id),
            "TOOL_CALL_ARGS" => {
                // The first arguments after a start replace those that the client has.
                if just_started.remove(id) {
                    all.calls.retain(|(call, _)| call != id);
                }
                all.add_arguments(id, field("delta"));
            }
            "TOOL_CALL_RESULT" => {
                // A result replaces the one with its id.
                let call = field("toolCallId");
                all.results.retain(|(earlier, _)| earlier != call);
                all.results.push((call.into(), field("content").into()));
            }
            _ => {}
        }
    }

    assert_eq!(open, HashSet::new());
    all
}

#[test]
fn a_run_has_a_text_the_call_that_belongs_to_it_and_the_result() {
    let outputs = [json!("It "), json!("is."), call("c"), result("c", "paid")];
    let expected = json!([
        { "type": "RUN_STARTED", "threadId": "thread", "runId": "r" },
        { "type": "TEXT_MESSAGE_START", "messageId": id(1), "role": "assistant" },
        { "type": "TEXT_MESSAGE_CONTENT", "messageId": id(1), "delta": "It " },
        { "type": "TEXT_MESSAGE_CONTENT", "messageId": id(1), "delta": "is." },
        { "type": "TEXT_MESSAGE_END", "messageId": id(1) },
        { "type": "TOOL_CALL_START", "toolCallId": "c", "toolCallName": "pay", "parentMessageId": id(1) },
        { "type": "TOOL_CALL_ARGS", "toolCallId": "c", "delta": r#"{"eur":10}"# },
        { "type": "TOOL_CALL_END", "toolCallId": "c" },
        { "type": "TOOL_CALL_RESULT", "toolCallId": "c", "messageId": id(4), "role": "tool", "content": "paid" },
        { "type": "RUN_FINISHED", "threadId": "thread", "runId": "r" },
    ]);

    assert_eq!(
        value(follow(encoder(), &outputs, Some(&completed()))),
        expected
    );

    let ending = TaskOutcome::completed(Json::from_value(&7));
    let events = follow(encoder(), &outputs, Some(&ending));
    assert_eq!(events.last().unwrap()["result"], 7);
}

#[test]
fn a_failure_is_an_error_and_a_stop_is_an_outcome() {
    let last = |ending| {
        follow(encoder(), &[json!("half")], Some(&ending))
            .pop()
            .unwrap()
    };
    assert_eq!(
        last(failed()),
        json!({ "type": "RUN_ERROR", "message": "It broke.", "code": "broken" })
    );

    assert_eq!(
        last(TaskOutcome::cancelled(None))["outcome"],
        json!({ "type": "cancelled" })
    );
}

#[test]
fn files_data_sub_agents_and_steering_have_their_events() {
    let outputs = [
        json!({ "type": "file", "url": PNG, "media_type": "image/png" }),
        json!({ "type": "data", "name": "plan", "data": [1] }),
        json!({ "type": "task", "id": "s", "name": "research" }),
        json!({ "type": "text", "parent": "s", "text": "inner" }),
        json!({ "type": "task", "id": "s", "status": "completed" }),
        json!({ "type": "message", "id": "n", "text": "faster" }),
        json!("outer"),
    ];
    let mut events = follow(encoder(), &outputs, None);
    events.retain(|event| {
        !["RUN_STARTED", "TEXT_MESSAGE_CONTENT", "TEXT_MESSAGE_END"]
            .contains(&string(&event["type"]))
    });

    let expected = json!([
        { "type": "CUSTOM", "name": "file", "value": { "url": PNG, "media_type": "image/png" } },
        { "type": "CUSTOM", "name": "plan", "value": [1] },
        { "type": "SUBAGENT_STARTED", "subagentRunId": "s", "name": "research" },
        { "type": "TEXT_MESSAGE_START", "messageId": id(4), "role": "assistant", "subagentRunId": "s" },
        { "type": "SUBAGENT_FINISHED", "subagentRunId": "s" },
        { "type": "TEXT_MESSAGE_START", "messageId": id(6), "role": "user" },
        { "type": "TEXT_MESSAGE_START", "messageId": id(7), "role": "assistant" },
    ]);
    assert_eq!(value(events), expected);
}

#[test]
fn approvals_and_input_are_interrupts_and_the_pages_tool_is_a_pending_call() {
    let interrupted = |interrupt: Value| json!({ "type": "interrupt", "interrupts": [interrupt] });
    assert_eq!(
        outcome(&[call("c"), wait(approval())]),
        interrupted(json!({ "id": "ok", "reason": "tool_call", "toolCallId": "c" }))
    );
    assert_eq!(
        outcome(&[wait(input())]),
        interrupted(json!({ "id": "city", "reason": "input_required", "message": "Which city?" }))
    );

    assert_eq!(
        outcome(&[call("c"), wait(client_tool())]),
        json!({ "type": "success", "pendingToolCallIds": ["c"] })
    );
}

#[test]
fn an_end_user_is_only_told_that_a_question_waits_for_the_owner() {
    let events = follow(
        encoder(),
        &[wait(
            json!({ "id": "ok", "kind": "approval", "to": "owner" }),
        )],
        None,
    );
    assert_eq!(
        events[1],
        json!({ "type": "CUSTOM", "name": "waiting", "value": { "for": "owner" } })
    );
    assert_eq!(events[2]["outcome"]["interrupts"], Value::Null);
}

#[test]
fn raw_events_that_are_out_of_place_are_dropped_and_open_spans_are_closed() {
    let span = |kind: &str| raw(json!({ "type": kind, "stepName": "s" }));
    let outputs = [
        span("STEP_FINISHED"),
        span("STEP_STARTED"),
        span("STEP_STARTED"),
        raw(json!({ "type": "RUN_ERROR" })),
    ];
    assert_eq!(
        types(&follow(encoder(), &outputs, Some(&completed()))),
        [
            "RUN_STARTED",
            "STEP_STARTED",
            "STEP_FINISHED",
            "RUN_FINISHED"
        ]
    );
}

#[test]
fn a_run_that_joins_begins_with_the_history_the_state_and_the_open_text() {
    let mut earlier = turn(EARLIER_ID, "one", json!([text("1")]));
    earlier.options = Some(Json::from_value(
        &json!({ "ag-ui": { "state": { "n": 1 } } }),
    ));
    let mut encoder = joining();
    encoder.set_history(vec![earlier], turn(TASK_ID, "two", json!([])), None);
    let patch =
        json!({ "type": "STATE_DELTA", "delta": [{ "op": "replace", "path": "/n", "value": 2 }] });
    let messages = json!([
        { "id": format!("{EARLIER_ID}-0"), "role": "user", "content": "one" },
        { "id": format!("{EARLIER_ID}-1"), "role": "assistant", "content": "1" },
        { "id": id(0), "role": "user", "content": "two" },
        { "id": id(2), "role": "assistant", "content": "" },
    ]);

    let expected = [
        json!({ "type": "MESSAGES_SNAPSHOT", "messages": messages }),
        json!({ "type": "STATE_SNAPSHOT", "snapshot": { "n": 1 } }),
        patch.clone(),
        json!({ "type": "TEXT_MESSAGE_START", "messageId": id(2), "role": "assistant" }),
        json!({ "type": "TEXT_MESSAGE_CONTENT", "messageId": id(2), "delta": "first " }),
        json!({ "type": "TEXT_MESSAGE_CONTENT", "messageId": id(2), "delta": "second" }),
    ];
    assert_eq!(
        join(
            encoder,
            &[raw(patch), json!("first "), json!("second")],
            None,
            2
        )[1..],
        expected
    );
}

#[test]
fn a_run_that_joins_at_an_approval_gets_the_newest_message_as_events() {
    let outputs = [
        json!({ "type": "reasoning", "text": "Hm." }),
        json!("Well."),
        call("c"),
        wait(approval()),
    ];
    let events = join(joining(), &outputs, None, outputs.len());
    let expected = [
        [
            "REASONING_MESSAGE_START",
            "REASONING_MESSAGE_CONTENT",
            "REASONING_MESSAGE_END",
        ],
        [
            "TEXT_MESSAGE_START",
            "TEXT_MESSAGE_CONTENT",
            "TEXT_MESSAGE_END",
        ],
        ["TOOL_CALL_START", "TOOL_CALL_ARGS", "TOOL_CALL_END"],
    ];
    assert_eq!(types(&events)[2..11], *expected.as_flattened());
    assert_eq!(shown(&events), Transcript::from_outputs(&outputs));
}

#[test]
fn a_client_that_has_not_asked_for_a_replay_gets_no_finished_call_as_events() {
    let outputs = [json!("Well."), call("c"), wait(approval())];
    let plain = RunEncoder {
        replays_calls: false,
        ..joining()
    };
    let events = join(plain, &outputs, None, outputs.len());
    assert_eq!(events[1]["messages"][0]["content"], "Well.");
    assert!(!types(&events).contains(&"TOOL_CALL_END"), "{events:?}");
}

#[test]
fn the_snapshot_has_all_text_if_the_task_has_ended_or_the_client_has_the_message() {
    let has_it = run(json!([{ "id": id(1), "role": "assistant" }]));
    let reconnecting = RunEncoder::new(&has_it, TASK, true, Respondent::Client);
    for (encoder, missed) in [(reconnecting, 1), (joining(), 2)] {
        let events = join(encoder, &[json!("whole")], Some(&completed()), missed);
        assert_eq!(events[1]["messages"][0]["content"], "whole");
        assert!(!types(&events).contains(&"TEXT_MESSAGE_CONTENT"));
    }

    let events = join(joining(), &[json!("whole")], Some(&completed()), 2);
    assert_eq!(
        types(&events),
        ["RUN_STARTED", "MESSAGES_SNAPSHOT", "RUN_FINISHED"]
    );
}

#[test]
fn a_restarts_snapshot_is_repeated_after_the_start_of_a_text_with_another_id() {
    let named = |text: &str| json!({ "type": "text", "text": text, "extra": { "ag-ui": { "messageId": "m" } } });
    for (lost, next) in [
        (json!("lost"), json!("again")),
        (json!("lost"), call("c")),
        (json!("lost"), step()),
        (named("lost"), named("again")),
    ] {
        let outputs = [lost, Value::Null, next];
        let events = follow(encoder(), &outputs, Some(&completed()));
        let lost_id = &events[1]["messageId"];
        let other =
            |event: &Value| event["type"] == "TEXT_MESSAGE_START" && event["messageId"] != *lost_id;
        let after_start = &events[events.iter().position(other).unwrap()..];
        assert!(
            types(after_start).contains(&"MESSAGES_SNAPSHOT"),
            "{outputs:?}"
        );

        let shown = shown(&events);
        let written = Transcript::from_outputs(&outputs);
        assert_eq!((shown.text, shown.calls), (written.text, written.calls));
    }
}

#[test]
fn a_client_that_shows_its_decision_as_a_result_is_not_up_to_date() {
    let answer = json!({ "id": id(1), "role": "assistant" });
    let with_result =
        run(json!([answer, { "id": "own", "role": "tool", "toolCallId": "c", "content": "true" }]));
    assert!(!is_up_to_date(
        &with_result,
        TASK,
        &parts(json!([call("c"), wait(approval())]))
    ));

    assert!(is_up_to_date(
        &with_result,
        TASK,
        &parts(json!([call("c"), wait(client_tool())]))
    ));
}

#[test]
fn a_restart_blanks_discarded_reasoning_which_a_snapshot_without_any_would_leave() {
    let outputs = [
        json!({ "type": "reasoning", "text": "Hm." }),
        Value::Null,
        json!("again"),
    ];
    let events = follow(encoder(), &outputs, None);
    let snapshot = events
        .iter()
        .find(|event| event["type"] == "MESSAGES_SNAPSHOT")
        .unwrap();
    assert_eq!(
        snapshot["messages"],
        json!([{ "id": id(1), "role": "reasoning", "content": "" }])
    );
}

#[test]
fn a_client_is_up_to_date_if_it_has_the_last_message_and_nothing_follows_the_wait() {
    let with_answer = run(json!([{ "id": id(1), "role": "assistant" }]));
    let waiting = parts(json!([text("Well."), wait(input())]));
    assert!(is_up_to_date(&with_answer, TASK, &waiting));
    assert!(!is_up_to_date(&run(json!([])), TASK, &waiting));
    let data = json!({ "type": "data", "name": "plan", "data": 1 });
    assert!(!is_up_to_date(
        &with_answer,
        TASK,
        &parts(json!([text("Well."), wait(input()), data]))
    ));
}

proptest! {
    #![proptest_config(quick_config())]

    #[test]
    fn early_and_late_clients_show_the_kept_output(outputs in any_outputs(true), missed in 1..24_usize) {
        let expected = Transcript::from_outputs(&outputs);
        prop_assert_eq!(&shown(&follow(encoder(), &outputs, Some(&completed()))), &expected);
        prop_assert_eq!(shown(&join(joining(), &outputs, Some(&completed()), missed)), expected);
    }

    #[test]
    fn the_relay_reads_back_what_the_endpoint_wrote(outputs in any_outputs(false), bytes in 1..200_usize) {
        let response = response_of(encoder(), &outputs);
        let decoded = DecodedResponse::from_byte_slices(build_request(&claimed_after(json!([]))), response.chunks(bytes));
        prop_assert_eq!(Transcript::from_outputs(&decoded.parts), Transcript::from_outputs(&outputs));
        prop_assert_eq!(decoded.outcome, RelayOutcome::Completed(None));
    }
}

#[test]
fn a_snapshot_that_omits_older_turns_has_their_cursor() {
    let mut encoder = joining();
    encoder.set_history(
        Vec::new(),
        turn(TASK_ID, "two", json!([])),
        EARLIER_ID.parse().ok(),
    );
    let events = join(encoder, &[json!("first")], None, 1);
    assert_eq!(
        events[1]["metadata"],
        json!({ "muster": { "cursor": EARLIER_ID } })
    );
}
