//! Converts the events of a child's stream into the parts that a streamed call writes to the
//! parent's stream. This module does no I/O.
//!
//! Output is *final* once a later attempt can no longer discard it. When the child starts a new
//! attempt, its stream *restarts* and discards the output that was not final.
//!
//! The child marks its final output with `step` parts. Everything before a `step` part is final.

use std::collections::VecDeque;

use serde_json::{Value, json};

use crate::error::{Error, Result, TaskError};
use crate::json::view;
use crate::parts::{PartView, StreamEventData, Turn, answer_text};
use crate::sse::Event;
use crate::worker::replay::digests::digest;
use crate::worker::replay::text_digest::TextDigest;

pub enum RelayedItem {
    Part(Value),
    /// The child's output up to here can no longer be discarded.
    Step,
}

#[derive(Default)]
pub struct RelayedParts {
    child: String,
    /// The items that the parent has not taken yet, each with its sequence number in the child's
    /// stream.
    buffer: VecDeque<(u64, RelayedItem)>,
    /// The sequence number of the newest chunk that the server is known to have. `take` returns
    /// nothing until this chunk has been read, because an unread event may be a restart that
    /// discards earlier chunks.
    buffer_to: u64,
    /// The sequence number of the last chunk that was read.
    read_to: u64,
    /// The sequence number of the last item that the parent has taken.
    pub taken_to: u64,
    taken_text: TextDigest,
    /// Set if the child restarted its stream and discarded parts that the parent had already taken.
    /// The value is the sequence number of the first chunk after the restart.
    pub restart: Option<u64>,
    /// Whether that restart has also discarded parts whose copy is final.
    pub has_discarded_final: bool,
    pub has_ended: bool,
}

impl RelayedParts {
    pub fn new(child: &str, buffer_to: u64) -> Self {
        Self {
            child: child.to_owned(),
            buffer_to,
            ..Self::default()
        }
    }

    /// Reads one event of the child's stream. `relayed` is the sequence number of the last child
    /// chunk that has been permanently copied to the parent's stream.
    pub fn read(&mut self, event: &Event, relayed: u64) -> Result {
        let data: StreamEventData<'_> = view(&event.data);
        let has_lost_chunks = view::<TaskError<'_>>(&data.error).kind == Some("chunks_lost");
        match event.name.as_str() {
            "stream.joined" if data.truncated => {
                return self.unreadable("stream_expired", "expired");
            }
            "stream.joined" => self.buffer_to = self.buffer_to.max(data.seq),
            // A restart discards all chunks after the sequence number `keep_seq`.
            "stream.restart" if data.keep_seq < relayed && relayed <= self.read_to => {
                self.restart = Some(self.read_to + 1);
                self.has_discarded_final = true;
            }
            "stream.restart" if self.taken_to > data.keep_seq => {
                self.restart = Some(self.read_to + 1)
            }
            "stream.restart" => self.buffer.retain(|(seq, _)| *seq <= data.keep_seq),
            "stream.chunk" if data.seq == self.read_to + 1 => {
                self.read_to += 1;
                if let Some(item) = to_item(&self.child, data.part, data.content) {
                    self.buffer.push_back((self.read_to, item));
                }
            }
            "stream.done" | "stream.error"
                if self.read_to >= self.buffer_to && !has_lost_chunks =>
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

    pub fn take(&mut self) -> Option<(u64, RelayedItem)> {
        if self.read_to < self.buffer_to {
            return None;
        }

        let (seq, item) = self.buffer.pop_front()?;
        self.taken_to = seq;
        match &item {
            RelayedItem::Part(part) => {
                let part = PartView::new(part);
                if part.is_answer_text() {
                    self.taken_text.add(part.text());
                }
            }
            RelayedItem::Step => self.taken_text.compact(),
        }
        Some((seq, item))
    }

    /// Returns the length and the digest of the text that the parent has taken.
    pub fn taken_text(&self) -> (usize, String) {
        self.taken_text.current()
    }

    /// Reads the rest of the child's output from its stored response (`turn`). This is used when
    /// the child's stream has expired.
    ///
    /// # Errors
    ///
    /// Fails if the stored response does not start with the text that the parent has already
    /// permanently copied.
    pub fn finish_from(
        &mut self,
        turn: &Turn,
        relayed: u64,
        relayed_text: Option<(usize, String)>,
    ) -> Result {
        let full_text = answer_text(&turn.parts);
        let (mut relayed_bytes, relayed_digest) =
            relayed_text.unwrap_or_else(|| (0, digest(json!(""))));

        // The server does not always store the individual parts of a response. In that case, `turn`
        // contains only the task's output, and its sequence number is 0.
        let has_stored_parts = turn.parts.iter().any(|part| PartView::new(part).seq > 0);
        let has_answer = turn.status == "completed" && (!full_text.is_empty() || has_stored_parts);
        let continues_relayed_text =
            digest(json!(full_text.get(..relayed_bytes))) == relayed_digest;
        if !has_answer || self.taken_to > 0 || !continues_relayed_text {
            return self.unreadable("stream_expired", "expired");
        }

        let mut final_items = Vec::new();
        let mut new_items = Vec::new();
        for part in &turn.parts {
            let fields = PartView::new(part);
            let content = fields.text();
            let seq = fields.seq.max(relayed + 1);
            if fields.is_answer_text() {
                let (before, after) = content.split_at(relayed_bytes.min(content.len()));
                relayed_bytes -= before.len();
                final_items.extend(to_item(&self.child, None, before).map(|item| (relayed, item)));
                new_items.extend(to_item(&self.child, None, after).map(|item| (seq, item)));
                continue;
            }
            if fields.kind == "step" {
                continue;
            }

            let mut without_seq = part.as_object().cloned().unwrap_or_default();
            without_seq.remove("seq");
            let item = || to_item(&self.child, Some(without_seq.clone().into()), content);
            let is_final = (1..=relayed).contains(&fields.seq);
            if is_final {
                final_items.extend(item().map(|item| (relayed, item)));
            }

            // A `task` part shows the status of one of the child's own children. That status may
            // have changed, so write the part again even if it was already copied. The new part
            // replaces the old one.
            if !is_final || fields.kind == "task" {
                new_items.extend(item().map(|item| (seq, item)));
            }
        }

        self.buffer = final_items.into_iter().chain(new_items).collect();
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

/// Converts one chunk of the child's stream, or returns `None` if the chunk is not relayed.
///
/// The child's answer text becomes the parent's answer text. Other parts are nested under the
/// child, and their ids get the child's id as a prefix.
fn to_item(child: &str, part: Option<Value>, content: &str) -> Option<RelayedItem> {
    let mut part = part.unwrap_or_else(|| json!({ "type": "text" }));
    let fields = PartView::new(&part);
    let has_parent = fields.parent.is_some();
    match fields.kind {
        "step" => return Some(RelayedItem::Step),
        "text" if !has_parent && content.is_empty() => return None,
        "text" if !has_parent => {
            return Some(RelayedItem::Part(
                json!({ "type": "text", "text": content }),
            ));
        }
        "text" => part["text"] = content.into(),
        "reasoning" | "tool_call" | "tool_result" | "file" | "data" | "task" => {}
        _ => return None,
    }

    for field in ["id", "call", "parent"] {
        if let Some(Value::String(id)) = part.get_mut(field) {
            *id = format!("{child}:{id}");
        }
    }

    if !has_parent {
        part["parent"] = child.into();
    }
    Some(RelayedItem::Part(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_may_restart_its_whole_stream_after_the_copy_has_become_final() {
        let event = |name: &str, data: Value| Event {
            name: name.into(),
            data,
            ..Event::default()
        };
        let mut parts = RelayedParts::new("child", 0);
        let chunk = event("stream.chunk", json!({ "seq": 1, "content": "Hi" }));
        parts.read(&chunk, 0).unwrap();
        parts.take().unwrap();

        let restart = event("stream.restart", json!({ "keep_seq": 0 }));
        parts.read(&restart, 1).unwrap();
        assert_eq!((parts.restart, parts.has_discarded_final), (Some(2), true));
    }
}
