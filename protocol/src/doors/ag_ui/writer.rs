//! Converts the parts of one task's output into AG-UI events.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::AG_UI;
use crate::base::json::Json;
use crate::doors::follower::unsent;
use crate::doors::history::seq_of;
use crate::doors::object::{Object, object};
use crate::doors::questions::{ClientCalls, result_text};
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::fingerprint;

/// The prefixes of event types that are never forwarded from a `raw` part, because the client
/// throws an error if such an event is out of order.
const STRUCTURAL: &[&str] = &[
    "RUN_",
    "TEXT_MESSAGE_",
    "TOOL_CALL_",
    "REASONING_MESSAGE_",
    "SUBAGENT_",
    "THINKING_",
];

/// If a model reuses a call id, this separator and a unique suffix are appended to the id.
/// Otherwise, the client would overwrite the earlier call.
pub(super) const REUSED: &str = "_reused_";

/// A text, reasoning or tool call that has started but not ended.
struct Open {
    /// The template for content events, without the `delta` field.
    content: Object,
    end: Object,
    sent: usize,
}

struct Call {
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
pub(super) struct Writer {
    /// The prefix of the message ids that this writer generates.
    prefix: String,
    /// The open texts and reasoning, by sequence number.
    texts: BTreeMap<u64, Open>,
    /// The tool calls whose arguments are still streaming, by sequence number.
    inputs: BTreeMap<u64, Open>,
    /// The sequence number of an open text that has no id. Such a text ends when the next part
    /// starts.
    unnamed_text: Option<u64>,
    last_seq: u64,
    calls: HashMap<String, Call>,
    /// The ids of the tool calls in the conversation's earlier turns.
    pub earlier_calls: HashSet<String>,
    of_clients: ClientCalls,
    caller: Option<ParentMessage>,
}

impl Writer {
    pub fn new(prefix: &str, earlier_calls: HashSet<String>) -> Self {
        Self {
            prefix: prefix.into(),
            earlier_calls,
            ..Self::default()
        }
    }

    pub fn all(&mut self, parts: &[Part]) -> Vec<Object> {
        let mut events = Vec::new();
        for part in parts {
            self.part(part, &mut events);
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

    pub fn message_id(&self, part: &Part) -> String {
        AG_UI
            .extra(part)
            .string("messageId")
            .unwrap_or_else(|| format!("{}-{}", self.prefix, seq_of(part)))
    }

    pub fn part(&mut self, part: &Part, events: &mut Vec<Object>) {
        let is_new =
            seq_of(part) > self.last_seq && !(part.kind == PartKind::Data && part.is("transient"));
        if is_new {
            self.last_seq = seq_of(part);
            events.extend(
                self.unnamed_text
                    .take()
                    .and_then(|seq| Some(self.texts.remove(&seq)?.end)),
            );
        }

        if part.kind.ends_text() {
            events.extend(
                std::mem::take(&mut self.texts)
                    .into_values()
                    .map(|open| open.end),
            );
            self.caller = None;
        }

        let custom = |name| {
            object! { "type": "CUSTOM", "name": name, "subagentRunId": part.get("parent") }
                .or(AG_UI.extra(part))
        };
        match part.kind {
            PartKind::Text | PartKind::Reasoning => self.text(part, events),
            PartKind::Message if is_new => self.text(&part.clone().with("done", &true), events),
            PartKind::ToolCall => self.call(part, events),
            PartKind::ToolResult => self.result(part, events),
            PartKind::Wait | PartKind::Answer => {
                events.extend(
                    std::mem::take(&mut self.inputs)
                        .into_values()
                        .map(|open| open.end),
                );
                if let Some(result) = self.of_clients.result_in(part) {
                    self.result(&result, events);
                }
            }
            PartKind::File => {
                let file = object! { "url": part.get("url"), "media_type": part.get("media_type"), "name": part.get("name") };
                events.push(custom(Some("file".into())).with("value", &file));
            }
            PartKind::Data => {
                events.push(custom(part.string("name")).with_nullable("value", part.get("data")))
            }
            PartKind::Task => sub_agent(part, events),
            PartKind::Raw => events.extend(AG_UI.event(part).filter(|event| {
                !event.kind().is_empty()
                    && !STRUCTURAL
                        .iter()
                        .any(|start| event.kind().starts_with(start))
            })),
            PartKind::Step | PartKind::Message => {}
        }
    }

    fn text(&mut self, part: &Part, events: &mut Vec<Object>) {
        let seq = seq_of(part);
        if !self.texts.contains_key(&seq) {
            let extra = AG_UI.extra(part);
            let (type_prefix, role) = match part.kind {
                PartKind::Reasoning => ("REASONING", "reasoning"),
                PartKind::Message => ("TEXT", "user"),
                _ => ("TEXT", "assistant"),
            };

            let id = self.message_id(part);
            let event = |stage| object! { "type": format!("{type_prefix}_MESSAGE_{stage}"), "messageId": id, "subagentRunId": part.get("parent") };
            events.push(event("START").with("role", role).or(extra));
            self.texts.insert(
                seq,
                Open {
                    content: event("CONTENT"),
                    end: event("END"),
                    sent: 0,
                },
            );
            self.unnamed_text = part.get("id").is_none().then_some(seq);
            self.caller = (part.kind == PartKind::Text).then(|| ParentMessage {
                id,
                sub_agent: part.get("parent").cloned(),
            });
        }

        grow(&mut self.texts, part, events);
    }

    /// Writes a tool call. A call that grows after its end is started again, and the client then
    /// replaces its arguments.
    fn call(&mut self, part: &Part, events: &mut Vec<Object>) {
        let seq = seq_of(part);
        if !self.inputs.contains_key(&seq) {
            let id = part.string("id").unwrap_or_default();
            let mut client_call_id = id.clone();
            let is_reused = match self.calls.get(&id) {
                Some(call) => call.seq != seq && call.result_id.is_some(),
                None => self.earlier_calls.contains(&id),
            };

            // A call that came from an AG-UI server keeps its id, because the server needs that id
            // back.
            if is_reused && AG_UI.extra(part).is_empty() {
                self.calls.remove(&id);
                client_call_id = format!(
                    "{id}{REUSED}{:x}",
                    fingerprint(&Json::of(&self.message_id(part))) as u32
                );
            }

            let parent_message = if self.calls.contains_key(&id) {
                None
            } else {
                self.parent_message(part)
            };
            let ids = object! { "toolCallId": client_call_id, "subagentRunId": part.get("parent") };
            let call = self.calls.entry(id).or_insert(Call {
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
                    .or(AG_UI.extra(part)),
            );

            self.inputs.insert(
                seq,
                Open {
                    content: event("ARGS"),
                    end: event("END"),
                    sent: 0,
                },
            );
        }

        grow(&mut self.inputs, part, events);
    }

    fn parent_message(&mut self, call: &Part) -> Option<String> {
        let extra = AG_UI.extra(call);
        if !extra.is_empty() {
            return extra.string("parentMessageId");
        }

        let previous = self
            .caller
            .take()
            .filter(|message| message.sub_agent.as_ref() == call.get("parent"));
        let message = previous.unwrap_or_else(|| ParentMessage {
            id: self.message_id(call),
            sub_agent: call.get("parent").cloned(),
        });
        Some(self.caller.insert(message).id.clone())
    }

    fn result(&mut self, result: &Part, events: &mut Vec<Object>) {
        let own_id = self.message_id(result);
        let Some(call) = result.string("call").and_then(|id| self.calls.get_mut(&id)) else {
            return;
        };

        self.caller = None;
        events.extend(self.inputs.remove(&call.seq).map(|open| open.end));
        let extra = AG_UI.extra(result).only(&["content", "error", "metadata"]);
        let event = object! { "type": "TOOL_CALL_RESULT", "role": "tool", "messageId": call.result_id.get_or_insert(own_id) };
        events.push(
            event
                .or(call.ids.clone())
                .or(extra)
                .or(object! { "content": result_text(result) }),
        );
    }
}

pub(super) fn call_ids(parts: &[Part]) -> impl Iterator<Item = String> {
    parts
        .iter()
        .filter(|part| part.kind == PartKind::ToolCall)
        .filter_map(|call| call.string("id"))
}

/// Writes the new text of an open item, and ends the item if the part is done.
fn grow(open_items: &mut BTreeMap<u64, Open>, part: &Part, events: &mut Vec<Object>) {
    let Some(open) = open_items.get_mut(&seq_of(part)) else {
        return;
    };

    let delta = unsent(part.text(), &mut open.sent);
    if !delta.is_empty() {
        events.push(open.content.clone().with("delta", delta));
    }

    if part.is("done") {
        events.extend(
            open_items
                .remove(&seq_of(part))
                .map(|open| open.end.or(AG_UI.extra(part).only(&["metadata"]))),
        );
    }
}

/// Writes a sub-agent's status. The start event is written every time, because `SpanTracker` drops
/// repeated starts.
fn sub_agent(part: &Part, events: &mut Vec<Object>) {
    let extra = AG_UI.extra(part);
    let event = |kind| object! { "type": kind, "subagentRunId": part.get("id") };
    let started = event("SUBAGENT_STARTED").with("name", &part.get("name").or(part.get("id")));
    let start_fields = extra.without(&["result", "outcome", "message", "code"]);
    events.push(
        started
            .with("parentSubagentRunId", &part.get("parent"))
            .or(start_fields),
    );

    match part.string("status").unwrap_or_default().as_str() {
        status @ ("failed" | "cancelled") => {
            events.push(
                event("SUBAGENT_ERROR")
                    .or(extra.only(&["message", "code"]))
                    .or(object! { "message": status }),
            );
        }
        status if status == "completed" || part.is("done") => {
            events.push(event("SUBAGENT_FINISHED").or(extra.only(&["result", "outcome"])))
        }
        _ => {}
    }
}
