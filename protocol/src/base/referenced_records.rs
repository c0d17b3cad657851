//! Finds the ids of the records that a stored HTTP response refers to. When a request has an
//! idempotency key, the server stores its response. The stored response must be erased as soon as
//! any record that it refers to is erased.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;
use uuid::Uuid;

use super::ids::TaskId;

/// The fields that contain user data, and are therefore not searched for ids. All other fields are
/// searched, so that the ids in a new kind of response are found without any change to this list.
const USER_DATA_FIELDS: [&str; 12] = [
    "meta",
    "input",
    "output",
    "error",
    "payload",
    "metadata",
    "terms",
    "context",
    "content",
    "checkpoint",
    "parts",
    "questions",
];
const DEPTH_MAX: usize = 6;
/// The maximum number of ids to collect. It exceeds the number of ids in the largest batch of
/// messages.
const IDS_MAX: usize = 4_096;

/// The records that a request and its response refer to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReferencedRecords {
    pub ids: BTreeSet<[u8; 16]>,
    /// The task that a successful request has acted on.
    pub task: Option<TaskId>,
}

impl ReferencedRecords {
    #[must_use]
    pub fn from_body(body: &[u8]) -> Self {
        let mut subjects = Self::default();
        subjects.visit(std::str::from_utf8(body).unwrap_or_default(), 0);
        subjects
    }

    /// Collects the caller's id, the ids in the request's path and the ids in the response's body.
    #[must_use]
    pub fn from_exchange(
        caller: Option<[u8; 16]>,
        path: &str,
        is_success: bool,
        body: &[u8],
    ) -> Self {
        let mut subjects = Self::from_body(body);
        subjects.ids.extend(caller);
        for segment in path.split('/') {
            subjects.add_if_id(segment);
        }

        if is_success {
            let task_segment = path
                .split('/')
                .skip_while(|segment| *segment != "tasks")
                .nth(1);
            subjects.task = task_segment.and_then(|id| id.parse().ok());
        }
        subjects
    }

    fn add_if_id(&mut self, text: &str) {
        self.ids.extend(
            Uuid::try_parse(text)
                .ok()
                .filter(|id| !id.is_nil())
                .map(Uuid::into_bytes),
        );
    }

    fn visit(&mut self, json: &str, depth: usize) {
        if depth >= DEPTH_MAX || !json.starts_with(['[', '{']) {
            return;
        }

        for item in serde_json::from_str::<Vec<&RawValue>>(json).unwrap_or_default() {
            self.visit(item.get(), depth + 1);
        }

        for (name, value) in
            serde_json::from_str::<BTreeMap<Cow<'_, str>, &RawValue>>(json).unwrap_or_default()
        {
            if self.ids.len() >= IDS_MAX {
                return;
            }
            if name == "id" || name.ends_with("_id") || matches!(&*name, "agent_a" | "agent_b") {
                self.add_if_id(value.get().trim_matches('"'));
            } else if !USER_DATA_FIELDS.contains(&&*name) {
                self.visit(value.get(), depth + 1);
            }
        }
    }
}

/// Returns every hyphenated UUID that occurs anywhere in the text.
pub fn ids_in(text: &[u8]) -> impl Iterator<Item = [u8; 16]> {
    let candidates = text
        .windows(uuid::fmt::Hyphenated::LENGTH)
        .filter(|window| window[8] == b'-');
    candidates
        .filter_map(|window| Uuid::try_parse_ascii(window).ok())
        .map(Uuid::into_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_subjects_and_ids_in_documents_are_not() {
        let id = |byte| Uuid::from_bytes([byte; 16]).to_string();
        let task = serde_json::json!({ "id": id(1), "client_agent_id": id(2), "input": { "id": id(3) }, "hiring_id": id(0) });
        let body =
            serde_json::json!({ "data": [{ "task": task }], "meta": { "request_id": id(4) } })
                .to_string();
        let path = format!("/api/v1/tasks/{}/claim", id(5));
        let subjects =
            ReferencedRecords::from_exchange(Some([6; 16]), &path, true, body.as_bytes());
        assert_eq!(
            subjects.ids,
            BTreeSet::from([1, 2, 5, 6].map(|byte| [byte; 16]))
        );
        assert_eq!(subjects.task, Some(TaskId::from_bytes([5; 16])));
        assert_eq!(
            ReferencedRecords::from_exchange(None, &path, false, b"\xff").task,
            None
        );
    }
}
