//! The unsent lines of a handler's log. It does no I/O.

use std::collections::{HashMap, VecDeque};

use serde_json::{Value, json};

use super::records::ROOT;
use super::scope::Scope;
use super::waits::digest;
use crate::client::text;

/// The server keeps no more.
const LINES_MAX: usize = 1_000;
const MESSAGE_BYTES_MAX: usize = 4_000;
/// A request has room for this much beside its records.
const TAKEN_BYTES_MAX: usize = 100_000;

#[derive(Default)]
pub struct Logs {
    unsent: VecDeque<Value>,
    occurrences: HashMap<String, u32>,
}

impl Logs {
    pub fn is_empty(&self) -> bool {
        self.unsent.is_empty()
    }

    /// A line's id is its text and its place in the handler, so the server drops what a replay
    /// writes again.
    pub fn add(&mut self, key: &str, scope: &Scope, level: &str, line: &str, now: u64) {
        if scope.is_replaying {
            return;
        }

        let message = &line[..line.floor_char_boundary(MESSAGE_BYTES_MAX)];
        let place = digest(json!([key, scope.tries, scope.last_order, level, message]));
        let occurrence = self
            .occurrences
            .get(&place)
            .map_or(1, |earlier| earlier + 1);

        let mut line = json!({ "id": format!("{place}-{occurrence}"), "at_ms": now, "level": level, "message": message });
        if key != ROOT {
            line["key"] = key.into();
            line["step"] = json!(scope.identity.label);
        }
        if self.occurrences.len() >= LINES_MAX {
            self.occurrences.clear();
        }

        self.occurrences.insert(place, occurrence);
        if self.unsent.len() >= LINES_MAX {
            self.unsent.pop_front();
        }
        self.unsent.push_back(line);
    }

    /// The oldest lines.
    pub fn take(&mut self) -> Vec<Value> {
        let mut bytes = 0;
        let fitting = self.unsent.iter().take_while(|line| {
            bytes += text(&line["message"]).len();
            bytes <= TAKEN_BYTES_MAX
        });
        self.unsent.drain(..fitting.count()).collect()
    }
}
