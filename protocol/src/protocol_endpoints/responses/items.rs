//! Tracks the output items of one Responses API response, and writes the numbered events that build
//! them.
//!
//! To *retract* an item is to tell the client to discard it, because the worker that wrote it has
//! crashed.

use std::collections::HashSet;

use crate::protocol_endpoints::object::{Object, object};

/// The kind of content in an item that is being streamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ItemContent {
    Text,
    Refusal,
    /// Reasoning is sent as a reasoning *summary*. The events for summaries have the same names in
    /// OpenAI's API and in the Open Responses specification, so clients of both understand them.
    Reasoning,
}

/// An item that is still being streamed. It has exactly one content part.
pub(super) struct StreamingOutputItem {
    content: ItemContent,
    id: String,
    pub index: usize,
    pub text: String,
    pub phase: Option<String>,
    /// The byte offset in `text` at which the newest text part starts. One item can hold several
    /// text parts, and a citation's indexes count from the start of its own part.
    pub part_start: usize,
    annotations: Vec<Object>,
}

impl StreamingOutputItem {
    fn content_part(&self) -> Object {
        match self.content {
            ItemContent::Text => {
                object! { "type": "output_text", "text": self.text, "annotations": self.annotations, "logprobs": [(); 0] }
            }
            ItemContent::Refusal => object! { "type": "refusal", "refusal": self.text },
            ItemContent::Reasoning => object! { "type": "summary_text", "text": self.text },
        }
    }

    fn item(&self, status: &str, pieces: &[Object]) -> Object {
        let item = object! { "id": self.id, "status": status, "phase": self.phase };
        match self.content {
            ItemContent::Reasoning => item.with("type", "reasoning").with("summary", pieces),
            _ => item
                .with("type", "message")
                .with("role", "assistant")
                .with("content", pieces),
        }
    }

    fn event(&self, subject: &str, change: &str) -> Object {
        let index_field = if self.content == ItemContent::Reasoning {
            "summary_index"
        } else {
            "content_index"
        };
        object! { "type": format!("response.{subject}.{change}"), "item_id": self.id, "output_index": self.index }
            .with(index_field, &0)
    }

    fn content_part_event(&self, change: &str) -> Object {
        let subject = if self.content == ItemContent::Reasoning {
            "reasoning_summary_part"
        } else {
            "content_part"
        };
        self.event(subject, change)
            .with("part", &self.content_part())
    }

    fn text_event(&self, change: &str) -> Object {
        match self.content {
            ItemContent::Text => self.event("output_text", change).with("logprobs", &[(); 0]),
            ItemContent::Refusal => self.event("refusal", change),
            ItemContent::Reasoning => self.event("reasoning_summary_text", change),
        }
    }
}

fn item_event(change: &str, index: usize, item: &Object) -> Object {
    object! { "type": format!("response.output_item.{change}"), "output_index": index, "item": item }
}

pub(super) struct OutputItems {
    /// The `sequence_number` of the next event.
    pub next_number: u64,
    /// Events with lower numbers are counted but not sent, because the client has already received
    /// them.
    first_number: u64,
    /// The finished items, by `output_index`. An entry is `None` if its item is still open or was
    /// retracted.
    done: Vec<Option<Object>>,
    ids: HashSet<String>,
}

impl OutputItems {
    pub fn starting_at(first_number: u64) -> Self {
        Self {
            next_number: 0,
            first_number,
            done: Vec::new(),
            ids: HashSet::new(),
        }
    }

    /// Returns whether the next event will be sent to the client.
    pub const fn will_send_next_event(&self) -> bool {
        self.next_number >= self.first_number
    }

    pub fn emit(&mut self, events: &mut Vec<Object>, event: impl FnOnce() -> Object) {
        if self.will_send_next_event() {
            events.push(event().with("sequence_number", &self.next_number));
        }
        self.next_number += 1;
    }

    pub fn output(&self) -> Vec<&Object> {
        self.done.iter().flatten().collect()
    }

    pub fn open(
        &mut self,
        content: ItemContent,
        id: String,
        phase: Option<String>,
        events: &mut Vec<Object>,
    ) -> StreamingOutputItem {
        let index = self.done.len();
        self.done.push(None);
        let id = if self.ids.insert(id.clone()) {
            id
        } else {
            format!("{id}-{index}")
        };

        let item = StreamingOutputItem {
            content,
            id,
            index,
            text: String::new(),
            phase,
            part_start: 0,
            annotations: Vec::new(),
        };

        self.emit(events, || {
            item_event("added", index, &item.item("in_progress", &[]))
        });
        self.emit(events, || item.content_part_event("added"));
        item
    }

    pub fn extend(
        &mut self,
        item: &mut StreamingOutputItem,
        delta: &str,
        events: &mut Vec<Object>,
    ) {
        item.text.push_str(delta);
        self.emit(events, || item.text_event("delta").with("delta", delta));
    }

    pub fn annotate(
        &mut self,
        item: &mut StreamingOutputItem,
        annotation: Object,
        events: &mut Vec<Object>,
    ) {
        let fields =
            object! { "annotation_index": item.annotations.len(), "annotation": annotation };
        self.emit(events, || {
            item.event("output_text.annotation", "added")
                .with_defaults(fields)
        });
        item.annotations.push(annotation);
    }

    pub fn close(&mut self, item: &StreamingOutputItem, status: &str, events: &mut Vec<Object>) {
        let field = if item.content == ItemContent::Refusal {
            "refusal"
        } else {
            "text"
        };
        self.emit(events, || item.text_event("done").with(field, &item.text));
        self.emit(events, || item.content_part_event("done"));
        let finished_item = item.item(status, &[item.content_part()]);
        self.emit(events, || item_event("done", item.index, &finished_item));
        self.done[item.index] = Some(finished_item);
    }

    /// Retracts an item by closing it as empty. The `done` event of its text is omitted, because
    /// the Python client would try to parse the text at that event.
    pub fn retract(&mut self, item: &StreamingOutputItem, events: &mut Vec<Object>) {
        self.emit(events, || {
            item_event("done", item.index, &item.item("incomplete", &[]))
        });
    }

    /// Removes a closed item from the response's output.
    pub fn remove(&mut self, index: usize) {
        self.done[index] = None;
    }

    /// Adds an item that is already complete.
    pub fn add_complete(&mut self, item: Object, events: &mut Vec<Object>) {
        let index = self.done.len();
        if item.kind() == "function_call" {
            let started_item = item
                .clone()
                .with("arguments", "")
                .with("status", "in_progress");
            let event = |change: &str| {
                let kind = format!("response.function_call_arguments.{change}");
                object! { "type": kind, "item_id": item.json("id"), "output_index": index }
            };

            self.emit(events, || item_event("added", index, &started_item));
            self.emit(events, || {
                event("delta").with("delta", &item.json("arguments"))
            });
            self.emit(events, || {
                event("done").with_defaults(item.only(&["name", "arguments"]))
            });
        } else {
            self.emit(events, || item_event("added", index, &item));
        }

        self.emit(events, || item_event("done", index, &item));
        self.done.push(Some(item));
    }
}
