//! Reads the checkpoint of a task that an older library has parked, as step records.

use serde_json::{Value, json};

use super::records::{Kind, ROOT, Record, Records, Status, stem_of};
use crate::client::text;

const KINDS: [(&str, Kind); 5] = [
    ("/step:", Kind::Step),
    ("/question:", Kind::Question),
    ("/call:", Kind::Call),
    ("/sleep#", Kind::Sleep),
    ("/messages#", Kind::Message),
];

/// The key of the scope around it, then the kind and name of the operation itself.
fn parts_of(key: &str) -> Option<(&str, Kind, &str)> {
    let is_key = |key: &str| {
        key == ROOT
            || key[stem_of(key).len()..]
                .get(1..)
                .is_some_and(|number| number.parse::<u32>().is_ok())
    };
    key.rmatch_indices('/')
        .filter(|(at, _)| is_key(&key[..*at]))
        .find_map(|(at, _)| {
            let (prefix, kind) = KINDS
                .into_iter()
                .find(|(prefix, _)| key[at..].starts_with(prefix))?;
            Some((
                &key[..at],
                kind,
                stem_of(key).get(at + prefix.len()..).unwrap_or_default(),
            ))
        })
}

fn fill(record: &mut Record, entry: &Value) {
    let field = |name: &str| entry[name].as_str().map(str::to_owned);
    record.question = field("question");
    record.digest = field("digest");
    record.child = field("child");
    record.state.message = field("message");
    record.state.text = field("text");
    record.state.until = entry["until"].as_u64().unwrap_or(0);
    if entry["answer"]["value"].is_boolean() {
        record.kind = Kind::Approval;
    }

    if let Some(value) = entry.get("value").or(entry.get("answer")) {
        record.complete(value.clone());
    } else if let Some(error) = entry.get("error") {
        record.status = Status::Caught;
        record.error = json!({ "message": text(&error["message"]) });
        record.state.thrown = error.to_string();
    } else if record.kind == Kind::Sleep && record.order.is_some() {
        record.status = Status::Completed;
    } else if !entry.is_null() {
        record.status = Status::Waiting;
    }
}

fn add(records: &mut Records, entries: &Value, key: &str, attempt: u64, now: u64) {
    let Some((parent, kind, name)) = parts_of(key).filter(|_| records.get(key).is_none()) else {
        return;
    };

    add(records, entries, parent, attempt, now);
    let order = entries[key]["order"]
        .as_u64()
        .and_then(|order| u32::try_from(order).ok());
    records.last_order = records.last_order.max(order.unwrap_or(0));
    records.older_keys.insert(key.to_owned());

    let record = records.put(key, parent);
    record.kind = kind;
    record.name = name.to_owned();
    record.tries = 1;
    record.attempt = attempt;
    record.started_ms = now;
    record.ended_ms = order.and(Some(now));
    record.began = order.unwrap_or(1).saturating_sub(1);
    record.order = order;
    fill(record, &entries[key]);
}

/// Adds the entries that are no records yet, and returns them.
pub fn import_entries(
    records: &mut Records,
    entries: &Value,
    attempt: u64,
    now: u64,
) -> Vec<Value> {
    let mut all: Vec<_> = entries.as_object().into_iter().flatten().collect();
    all.sort_by_key(|(_, entry)| entry["order"].as_u64().unwrap_or(u64::MAX));
    for (key, _) in all {
        add(records, entries, key, attempt, now);
    }
    records.take_pending()
}
