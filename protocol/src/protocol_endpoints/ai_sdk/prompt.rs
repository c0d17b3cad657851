//! Prepares the messages that `muster connect` posts to an AI SDK server.
//!
//! The server converts each step of an assistant message into a separate message for the model. Two
//! steps in a row could thus become two assistant messages in a row, but models require alternating
//! roles. This module therefore merges such steps.

use super::is_tool_part;
use crate::protocol_endpoints::history::split_task_id;
use crate::protocol_endpoints::object::{Object, object};
use crate::protocol_endpoints::relay::messages::{NO_ANSWER, text_item, with_alternating_roles};
use crate::tasks::record::questions::fingerprint;

/// The kinds of content that a model will receive from one step.
#[derive(Default)]
struct StepContent {
    has_output: bool,
    has_answer: bool,
    /// Whether the step has tool results, which the server sends to the model as a separate
    /// message.
    has_results: bool,
}

fn is_from_assistant(message: &Object) -> bool {
    message.text("role") == "assistant"
}

fn text_message(role: &str, text: &str, id: String) -> Object {
    object! { "id": id, "role": role, "parts": [text_item(text)] }
}

pub(super) fn messages_for_model(messages: Vec<Object>) -> Vec<Object> {
    let messages: Vec<Object> = messages.into_iter().flat_map(split_at_steering).collect();
    let groups: Vec<&[Object]> = messages
        .chunk_by(|message, next| is_from_assistant(message) && is_from_assistant(next))
        .collect();
    let merged = groups.iter().enumerate().filter_map(|(index, group)| {
        let last = group.last()?.clone();
        Some(if is_from_assistant(&last) {
            last.with("parts", &merge_steps(group, index + 1 < groups.len()))
        } else {
            last
        })
    });
    with_alternating_roles(merged, text_message)
}

/// Turns each steering message (a correction sent to a running task) into a user message. In the UI
/// format, a steering message is a data part inside the assistant's answer, and the server does not
/// pass data parts to the model.
fn split_at_steering(message: Object) -> Vec<Object> {
    if !is_from_assistant(&message) {
        return vec![message];
    }

    let mut split = Vec::new();
    let mut parts = Vec::new();
    for part in message.objects("parts") {
        let steering = if part.kind() == "data-steering" {
            part.object("data").string("text")
        } else {
            None
        };
        let Some(text) = steering else {
            parts.push(part);
            continue;
        };

        let id = format!("{}-steering-{}", message.text("id"), split.len());
        if !parts.is_empty() {
            split.push(
                object! { "id": format!("before-{id}"), "role": "assistant", "parts": parts },
            );
            parts.clear();
        }

        split.push(text_message("user", &text, id));
    }

    if !parts.is_empty() {
        split.push(message.with("parts", &parts));
    }
    split
}

/// Merges consecutive assistant messages (`answers`) into one list of parts. Consecutive steps are
/// merged too, unless the earlier step has tool results. `is_followed` is true if another message
/// comes after `answers`.
fn merge_steps(answers: &[Object], is_followed: bool) -> Vec<Object> {
    let mut parts = Vec::new();
    let mut step = StepContent::default();
    for mut part in answers.iter().flat_map(|answer| answer.objects("parts")) {
        let kind = part.kind().into_owned();
        match kind.as_str() {
            "step-start" if step.has_output && !step.has_results => continue,
            "step-start" => step = StepContent::default(),
            "text" | "file" => {
                step.has_output = true;
                step.has_answer |= kind == "file" || !part.text("text").trim().is_empty();
            }
            "reasoning" | "reasoning-file" | "custom" => step.has_output = true,
            _ if is_tool_part(&part) => {
                step.has_output = true;
                step.has_results |= !part.is_true("providerExecuted") || part.has("approval");
                shorten_question_id(&mut part);
            }
            _ => {}
        }

        parts.push(part);
    }

    if is_followed && step.has_results {
        parts.push(object! { "type": "step-start" });
    }
    if is_followed && (step.has_results || !step.has_answer) {
        parts.push(text_item(NO_ANSWER));
    }

    parts
}

/// Replaces the id of a call that represents a question. That id is too long for OpenAI, and
/// contains a colon, which Anthropic rejects.
fn shorten_question_id(tool: &mut Object) {
    let is_question =
        split_task_id(&tool.text("toolCallId")).is_some_and(|(_, rest)| rest.starts_with(':'));
    if is_question {
        let id = format!("call_{:x}", fingerprint(&tool.json("toolCallId")));
        tool.set("toolCallId", &id);
    }
}
