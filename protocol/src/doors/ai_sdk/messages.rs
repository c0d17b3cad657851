//! History as `UIMessage`s. An answer is built from the encoder's events, so loading the answer
//! gives a page the same message as following its stream.

use std::collections::HashMap;

use super::AI_SDK;
use super::content::whole_part;
use super::encoder::MessageEncoder;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::doors::history::Message;
use crate::doors::object::{Object, object};
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::Respondent;

/// `open` are the tasks that have not ended.
#[must_use]
pub fn ui_messages(messages: &[Message], respondent: Respondent, open: &[TaskId]) -> Vec<Object> {
    let ui_message = |message: &Message| {
        let (role, parts, metadata) = match message.role.as_str() {
            "assistant" => {
                let is_ended = message.task.is_none_or(|task| !open.contains(&task));
                let mut built = Builder::default();
                MessageEncoder::history(message.id(), respondent, &message.parts, is_ended)
                    .iter()
                    .for_each(|event| built.apply(event));
                ("assistant", built.parts, built.metadata)
            }
            _ => (
                if message.is_system() {
                    "system"
                } else {
                    "user"
                },
                message.parts.iter().filter_map(sent_part).collect(),
                None,
            ),
        };

        let ui_message =
            object! { "id": message.id, "role": role, "parts": parts, "metadata": metadata };
        (!parts.is_empty()).then(|| ui_message.or(message.extra(AI_SDK)))
    };
    messages.iter().filter_map(ui_message).collect()
}

/// `raw` parts are left out: in a user's message they could only be forged calls and results.
fn sent_part(part: &Part) -> Option<Object> {
    match part.kind {
        PartKind::Text => {
            Some(object! { "type": "text", "text": part.text() }.or(AI_SDK.extra(part)))
        }
        PartKind::File | PartKind::Data => Some(whole_part(part)),
        _ => None,
    }
}

#[derive(Default)]
struct Builder {
    parts: Vec<Object>,
    metadata: Option<Json>,
    /// The places of parts that later events change, by their sort and id.
    places: HashMap<(String, String), usize>,
}

impl Builder {
    fn add(&mut self, sort: &str, id: &str, part: Object) {
        self.places
            .insert((sort.into(), id.into()), self.parts.len());
        self.parts.push(part);
    }

    fn place(&self, sort: &str, id: &str) -> Option<usize> {
        self.places.get(&(sort.into(), id.into())).copied()
    }

    /// A folded text comes as one delta.
    fn apply(&mut self, event: &Object) {
        let kind = event.kind();
        let id = event.text("id");
        match kind.split_once('-').unwrap_or_default() {
            ("start", "step") => self.parts.push(object! { "type": "step-start" }),
            ("message", "metadata") => {
                self.metadata = event
                    .get("messageMetadata")
                    .map(|later| merged(self.metadata.as_ref(), later))
                    .or(self.metadata.take())
            }
            (sort @ ("text" | "reasoning"), "start") => {
                let part = object! { "type": sort, "text": "", "state": "done", "id": (sort == "reasoning").then_some(&id) };
                self.add(
                    sort,
                    &id,
                    part.or(event.only(&["providerMetadata", "citations"])),
                );
            }
            (sort @ ("text" | "reasoning"), "delta") => {
                self.place(sort, &id)
                    .into_iter()
                    .for_each(|place| self.parts[place].set("text", &event.get("delta")));
            }
            ("tool", stage) => _ = self.apply_to_call(stage, event),
            ("data", _) => match self.place(&kind, &id).filter(|_| event.has("id")) {
                Some(place) => self.parts[place] = event.clone(),
                None => self.add(&kind, &id, event.clone()),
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
                .place("call", &call)
                .filter(|at| self.parts[*at].text("state") == stage)
            {
                Some(open) => self.parts[open] = tool_part(event),
                None => self.add("call", &call, tool_part(event)),
            }
        }

        let place = if stage == "approval-response" {
            self.place("approval", &approval_id)
        } else {
            self.place("call", &call)
        }?;
        let part = &mut self.parts[place];
        let approval = part.object("approval");
        match stage {
            "approval-request" => {
                let approval = object! { "id": approval_id, "descriptor": event.get("approvalDescriptor"), "requestReason": event.get("reason") };
                let approval =
                    approval.or(event.only(&["signature", "isAutomatic", "inputSchemaInput"]));
                part.update(object! { "state": "approval-requested", "approval": approval });
                self.places
                    .insert(("approval".into(), approval_id.into()), place);
            }
            "approval-response" => {
                part.update(object! { "state": "approval-responded", "approval": event.only(&["approved", "reason"]).or(approval) });
            }
            "output-available" | "output-error" | "output-denied" => {
                // Servers validate that the approval agrees with the state.
                let approval = match stage {
                    "output-denied" => {
                        Some(approval.with("approved", &false).or(object! { "id": call }))
                    }
                    _ => Some(approval).filter(|approval| approval.is("approved")),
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
    let part = if available.is("dynamic") {
        object! { "type": "dynamic-tool", "toolName": name }
    } else {
        object! { "type": format!("tool-{name}") }
    };
    part.with("state", "input-available")
        .with_nullable("input", available.get("input"))
        .with("callProviderMetadata", &available.get("providerMetadata"))
        .or(available.only(&["toolCallId", "providerExecuted", "title", "toolMetadata"]))
}

/// Merges objects at every depth.
fn merged(earlier: Option<&Json>, later: &Json) -> Json {
    let (Some(Ok(earlier)), Ok(later_fields)) =
        (earlier.map(Json::parse::<Object>), later.parse::<Object>())
    else {
        return later.clone();
    };
    Json::of(&later_fields.fields().fold(earlier, |all, (name, value)| {
        let value = merged(all.get(name), value);
        all.with_nullable(name, Some(&value))
    }))
}

#[cfg(test)]
mod tests;
