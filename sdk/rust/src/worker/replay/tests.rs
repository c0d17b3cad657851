//! Runs the cases that all three libraries share.

use super::*;
use crate::client::{items, text};

const CASES: &str = include_str!("../../../../tests/replay.json");

/// Empties the outbox, and returns each chunk's text or kind.
fn drain(outbox: &mut Outbox) -> Vec<String> {
    let mut sent = Vec::new();
    while let Some((action, fields)) = outbox.take() {
        sent.push(match fields["content"].as_str() {
            Some(content) => content.to_owned(),
            None if action == "renew" => "<checkpoint>".to_owned(),
            None => format!("<{}>", text(&fields["part"]["type"])),
        });
        outbox.acknowledge();
    }
    sent
}

fn act(replay: &mut Replay, action: &Value) -> Result {
    let (first, second) = (&action[1], &action[2]);
    let key = text(first);
    let failure = Error::new("the step failed");
    match text(&action[0]) {
        "restore" => *replay = Replay::new(first),
        "restart" => *replay = Replay::new(&json!(replay.checkpoint)),
        "enter" => {
            let (parent, name) = key.rsplit_once('#').unwrap().0.rsplit_once('/').unwrap();
            assert_eq!(replay.enter(parent, name), key);
        }
        "write" => replay.write(key, json!({ "type": "text", "text": second }).into())?,
        "commit" => assert!(replay.try_commit(key, &json!({ "value": second })).is_some()),
        "cannot_commit" => assert_eq!(replay.try_commit(key, &json!({ "value": 0 })), None),
        "fail" => replay.note_failure(key, &failure),
        "wait" => replay.scope_mut(key).wait = Some(Wait::Sleep(1)),
        "leave" => {
            replay.note_outcome(key);
            replay.leave(key);
        }
        "prepare_retry" => assert!(replay.prepare_retry(&failure).is_some()),
        "check_output" => replay.check_output(key)?,
        "check_waits" => replay.check_waits()?,
        "recorded" => assert_eq!(json!(replay.checkpoint.entries)[key]["value"], *second),
        "may_leave" => assert_eq!(replay.may_leave(key), *second),
        "checkpoint" => assert_eq!(json!(replay.checkpoint), *first),
        "sent" => assert_eq!(json!(drain(&mut replay.outbox)), *first),
        "add" => replay.outbox.add(first.clone().into()),
        "take" => assert_eq!(replay.outbox.take(), Some(("stream_chunk", first.clone()))),
        "acknowledge" => {
            replay.outbox.acknowledge();
            assert_eq!(replay.outbox.stored_steps, *first);
        }
        "fatal" => {
            let error = act(replay, second).unwrap_err();
            assert!(error.is_fatal() && error.to_string().contains(text(first)), "{error}");
        }
        _ => panic!("no such action: {action}"),
    }
    Ok(())
}

#[test]
fn the_shared_cases_hold() {
    for (title, actions) in serde_json::from_str::<BTreeMap<String, Value>>(CASES).unwrap() {
        let mut replay = Replay::new(&Value::Null);
        for action in items(&actions) {
            // Shown only after a failure, whose place is then the last line.
            println!("{title}: {action}");
            act(&mut replay, action).unwrap();
        }
    }
}

#[test]
fn a_long_text_fills_the_outbox_and_leaves_it_in_chunks_that_the_server_takes() {
    let mut outbox = Outbox::default();
    let long = "€".repeat(1_100_000);
    outbox.add(json!({ "type": "text", "text": long }).into());
    assert!(outbox.is_full());
    let chunks = drain(&mut outbox);
    assert!(chunks.iter().all(|chunk| chunk.len() <= 64 * 1024));
    assert!(chunks.concat() == long);
    assert!(!outbox.is_full());
}
