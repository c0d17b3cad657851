//! The unsent chunks of one attempt. Only one is in flight, so that sending it again cannot reorder them.

use std::collections::VecDeque;

use serde_json::{Value, json};

use crate::client::as_text;

/// The server's limit for a chunk's content.
const CHUNK_BYTES: usize = 64 * 1024;
const UNSENT_BYTES_MAX: usize = 1024 * 1024;

/// A part, with the field that later parts extend kept apart.
pub struct Part {
    fields: Value,
    text: Option<String>,
}

fn text_field(fields: &Value) -> &'static str {
    if fields["type"] == "tool_call" { "arguments" } else { "text" }
}

impl From<Value> for Part {
    fn from(mut fields: Value) -> Self {
        let name = text_field(&fields);
        let is_extended = matches!(fields["type"].as_str(), Some("text" | "reasoning" | "tool_call"));
        let text = fields.as_object_mut().filter(|_| is_extended).and_then(|fields| fields.remove(name));
        Self { fields, text: text.filter(|text| !text.is_null()).as_ref().map(as_text) }
    }
}

impl Part {
    fn bytes(&self) -> usize {
        self.text.as_ref().map_or_else(|| self.fields.to_string().len(), String::len)
    }

    /// Appends the next part, if readers would fold the two into one anyway.
    fn join(&mut self, next: &Self) -> bool {
        let (Some(text), Some(more)) = (&mut self.text, &next.text) else { return false };
        let fits = self.fields == next.fields
            && self.fields["done"] != true
            && text.len() + more.len() <= CHUNK_BYTES;
        if fits {
            text.push_str(more);
        }
        fits
    }

    fn into_chunk(self) -> Value {
        let Self { mut fields, text } = self;
        if fields == json!({ "type": "text" }) {
            return json!({ "content": text.unwrap_or_default() });
        }
        if fields["type"] == "text" {
            return json!({ "content": text.unwrap_or_default(), "part": fields });
        }
        if let Some(text) = text {
            let name = text_field(&fields);
            fields[name] = text.into();
        }
        json!({ "part": fields })
    }
}

enum Unsent {
    Part(Part),
    Step { checkpoint: Value, number: u64 },
    Checkpoint { checkpoint: Value, number: u64 },
}

#[derive(Default)]
pub struct Outbox {
    unsent: VecDeque<Unsent>,
    bytes: usize,
    is_sending: bool,
    sent_steps: u64,
    added_steps: u64,
    pub stored_steps: u64,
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
                let piece = text.drain(..text.floor_char_boundary(CHUNK_BYTES)).collect();
                let mut fields = part.fields.clone();
                fields.as_object_mut().and_then(|fields| fields.remove("done"));
                self.unsent.push_back(Unsent::Part(Part { fields, text: Some(piece) }));
            }
        }
        if let Some(Unsent::Part(last)) = self.unsent.back_mut()
            && last.join(&part)
        {
            return;
        }
        self.unsent.push_back(Unsent::Part(part));
    }

    /// Returns the step's number. The step replaces an unsent one, so that parallel branches share one write of the checkpoint.
    pub fn add_step(&mut self, checkpoint: Value) -> u64 {
        self.unsent.retain(|unsent| matches!(unsent, Unsent::Part(_)));
        self.added_steps += 1;
        self.unsent.push_back(Unsent::Step { checkpoint, number: self.added_steps });
        self.added_steps
    }

    /// Like a step, but it makes no output final.
    pub fn add_checkpoint(&mut self, checkpoint: Value) -> u64 {
        self.added_steps += 1;
        self.unsent.push_back(Unsent::Checkpoint { checkpoint, number: self.added_steps });
        self.added_steps
    }

    /// The next action on the claim, and its fields.
    pub fn take(&mut self) -> Option<(&'static str, Value)> {
        let next = self.unsent.pop_front()?;
        self.is_sending = true;
        let mut chunk = match next {
            Unsent::Checkpoint { checkpoint, number } => {
                self.sent_steps = number;
                return Some(("renew", json!({ "checkpoint": checkpoint })));
            }
            Unsent::Part(part) => {
                self.bytes -= part.bytes();
                part.into_chunk()
            }
            Unsent::Step { checkpoint, number } => {
                self.sent_steps = number;
                json!({ "part": { "type": "step" }, "checkpoint": checkpoint })
            }
        };
        self.sent_chunks += 1;
        chunk["idempotency_key"] = self.sent_chunks.to_string().into();
        Some(("stream_chunk", chunk))
    }

    pub fn acknowledge(&mut self) {
        self.is_sending = false;
        self.stored_steps = self.sent_steps;
    }
}
