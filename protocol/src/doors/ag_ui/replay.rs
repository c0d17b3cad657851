//! The newest message of a run that is joined, as events after the snapshot.
//!
//! assistant-ui builds the message that a run writes from that run's events alone. Without them it
//! would show only what comes after the join, and have no call for an approval to be about.

use std::collections::HashSet;

use crate::doors::object::{Object, object};

/// Moves the text of the newest message, and of the reasoning around it, from a snapshot's `list`
/// into the returned events. These begin with the other `starts`. A message with an id in `known`
/// stays whole, since assistant-ui would not take it again.
pub(super) fn replay_newest(
    list: &mut [Object],
    mut starts: Vec<Object>,
    known: &HashSet<String>,
    with_calls: bool,
) -> Vec<Object> {
    let is_reasoning = |message: &Object| message.text("role") == "reasoning";
    let newest = list
        .iter()
        .rposition(|message| ["user", "assistant"].contains(&&*message.text("role")));
    let Some(newest) = newest else { return starts };
    let is_wanted =
        |message: &Object| !message.has("subagentRunId") && !known.contains(&*message.text("id"));
    let from = match list[newest].text("role") == "assistant" && is_wanted(&list[newest]) {
        true => {
            newest
                - list[..newest]
                    .iter()
                    .rev()
                    .take_while(|message| is_reasoning(message))
                    .count()
        }
        false => newest + 1,
    };

    let mut events = Vec::new();
    let mut calls = HashSet::new();
    for message in list[from..].iter_mut().filter(|message| is_wanted(message)) {
        match message.string("role").unwrap_or_default().as_str() {
            "reasoning" => move_text("REASONING", message, &mut starts, &mut events),
            "assistant" => {
                move_text("TEXT", message, &mut starts, &mut events);
                for call in message
                    .objects("toolCalls")
                    .into_iter()
                    .filter(|_| with_calls)
                {
                    copy_call(&call, message, &mut starts, &mut events);
                    calls.extend(call.string("id"));
                }
            }
            "tool" if calls.contains(&*message.text("toolCallId")) => {
                let result = object! { "type": "TOOL_CALL_RESULT", "messageId": message.get("id") };
                events.push(result.or(message.only(&["role", "toolCallId", "content"])));
            }
            _ => {}
        }
    }

    starts.into_iter().chain(events).collect()
}

/// Removes the starts that begin with `sort` and have `id` in `field`. Returns whether there was
/// one.
fn take_start(starts: &mut Vec<Object>, sort: &str, field: &str, id: &str) -> bool {
    let count = starts.len();
    starts.retain(|start| !(start.kind().starts_with(sort) && start.text(field) == id));
    starts.len() < count
}

fn move_text(sort: &str, message: &mut Object, starts: &mut Vec<Object>, events: &mut Vec<Object>) {
    let id = message.string("id").unwrap_or_default();
    let Some(text) = message.string("content").filter(|text| !text.is_empty()) else {
        return;
    };

    let event =
        |stage: &str| object! { "type": format!("{sort}_MESSAGE_{stage}"), "messageId": id };
    let is_open = take_start(starts, &format!("{sort}_MESSAGE_"), "messageId", &id);
    events.push(event("START").or(message.only(&["role", "name"])));
    events.push(event("CONTENT").with("delta", &text));
    events.extend((!is_open).then(|| event("END")));
    message.set("content", "");
}

/// The call stays in the snapshot too, since the first arguments after a start replace those that a
/// client has.
fn copy_call(call: &Object, message: &Object, starts: &mut Vec<Object>, events: &mut Vec<Object>) {
    let id = call.string("id").unwrap_or_default();
    let function = call.object("function");
    let event = |stage: &str| object! { "type": format!("TOOL_CALL_{stage}"), "toolCallId": id };
    let is_open = take_start(starts, "TOOL_CALL_", "toolCallId", &id);
    let names =
        object! { "toolCallName": function.get("name"), "parentMessageId": message.get("id") };
    events.push(event("START").or(names));

    let arguments = function
        .string("arguments")
        .filter(|arguments| !arguments.is_empty());
    events.extend(arguments.map(|arguments| event("ARGS").with("delta", &arguments)));
    events.extend((!is_open).then(|| event("END")));
}
