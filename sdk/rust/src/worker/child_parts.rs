//! Turns a child's stream into the parts that its parent writes. It does no I/O.

use std::collections::VecDeque;

use serde_json::{Value, json};

use super::outbox::Part;
use crate::client::text;
use crate::error::{Error, Result};
use crate::sse::Event;

pub enum Item {
    Part(Part),
    /// The child's output up to here is final.
    Step,
}

#[derive(Default)]
pub struct ChildParts {
    child: String,
    /// The items that the parent has not taken, each with its seq.
    buffer: VecDeque<(u64, Item)>,
    /// Nothing is taken before this chunk is read, since a restart up to there may take parts back.
    buffer_to: u64,
    read_to: u64,
    /// The seq of the last part that the parent has taken.
    taken_to: u64,
    /// The seq of a chunk that takes back parts which the parent has taken.
    pub restart: Option<u64>,
    pub has_ended: bool,
}

impl ChildParts {
    pub fn new(child: &str, buffer_to: u64) -> Self {
        Self { child: child.to_owned(), buffer_to, ..Self::default() }
    }

    pub fn read(&mut self, Event { name, data, .. }: &Event) -> Result {
        let number = |field: &str| data[field].as_u64().unwrap_or_default();
        let unreadable =
            |code, why| Err(Error::coded(code, format!("the stream of the child {} has {why}", self.child)));
        match name.as_str() {
            "stream.joined" if data["truncated"] == true => return unreadable("stream_expired", "expired"),
            "stream.joined" => self.buffer_to = self.buffer_to.max(number("seq")),
            "stream.restart" if self.taken_to > number("keep_seq") => self.restart = Some(self.read_to + 1),
            "stream.restart" => self.buffer.retain(|(seq, _)| *seq <= number("keep_seq")),
            "stream.chunk" if number("seq") == self.read_to + 1 => {
                self.read_to += 1;
                self.buffer.extend(item_of(&self.child, data).map(|item| (self.read_to, item)));
            }
            "stream.done" | "stream.error"
                if self.read_to >= self.buffer_to && data["error"]["type"] != "chunks_lost" =>
            {
                self.has_ended = true;
            }
            "stream.chunk" | "stream.done" | "stream.error" => {
                return unreadable("chunks_lost", "lost chunks");
            }
            _ => {}
        }
        Ok(())
    }

    pub fn take(&mut self) -> Option<(u64, Item)> {
        let (seq, item) = self.buffer.pop_front_if(|_| self.read_to >= self.buffer_to)?;
        self.taken_to = seq;
        Some((seq, item))
    }
}

fn item_of(child: &str, chunk: &Value) -> Option<Item> {
    let mut part = chunk.get("part").cloned().unwrap_or_else(|| json!({ "type": "text" }));
    let content = text(&chunk["content"]);
    match text(&part["type"]) {
        "step" => return Some(Item::Step),
        "text" if part["parent"].is_null() => {
            return (!content.is_empty())
                .then(|| Item::Part(json!({ "type": "text", "text": content }).into()));
        }
        "text" => part["text"] = content.into(),
        "reasoning" | "tool_call" | "tool_result" | "file" | "data" | "task" => {}
        _ => return None,
    }
    for field in ["id", "call", "parent"] {
        if let Some(id) = part[field].as_str() {
            part[field] = format!("{child}:{id}").into();
        }
    }
    if part["parent"].is_null() {
        part["parent"] = child.into();
    }
    Some(Item::Part(part.into()))
}
