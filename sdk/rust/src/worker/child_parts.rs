//! Turns a child's stream into the parts that its parent writes. It does no I/O.

mod text_digest;

use std::collections::VecDeque;

use serde_json::{Value, json};

use self::text_digest::TextDigest;
use super::waits::digest;
use crate::client::history::{is_answer_text, text_of};
use crate::client::{items, text};
use crate::error::{Error, Result};
use crate::sse::Event;

pub enum Item {
    Part(Value),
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
    pub taken_to: u64,
    taken_text: TextDigest,
    /// The seq of a chunk that takes back parts which the parent has taken.
    pub restart: Option<u64>,
    pub has_ended: bool,
}

impl ChildParts {
    pub fn new(child: &str, buffer_to: u64) -> Self {
        Self {
            child: child.to_owned(),
            buffer_to,
            ..Self::default()
        }
    }

    pub fn read(&mut self, Event { name, data, .. }: &Event, relayed: u64) -> Result {
        let number = |field: &str| data[field].as_u64().unwrap_or_default();
        match name.as_str() {
            "stream.joined" if data["truncated"] == true => {
                return self.unreadable("stream_expired", "expired");
            }
            "stream.joined" => self.buffer_to = self.buffer_to.max(number("seq")),
            "stream.restart" if number("keep_seq") < relayed && relayed <= self.read_to => {
                return self.unreadable(
                    "restarted",
                    "discarded output that this task already committed",
                );
            }
            "stream.restart" if self.taken_to > number("keep_seq") => {
                self.restart = Some(self.read_to + 1)
            }
            "stream.restart" => self.buffer.retain(|(seq, _)| *seq <= number("keep_seq")),
            "stream.chunk" if number("seq") == self.read_to + 1 => {
                self.read_to += 1;
                self.buffer
                    .extend(item_of(&self.child, data).map(|item| (self.read_to, item)));
            }
            "stream.done" | "stream.error"
                if self.read_to >= self.buffer_to && data["error"]["type"] != "chunks_lost" =>
            {
                self.has_ended = true;
            }
            "stream.chunk" | "stream.done" | "stream.error" => {
                return self.unreadable("chunks_lost", "lost chunks");
            }
            _ => {}
        }

        Ok(())
    }

    pub fn take(&mut self) -> Option<(u64, Item)> {
        let (seq, item) = self
            .buffer
            .pop_front_if(|_| self.read_to >= self.buffer_to)?;
        self.taken_to = seq;
        match &item {
            Item::Part(part) if is_answer_text(part) => self.taken_text.add(text(&part["text"])),
            Item::Part(_) => {}
            Item::Step => self.taken_text.compact(),
        }
        Some((seq, item))
    }

    /// The length and the digest of the text that the parent has taken.
    pub fn taken_text(&self) -> (usize, String) {
        self.taken_text.current()
    }

    /// Replaces an expired stream by the child's history, if that continues the text which is
    /// already final.
    pub fn finish_from(
        &mut self,
        history: &Value,
        relayed: u64,
        relayed_text: Option<(usize, String)>,
    ) -> Result {
        let (parts, whole) = (items(&history["parts"]), text_of(&history["parts"]));
        let (mut left, expected) = relayed_text.unwrap_or_else(|| (0, digest(json!(""))));
        let seq_of = |part: &Value| part["seq"].as_u64().unwrap_or_default();

        // If the server has not kept the parts, the history has only the output, with the seq 0.
        let has_answer = history["status"] == "completed"
            && (!whole.is_empty() || parts.iter().any(|part| seq_of(part) > 0));
        if !has_answer || self.taken_to > 0 || digest(json!(whole.get(..left))) != expected {
            return self.unreadable("stream_expired", "expired");
        }

        let mut finals = Vec::new();
        let mut rest = Vec::new();
        for part in parts {
            let content = text(&part["text"]);
            let seq = seq_of(part).max(relayed + 1);
            if is_answer_text(part) {
                let (before, after) = content.split_at(left.min(content.len()));
                left -= before.len();
                finals.push((relayed, json!({ "content": before })));
                rest.push((seq, json!({ "content": after })));
                continue;
            }

            let mut fields = part.as_object().cloned().unwrap_or_default();
            fields.remove("seq");
            let chunk = json!({ "content": content, "part": fields });
            let is_final = (1..=relayed).contains(&seq_of(part));
            finals.extend(is_final.then(|| (relayed, chunk.clone())));

            // A task's part may have changed its status since, and replaces the earlier one.
            rest.extend((!is_final || part["type"] == "task").then_some((seq, chunk)));
        }

        let chunks = finals
            .into_iter()
            .chain(rest)
            .filter(|(_, chunk)| chunk["part"]["type"] != "step");
        self.buffer = chunks
            .filter_map(|(seq, chunk)| Some((seq, item_of(&self.child, &chunk)?)))
            .collect();
        self.buffer_to = 0;
        self.has_ended = true;
        Ok(())
    }

    fn unreadable(&self, code: &'static str, why: &str) -> Result {
        let message = format!(
            "the output of the child task {} cannot be streamed, because the child's stream has {why}. To \
             continue without that output, remove the `stream` option from task.call() and retry this task. \
             To run the child again, retry with `from` set to the call's step number",
            self.child
        );
        Err(Error::coded(code, message))
    }
}

fn item_of(child: &str, chunk: &Value) -> Option<Item> {
    let mut part = chunk
        .get("part")
        .cloned()
        .unwrap_or_else(|| json!({ "type": "text" }));
    let content = text(&chunk["content"]);
    match text(&part["type"]) {
        "step" => return Some(Item::Step),
        "text" if part["parent"].is_null() => {
            return (!content.is_empty())
                .then(|| Item::Part(json!({ "type": "text", "text": content })));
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
    Some(Item::Part(part))
}
