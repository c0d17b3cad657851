//! The messages of the relay's requests, against the rules of each API.

use std::collections::HashSet;

use proptest::collection::vec;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::limits::Limits;
use crate::protocol_endpoints::fixture::*;
use crate::protocol_endpoints::{ag_ui, ai_sdk, openai};
use crate::tasks::record::TaskOutcome;

fn for_openai(claimed: &RelayedTask) -> Vec<Value> {
    parsed(
        openai::decoder::build_request(claimed, "small")
            .0
            .json("messages"),
    )
}

fn for_ai_sdk(claimed: &RelayedTask) -> Vec<Value> {
    parsed(ai_sdk::decoder::build_request(claimed).0.json("messages"))
}

fn for_ag_ui(claimed: &RelayedTask) -> Vec<Value> {
    parsed(ag_ui::decoder::build_request(claimed).0.json("messages"))
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn roles(messages: &[Value]) -> Vec<&str> {
    messages
        .iter()
        .map(|message| string(&message["role"]))
        .collect()
}

fn file(media_type: &str, url: &str) -> Value {
    json!({ "type": "file", "media_type": media_type, "url": url })
}

fn inline(media_type: &str, base64: &str) -> Value {
    file(media_type, &format!("data:{media_type};base64,{base64}"))
}

fn sending(id: &str, message: Value, status: Option<TaskStatus>) -> Turn {
    parsed(json!({ "id": id, "message": { "parts": message }, "status": status }))
}

/// What a route's `convertToModelMessages` makes of these messages, in OpenAI's form.
fn converted(messages: &[Value]) -> Vec<Value> {
    let mut converted = Vec::new();
    for message in messages {
        for step in items(&message["parts"]).split(|part| part["type"] == "step-start") {
            let is_said = |part: &&Value| {
                part["type"] == "file"
                    || part["type"] == "text" && !string(&part["text"]).trim().is_empty()
            };
            let content: Vec<&Value> = step.iter().filter(is_said).collect();
            let tools: Vec<&Value> = step
                .iter()
                .filter(|part| part["toolCallId"].is_string())
                .collect();

            if step
                .iter()
                .any(|part| !string(&part["type"]).starts_with("data-"))
            {
                let call = |tool: &&Value| json!({ "id": tool["toolCallId"], "function": { "arguments": tool["input"].to_string() } });
                let calls: Vec<Value> = tools.iter().map(call).collect();
                converted.push(
                    json!({ "role": message["role"], "content": content, "tool_calls": calls }),
                );
            }

            let ended = tools
                .iter()
                .filter(|tool| string(&tool["state"]).starts_with("output-"));
            converted.extend(
                ended.map(|tool| json!({ "role": "tool", "tool_call_id": tool["toolCallId"] })),
            );
        }
    }

    converted
}

/// A run's messages in OpenAI's form. A server makes one reply of the messages around a reasoning.
fn as_replies(messages: &[Value]) -> Vec<Value> {
    let mut replies: Vec<Value> = Vec::new();
    for message in messages
        .iter()
        .filter(|message| message["role"] != "reasoning")
    {
        let mut reply = json!({
            "role": message["role"], "content": message["content"],
            "tool_calls": message["toolCalls"], "tool_call_id": message["toolCallId"],
        });
        if reply["role"] == "assistant"
            && let Some(earlier) =
                replies.pop_if(|last| last["role"] == "assistant" && last["tool_calls"].is_null())
        {
            reply["content"] = json!(format!(
                "{}{}",
                string(&earlier["content"]),
                string(&reply["content"])
            ));
        }

        replies.push(reply);
    }

    replies
}

/// The rules of the strictest chat templates. The last message is the user's.
#[track_caller]
fn assert_alternating(messages: &[Value]) {
    let mut last = "";
    let mut open: Vec<&Value> = Vec::new();
    for message in messages
        .iter()
        .skip_while(|message| message["role"] == "system")
    {
        let role = string(&message["role"]);
        let calls = items(&message["tool_calls"]);
        if role == "tool" {
            assert!(
                open.contains(&&message["tool_call_id"]),
                "{message} has no call in {messages:?}"
            );
            open.retain(|id| **id != message["tool_call_id"]);
        } else {
            let allowed = if role == "user" {
                ["", "assistant"]
            } else {
                ["user", "tool"]
            };
            assert!(
                allowed.contains(&last) && open.is_empty(),
                "{message} is out of place in {messages:?}"
            );

            let has_content = !string(&message["content"]).trim().is_empty()
                || !items(&message["content"]).is_empty();
            assert!(
                has_content || !calls.is_empty(),
                "{message} is empty in {messages:?}"
            );
        }

        for call in calls {
            assert!(
                serde_json::from_str::<Value>(string(&call["function"]["arguments"]))
                    .unwrap()
                    .is_object()
            );
            open.push(&call["id"]);
        }

        last = role;
    }

    assert_eq!(last, "user");
}

#[track_caller]
fn assert_openai_takes(messages: &[Value]) {
    let mut ids = HashSet::new();
    for id in messages
        .iter()
        .flat_map(|message| items(&message["tool_calls"]))
        .map(|call| string(&call["id"]))
    {
        assert!(id.len() <= 40 && ids.insert(id), "{id}");
    }

    for item in messages
        .iter()
        .flat_map(|message| items(&message["content"]))
    {
        let is_valid = match string(&item["type"]) {
            "image_url" => ["data:image/png;", "data:image/jpeg;", "https://"]
                .iter()
                .any(|start| string(&item["image_url"]["url"]).starts_with(*start)),
            "file" => {
                string(&item["file"]["file_data"]).starts_with("data:application/pdf;base64,")
                    && item["file"]["filename"].is_string()
            }
            "input_audio" => item["input_audio"]["format"] == "wav",
            kind => kind == "text" && !string(&item["text"]).trim().is_empty(),
        };
        assert!(is_valid, "{item}");
    }
}

fn attachments() -> [Value; 14] {
    [
        text(" "),
        json!({ "type": "data", "name": "plan", "data": [1] }),
        json!({ "type": "raw", "protocol": "a2a", "event": {} }),
        file("image/png", PNG),
        file("image/*", "https://example.com/a"),
        file("image/png", "blob:https://example.com/a"),
        file("application/pdf", "https://example.com/a.pdf"),
        inline("IMAGE/JPG", "/9j/AA=="),
        inline("image/heic", "AAAA"),
        inline("image/svg+xml", "PHN2Zy8+"),
        inline("application/pdf", "JVBERi0="),
        inline("application/zip", "UEsDBA=="),
        inline("text/plain", "bWlsaw=="),
        inline("audio/wav", "AAAA"),
    ]
}

/// What a worker writes next. From 10 on, something stays open, so the turn ends there.
fn outputs(choice: u8, place: usize, mark: &str) -> Vec<Value> {
    let id = if place == 1 {
        "long".repeat(11)
    } else {
        format!("c{place}")
    };
    let question = format!("q{place}");
    let ask = |kind: &str| wait(json!({ "id": question, "kind": kind, "call": id }));
    match choice {
        0 => vec![json!("Well.")],
        1 => vec![json!("\n")],
        2 => vec![json!({ "type": "reasoning", "text": "Hm." })],
        3 => vec![step()],
        4 => vec![call(&id), result(&id, "paid")],
        5 => {
            let denial = json!({ "type": "tool_result", "call": id, "denied": true });
            vec![
                call(&id),
                ask("approval"),
                answered(&question, json!(false)),
                denial,
            ]
        }
        6 => vec![call(&id), ask("tool"), answered(&question, json!("Oslo"))],
        7 => vec![json!({ "type": "message", "id": mark, "text": format!("<{mark}>") })],
        8 => vec![file("image/png", PNG)],
        9 => vec![json!({ "type": "data", "name": "plan", "data": [1] })],
        10 => vec![json!({ "type": "tool_call", "id": id, "name": "pay", "arguments": "{\"eu" })],
        11 => vec![call(&id), ask("approval")],
        12 => vec![call(&id), ask("tool")],
        _ => vec![ask("input")],
    }
}

/// A turn's attachment, whether it has a text too, its worker's choices, its ending, and whether a
/// steering message is left.
type Choices = (usize, bool, Vec<u8>, u8, bool);

/// Adds the turn's user's texts to `said`.
fn earlier_turn(number: usize, choices: Choices, said: &mut Vec<String>) -> Turn {
    let (attachment, has_text, moves, ending, has_steering) = choices;
    let mut message = vec![attachments()[attachment].clone()];
    if has_text {
        said.push(format!("<{number}>"));
        message.push(text(&format!("<{number}>")));
    }

    let count = moves
        .iter()
        .position(|choice| *choice >= 10)
        .map_or(moves.len(), |place| place + 1);
    let mut written = Vec::new();
    for (place, choice) in moves
        .into_iter()
        .take(count)
        .chain(has_steering.then_some(7))
        .enumerate()
    {
        let mark = format!("{number}.{place}");
        said.extend((choice == 7).then(|| format!("<{mark}>")));
        written.extend(outputs(choice, place, &mark));
    }

    let ending = match ending {
        0 => completed(),
        1 => failed(),
        _ => TaskOutcome::cancelled(None),
    };
    let turn = sending(
        &format!("{number:08}{}", &EARLIER_ID[8..]),
        json!(message),
        Some(ending.status),
    );

    Turn {
        parts: output_of(&written, Some(&ending)).parts().to_vec(),
        ..turn
    }
}

proptest! {
    #![proptest_config(quick_config())]

    #[test]
    fn any_conversation_obeys_each_apis_rules_and_has_once_what_the_user_said(
        turns in vec((0..14_usize, any::<bool>(), vec(0..14_u8, 0..6), 0..3_u8, any::<bool>()), 1..5),
        has_greeting in any::<bool>(),
    ) {
        let mut said = vec!["<last>".to_owned()];
        let each = turns.into_iter().enumerate();
        let mut earlier: Vec<Turn> = each.map(|(number, choices)| earlier_turn(number, choices, &mut said)).collect();
        if has_greeting {
            earlier[0].context = parsed(json!([
                { "role": "system", "parts": [text("Be brief.")] },
                { "role": "assistant", "parts": [text("Hello.")] },
                { "role": "assistant", "parts": [call("a"), call("b")] },
                { "role": "tool", "parts": [result("a", "paid")] },
            ]));
        }
        let claimed = claimed(earlier, turn(TASK_ID, "<last>", json!([])));
        let lists = [for_openai(&claimed), converted(&for_ai_sdk(&claimed)), as_replies(&for_ag_ui(&claimed))];
        assert_openai_takes(&lists[0]);
        for messages in &lists {
            assert_alternating(messages);
            let of_user: String = messages.iter().filter(|message| message["role"] == "user").map(Value::to_string).collect();
            for words in &said {
                prop_assert_eq!(of_user.matches(words.as_str()).count(), 1, "{} in {}", words, of_user);
            }
        }
    }
}

#[test]
fn after_a_turn_without_an_answer_a_model_gets_one_message_and_an_agent_a_note() {
    let claimed = claimed(
        vec![turn(EARLIER_ID, "one", json!([]))],
        turn(TASK_ID, "two", json!([])),
    );
    assert_eq!(
        for_openai(&claimed),
        [json!({ "role": "user", "content": "one\n\ntwo" })]
    );
    assert_eq!(for_ai_sdk(&claimed)[1]["parts"], json!([text(NO_ANSWER)]));
    assert_eq!(for_ag_ui(&claimed)[1]["content"], NO_ANSWER);
}

#[test]
fn a_model_gets_a_text_file_as_text_in_any_encoding_and_a_note_for_a_file_that_it_cannot_read() {
    let content = |file: Value| {
        let claimed = claimed(Vec::new(), sending(TASK_ID, json!([file]), None));
        for_openai(&claimed)[0]["content"].clone()
    };

    for text_file in [
        inline("text/csv", "Y2Fmw6k="),
        inline("text/csv", "77u/Y2Fmw6k="),
        inline("text/csv", "77u_Y2Fmw6k"),
        inline("text/csv", "Y2Fm6Q=="),
        inline("text/csv", "//5jAGEAZgDpAA=="),
        file(
            "application/octet-stream",
            "data:text/csv;charset=utf-8,caf%C3%A9",
        ),
    ] {
        assert_eq!(content(text_file), "[File (text/csv)]\ncafé\n[End of file]");
    }

    assert_eq!(
        content(inline("application/zip", "UEsDBA==")),
        "[File (application/zip), not shown]"
    );
    assert_eq!(
        content(file("text/html", "https://example.com")),
        "[File (text/html) at https://example.com, not shown]"
    );
}

#[test]
fn outside_a_conversation_a_backends_file_goes_on_as_it_was_sent() {
    let turn = sending(TASK_ID, json!([inline("video/mp4", "AAAA")]), None);
    let claimed = RelayedTask {
        thread_id: TASK_ID.into(),
        ..claimed(Vec::new(), turn)
    };
    assert_eq!(
        for_openai(&claimed)[0]["content"][0]["file"]["file_data"],
        "data:video/mp4;base64,AAAA"
    );
}

#[test]
fn a_file_that_may_have_failed_a_turn_is_not_sent_again() {
    use TaskStatus::{Cancelled, Completed, Failed};
    for (statuses, is_sent) in [
        ([Failed, Completed], false),
        ([Cancelled, Failed], false),
        ([Completed, Failed], true),
        ([Cancelled, Completed], true),
    ] {
        let earlier = vec![
            sending(
                EARLIER_ID,
                json!([file("image/png", PNG)]),
                Some(statuses[0]),
            ),
            sending(
                &EARLIER_ID.replace('2', "3"),
                json!([text("And?")]),
                Some(statuses[1]),
            ),
        ];

        let claimed = claimed(earlier, turn(TASK_ID, "hi", json!([])));
        assert_eq!(claimed.has_shortened_history(), !is_sent);
        for messages in [
            for_openai(&claimed),
            for_ai_sdk(&claimed),
            for_ag_ui(&claimed),
        ] {
            let sent = json!(messages).to_string();
            assert_eq!(sent.contains("AA=="), is_sent, "{statuses:?}: {sent}");
            assert_eq!(sent.contains("not shown"), !is_sent, "{statuses:?}: {sent}");
        }
    }
}

#[test]
fn a_long_text_that_may_have_failed_a_turn_is_cut() {
    let long = format!("first {} last", "é".repeat(200_000));
    for (status, is_cut) in [(TaskStatus::Failed, true), (TaskStatus::Completed, false)] {
        let by_user = turn(EARLIER_ID, &long, json!([]));
        let by_tool = turn(EARLIER_ID, "a", json!([call("c"), result("c", &long)]));
        for earlier in [by_user, by_tool] {
            let earlier = vec![Turn {
                status: Some(status),
                ..earlier
            }];
            let claimed = claimed(earlier, turn(TASK_ID, "hi", json!([])));
            for messages in [
                for_openai(&claimed),
                for_ai_sdk(&claimed),
                for_ag_ui(&claimed),
            ] {
                let sent = json!(messages).to_string();
                assert_eq!(sent.len() < long.len(), is_cut, "{status:?}");
                assert!(
                    sent.contains("first é") && sent.contains("é last"),
                    "{status:?}"
                );
            }
        }
    }
}

#[test]
fn a_result_that_ends_a_callers_messages_is_sent_once_as_the_tools() {
    let body = json!({ "model": "m", "messages": [
        { "role": "user", "content": "where" },
        { "role": "assistant", "tool_calls": [{ "id": "c", "function": { "name": "locate", "arguments": "{}" } }] },
        { "role": "tool", "tool_call_id": "c", "content": "Oslo" },
    ] });
    let request = openai::request::CompletionRequest::parse(&parsed(body))
        .unwrap()
        .to_turn_request(true)
        .unwrap();
    let (input, _) = request.validate(true, &Limits::default()).unwrap();
    let claimed = claimed(
        Vec::new(),
        parsed(parsed::<Object>(input).with("id", &TASK)),
    );

    for messages in [
        for_openai(&claimed),
        converted(&for_ai_sdk(&claimed)),
        for_ag_ui(&claimed),
    ] {
        assert_eq!(roles(&messages), ["user", "assistant", "tool"]);
    }
}
