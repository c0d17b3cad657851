//! Runs the cases of `paths.json` and `blame.json`, which all three libraries share.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::server::{Server, identity_of};
use crate::error::Error;
use crate::json::{items, text};
use crate::worker::replay::engine::Replay;
use crate::worker::replay::recorded_path::RecordedPath;
use crate::worker::replay::records::{ROOT, Record, Records, key_stem};

const PATHS: &str = include_str!("../../../../../../tests/paths.json");
const BLAME: &str = include_str!("../../../../../../tests/blame.json");

fn cases(file: &str) -> BTreeMap<String, Value> {
    serde_json::from_str(file).unwrap()
}

fn record_with_defaults((index, case): (usize, &Value)) -> Record {
    let key = text(&case[0]);
    let mut record = json!({
        "key": key,
        "name": key_stem(key).split_once(':').unwrap().1,
        "status": "completed",
        "attempt": 1,
        "tries": 1,
        "number": index + 1,
        "began": index,
        "order": index + 1,
    });
    for (name, value) in case[1].as_object().unwrap() {
        record[name] = value.clone();
    }
    serde_json::from_value(record).unwrap()
}

fn follow(records: &Records, path: &mut RecordedPath, action: &Value) {
    let first = &action[1];
    let key = text(first);
    match text(&action[0]) {
        "begin" => {
            path.begin(&key_stem(key)[1..]);
            if let Some(record) = records.get(key) {
                path.reach(record);
            }
        }
        "copy" => path.return_copy(records.get(key).unwrap(), &Error::new("declined")),
        "go_on" => path.go_on(key),
        "owes" => {
            let owing_key = path.owing_copies().last().map(|copy| copy.key.as_str());
            assert_eq!(owing_key, first.as_str());
        }
        "changed_input" => assert_eq!(path.has_unmatched_child_like(key), action[2]),
        "skipped" => assert_eq!(json!(path.skipped_effects()), *first),
        _ => panic!("no such action: {action}"),
    }
}

#[test]
fn the_shared_paths_hold() {
    for (title, case) in cases(PATHS) {
        let stored = items(&case["records"]).iter().enumerate();
        let records = Records::new(
            stored.map(record_with_defaults).collect(),
            Default::default(),
        );
        let mut path = RecordedPath::new(&records, ROOT);

        // In Rust, the copy of an error is never inexact.
        let actions = items(&case["actions"]).iter();
        for action in actions.take_while(|action| action[2] != "inexact") {
            println!("{title}: {action}");
            follow(&records, &mut path, action);
        }
    }
}

/// Builds an error from its message and the messages of its causes.
fn error_of(messages: &Value) -> Error {
    let mut messages = items(messages)
        .iter()
        .rev()
        .map(|item| text(item).to_owned());
    let root_cause = anyhow::Error::msg(messages.next().unwrap());
    Error::from_boxed(messages.fold(root_cause, |error, message| error.context(message)))
}

fn run(replay: &mut Replay, action: &Value) {
    let key = text(&action[1]);
    if !replay.is_open(key) {
        let (parent, name) = key_stem(key).rsplit_once('/').unwrap();
        replay.enter(parent, identity_of(name), true).unwrap();
    }

    match text(&action[0]) {
        "enter" => return,
        "complete" => replay.finish(key, |record| record.complete(Value::Null)),
        "fail" => replay.record_failure(key, &error_of(&action[2]), false),
        _ => panic!("no such action: {action}"),
    }
    replay.leave(key);
}

#[test]
fn the_shared_failures_are_blamed() {
    for (title, case) in cases(BLAME) {
        let mut replay = Server::default().claim();
        for action in items(&case["actions"]) {
            run(&mut replay, action);
        }

        let blame = replay.prepare_retry(&error_of(&case["raises"]), ROOT);
        let name_of = |key: &String| replay.records.get(key).unwrap().name.clone();
        let later: Value = blame.later.iter().map(name_of).collect();
        assert_eq!(json!(blame.failed), case["failed"], "{title}");
        assert_eq!(later, case["later"], "{title}");
    }
}
