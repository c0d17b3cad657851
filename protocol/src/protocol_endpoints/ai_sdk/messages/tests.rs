//! History as `UIMessage`s.

use serde_json::{Value, json};

use super::*;
use crate::protocol_endpoints::fixture::*;

fn history(output: Value, open: &[TaskId]) -> Value {
    let messages: Vec<ChatMessage> = turn(TASK_ID, "hi", output).into_messages().collect();
    value(ui_messages(&messages, Respondent::Client, open))
}

/// The first tool part of a task's answer.
fn tool_part_of(output: Value, open: &[TaskId]) -> Value {
    history(output, open)[1]["parts"][1].clone()
}

#[test]
fn a_turn_is_a_message_of_the_user_and_an_answer_with_its_tasks_id() {
    let answer = json!([
        { "type": "step-start" },
        { "type": "tool-pay", "toolCallId": "c", "state": "output-available", "input": { "eur": 10 }, "output": "paid" },
        { "type": "step-start" },
        { "type": "text", "text": "Done.", "state": "done" },
    ]);

    let expected = json!([
        { "id": format!("{TASK_ID}-0"), "role": "user", "parts": [text("hi")] },
        { "id": TASK_ID, "role": "assistant", "parts": answer },
    ]);
    assert_eq!(
        history(
            json!([call("c"), result("c", "paid"), step(), text("Done.")]),
            &[]
        ),
        expected
    );
}

#[test]
fn an_answer_with_nothing_to_show_is_left_out() {
    assert_eq!(history(json!([step()]), &[]).as_array().unwrap().len(), 1);
}

#[test]
fn files_data_a_sub_agents_status_and_steering_are_shown_but_not_the_sub_agents_text() {
    let output = json!([
        { "type": "file", "url": PNG, "media_type": "image/png" },
        { "type": "data", "name": "plan", "data": [1] },
        { "type": "task", "id": "s", "name": "research", "status": "completed" },
        { "type": "text", "parent": "s", "text": "inner" },
        { "type": "message", "id": "n", "text": "faster" },
        text("outer"),
    ]);

    let expected = json!([
        { "type": "file", "url": PNG, "mediaType": "image/png" },
        { "type": "data-plan", "data": [1] },
        { "type": "data-task", "id": "s", "data": { "id": "s", "name": "research", "status": "completed" } },
        { "type": "data-steering", "id": "n", "data": { "id": "n", "text": "faster" } },
        { "type": "step-start" },
        { "type": "text", "text": "outer", "state": "done" },
    ]);
    assert_eq!(history(output, &[])[1]["parts"], expected);
}

#[test]
fn an_approval_goes_from_requested_to_responded_to_its_result() {
    let denial = json!({ "type": "tool_result", "call": "c", "denied": true });
    let output = [
        call("c"),
        wait(approval()),
        answered("ok", json!(false)),
        denial,
    ];

    for (count, state, approval) in [
        (2, "approval-requested", json!({ "id": "ok" })),
        (
            3,
            "approval-responded",
            json!({ "id": "ok", "approved": false }),
        ),
        (4, "output-denied", json!({ "id": "ok", "approved": false })),
    ] {
        let part = tool_part_of(json!(output[..count]), &[TASK]);
        assert_eq!(part["state"], state);
        assert_eq!(part["approval"], approval);
    }
}

#[test]
fn an_unanswered_question_fails_when_its_task_ends() {
    assert_eq!(
        tool_part_of(json!([wait(input())]), &[TASK])["state"],
        "input-available"
    );
    let ended = tool_part_of(json!([wait(input())]), &[]);
    assert_eq!(ended["state"], "output-error");
    assert_eq!(ended["errorText"], "the task ended without an answer");
}

#[test]
fn a_relayed_servers_metadata_is_merged_at_every_depth() {
    let metadata = |seen: Value| {
        let event = json!({ "type": "message-metadata", "messageMetadata": { "seen": seen } });
        json!({ "type": "raw", "protocol": "ai-sdk", "event": event })
    };
    let output = json!([
        metadata(json!({ "start": 1 })),
        text("a"),
        metadata(json!({ "finish": 2 }))
    ]);
    assert_eq!(
        history(output, &[])[1]["metadata"],
        json!({ "seen": { "start": 1, "finish": 2 } })
    );
}
