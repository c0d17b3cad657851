//! Converts a conversation's history into the `input` that `muster connect` sends to a Responses
//! API server.
//!
//! The history is first converted into Chat Completions messages, because the two APIs have the
//! same rules for roles, files and call ids.

use std::collections::HashMap;

use super::RESPONSES;
use crate::base::json::Json;
use crate::protocol_endpoints::history::ChatMessage;
use crate::protocol_endpoints::object::{Object, object};
use crate::protocol_endpoints::openai::{OPENAI, messages};
use crate::protocol_endpoints::questions::{calls_without_result, own_call_id, questions_in};
use crate::protocol_endpoints::relay::RelayedTask;
use crate::protocol_endpoints::relay::files::{AttachedFile, PDF};
use crate::streams::part::{PartKind, StreamPart};

/// A key in a tool call's `extra`. If the call represents an `mcp_approval_request` item, this key
/// holds the original item.
pub(super) const APPROVAL_REQUEST: &str = "approval_request";
/// The field of a delta that holds reasoning items. When the server's tool calls are sent back to
/// the server, these items must be sent with them.
pub(super) const REASONING_ITEMS: &str = "reasoning_items";
/// An internal field of a tool call, which holds Responses API items. If the field is present,
/// those items are sent to the server in place of the call and its result.
const REPLACEMENT_ITEMS: &str = "responses_items";
/// The fields that are allowed in the content of a tool result. `file_id` is excluded, because it
/// would refer to a file in the operator's account with the provider.
const RESULT_CONTENT_FIELDS: &[&str] = &[
    "type",
    "text",
    "image_url",
    "detail",
    "file_data",
    "file_url",
    "filename",
];

pub(super) fn build_input(mut history: Vec<ChatMessage>, relayed: &RelayedTask) -> Vec<Object> {
    for message in &mut history {
        if message.task == Some(relayed.turn.id) {
            answer_approvals(&mut message.parts);
        } else if message.role == "user" {
            for part in &mut message.parts {
                keep_linked_pdf(part);
                if relayed.is_from_end_user {
                    hide_provider_file(part);
                }
            }
        }
    }

    let mut items = Vec::new();
    let mut replaced_call_ids = Vec::new();
    // The `true` keeps the `phase` labels of the assistant's texts, such as `commentary`.
    for message in messages::write(&history, relayed, true) {
        if message.text("role") == "tool" {
            let call = message.json("tool_call_id");
            if !replaced_call_ids.contains(&call) {
                items.push(
                    object! { "type": "function_call_output", "call_id": call, "output": tool_output(&message) },
                );
            }
            continue;
        }

        items.extend(
            message
                .objects(REASONING_ITEMS)
                .into_iter()
                .filter(|item| item.kind() == "reasoning"),
        );

        items.extend(message_items(&message));
        for call in message.objects("tool_calls") {
            if call.has(REPLACEMENT_ITEMS) {
                items.extend(call.objects(REPLACEMENT_ITEMS));
                replaced_call_ids.push(call.json("id"));
            } else {
                items.push(
                    object! { "type": "function_call", "call_id": call.json("id") }
                        .with_defaults(call.object("function")),
                );
            }
        }
    }

    items
}

/// Returns whether this part of a user's message is an attachment that the model cannot read.
pub(in crate::protocol_endpoints) fn omits_attachment(
    part: &StreamPart,
    relayed: &RelayedTask,
) -> bool {
    if relayed.is_from_end_user && is_provider_file(part) {
        return true;
    }

    let mut part = part.clone();
    keep_linked_pdf(&mut part);
    messages::omits_attachment(&part, relayed)
}

fn is_provider_file(part: &StreamPart) -> bool {
    OPENAI
        .raw_event(part)
        .is_some_and(|item| item.object("file").has("file_id"))
}

/// Replaces a `file_id` with a placeholder, because an end user must not refer to a file in the
/// operator's account with the provider.
fn hide_provider_file(part: &mut StreamPart) {
    if is_provider_file(part) {
        *part = StreamPart::from_text("[File of the model's provider, not shown]".into());
    }
}

/// Preserves a link to a PDF. This API accepts a PDF by URL, but the conversion to Chat Completions
/// messages would drop it.
fn keep_linked_pdf(part: &mut StreamPart) {
    if part.kind != PartKind::File {
        return;
    }

    let file = AttachedFile::from_part(part);
    if file.media_type == PDF && file.is_on_web() {
        *part =
            OPENAI.raw_part(&object! { "type": "file", "file": object! { "file_data": file.url } });
    }
}

/// Adds the user's approval decisions to the history, so that the server receives them. This is
/// done only for calls that have no result yet.
fn answer_approvals(parts: &mut [StreamPart]) {
    let open_call_ids = calls_without_result(parts);
    let questions = parts.iter().flat_map(questions_in);
    let call_ids_by_question: HashMap<String, String> = questions
        .filter_map(|question| Some((question.id.clone(), own_call_id(&question)?.to_owned())))
        .collect();

    for index in 0..parts.len() {
        let answer = &parts[index];
        let id = answer
            .string("question")
            .and_then(|question| call_ids_by_question.get(&question));
        let Some(id) =
            id.filter(|id| answer.kind == PartKind::Answer && open_call_ids.contains(id))
        else {
            continue;
        };

        let approval_response = object! { "type": "mcp_approval_response", "approve": answer.is_true("value"), "reason": answer.get("reason") };
        let is_approved_call = |part: &StreamPart| {
            part.kind == PartKind::ToolCall && part.string("id").as_ref() == Some(id)
        };
        let Some(call_index) = parts[..index].iter().rposition(is_approved_call) else {
            continue;
        };

        let Some(request) = RESPONSES
            .extra_fields(&parts[call_index])
            .object(APPROVAL_REQUEST)
            .unless_empty()
        else {
            continue;
        };

        let items = [
            request.clone(),
            approval_response.with("approval_request_id", &request.json("id")),
        ];
        parts[call_index] = OPENAI.with_extra(
            parts[call_index].clone(),
            Object::default().with(REPLACEMENT_ITEMS, &items),
        );

        // The call needs an empty result, because calls without a result are omitted from the
        // history.
        parts[index] = StreamPart::new(PartKind::ToolResult)
            .with("call", id)
            .with("output", "");
    }
}

/// Returns a tool result's text, or its content list if a Responses API client has returned images
/// or files.
fn tool_output(result: &Object) -> Json {
    let pieces = serde_json::from_str::<Vec<Object>>(&result.text("content")).unwrap_or_default();
    let is_content =
        |piece: &Object| matches!(&*piece.kind(), "input_text" | "input_image" | "input_file");
    if pieces.is_empty() || !pieces.iter().all(is_content) {
        return result.json("content");
    }

    Json::from_value(
        &pieces
            .iter()
            .map(|piece| piece.only(RESULT_CONTENT_FIELDS))
            .collect::<Vec<_>>(),
    )
}

/// Converts a Chat Completions message into items. An assistant message becomes one item for each
/// phase.
fn message_items(message: &Object) -> Vec<Object> {
    let item = |content: &Json| object! { "type": "message", "role": message.json("role"), "content": content };
    let pieces = message.objects("content");
    if pieces.is_empty() {
        message.get("content").map(item).into_iter().collect()
    } else if message.text("role") == "assistant" {
        pieces
            .iter()
            .map(|text| item(&text.json("text")).with("phase", &text.get("phase")))
            .collect()
    } else {
        vec![item(&Json::from_value(
            &pieces
                .into_iter()
                .map(convert_content_item)
                .collect::<Vec<_>>(),
        ))]
    }
}

fn convert_content_item(chat_item: Object) -> Object {
    let fields = chat_item.object(&chat_item.kind());
    match chat_item.kind().into_owned().as_str() {
        "text" => object! { "type": "input_text", "text": chat_item.json("text") },
        "image_url" => {
            let detail = fields.string("detail").unwrap_or_else(|| "auto".into());
            object! { "type": "input_image", "image_url": fields.json("url"), "detail": detail }
        }
        "file" if fields.text("file_data").starts_with("http") => {
            object! { "type": "input_file", "file_url": fields.json("file_data") }
        }
        "file" => fields.with("type", "input_file"),
        _ => chat_item,
    }
}
