//! A fake server that stores the records, log lines and output of one task.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::json::{items, text};
use crate::worker::replay::engine::Replay;
use crate::worker::replay::outbox::Outbox;
use crate::worker::replay::records::RecordKind;
use crate::worker::replay::scope::{MatchBy, OperationIdentity};

/// Returns the identity of a sleep, or of a step without an id. `name` is the name in the record
/// key, such as `step:a`.
pub fn identity_of(name: &str) -> OperationIdentity {
    match name.strip_prefix("step:") {
        Some(label) => OperationIdentity {
            match_by: MatchBy::Step,
            ..OperationIdentity::new(RecordKind::Step, name.to_owned(), label, Some("?".into()))
        },
        None => OperationIdentity::new(RecordKind::Sleep, name.to_owned(), "", None),
    }
}

#[derive(Default)]
pub struct Server {
    pub checkpoint: Value,
    /// The step records, by record number.
    pub records: BTreeMap<u64, Value>,
    /// Each log line, with the number of times that its id was received.
    pub lines: Vec<(Value, u32)>,
    pub text: String,
    final_bytes: usize,
    attempt: u64,
}

impl Server {
    /// Starts a new attempt, which discards the output after the last `step` part.
    pub fn claim(&mut self) -> Replay {
        self.text.truncate(self.final_bytes);
        self.attempt += 1;
        let stored = self
            .records
            .values()
            .map(|record| serde_json::from_value(record.clone()).unwrap());
        Replay::new(stored.collect(), &self.checkpoint, self.attempt, || 1)
    }

    /// Returns the server's state for a retry of this task: the finished records, and an empty
    /// stream.
    pub fn retried(&self) -> Self {
        let mut records = self.records.clone();
        records.retain(|_, record| matches!(text(&record["status"]), "completed" | "caught"));
        for record in records.values_mut() {
            record["attempt"] = 0.into();
            record.as_object_mut().unwrap().remove("marks");
        }
        Self {
            records,
            ..Self::default()
        }
    }

    /// Stores and acknowledges the next request, and returns its fields.
    pub fn receive(&mut self, outbox: &mut Outbox) -> Option<Value> {
        let (action, request) = outbox.take()?;
        assert_eq!(action == "renew", request.get("idempotency_key").is_none());
        if request["restart"] == true {
            self.text.clear();
        }
        self.text.push_str(text(&request["content"]));
        if request["part"]["type"] == "step" {
            self.final_bytes = self.text.len();
        }

        for record in items(&request["records"]) {
            self.records
                .insert(record["number"].as_u64().unwrap(), record.clone());
        }

        for line in items(&request["logs"]) {
            match self
                .lines
                .iter()
                .position(|(known, _)| known["id"] == line["id"])
            {
                Some(place) => self.lines[place].1 += 1,
                None => self.lines.push((line.clone(), 1)),
            }
        }

        outbox.acknowledge();
        Some(request)
    }

    pub fn drain(&mut self, outbox: &mut Outbox) -> Vec<Value> {
        std::iter::from_fn(|| self.receive(outbox)).collect()
    }
}
