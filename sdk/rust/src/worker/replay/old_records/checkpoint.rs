//! Lets this library continue a task that an older library began. Older libraries did not write
//! step records. They saved one snapshot, called a *checkpoint*, with an entry for each step,
//! question or call.
//!
//! This module converts those entries into step records.

use std::collections::{BTreeMap, HashMap};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::TaskError;
use crate::json::{or_default, text, view};
use crate::old_records::OldFormat;
use crate::worker::replay::records::{ROOT, Record, RecordKind, RecordStatus, Records, key_stem};

const KINDS: [(&str, RecordKind); 5] = [
    ("/step:", RecordKind::Step),
    ("/question:", RecordKind::Question),
    ("/call:", RecordKind::Call),
    ("/sleep#", RecordKind::Sleep),
    ("/messages#", RecordKind::Message),
];

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Checkpoint {
    /// The entries, by the key of their operation.
    #[serde(deserialize_with = "or_default")]
    pub entries: BTreeMap<String, Value>,
    /// How much output the handler and each step have already sent, by their keys. Each value is
    /// the key of the operation at which the sent output ends.
    #[serde(deserialize_with = "or_default")]
    pub marks: HashMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CheckpointEntry {
    #[serde(deserialize_with = "or_default")]
    order: Option<u64>,
    #[serde(deserialize_with = "or_default")]
    question: Option<String>,
    #[serde(deserialize_with = "or_default")]
    digest: Option<String>,
    #[serde(deserialize_with = "or_default")]
    child: Option<String>,
    #[serde(deserialize_with = "or_default")]
    message: Option<String>,
    #[serde(deserialize_with = "or_default")]
    text: Option<String>,
    #[serde(deserialize_with = "or_default")]
    until: u64,
}

/// Splits a key into the key of the enclosing scope, the operation's kind and the operation's name.
fn split_key(key: &str) -> Option<(&str, RecordKind, &str)> {
    let is_key = |key: &str| {
        key == ROOT
            || key[key_stem(key).len()..]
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
                key_stem(key).get(at + prefix.len()..).unwrap_or_default(),
            ))
        })
}

fn fill(record: &mut Record, entry: &Value) {
    let fields: CheckpointEntry = view(entry);
    record.question = fields.question;
    record.digest = fields.digest;
    record.child = fields.child;
    record.state.message = fields.message;
    record.state.text = fields.text;
    record.state.until = fields.until;

    // Check whether these fields are present, because null is a valid result.
    let answer = entry.get("answer");
    if answer
        .and_then(|answer| answer.get("value"))
        .is_some_and(Value::is_boolean)
    {
        record.kind = RecordKind::Approval;
    }

    if let Some(value) = entry.get("value").or(answer) {
        record.complete(value.clone());
    } else if let Some(error) = entry.get("error") {
        let message = view::<TaskError<'_>>(error).message.unwrap_or_default();
        record.status = RecordStatus::Caught;
        record.error = json!({ "message": text(&message) });
        record.state.thrown = error.to_string();
    } else if record.kind == RecordKind::Sleep && record.order.is_some() {
        record.status = RecordStatus::Completed;
    } else if !entry.is_null() {
        record.status = RecordStatus::Waiting;
    }
}

/// Converts the entry `key` to a record. The records of the enclosing steps are added first, even
/// if the checkpoint has no entries for them.
fn add(
    records: &mut Records,
    entries: &BTreeMap<String, Value>,
    key: &str,
    attempt: u64,
    now: u64,
) {
    if records.get(key).is_some() {
        return;
    }
    let Some((parent, kind, name)) = split_key(key) else {
        return;
    };

    add(records, entries, parent, attempt, now);
    let entry = entries.get(key).unwrap_or(&Value::Null);
    let order = view::<CheckpointEntry>(entry)
        .order
        .and_then(|order| u32::try_from(order).ok());
    records.last_order = records.last_order.max(order.unwrap_or(0));
    records.set_old_format(key, OldFormat::Zero);

    let record = records.put(key, parent);
    record.kind = kind;
    record.name = name.to_owned();
    record.tries = 1;
    record.attempt = attempt;
    record.started_ms = now;
    record.ended_ms = order.and(Some(now));
    record.began = order.unwrap_or(1).saturating_sub(1);
    record.order = order;
    fill(record, entry);
}

/// Adds a record for each entry that has none yet, and returns the new records as JSON.
pub fn import_entries(
    records: &mut Records,
    entries: &BTreeMap<String, Value>,
    attempt: u64,
    now: u64,
) -> Vec<Value> {
    let mut in_order: Vec<_> = entries.iter().collect();
    in_order
        .sort_by_cached_key(|(_, entry)| view::<CheckpointEntry>(entry).order.unwrap_or(u64::MAX));
    for (key, _) in in_order {
        add(records, entries, key, attempt, now);
    }
    records.take_pending()
}
