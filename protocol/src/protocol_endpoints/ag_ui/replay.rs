//! Serves an AG-UI client that joins a running task. After the snapshot, this module sends the
//! newest message again as events.
//!
//! The assistant-ui library builds a run's message only from the events of that run. Without the
//! replay, it would show only the output after the join, and it would not know the tool call that
//! an approval refers to.

use std::collections::HashSet;

use crate::protocol_endpoints::object::{Object, object};

/// Returns events that stream the newest assistant message again, together with its reasoning. The
/// replayed text is removed from `snapshot`, so that the client does not get it twice.
///
/// `starts` has the start event of every text or call that is still open. Some of these texts and
/// calls may not be replayed. Their start events are returned ahead of the replayed events.
///
/// The messages in `client_message_ids` are not replayed. The client already has them, and
/// assistant-ui would ignore their events.
pub(super) fn replay_newest(
    snapshot: &mut [Object],
    mut starts: Vec<Object>,
    client_message_ids: &HashSet<String>,
    with_calls: bool,
) -> Vec<Object> {
    let is_reasoning = |message: &Object| message.text("role") == "reasoning";
    let newest = snapshot
        .iter()
        .rposition(|message| ["user", "assistant"].contains(&&*message.text("role")));
    let Some(newest) = newest else { return starts };

    let should_replay = |message: &Object| {
        !message.has("subagentRunId") && !client_message_ids.contains(&*message.text("id"))
    };
    let replays_newest =
        snapshot[newest].text("role") == "assistant" && should_replay(&snapshot[newest]);
    let first_replayed = if replays_newest {
        let preceding = snapshot[..newest].iter().rev();
        newest
            - preceding
                .take_while(|message| is_reasoning(message))
                .count()
    } else {
        newest + 1
    };

    let mut events = Vec::new();
    let mut replayed_call_ids = HashSet::new();
    for message in snapshot[first_replayed..]
        .iter_mut()
        .filter(|message| should_replay(message))
    {
        match message.string("role").unwrap_or_default().as_str() {
            "reasoning" => replay_text("REASONING", message, &mut starts, &mut events),
            "assistant" => {
                replay_text("TEXT", message, &mut starts, &mut events);
                if with_calls {
                    for call in message.objects("toolCalls") {
                        replay_call(&call, message, &mut starts, &mut events);
                        replayed_call_ids.extend(call.string("id"));
                    }
                }
            }
            "tool" if replayed_call_ids.contains(&*message.text("toolCallId")) => {
                let result = object! { "type": "TOOL_CALL_RESULT", "messageId": message.get("id") };
                events.push(result.with_defaults(message.only(&["role", "toolCallId", "content"])));
            }
            _ => {}
        }
    }

    starts.into_iter().chain(events).collect()
}

/// Removes the start events whose type begins with `type_prefix` and whose `field` equals `id`.
/// Returns whether any were removed.
fn remove_start_events(starts: &mut Vec<Object>, type_prefix: &str, field: &str, id: &str) -> bool {
    let count = starts.len();
    starts.retain(|start| !(start.kind().starts_with(type_prefix) && start.text(field) == id));
    starts.len() < count
}

fn replay_text(
    type_prefix: &str,
    message: &mut Object,
    starts: &mut Vec<Object>,
    events: &mut Vec<Object>,
) {
    let id = message.string("id").unwrap_or_default();
    let Some(text) = message.string("content").filter(|text| !text.is_empty()) else {
        return;
    };

    let event =
        |stage: &str| object! { "type": format!("{type_prefix}_MESSAGE_{stage}"), "messageId": id };
    let is_open = remove_start_events(starts, &format!("{type_prefix}_MESSAGE_"), "messageId", &id);
    events.push(event("START").with_defaults(message.only(&["role", "name"])));
    events.push(event("CONTENT").with("delta", &text));
    if !is_open {
        events.push(event("END"));
    }

    message.set("content", "");
}

/// Sends a tool call again as events. The call does not have to be removed from the snapshot,
/// because the client overwrites its copy of the arguments instead of appending to it.
fn replay_call(
    call: &Object,
    message: &Object,
    starts: &mut Vec<Object>,
    events: &mut Vec<Object>,
) {
    let id = call.string("id").unwrap_or_default();
    let function = call.object("function");
    let event = |stage: &str| object! { "type": format!("TOOL_CALL_{stage}"), "toolCallId": id };
    let is_open = remove_start_events(starts, "TOOL_CALL_", "toolCallId", &id);
    let names =
        object! { "toolCallName": function.get("name"), "parentMessageId": message.get("id") };
    events.push(event("START").with_defaults(names));

    let arguments = function
        .string("arguments")
        .filter(|arguments| !arguments.is_empty());
    events.extend(arguments.map(|arguments| event("ARGS").with("delta", &arguments)));
    if !is_open {
        events.push(event("END"));
    }
}
