//! The unsent chunks and records of one attempt. Only one request is in flight, so that sending it
//! again cannot reorder them.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::amount::Amount;
use crate::client::as_text;

/// The server's limit for a chunk's content.
const CHUNK_BYTES: usize = 64 * 1024;
const UNSENT_BYTES_MAX: usize = 1024 * 1024;
/// Commits are joined up to this size, which leaves room for a result of any size in one request.
const JOINED_BYTES_MAX: usize = 64 * 1024;

/// A part, with the field that later parts extend kept apart.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Value", into = "Value")]
pub struct Part {
    fields: Value,
    text: Option<String>,
}

fn text_field(fields: &Value) -> &'static str {
    if fields["type"] == "tool_call" {
        "arguments"
    } else {
        "text"
    }
}

impl From<Value> for Part {
    fn from(mut fields: Value) -> Self {
        let name = text_field(&fields);
        let is_extended = matches!(
            fields["type"].as_str(),
            Some("text" | "reasoning" | "tool_call")
        );
        let text = fields
            .as_object_mut()
            .filter(|_| is_extended)
            .and_then(|fields| fields.remove(name));

        Self {
            fields,
            text: text.filter(|text| !text.is_null()).as_ref().map(as_text),
        }
    }
}

impl From<Part> for Value {
    fn from(Part { mut fields, text }: Part) -> Self {
        if let Some(text) = text {
            let name = text_field(&fields);
            fields[name] = text.into();
        }
        fields
    }
}

impl Part {
    pub fn bytes(&self) -> usize {
        self.text
            .as_ref()
            .map_or_else(|| self.fields.to_string().len(), String::len)
    }

    /// Appends the next part, if readers would fold the two into one anyway.
    fn join(&mut self, next: &Self) -> bool {
        let (Some(text), Some(more)) = (&mut self.text, &next.text) else {
            return false;
        };
        let fits = self.fields == next.fields
            && self.fields["done"] != true
            && text.len() + more.len() <= CHUNK_BYTES;
        if fits {
            text.push_str(more);
        }
        fits
    }

    fn into_chunk(self) -> Value {
        if self.fields == json!({ "type": "text" }) {
            json!({ "content": self.text.unwrap_or_default() })
        } else if self.fields["type"] == "text" {
            json!({ "content": self.text.unwrap_or_default(), "part": self.fields })
        } else {
            json!({ "part": self })
        }
    }
}

/// Adds parts to a list. Each joins the last, if readers would fold the two into one anyway.
pub fn extend(parts: &mut Vec<Part>, more: impl IntoIterator<Item = Part>) {
    for part in more {
        if !parts.last_mut().is_some_and(|last| last.join(&part)) {
            parts.push(part);
        }
    }
}

#[derive(Default)]
struct Commit {
    /// Whether it goes with a `step` part, which makes all output before it final.
    is_step: bool,
    records: Vec<Value>,
    logs: Vec<Value>,
    /// The task's total after the charges among the records.
    charged: Option<Amount>,
    bytes: usize,
    number: u64,
}

enum Unsent {
    Part(Part),
    Commit(Commit),
}

#[derive(Default)]
pub struct Outbox {
    unsent: VecDeque<Unsent>,
    bytes: usize,
    is_sending: bool,
    sent_commits: u64,
    added_commits: u64,
    /// The number of the last commit that the server has acknowledged.
    pub stored_commits: u64,
    pub sent_chunks: u64,
}

impl Outbox {
    pub fn is_full(&self) -> bool {
        self.bytes > UNSENT_BYTES_MAX
    }

    pub fn is_flushed(&self) -> bool {
        self.unsent.is_empty() && !self.is_sending
    }

    pub fn add(&mut self, mut part: Part) {
        self.bytes += part.bytes();
        if let Some(text) = part.text.as_mut().filter(|_| part.fields["type"] == "text") {
            while text.len() > CHUNK_BYTES {
                let piece = text
                    .drain(..text.floor_char_boundary(CHUNK_BYTES))
                    .collect();
                let mut fields = part.fields.clone();
                fields
                    .as_object_mut()
                    .and_then(|fields| fields.remove("done"));
                self.unsent.push_back(Unsent::Part(Part {
                    fields,
                    text: Some(piece),
                }));
            }
        }

        if let Some(Unsent::Part(last)) = self.unsent.back_mut()
            && last.join(&part)
        {
            return;
        }
        self.unsent.push_back(Unsent::Part(part));
    }

    /// Returns the commit's number. It takes over an unsent one of its kind, so that parallel
    /// branches share a request.
    pub fn add_commit(&mut self, is_step: bool, records: Vec<Value>, logs: Vec<Value>) -> u64 {
        let last = self
            .unsent
            .iter()
            .rposition(|unsent| matches!(unsent, Unsent::Commit(_)));
        let joins = |place: &usize| matches!(&self.unsent[*place], Unsent::Commit(last) if last.is_step == is_step && last.bytes < JOINED_BYTES_MAX);
        let mut commit = match last
            .filter(joins)
            .and_then(|place| self.unsent.remove(place))
        {
            Some(Unsent::Commit(commit)) => commit,
            _ => Commit {
                is_step,
                ..Commit::default()
            },
        };

        commit.bytes += records
            .iter()
            .chain(&logs)
            .map(|item| item.to_string().len())
            .sum::<usize>();
        commit.records.extend(records);
        commit.logs.extend(logs);
        self.added_commits += 1;
        self.unsent.push_back(Unsent::Commit(Commit {
            number: self.added_commits,
            ..commit
        }));
        self.added_commits
    }

    /// Call this directly after adding the commit that has a charge's record and no `step` part.
    pub fn charge_with_last_commit(&mut self, total: Amount) {
        if let Some(Unsent::Commit(commit)) = self.unsent.back_mut() {
            commit.charged = Some(total);
        }
    }

    /// The next action on the claim, and its fields.
    pub fn take(&mut self) -> Option<(&'static str, Value)> {
        let next = self.unsent.pop_front()?;
        self.is_sending = true;
        let mut chunk = match next {
            Unsent::Part(part) => {
                self.bytes -= part.bytes();
                part.into_chunk()
            }
            Unsent::Commit(Commit {
                is_step,
                records,
                logs,
                charged,
                number,
                ..
            }) => {
                self.sent_commits = number;
                let mut fields = Value::from_iter([("records", records)]);
                if !logs.is_empty() {
                    fields["logs"] = logs.into();
                }
                if let Some(total) = charged {
                    fields["charged"] = json!(total);
                }

                if !is_step {
                    return Some(("renew", fields));
                }

                fields["part"] = json!({ "type": "step" });
                fields
            }
        };

        self.sent_chunks += 1;
        chunk["idempotency_key"] = self.sent_chunks.to_string().into();
        Some(("stream_chunk", chunk))
    }

    pub fn acknowledge(&mut self) {
        self.is_sending = false;
        self.stored_commits = self.sent_commits;
    }
}
