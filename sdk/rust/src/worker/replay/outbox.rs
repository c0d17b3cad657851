//! Queues the stream chunks and step records that an attempt has not sent yet. Only one request is
//! in flight at a time, so that a retried request cannot change their order.
//!
//! A *part* is one piece of output, such as text or a tool call, and is sent in a chunk. A *commit*
//! is a group of records that are sent together.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::mem::take;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::amount::Amount;
use crate::json::as_text;
use crate::parts::PartView;

/// The server's limit for a chunk's content.
const CHUNK_BYTES: usize = 64 * 1024;
const UNSENT_BYTES_MAX: usize = 1024 * 1024;
/// Consecutive commits are merged into one request only up to this size. The rest of the request's
/// size limit is left for one large step result.
const JOINED_BYTES_MAX: usize = 64 * 1024;

/// A stream part. Its text is stored separately from its other fields, so that consecutive parts
/// can be merged cheaply.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Value", into = "Value")]
pub struct Part {
    fields: Value,
    text: Option<String>,
}

fn text_field(fields: &Value) -> &'static str {
    if PartView::new(fields).kind == "tool_call" {
        "arguments"
    } else {
        "text"
    }
}

impl From<Value> for Part {
    fn from(mut fields: Value) -> Self {
        let name = text_field(&fields);
        let has_text = matches!(
            PartView::new(&fields).kind,
            "text" | "reasoning" | "tool_call"
        );
        let text = match fields.as_object_mut() {
            Some(fields) if has_text => fields.remove(name),
            _ => None,
        };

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

    pub fn is_text(&self) -> bool {
        PartView::new(&self.fields).kind == "text"
    }

    /// Returns what a replay compares, or `None` if no later reader would see the part. A text is
    /// compared without its fields, because a handler may split it differently in each run.
    pub fn comparable_text(&self) -> Option<Cow<'_, str>> {
        if self.fields["transient"] == true {
            return None;
        }
        if matches!(PartView::new(&self.fields).kind, "text" | "reasoning") {
            let text = self.text.as_deref().filter(|text| !text.is_empty());
            return text.map(Cow::from);
        }

        let mut part = json!(self);
        part.sort_all_objects();
        // `TextDigest` buffers a text until a word has ended.
        Some(format!("{part} ").into())
    }

    /// Appends the text of `next` to this part, if a client would display the two as one part
    /// anyway. Returns whether the text was appended.
    fn join(&mut self, next: &Self) -> bool {
        let (Some(text), Some(more)) = (&mut self.text, &next.text) else {
            return false;
        };
        let fits = self.fields == next.fields
            && !PartView::new(&self.fields).done
            && text.len() + more.len() <= CHUNK_BYTES;
        if fits {
            text.push_str(more);
        }
        fits
    }

    fn into_chunk(self) -> Value {
        if self.fields == json!({ "type": "text" }) {
            json!({ "content": self.text.unwrap_or_default() })
        } else if PartView::new(&self.fields).kind == "text" {
            json!({ "content": self.text.unwrap_or_default(), "part": self.fields })
        } else {
            json!({ "part": self })
        }
    }
}

/// Appends parts to a list, and merges consecutive parts that readers would merge anyway.
pub fn append_parts(parts: &mut Vec<Part>, more: impl IntoIterator<Item = Part>) {
    for part in more {
        if !parts.last_mut().is_some_and(|last| last.join(&part)) {
            parts.push(part);
        }
    }
}

/// A batch of records and log lines that are stored together.
#[derive(Default)]
struct Commit {
    /// Whether the commit includes a `step` part, which makes all earlier output final.
    is_step: bool,
    /// Whether the commit makes readers discard all earlier output.
    restarts_stream: bool,
    records: Vec<Value>,
    logs: Vec<Value>,
    warnings: Vec<Value>,
    /// The task's total charge, including the charges among these records.
    charged: Option<Amount>,
    bytes: usize,
    number: u64,
}

enum UnsentItem {
    Part(Part),
    Commit(Commit),
}

#[derive(Default)]
pub struct Outbox {
    unsent: VecDeque<UnsentItem>,
    bytes: usize,
    is_sending: bool,
    sent_commits: u64,
    pub added_commits: u64,
    /// The number of the last commit that the server has acknowledged.
    pub stored_commits: u64,
    pub sent_chunks: u64,
    /// How many of those chunks were sent under earlier claims.
    earlier_chunks: u64,
    /// Whether the next chunk continues the unfinished output of an earlier claim.
    pub resumes_output: bool,
}

impl Outbox {
    pub fn is_full(&self) -> bool {
        self.bytes > UNSENT_BYTES_MAX
    }

    pub fn is_flushed(&self) -> bool {
        self.unsent.is_empty() && !self.is_sending
    }

    /// Call this when a kept attempt gets a new claim. The claim's first chunk makes readers discard
    /// unfinished output, unless this attempt has written that output and `keeps_output` is true.
    pub fn begin_claim(&mut self, keeps_output: bool) {
        self.resumes_output = keeps_output && (self.resumes_output || self.has_sent_under_claim());
        self.earlier_chunks = self.sent_chunks;
    }

    pub fn has_sent_under_claim(&self) -> bool {
        self.sent_chunks > self.earlier_chunks
    }

    pub fn add(&mut self, mut part: Part) {
        self.bytes += part.bytes();
        if let Some(text) = &mut part.text
            && text.len() > CHUNK_BYTES
            && PartView::new(&part.fields).kind == "text"
        {
            while text.len() > CHUNK_BYTES {
                let piece = text
                    .drain(..text.floor_char_boundary(CHUNK_BYTES))
                    .collect();
                let mut fields = part.fields.clone();
                fields
                    .as_object_mut()
                    .and_then(|fields| fields.remove("done"));
                self.unsent.push_back(UnsentItem::Part(Part {
                    fields,
                    text: Some(piece),
                }));
            }
        }

        if let Some(UnsentItem::Part(last)) = self.unsent.back_mut()
            && last.join(&part)
        {
            return;
        }
        self.unsent.push_back(UnsentItem::Part(part));
    }

    /// Queues a commit, and returns its number. If the last unsent commit has the same `is_step`,
    /// the two are merged, so that parallel branches share a request.
    pub fn add_commit(&mut self, is_step: bool, records: Vec<Value>, logs: Vec<Value>) -> u64 {
        let last = self
            .unsent
            .iter()
            .rposition(|unsent| matches!(unsent, UnsentItem::Commit(_)));
        let can_merge = |index: &usize| match &self.unsent[*index] {
            UnsentItem::Commit(last) => {
                last.is_step == is_step && !last.restarts_stream && last.bytes < JOINED_BYTES_MAX
            }
            UnsentItem::Part(_) => false,
        };
        let mut commit = match last
            .filter(can_merge)
            .and_then(|index| self.unsent.remove(index))
        {
            Some(UnsentItem::Commit(commit)) => commit,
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
        self.unsent.push_back(UnsentItem::Commit(Commit {
            number: self.added_commits,
            ..commit
        }));
        self.added_commits
    }

    /// Adds the task's new total charge to the last commit. Call this right after queueing the
    /// commit that contains the charge's record. That commit must not have a `step` part.
    pub fn charge_with_last_commit(&mut self, total: Amount) {
        if let Some(UnsentItem::Commit(commit)) = self.unsent.back_mut() {
            commit.charged = Some(total);
        }
    }

    pub fn add_warning(&mut self, warning: Value) {
        self.add_commit(false, Vec::new(), Vec::new());
        if let Some(UnsentItem::Commit(commit)) = self.unsent.back_mut() {
            commit.warnings.push(warning);
        }
    }

    /// Queues a commit that makes readers discard all earlier output.
    pub fn add_restart(&mut self, records: Vec<Value>) {
        self.added_commits += 1;
        self.unsent.push_back(UnsentItem::Commit(Commit {
            is_step: true,
            restarts_stream: true,
            records,
            number: self.added_commits,
            ..Commit::default()
        }));
    }

    /// Removes the next item from the queue. Returns the worker action and the request body for
    /// sending that item.
    pub fn take(&mut self) -> Option<(&'static str, Value)> {
        let next = self.unsent.pop_front()?;
        self.is_sending = true;
        let mut chunk = match next {
            UnsentItem::Part(part) => {
                self.bytes -= part.bytes();
                part.into_chunk()
            }
            UnsentItem::Commit(Commit {
                is_step,
                restarts_stream,
                records,
                logs,
                warnings,
                charged,
                number,
                ..
            }) => {
                self.sent_commits = number;
                let mut fields = Value::from_iter([("records", records)]);
                if !logs.is_empty() {
                    fields["logs"] = logs.into();
                }
                if !warnings.is_empty() {
                    fields["warnings"] = warnings.into();
                }
                if let Some(total) = charged {
                    fields["charged"] = json!(total);
                }

                if !is_step {
                    return Some(("renew", fields));
                }

                fields["part"] = json!({ "type": "step" });
                if restarts_stream {
                    fields["restart"] = true.into();
                }
                fields
            }
        };

        if take(&mut self.resumes_output) {
            chunk["resume"] = true.into();
        }
        self.sent_chunks += 1;
        chunk["idempotency_key"] = self.sent_chunks.to_string().into();
        Some(("stream_chunk", chunk))
    }

    pub fn acknowledge(&mut self) {
        self.is_sending = false;
        self.stored_commits = self.sent_commits;
    }
}
