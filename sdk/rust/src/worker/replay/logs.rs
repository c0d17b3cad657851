//! Buffers a handler's log lines until they are sent. This module does no I/O.

use std::collections::{HashMap, VecDeque};

use serde::Serialize;
use serde_json::{Value, json};

use super::digests::digest;
use super::records::ROOT;
use super::scope::Scope;

/// The server stores at most this many lines for a task.
const LINES_MAX: usize = 1_000;
const MESSAGE_BYTES_MAX: usize = 4_000;
/// The maximum size of the log lines in one request, which also carries records.
const TAKEN_BYTES_MAX: usize = 100_000;

#[derive(Serialize)]
struct LogLine {
    id: String,
    at_ms: u64,
    level: String,
    message: String,
    /// The record key of the step that logged the line.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// The name of that step.
    #[serde(skip_serializing_if = "Option::is_none")]
    step: Option<String>,
}

#[derive(Default)]
pub struct Logs {
    unsent: VecDeque<LogLine>,
    occurrences: HashMap<String, u32>,
}

impl Logs {
    pub fn is_empty(&self) -> bool {
        self.unsent.is_empty()
    }

    /// Adds a line. Its id is derived from its text and its position in the handler, so that the
    /// server can drop lines that a replay repeats.
    pub fn add(&mut self, key: &str, scope: &Scope, level: &str, line: &str, now: u64) {
        // An earlier attempt has already run this code and logged its lines.
        if scope.is_replaying {
            return;
        }

        let message = &line[..line.floor_char_boundary(MESSAGE_BYTES_MAX)];
        // `last_order` identifies the operation that last ended in this scope.
        let position = digest(json!([key, scope.tries, scope.last_order, level, message]));
        let occurrence = self
            .occurrences
            .get(&position)
            .map_or(1, |earlier| earlier + 1);

        let is_in_step = key != ROOT;
        let line = LogLine {
            id: format!("{position}-{occurrence}"),
            at_ms: now,
            level: level.to_owned(),
            message: message.to_owned(),
            key: is_in_step.then(|| key.to_owned()),
            step: is_in_step.then(|| scope.identity.label.clone()),
        };

        if self.occurrences.len() >= LINES_MAX {
            self.occurrences.clear();
        }

        self.occurrences.insert(position, occurrence);
        if self.unsent.len() >= LINES_MAX {
            self.unsent.pop_front();
        }
        self.unsent.push_back(line);
    }

    /// Removes and returns the oldest lines that fit into one request.
    pub fn take(&mut self) -> Vec<Value> {
        let mut bytes = 0;
        let fitting = self.unsent.iter().take_while(|line| {
            bytes += line.message.len();
            bytes <= TAKEN_BYTES_MAX
        });
        self.unsent
            .drain(..fitting.count())
            .map(|line| json!(line))
            .collect()
    }
}
