//! Removes a crashed worker's unfinished output from an AG-UI client. This takes two snapshots, and
//! this module sends the second.
//!
//! The first snapshot is sent when a new worker takes over. It is not enough, because the
//! assistant-ui library does not let a snapshot change the message that is currently being written.
//! The library treats that message as finished only when a text with a different id starts. So the
//! second snapshot is sent after the next message has started.

use std::collections::HashSet;

use super::messages::MessageList;
use crate::protocol_endpoints::object::{Object, object};

pub(super) struct PendingRetraction {
    /// The messages that the client should have at this point.
    pub messages: MessageList,
    /// The ids of the discarded messages.
    pub discarded_ids: HashSet<String>,
    /// A message id that is not in use. It is given to a temporary empty text, which makes the
    /// client finish its current message.
    pub unused_id: String,
}

impl PendingRetraction {
    /// Writes an event. If the event starts a new message, also writes the snapshot and returns
    /// true.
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
            self.messages.apply_live(&event);
            events.push(event);
            return false;
        };

        // A server behind `muster connect` may reuse the id of the discarded answer for its new
        // answer. The client would not see that as a new message, so the old one has to be removed
        // first.
        if self.discarded_ids.contains(&id) {
            self.force_snapshot(events);
        }

        if is_text {
            self.messages.apply_live(&event);
            events.push(event);
            self.write_snapshot(None, events);
        } else {
            events.extend(empty_text(&id));
            self.write_snapshot(
                (id != self.unused_id).then(|| object! { "id": id, "role": "assistant" }),
                events,
            );
            events.push(event);
        }

        true
    }

    /// Writes the snapshot without waiting for a new message. An empty text is sent first, which
    /// makes the client finish its current message. The snapshot then removes the empty text too.
    pub fn force_snapshot(&self, events: &mut Vec<Object>) {
        events.extend(empty_text(&self.unused_id));
        self.write_snapshot(None, events);
    }

    fn write_snapshot(&self, started_message: Option<Object>, events: &mut Vec<Object>) {
        let mut list = self.messages.to_messages();
        list.extend(started_message);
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
