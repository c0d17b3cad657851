//! Lets the server check whether a database failover has lost any of a task's data.
//!
//! A failover can lose the newest writes, even if the server has acknowledged them. So each attempt
//! (one run of the handler) remembers the latest chunk, step record, child task, answer and event
//! that it knows the server has stored. This summary is called the attempt's *testimony*.
//!
//! The worker sends the testimony when it reconnects, or when the server asks for it. The attempt
//! continues only if the database still has everything that the testimony names.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::json::{or_default, view};

#[derive(Default, Serialize)]
pub struct Testimony {
    #[serde(skip_serializing_if = "Option::is_none")]
    chunk_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    record_number: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    record_revision: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub child_id: Option<String>,
    /// The question whose answer arrived last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub question_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    event_number: Option<u64>,
}

/// The fields of a request that say what the server will store.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RequestFields<'a> {
    #[serde(deserialize_with = "or_default")]
    idempotency_key: Option<&'a str>,
    #[serde(deserialize_with = "or_default")]
    content: &'a str,
    #[serde(deserialize_with = "or_default")]
    records: Vec<RecordFields>,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(default)]
struct RecordFields {
    number: u32,
    revision: u32,
    event: Option<u64>,
}

/// What a request adds to the testimony once the server has acknowledged it.
pub struct PendingWrite {
    chunk_key: Option<String>,
    last_record: Option<RecordFields>,
}

impl Testimony {
    /// Call this before sending a request. The request's step records may name events that the
    /// handler has received. The highest event number goes into the testimony at once, because the
    /// handler has those events even if the request fails.
    pub fn note_request(&mut self, request: &Value) -> PendingWrite {
        let fields: RequestFields<'_> = view(request);
        for record in &fields.records {
            self.event_number = self.event_number.max(record.event);
        }

        // The server acknowledges an empty chunk without storing it. The testimony must not name
        // such a chunk, because the chunk would seem to have been lost.
        let has_output = !fields.content.is_empty() || request.get("part").is_some();
        let chunk_key = fields.idempotency_key.filter(|_| has_output);
        PendingWrite {
            chunk_key: chunk_key.map(str::to_owned),
            last_record: fields.records.last().copied(),
        }
    }

    pub fn note_acknowledgement(&mut self, write: PendingWrite) {
        if write.chunk_key.is_some() {
            self.chunk_key = write.chunk_key;
        }
        if let Some(record) = write.last_record {
            self.record_number = Some(record.number);
            self.record_revision = Some(record.revision);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_acknowledged_and_stored_writes_are_testified() {
        let mut seen = Testimony::default();
        let record = json!({ "number": 2, "revision": 5, "key": "/step:a#1" });
        for request in [
            json!({ "content": "a", "idempotency_key": "1" }),
            json!({ "part": { "type": "step" }, "records": [record], "idempotency_key": "2" }),
            json!({ "content": "", "idempotency_key": "3" }),
        ] {
            let write = seen.note_request(&request);
            seen.note_acknowledgement(write);
        }
        seen.note_request(&json!({ "records": [{ "number": 3, "revision": 6, "event": 4 }] }));

        assert_eq!(
            json!(seen),
            json!({ "chunk_key": "2", "record_number": 2, "record_revision": 5, "event_number": 4 })
        );
    }
}
