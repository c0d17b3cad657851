//! The second snapshot that takes a lost worker's output back.
//!
//! assistant-ui keeps the message that a run is writing, whatever a snapshot says, and lets go of
//! it only when a text with another id starts. So the snapshot of a restart is sent again after the
//! start of the next message.

use std::collections::HashSet;

use super::messages::Messages;
use crate::doors::object::{Object, object};

pub(super) struct Retraction {
    /// What a client should have by now.
    pub messages: Messages,
    /// The ids of the discarded messages.
    pub discarded: HashSet<String>,
    /// An id that no message has.
    pub unused_id: String,
}

impl Retraction {
    /// Writes an event. Returns whether it has begun a message, so that the snapshot was written
    /// too.
    pub fn write(&mut self, event: Object, events: &mut Vec<Object>) -> bool {
        let is_text = event.kind() == "TEXT_MESSAGE_START";
        let id = match &*event.kind() {
            "TEXT_MESSAGE_START" => event.string("messageId"),
            "TOOL_CALL_START" => event
                .string("parentMessageId")
                .or_else(|| Some(self.unused_id.clone())),
            _ => None,
        };
        let Some(id) = id.filter(|id| !event.has("subagentRunId") && !self.messages.contains(id))
        else {
            self.messages.append(&event);
            events.push(event);
            return false;
        };

        // A relayed server may give its second answer the id of its first.
        if self.discarded.contains(&id) {
            self.write_alone(events);
        }

        if is_text {
            self.messages.append(&event);
            events.push(event);
            self.snapshot(None, events);
        } else {
            events.extend(empty_text(&id));
            self.snapshot(
                (id != self.unused_id).then(|| object! { "id": id, "role": "assistant" }),
                events,
            );
            events.push(event);
        }

        true
    }

    /// Writes the snapshot although no message begins. It follows an empty text, and takes that
    /// back too.
    pub fn write_alone(&self, events: &mut Vec<Object>) {
        events.extend(empty_text(&self.unused_id));
        self.snapshot(None, events);
    }

    fn snapshot(&self, begun: Option<Object>, events: &mut Vec<Object>) {
        let mut list = self.messages.list();
        list.extend(begun);
        events.push(object! { "type": "MESSAGES_SNAPSHOT", "messages": list });
        events.extend(self.messages.patches());
    }
}

fn empty_text(id: &str) -> [Object; 2] {
    [
        object! { "type": "TEXT_MESSAGE_START", "messageId": id, "role": "assistant" },
        object! { "type": "TEXT_MESSAGE_END", "messageId": id },
    ]
}
