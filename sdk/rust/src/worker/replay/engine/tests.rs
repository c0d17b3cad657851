//! Runs the replay test cases that all three libraries share.

mod caught_failures;
mod changed_replays;
mod paths;
mod properties;
mod server;

use std::collections::BTreeMap;

use serde_json::{Value, json};

use self::server::{Server, identity_of};
use super::Replay;
use crate::error::{Error, Result};
use crate::json::{items, text};
use crate::worker::replay::outbox::Outbox;
use crate::worker::replay::records::ROOT;
use crate::worker::replay::scope::Wait;

const CASES: &str = include_str!("../../../../../tests/replay.json");

fn label_of(request: &Value) -> String {
    if request["restart"] == true {
        return "<restart>".into();
    }
    match (
        request["content"].as_str(),
        request["part"]["type"].as_str(),
    ) {
        (Some(content), _) => content.to_owned(),
        (None, kind) => format!("<{}>", kind.unwrap_or("records")),
    }
}

fn keys_of(records: &Value) -> Value {
    items(records)
        .iter()
        .map(|record| record["key"].clone())
        .collect()
}

fn enter(replay: &mut Replay, key: &str, options: &Value) -> Result {
    let (parent, name) = key.rsplit_once('#').unwrap().0.rsplit_once('/').unwrap();
    let mut identity = identity_of(options["name"].as_str().unwrap_or(name));
    identity.former_name = options["formerly"].as_str().map(str::to_owned);
    assert_eq!(
        replay.enter(parent, identity, options["anchored"] != false)?,
        key
    );
    Ok(())
}

fn commit(replay: &mut Replay, key: &str) {
    assert!(replay.may_commit(key));
    replay.commit(key, &[key.to_owned()]);
}

fn check_stored(server: &Server, expected: &Value) {
    let expected = expected.as_object().unwrap();
    let stored = || {
        server
            .records
            .values()
            .filter(|record| record["key"] != ROOT)
    };
    assert_eq!(stored().count(), expected.len());

    for record in stored() {
        for (name, value) in expected[text(&record["key"])].as_object().unwrap() {
            assert_eq!(record[name], *value, "{name} of {record}");
        }
    }
}

fn act(server: &mut Server, replay: &mut Replay, action: &Value) -> Result {
    let first = &action[1];
    let second = &action[2];
    let key = text(first);
    let failure = Error::new("the step failed");
    match text(&action[0]) {
        "restore" => {
            server.checkpoint = first.clone();
            *replay = server.claim();
        }
        name @ ("restart" | "retry") => {
            server.drain(&mut replay.outbox);
            if name == "retry" {
                *server = server.retried();
            }
            *replay = server.claim();
        }
        "enter" => enter(replay, key, second)?,
        "write" => replay.write(key, json!({ "type": "text", "text": second }).into())?,
        "log" => replay.log(key, "info", text(second)),
        "commit" => {
            replay.finish(key, |record| record.complete(second.clone()));
            commit(replay, key);
        }
        "replay_output" => {
            if replay.restore_output(key)? {
                commit(replay, key);
            }
        }
        "save" => replay.save_all(),
        "fail" => replay.record_failure(key, &failure, false),
        "next_try" => {
            replay.prepare_retry(&failure, key);
            replay.restart(key);
        }
        "wait" => replay.set_wait(key, Some(Wait::Sleep(1))),
        "leave" => replay.leave(key),
        "prepare_retry" => assert_eq!(json!(replay.prepare_retry(&failure, ROOT).failed), *first),
        "leave_behind" => assert_eq!(json!(replay.leave_behind(key)), *second),
        "settle_mark" => replay.settle_mark(key),
        "add" => replay.outbox.add(first.clone().into()),
        name @ ("fatal" | "diverged") => {
            let error = act(server, replay, second).unwrap_err();
            assert!(
                error.is_fatal() && error.to_string().contains(text(first)),
                "{error}"
            );
            assert_eq!(error.code() == Some("replay_diverged"), name == "diverged");
        }
        _ => check(server, replay, action),
    }

    Ok(())
}

fn check(server: &mut Server, replay: &mut Replay, action: &Value) {
    let first = &action[1];
    let second = &action[2];
    let key = text(first);
    match text(&action[0]) {
        "cannot_commit" => assert!(!replay.may_commit(key)),
        "recorded" => assert_eq!(replay.value(key).unwrap(), *second),
        "may_leave" => assert_eq!(replay.may_leave(key), *second),
        "outdated" => assert_eq!(replay.is_stream_outdated(), *first),
        "marks" => assert_eq!(json!(replay.records.marks), *first),
        "sent" => {
            let sent: Value = server
                .drain(&mut replay.outbox)
                .iter()
                .map(label_of)
                .collect();
            assert_eq!(sent, *first);
        }
        "sent_records" => {
            let requests = server.drain(&mut replay.outbox);
            let sent: Value = requests
                .iter()
                .filter_map(|request| request.get("records"))
                .map(keys_of)
                .collect();
            assert_eq!(sent, *first);
        }
        "stored" => {
            server.drain(&mut replay.outbox);
            check_stored(server, first);
        }
        "logged" => {
            server.drain(&mut replay.outbox);
            let lines: Value = server
                .lines
                .iter()
                .map(|(line, times)| json!([line["message"], times]))
                .collect();
            assert_eq!(lines, *first);
        }
        "take" => {
            let (name, mut chunk) = replay.outbox.take().unwrap();
            if let Some(records) = chunk.get_mut("records") {
                *records = keys_of(records);
            }
            assert_eq!((name, &chunk), ("stream_chunk", first));
        }
        "acknowledge" => {
            replay.outbox.acknowledge();
            assert_eq!(replay.outbox.stored_commits, *first);
        }
        _ => panic!("no such action: {action}"),
    }
}

#[test]
fn the_shared_cases_hold() {
    for (title, actions) in serde_json::from_str::<BTreeMap<String, Value>>(CASES).unwrap() {
        let mut server = Server::default();
        let mut replay = server.claim();
        for action in items(&actions) {
            // This output is shown only if the test fails. Its last line then names the failing
            // action.
            println!("{title}: {action}");
            act(&mut server, &mut replay, action).unwrap();
        }
    }
}

#[test]
fn a_long_text_fills_the_outbox_and_leaves_it_in_chunks_that_the_server_takes() {
    let mut outbox = Outbox::default();
    let long = "€".repeat(1_100_000);
    outbox.add(json!({ "type": "text", "text": long }).into());
    assert!(outbox.is_full());
    let chunks: Vec<_> = Server::default()
        .drain(&mut outbox)
        .iter()
        .map(label_of)
        .collect();
    assert!(chunks.iter().all(|chunk| chunk.len() <= 64 * 1024));
    assert!(chunks.concat() == long);
    assert!(!outbox.is_full());
}
