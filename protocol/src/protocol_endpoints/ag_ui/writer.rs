//! Converts the parts of one task's output into AG-UI events.
//!
//! A part that a sub-agent wrote has the sub-agent's id in its `parent` field.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::AG_UI;
use crate::base::json::Json;
use crate::protocol_endpoints::follower::take_unsent_text;
use crate::protocol_endpoints::history::seq_of;
use crate::protocol_endpoints::object::{Object, object};
use crate::protocol_endpoints::questions::{ClientToolCalls, result_text};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::fingerprint;

/// The prefixes of event types that are never forwarded from a `raw` part, because the client
/// throws an error if such an event is out of order.
const STRUCTURAL_EVENT_PREFIXES: &[&str] = &[
    "RUN_",
    "TEXT_MESSAGE_",
    "TOOL_CALL_",
    "REASONING_MESSAGE_",
    "SUBAGENT_",
    "THINKING_",
];

/// If a model reuses a call id, this separator and a unique suffix are appended to the id.
/// Otherwise, the client would overwrite the earlier call.
pub(super) const REUSED_ID_SEPARATOR: &str = "_reused_";

/// A text, reasoning or tool call that has started but not ended.
struct StreamingItem {
    /// The template for content events, without the `delta` field.
    content_event: Object,
    end_event: Object,
    sent_bytes: usize,
}

struct WrittenCall {
    seq: u64,
    /// The call's `toolCallId` and `subagentRunId`.
    ids: Object,
    /// The message id of the call's first result. A later result replaces that message.
    result_id: Option<String>,
}

/// The assistant message that the next tool call belongs to.
struct ParentMessage {
    id: String,
    /// The sub-agent that wrote the message, if any.
    sub_agent: Option<Json>,
}

#[derive(Default)]
pub(super) struct EventWriter {
    /// The prefix of the message ids that this writer generates.
    id_prefix: String,
    /// The open texts and reasoning, by sequence number.
    open_texts: BTreeMap<u64, StreamingItem>,
    /// The tool calls whose arguments are still streaming, by sequence number.
    open_arguments: BTreeMap<u64, StreamingItem>,
    /// The sequence number of an open text that has no id. Such a text ends when the next part
    /// starts.
    unnamed_text_seq: Option<u64>,
    last_seq: u64,
    calls: HashMap<String, WrittenCall>,
    /// The ids of the tool calls in the conversation's earlier turns.
    pub earlier_call_ids: HashSet<String>,
    client_calls: ClientToolCalls,
    current_message: Option<ParentMessage>,
}

impl EventWriter {
    pub fn new(prefix: &str, earlier_calls: HashSet<String>) -> Self {
        Self {
            id_prefix: prefix.into(),
            earlier_call_ids: earlier_calls,
            ..Self::default()
        }
    }

    pub fn write_all(&mut self, parts: &[StreamPart]) -> Vec<Object> {
        let mut events = Vec::new();
        for part in parts {
            self.write_part(part, &mut events);
        }
        events
    }

    /// Returns the id by which the client knows a call, if the call has no result yet.
    pub fn open_call_id(&self, id: &str) -> Option<String> {
        self.calls
            .get(id)
            .filter(|call| call.result_id.is_none())?
            .ids
            .string("toolCallId")
    }

    pub fn message_id(&self, part: &StreamPart) -> String {
        AG_UI
            .extra_fields(part)
            .string("messageId")
            .unwrap_or_else(|| format!("{}-{}", self.id_prefix, seq_of(part)))
    }

    pub fn write_part(&mut self, part: &StreamPart, events: &mut Vec<Object>) {
        let is_new = seq_of(part) > self.last_seq
            && !(part.kind == PartKind::Data && part.is_true("transient"));
        if is_new {
            self.last_seq = seq_of(part);
            events.extend(
                self.unnamed_text_seq
                    .take()
                    .and_then(|seq| Some(self.open_texts.remove(&seq)?.end_event)),
            );
        }

        if part.kind.ends_text() {
            events.extend(
                std::mem::take(&mut self.open_texts)
                    .into_values()
                    .map(|open| open.end_event),
            );
            self.current_message = None;
        }

        let custom = |name| {
            object! { "type": "CUSTOM", "name": name, "subagentRunId": part.get("parent") }
                .with_defaults(AG_UI.extra_fields(part))
        };
        match part.kind {
            PartKind::Text | PartKind::Reasoning => self.write_text(part, events),
            PartKind::Message if is_new => {
                self.write_text(&part.clone().with("done", &true), events)
            }
            PartKind::ToolCall => self.write_call(part, events),
            PartKind::ToolResult => self.write_result(part, events),
            PartKind::Wait | PartKind::Answer => {
                events.extend(
                    std::mem::take(&mut self.open_arguments)
                        .into_values()
                        .map(|open| open.end_event),
                );
                if let Some(result) = self.client_calls.track_part(part) {
                    self.write_result(&result, events);
                }
            }
            PartKind::File => {
                let file = object! { "url": part.get("url"), "media_type": part.get("media_type"), "name": part.get("name") };
                events.push(custom(Some("file".into())).with("value", &file));
            }
            PartKind::Data => {
                events.push(custom(part.string("name")).with_nullable("value", part.get("data")))
            }
            PartKind::Task => write_sub_agent(part, events),
            PartKind::Raw => events.extend(AG_UI.raw_event(part).filter(|event| {
                !event.kind().is_empty()
                    && !STRUCTURAL_EVENT_PREFIXES
                        .iter()
                        .any(|start| event.kind().starts_with(start))
            })),
            PartKind::Step | PartKind::Message => {}
        }
    }

    fn write_text(&mut self, part: &StreamPart, events: &mut Vec<Object>) {
        let seq = seq_of(part);
        if !self.open_texts.contains_key(&seq) {
            let extra = AG_UI.extra_fields(part);
            let (type_prefix, role) = match part.kind {
                PartKind::Reasoning => ("REASONING", "reasoning"),
                PartKind::Message => ("TEXT", "user"),
                _ => ("TEXT", "assistant"),
            };

            let id = self.message_id(part);
            let event = |stage| object! { "type": format!("{type_prefix}_MESSAGE_{stage}"), "messageId": id, "subagentRunId": part.get("parent") };
            events.push(event("START").with("role", role).with_defaults(extra));
            self.open_texts.insert(
                seq,
                StreamingItem {
                    content_event: event("CONTENT"),
                    end_event: event("END"),
                    sent_bytes: 0,
                },
            );
            self.unnamed_text_seq = part.get("id").is_none().then_some(seq);
            self.current_message = (part.kind == PartKind::Text).then(|| ParentMessage {
                id,
                sub_agent: part.get("parent").cloned(),
            });
        }

        write_delta(&mut self.open_texts, part, events);
    }

    /// Writes the events of a tool call. More arguments may arrive after the call's end event has
    /// been sent. The call is then started again, which makes the client overwrite the earlier
    /// arguments.
    fn write_call(&mut self, part: &StreamPart, events: &mut Vec<Object>) {
        let seq = seq_of(part);
        if !self.open_arguments.contains_key(&seq) {
            let id = part.string("id").unwrap_or_default();
            let mut client_call_id = id.clone();
            let is_reused = match self.calls.get(&id) {
                Some(call) => call.seq != seq && call.result_id.is_some(),
                None => self.earlier_call_ids.contains(&id),
            };

            // A reused id gets a suffix, unless the call came from an AG-UI server. That server
            // expects its original id in the call's result.
            if is_reused && AG_UI.extra_fields(part).is_empty() {
                self.calls.remove(&id);
                client_call_id = format!(
                    "{id}{REUSED_ID_SEPARATOR}{:x}",
                    fingerprint(&Json::from_value(&self.message_id(part))) as u32
                );
            }

            let parent_message = if self.calls.contains_key(&id) {
                None
            } else {
                self.parent_message_id(part)
            };
            let ids = object! { "toolCallId": client_call_id, "subagentRunId": part.get("parent") };
            let call = self.calls.entry(id).or_insert(WrittenCall {
                seq,
                ids,
                result_id: None,
            });

            call.seq = seq;
            let event = |stage| call.ids.clone().with("type", &format!("TOOL_CALL_{stage}"));
            let name = part.string("name").unwrap_or_else(|| "tool".into());
            events.push(
                event("START")
                    .with("toolCallName", &name)
                    .with("parentMessageId", &parent_message)
                    .with_defaults(AG_UI.extra_fields(part)),
            );

            self.open_arguments.insert(
                seq,
                StreamingItem {
                    content_event: event("ARGS"),
                    end_event: event("END"),
                    sent_bytes: 0,
                },
            );
        }

        write_delta(&mut self.open_arguments, part, events);
    }

    fn parent_message_id(&mut self, call: &StreamPart) -> Option<String> {
        let extra = AG_UI.extra_fields(call);
        if !extra.is_empty() {
            return extra.string("parentMessageId");
        }

        let previous = self
            .current_message
            .take()
            .filter(|message| message.sub_agent.as_ref() == call.get("parent"));
        let message = previous.unwrap_or_else(|| ParentMessage {
            id: self.message_id(call),
            sub_agent: call.get("parent").cloned(),
        });
        Some(self.current_message.insert(message).id.clone())
    }

    fn write_result(&mut self, result: &StreamPart, events: &mut Vec<Object>) {
        let own_id = self.message_id(result);
        let Some(call) = result.string("call").and_then(|id| self.calls.get_mut(&id)) else {
            return;
        };

        self.current_message = None;
        events.extend(
            self.open_arguments
                .remove(&call.seq)
                .map(|open| open.end_event),
        );
        let extra = AG_UI
            .extra_fields(result)
            .only(&["content", "error", "metadata"]);
        let event = object! { "type": "TOOL_CALL_RESULT", "role": "tool", "messageId": call.result_id.get_or_insert(own_id) };
        events.push(
            event
                .with_defaults(call.ids.clone())
                .with_defaults(extra)
                .with_defaults(object! { "content": result_text(result) }),
        );
    }
}

pub(super) fn call_ids(parts: &[StreamPart]) -> impl Iterator<Item = String> {
    parts
        .iter()
        .filter(|part| part.kind == PartKind::ToolCall)
        .filter_map(|call| call.string("id"))
}

/// Writes the new text of an open item, and ends the item if the part is done.
fn write_delta(
    open_items: &mut BTreeMap<u64, StreamingItem>,
    part: &StreamPart,
    events: &mut Vec<Object>,
) {
    let Some(open) = open_items.get_mut(&seq_of(part)) else {
        return;
    };

    let delta = take_unsent_text(part.text(), &mut open.sent_bytes);
    if !delta.is_empty() {
        events.push(open.content_event.clone().with("delta", delta));
    }

    if part.is_true("done") {
        events.extend(open_items.remove(&seq_of(part)).map(|open| {
            open.end_event
                .with_defaults(AG_UI.extra_fields(part).only(&["metadata"]))
        }));
    }
}

/// Writes a sub-agent's status. A start event is written with every status. That is harmless,
/// because `SpanTracker` later drops the duplicates.
fn write_sub_agent(part: &StreamPart, events: &mut Vec<Object>) {
    let extra = AG_UI.extra_fields(part);
    let event = |kind| object! { "type": kind, "subagentRunId": part.get("id") };
    let started = event("SUBAGENT_STARTED").with("name", &part.get("name").or(part.get("id")));
    let start_fields = extra.without(&["result", "outcome", "message", "code"]);
    events.push(
        started
            .with("parentSubagentRunId", &part.get("parent"))
            .with_defaults(start_fields),
    );

    match part.string("status").unwrap_or_default().as_str() {
        status @ ("failed" | "cancelled") => {
            events.push(
                event("SUBAGENT_ERROR")
                    .with_defaults(extra.only(&["message", "code"]))
                    .with_defaults(object! { "message": status }),
            );
        }
        status if status == "completed" || part.is_true("done") => events
            .push(event("SUBAGENT_FINISHED").with_defaults(extra.only(&["result", "outcome"]))),
        _ => {}
    }
}
