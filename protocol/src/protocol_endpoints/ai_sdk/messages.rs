//! Builds a conversation's history as the AI SDK's `UIMessage` objects.
//!
//! An assistant message is built from the encoder's events. A page therefore gets the same message
//! whether it loads the history or follows the stream.

use std::collections::HashMap;

use super::AI_SDK;
use super::content::single_event_part;
use super::encoder::MessageEncoder;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::protocol_endpoints::history::ChatMessage;
use crate::protocol_endpoints::object::{Object, object};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::Respondent;

/// Converts messages to `UIMessage` objects. `open_task_ids` lists the tasks that have not ended.
#[must_use]
pub fn ui_messages(
    messages: &[ChatMessage],
    respondent: Respondent,
    open_task_ids: &[TaskId],
) -> Vec<Object> {
    let ui_message = |message: &ChatMessage| {
        let (role, parts, metadata) = match message.role.as_str() {
            "assistant" => {
                let is_ended = message
                    .task
                    .is_none_or(|task| !open_task_ids.contains(&task));
                let mut builder = UiMessageBuilder::default();
                for event in MessageEncoder::history_events(
                    message.id(),
                    respondent,
                    &message.parts,
                    is_ended,
                ) {
                    builder.apply(&event);
                }
                ("assistant", builder.parts, builder.metadata)
            }
            _ => (
                if message.is_system() {
                    "system"
                } else {
                    "user"
                },
                message.parts.iter().filter_map(input_part).collect(),
                None,
            ),
        };

        let ui_message =
            object! { "id": message.id, "role": role, "parts": parts, "metadata": metadata };
        (!parts.is_empty()).then(|| ui_message.with_defaults(message.extra_fields(AI_SDK)))
    };
    messages.iter().filter_map(ui_message).collect()
}

/// Formats a part of a user or system message. `raw` parts are omitted, because they could contain
/// forged tool calls and results.
fn input_part(part: &StreamPart) -> Option<Object> {
    match part.kind {
        PartKind::Text => Some(
            object! { "type": "text", "text": part.text() }
                .with_defaults(AI_SDK.extra_fields(part)),
        ),
        PartKind::File | PartKind::Data => Some(single_event_part(part)),
        _ => None,
    }
}

/// Builds one assistant message from events, as the client does.
#[derive(Default)]
struct UiMessageBuilder {
    parts: Vec<Object>,
    metadata: Option<Json>,
    /// The indexes of the parts that later events can change, by category (such as `text` or
    /// `call`) and id.
    part_indexes: HashMap<(String, String), usize>,
}

impl UiMessageBuilder {
    fn add(&mut self, category: &str, id: &str, part: Object) {
        self.part_indexes
            .insert((category.into(), id.into()), self.parts.len());
        self.parts.push(part);
    }

    fn index_of(&self, category: &str, id: &str) -> Option<usize> {
        self.part_indexes
            .get(&(category.into(), id.into()))
            .copied()
    }

    /// Applies an event. In stored output, each text arrives as a single delta.
    fn apply(&mut self, event: &Object) {
        let kind = event.kind();
        let id = event.text("id");
        match kind.split_once('-').unwrap_or_default() {
            ("start", "step") => self.parts.push(object! { "type": "step-start" }),
            ("message", "metadata") => {
                self.metadata = event
                    .get("messageMetadata")
                    .map(|later| deep_merge(self.metadata.as_ref(), later))
                    .or(self.metadata.take())
            }
            (category @ ("text" | "reasoning"), "start") => {
                let part = object! { "type": category, "text": "", "state": "done", "id": (category == "reasoning").then_some(&id) };
                self.add(
                    category,
                    &id,
                    part.with_defaults(event.only(&["providerMetadata", "citations"])),
                );
            }
            (category @ ("text" | "reasoning"), "delta") => {
                if let Some(index) = self.index_of(category, &id) {
                    self.parts[index].set("text", &event.get("delta"));
                }
            }
            ("tool", stage) => _ = self.apply_to_call(stage, event),
            ("data", _) => match self.index_of(&kind, &id) {
                Some(index) if event.has("id") => self.parts[index] = event.clone(),
                _ => self.add(&kind, &id, event.clone()),
            },
            ("source", "url" | "document") | ("reasoning", "file") | ("steering", "message") => {
                self.parts.push(event.clone())
            }
            _ if kind == "file" || kind == "custom" => self.parts.push(event.clone()),
            _ => {}
        }
    }

    fn apply_to_call(&mut self, stage: &str, event: &Object) -> Option<()> {
        let call = event.text("toolCallId");
        let approval_id = event.text("approvalId");
        if stage == "input-available" {
            match self
                .index_of("call", &call)
                .filter(|at| self.parts[*at].text("state") == stage)
            {
                Some(open) => self.parts[open] = tool_part(event),
                None => self.add("call", &call, tool_part(event)),
            }
        }

        let index = if stage == "approval-response" {
            self.index_of("approval", &approval_id)
        } else {
            self.index_of("call", &call)
        }?;
        let part = &mut self.parts[index];
        let approval = part.object("approval");
        match stage {
            "approval-request" => {
                let approval = object! { "id": approval_id, "descriptor": event.get("approvalDescriptor"), "requestReason": event.get("reason") };
                let approval = approval.with_defaults(event.only(&[
                    "signature",
                    "isAutomatic",
                    "inputSchemaInput",
                ]));
                part.update(object! { "state": "approval-requested", "approval": approval });
                self.part_indexes
                    .insert(("approval".into(), approval_id.into()), index);
            }
            "approval-response" => {
                part.update(object! { "state": "approval-responded", "approval": event.only(&["approved", "reason"]).with_defaults(approval) });
            }
            "output-available" | "output-error" | "output-denied" => {
                // Servers reject a tool part whose approval contradicts its state, so the approval
                // is adjusted to match.
                let approval = match stage {
                    "output-denied" => Some(
                        approval
                            .with("approved", &false)
                            .with_defaults(object! { "id": call }),
                    ),
                    _ => Some(approval).filter(|approval| approval.is_true("approved")),
                };

                *part = part.filter(|name| {
                    !["output", "errorText", "preliminary", "approval"].contains(&name)
                });
                part.update(object! { "state": stage, "approval": approval, "resultProviderMetadata": event.get("providerMetadata") });
                part.update(event.filter(|name| {
                    [
                        "output",
                        "errorText",
                        "preliminary",
                        "providerExecuted",
                        "toolMetadata",
                    ]
                    .contains(&name)
                }));
            }
            _ => {}
        }

        Some(())
    }
}

fn tool_part(available: &Object) -> Object {
    let name = available.text("toolName");
    let part = if available.is_true("dynamic") {
        object! { "type": "dynamic-tool", "toolName": name }
    } else {
        object! { "type": format!("tool-{name}") }
    };
    part.with("state", "input-available")
        .with_nullable("input", available.get("input"))
        .with("callProviderMetadata", &available.get("providerMetadata"))
        .with_defaults(available.only(&["toolCallId", "providerExecuted", "title", "toolMetadata"]))
}

/// Merges two JSON values recursively. Where they conflict, `later` wins.
fn deep_merge(earlier: Option<&Json>, later: &Json) -> Json {
    let (Some(Ok(mut fields)), Ok(later_fields)) =
        (earlier.map(Json::parse::<Object>), later.parse::<Object>())
    else {
        return later.clone();
    };

    for (name, value) in later_fields.fields() {
        let value = deep_merge(fields.get(name), value);
        fields = fields.with_nullable(name, Some(&value));
    }

    Json::from_value(&fields)
}

#[cfg(test)]
mod tests;
