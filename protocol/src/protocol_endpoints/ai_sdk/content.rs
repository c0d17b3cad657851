//! Writes the AI SDK's events for texts, files, data and sources, and determines the finish reason.

use super::AI_SDK;
use crate::base::json::Json;
use crate::protocol_endpoints::citations::citations_in;
use crate::protocol_endpoints::history::seq_of;
use crate::protocol_endpoints::object::{Object, object};
use crate::protocol_endpoints::relay::EarlyEnd;
use crate::streams::part::{PartKind, StreamPart};

/// A text or reasoning part that is still being streamed.
pub(super) struct OpenText {
    pub kind: &'static str,
    pub id: String,
    pub sent_bytes: usize,
    pub is_started: bool,
    pub extra: Option<Json>,
}

impl OpenText {
    fn event(&self, suffix: &str) -> Object {
        object! { "type": format!("{}-{suffix}", self.kind), "id": self.id }
            .with_defaults(AI_SDK.fields_in(self.extra.as_ref()).without(&[]))
    }

    pub fn start(&mut self, events: &mut Vec<Object>) {
        if !std::mem::replace(&mut self.is_started, true) {
            events.push(self.event("start"));
        }
    }

    pub fn end(self) -> Option<Object> {
        self.is_started.then(|| self.event("end"))
    }
}

/// Formats a part that is sent as a single event: a file, a data part, a sub-agent's status or a
/// steering message. These parts have the same format in a stream and in a stored message.
pub(super) fn single_event_part(part: &StreamPart) -> Object {
    let data = |name: &str| object! { "type": format!("data-{name}"), "id": part.get("id") };
    let event = match part.kind {
        PartKind::File => {
            object! { "type": "file", "url": part.get("url"), "mediaType": part.get("media_type"), "filename": part.get("name") }
        }
        PartKind::Task => data("task").with(
            "data",
            &Object::from_json(Some(&Json::from_value(part)))
                .only(&["id", "name", "status", "task_id"]),
        ),
        PartKind::Message => data("steering").with(
            "data",
            &object! { "id": part.get("id"), "text": part.text() },
        ),
        _ => data(&part.string("name").unwrap_or_default())
            .with_nullable("data", part.get("data"))
            .with("transient", &part.get("transient")),
    };
    event.with_defaults(AI_SDK.extra_fields(part))
}

/// Returns the events for a `raw` part. A part that came from an AI SDK server yields its original
/// event. A part from another protocol yields the web pages that it cites.
pub(super) fn raw_events(part: &StreamPart) -> Vec<Object> {
    if let Some(event) = AI_SDK.raw_event(part) {
        return vec![event];
    }

    let source = |(index, citation): (usize, Object)| {
        let id = format!("source-{}-{index}", seq_of(part));
        citation
            .only(&["url", "title"])
            .with("type", "source-url")
            .with("sourceId", &id)
    };
    citations_in(part)
        .into_iter()
        .filter(|citation| citation.has("url"))
        .enumerate()
        .map(source)
        .collect()
}

pub(super) fn finish_reason(parts: &[StreamPart]) -> &'static str {
    match EarlyEnd::find_in_parts(parts) {
        Some(EarlyEnd::TokenLimit) => "length",
        Some(EarlyEnd::ContentFilter) => "content-filter",
        None => "stop",
    }
}
