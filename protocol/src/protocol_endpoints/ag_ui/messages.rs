//! Builds a conversation's history as AG-UI messages.
//!
//! The assistant's messages are built by applying events in the same way as a client does. A client
//! that joins late therefore gets the same messages as a client that has followed the stream.

use std::collections::{HashMap, HashSet};

use super::writer::{EventWriter, call_ids};
use super::{AG_UI, content};
use crate::protocol_endpoints::history::ChatMessage;
use crate::protocol_endpoints::object::{Object, object};
use crate::streams::part::PartKind;

/// The roles of the messages that instruct a model.
pub(super) const INSTRUCTION_ROLES: [&str; 2] = ["system", "developer"];

struct MessageEntry {
    message: Object,
    /// The text that events have appended to the message's `content`.
    text: String,
    calls: Vec<Object>,
    /// The indexes of the tool results that are listed directly after this message.
    result_indexes: Vec<usize>,
    /// Whether this message is the result of a known tool call. Such a result is listed directly
    /// after the message that contains the call, so it must be skipped at its own position.
    is_result: bool,
    /// The `ACTIVITY_DELTA` events since the message's last `ACTIVITY_SNAPSHOT`. Muster does not
    /// apply these patches, but sends them to the client.
    patches: Vec<Object>,
}

#[derive(Clone, Copy)]
struct CallLocation {
    message_index: usize,
    /// The index among the tool calls of that message.
    call_index: usize,
}

/// The list of messages that an AG-UI client would hold.
#[derive(Default)]
pub(super) struct MessageList {
    entries: Vec<MessageEntry>,
    indexes_by_id: HashMap<String, usize>,
    calls: HashMap<String, CallLocation>,
    /// The `CUSTOM` events, such as files and data, which AG-UI's messages cannot hold. Each has the
    /// id of the preceding user or assistant message in `afterMessageId`.
    pub custom_events: Vec<Object>,
}

impl MessageList {
    pub fn from_history(history: &[ChatMessage]) -> Self {
        let mut messages = Self::default();
        let mut earlier_calls = HashSet::new();
        for message in history {
            match message.role.as_str() {
                "assistant" => messages.add_answer(message, &mut earlier_calls),
                "tool" => {}
                role => {
                    let fields = match message.is_system() {
                        true => {
                            object! { "role": role, "content": content::plain_text(&message.parts) }
                        }
                        false => {
                            object! { "role": "user", "content": content::write(&message.parts) }
                        }
                    };
                    // Some models reuse the same call ids in each answer, so the calls of the
                    // previous answer are forgotten.
                    messages.calls.clear();
                    messages.push(
                        fields
                            .with("id", &message.id)
                            .with_defaults(message.extra_fields(AG_UI)),
                    );
                }
            }
        }

        messages
    }

    fn add_answer(&mut self, answer: &ChatMessage, earlier_calls: &mut HashSet<String>) {
        let mut writer = EventWriter::new(answer.id(), std::mem::take(earlier_calls));
        let events = match &answer.parts[..] {
            // This is an earlier message that an end user supplied as context. Its part holds only
            // the text, so the message's id is copied into the part here.
            [only]
                if answer.task.is_none()
                    && only.kind == PartKind::Text
                    && only.get("extra").is_none() =>
            {
                writer.write_all(&[
                    AG_UI.with_extra(only.clone(), object! { "messageId": answer.id })
                ])
            }
            parts => writer.write_all(parts),
        };
        self.apply_all(&events);
        *earlier_calls = writer.earlier_call_ids;
        earlier_calls.extend(call_ids(&answer.parts));
    }

    pub fn apply_all(&mut self, events: &[Object]) {
        // Each snapshot contains the whole history, so only the last one matters.
        let last_snapshot = events
            .iter()
            .rposition(|event| event.kind() == "MESSAGES_SNAPSHOT");

        for (index, event) in events.iter().enumerate() {
            if Some(index) == last_snapshot {
                self.replace(event.objects("messages"));
            } else {
                self.apply(event);
            }
        }
    }

    /// Applies one event of a live stream. In a live stream, the arguments of a tool call can be
    /// split over several events.
    pub fn apply_live(&mut self, event: &Object) {
        let kind = event.kind();
        match self.call_mut(&event.text("toolCallId")) {
            Some(call) if kind == "TOOL_CALL_START" || kind == "TOOL_CALL_ARGS" => {
                let function = call.object("function");
                let earlier = if kind == "TOOL_CALL_ARGS" {
                    function.text("arguments")
                } else {
                    "".into()
                };
                let arguments = format!("{earlier}{}", event.text("delta"));
                call.set("function", &function.with("arguments", &arguments));
            }
            _ => self.apply_all(std::slice::from_ref(event)),
        }
    }

    pub fn contains(&self, id: &str) -> bool {
        self.indexes_by_id.contains_key(id)
    }

    fn push(&mut self, message: Object) -> usize {
        let message_index = self.entries.len();
        let calls = message.objects("toolCalls");
        for (call_index, call) in calls.iter().enumerate() {
            self.calls.insert(
                call.text("id").into(),
                CallLocation {
                    message_index,
                    call_index,
                },
            );
        }

        self.indexes_by_id
            .insert(message.text("id").into(), message_index);
        self.entries.push(MessageEntry {
            message,
            calls,
            text: String::new(),
            result_indexes: Vec::new(),
            patches: Vec::new(),
            is_result: false,
        });
        message_index
    }

    fn entry_mut(&mut self, id: &str) -> Option<&mut MessageEntry> {
        self.entries.get_mut(*self.indexes_by_id.get(id)?)
    }

    fn call_mut(&mut self, id: &str) -> Option<&mut Object> {
        let location = *self.calls.get(id)?;
        self.entries[location.message_index]
            .calls
            .get_mut(location.call_index)
    }

    /// Applies one event of a task's stored output. In stored output, all arguments of a tool call
    /// are in one event.
    fn apply(&mut self, event: &Object) -> Option<()> {
        let id = event.text("messageId");
        let is_new = !self.indexes_by_id.contains_key(&*id);
        let message = |fields: &[&str]| {
            event
                .only(fields)
                .with_defaults(event.only(&["subagentRunId", "metadata"]))
                .with("id", &id)
        };

        match &*event.kind() {
            "TEXT_MESSAGE_START" | "REASONING_MESSAGE_START" if is_new => {
                _ = self.push(message(&["role", "name"]).with("content", ""))
            }
            "TEXT_MESSAGE_CONTENT" | "REASONING_MESSAGE_CONTENT" => {
                self.entry_mut(&id)?.text.push_str(&event.text("delta"))
            }
            "TOOL_CALL_START" if self.call_mut(&event.text("toolCallId")).is_none() => {
                self.add_call(event)
            }
            "TOOL_CALL_ARGS" => {
                let call = self.call_mut(&event.text("toolCallId"))?;
                call.set(
                    "function",
                    &call
                        .object("function")
                        .with("arguments", &event.get("delta")),
                );
            }
            "TOOL_CALL_RESULT" => {
                self.add_result(message(&["role", "toolCallId", "content", "error"]))
            }
            "REASONING_ENCRYPTED_VALUE" => {
                let id = event.text("entityId");
                let entity = if event.text("subtype") == "tool-call" {
                    self.call_mut(&id)?
                } else {
                    &mut self.entry_mut(&id)?.message
                };
                entity.update(event.only(&["encryptedValue"]));
            }
            "ACTIVITY_SNAPSHOT" if is_new => {
                _ = self.push(message(&["activityType", "content"]).with("role", "activity"))
            }
            "ACTIVITY_SNAPSHOT" if event.is_true("replace") || !event.has("replace") => {
                let entry = self
                    .entry_mut(&id)
                    .filter(|entry| entry.message.text("role") == "activity")?;
                entry.message.update(message(&["activityType", "content"]));
                entry.patches.clear();
            }
            "ACTIVITY_DELTA" => self.entry_mut(&id)?.patches.push(event.clone()),
            "CUSTOM" => self.add_custom_event(event),
            _ => {}
        }

        Some(())
    }

    fn add_custom_event(&mut self, event: &Object) {
        let is_chat_message = |message: &&Object| {
            matches!(&*message.text("role"), "user" | "assistant") && !message.has("subagentRunId")
        };
        let mut messages = self.entries.iter().map(|entry| &entry.message);
        let preceding_id = messages
            .rfind(is_chat_message)
            .and_then(|message| message.string("id"));

        let fields = event.only(&["name", "value"]);
        self.custom_events
            .push(fields.with("afterMessageId", &preceding_id));
    }

    fn add_call(&mut self, start: &Object) {
        let id = start.text("toolCallId");
        let parent = start
            .string("parentMessageId")
            .filter(|parent| !parent.is_empty());
        let parent_index = parent
            .as_ref()
            .and_then(|parent| self.indexes_by_id.get(parent))
            .copied();
        let message_index = match parent_index {
            Some(index) if self.entries[index].message.text("role") == "assistant" => index,
            _ => {
                // The tool call needs a new assistant message to hold it. Use `parentMessageId` as
                // the new message's id. If a message with another role already has that id, use the
                // call's id instead.
                let message_id: &str = match &parent {
                    Some(parent) if parent_index.is_none() => parent,
                    _ => &id,
                };
                self.push(
                    object! { "id": message_id, "role": "assistant" }
                        .with_defaults(start.only(&["subagentRunId"])),
                )
            }
        };

        let function = object! { "name": start.get("toolCallName"), "arguments": "" };
        let calls = &mut self.entries[message_index].calls;
        self.calls.insert(
            id.to_string(),
            CallLocation {
                message_index,
                call_index: calls.len(),
            },
        );
        calls.push(
            object! { "id": id, "type": "function", "function": function }
                .with_defaults(start.only(&["metadata"])),
        );
    }

    fn add_result(&mut self, result: Object) {
        // A result replaces an existing message with the same id only if both refer to the same
        // call. Otherwise, an end user could overwrite any message, because end users can choose
        // the id of a result.
        if let Some(earlier) = self
            .entry_mut(&result.text("id"))
            .filter(|earlier| earlier.message.get("toolCallId") == result.get("toolCallId"))
        {
            earlier.message = result;
            return;
        }

        let caller_index = self
            .calls
            .get(&*result.text("toolCallId"))
            .map(|location| location.message_index);
        let index = self.push(result);
        if let Some(caller_index) = caller_index {
            self.entries[index].is_result = true;
            self.entries[caller_index].result_indexes.push(index);
        }
    }

    /// Replaces all messages with a server's snapshot. There is one exception: if the snapshot has
    /// no reasoning messages, the existing ones are kept. The same applies to activity, system and
    /// developer messages.
    fn replace(&mut self, snapshot: Vec<Object>) {
        let is_missing_role =
            |role: &&str| snapshot.iter().all(|message| message.text("role") != *role);
        let preserved: Vec<&str> = ["reasoning", "activity"]
            .into_iter()
            .chain(INSTRUCTION_ROLES)
            .filter(is_missing_role)
            .collect();

        let mut by_id: HashMap<String, &Object> = snapshot
            .iter()
            .map(|message| (message.text("id").into(), message))
            .collect();
        let mut earlier = std::mem::take(self);
        self.custom_events = std::mem::take(&mut earlier.custom_events);
        for message in earlier.to_messages() {
            match by_id.remove(&*message.text("id")) {
                Some(replacement) => _ = self.push(replacement.clone()),
                None if preserved.contains(&&*message.text("role")) => _ = self.push(message),
                None => {}
            }
        }

        for message in snapshot
            .iter()
            .filter(|message| by_id.contains_key(&*message.text("id")))
        {
            self.push(message.clone());
        }

        if preserved.contains(&"activity") {
            for patch in earlier.patches() {
                self.apply(&patch);
            }
        }
    }

    pub fn to_messages(&self) -> Vec<Object> {
        let results = |entry: &MessageEntry| {
            entry
                .result_indexes
                .iter()
                .map(|index| self.entries[*index].to_message())
                .collect::<Vec<_>>()
        };
        self.entries
            .iter()
            .filter(|entry| !entry.is_result)
            .flat_map(|entry| [entry.to_message()].into_iter().chain(results(entry)))
            .collect()
    }

    pub fn patches(&self) -> impl Iterator<Item = Object> {
        self.entries
            .iter()
            .flat_map(|entry| &entry.patches)
            .cloned()
    }
}

impl MessageEntry {
    fn to_message(&self) -> Object {
        let content = (!self.text.is_empty())
            .then(|| format!("{}{}", self.message.text("content"), self.text));
        self.message.clone().with("content", &content).with(
            "toolCalls",
            &Some(&self.calls).filter(|calls| !calls.is_empty()),
        )
    }
}
