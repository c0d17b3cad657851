//! A history as the `input` of the relay's request. It is written as messages of chat completions
//! first, which have the same rules for roles, files and the ids of calls.

use std::collections::HashMap;

use super::RESPONSES;
use crate::base::json::Json;
use crate::doors::history::Message;
use crate::doors::object::{Object, object};
use crate::doors::openai::{OPENAI, messages};
use crate::doors::questions::{asked_in, open_calls, own_call};
use crate::doors::relay::Claimed;
use crate::doors::relay::files::{File, PDF};
use crate::streams::part::{Part, PartKind};

/// The field of a call's `extra` with the `mcp_approval_request` that the call stands for.
pub(super) const APPROVAL_REQUEST: &str = "approval_request";
/// The field of a delta with the reasoning items that a server needs back with its calls.
pub(super) const REASONING_ITEMS: &str = "reasoning_items";
/// The field of a call with the items that are sent in place of the call and its result.
const ITEMS: &str = "responses_items";
/// The fields of a result's content. A `file_id` would name a file in the operator's account.
const OF_CONTENT: &[&str] = &[
    "type",
    "text",
    "image_url",
    "detail",
    "file_data",
    "file_url",
    "filename",
];

pub(super) fn input(mut history: Vec<Message>, claimed: &Claimed) -> Vec<Object> {
    for message in &mut history {
        if message.task == Some(claimed.turn.id) {
            answer_approvals(&mut message.parts);
        } else if message.role == "user" {
            message.parts.iter_mut().for_each(keep_linked_pdf);
            message
                .parts
                .iter_mut()
                .filter(|_| claimed.is_of_end_user)
                .for_each(hide_providers_file);
        }
    }

    let mut items = Vec::new();
    let mut replaced = Vec::new();
    for message in messages::write(&history, claimed, true) {
        if message.text("role") == "tool" {
            let call = message.json("tool_call_id");
            if !replaced.contains(&call) {
                items.push(
                    object! { "type": "function_call_output", "call_id": call, "output": output(&message) },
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
            if call.has(ITEMS) {
                items.extend(call.objects(ITEMS));
                replaced.push(call.json("id"));
            } else {
                items.push(
                    object! { "type": "function_call", "call_id": call.json("id") }
                        .or(call.object("function")),
                );
            }
        }
    }

    items
}

/// An end user must not name a file in the operator's account.
fn hide_providers_file(part: &mut Part) {
    if OPENAI
        .event(part)
        .is_some_and(|item| item.object("file").has("file_id"))
    {
        *part = Part::of_text("[File of the model's provider, not shown]".into());
    }
}

/// Unlike chat completions, this protocol takes a PDF by its address.
fn keep_linked_pdf(part: &mut Part) {
    let file = Some(&*part)
        .filter(|part| part.kind == PartKind::File)
        .map(File::of);
    if let Some(file) = file.filter(|file| file.media_type == PDF && file.is_on_web()) {
        *part = OPENAI.raw(&object! { "type": "file", "file": object! { "file_data": file.url } });
    }
}

/// Gives each approval request that has an answer, but no result, the items that tell the server
/// that answer.
fn answer_approvals(parts: &mut [Part]) {
    let open = open_calls(parts);
    let questions = parts.iter().flat_map(asked_in);
    let calls: HashMap<String, String> = questions
        .filter_map(|question| Some((question.id.clone(), own_call(&question)?.to_owned())))
        .collect();

    for place in 0..parts.len() {
        let answer = &parts[place];
        let id = answer
            .string("question")
            .and_then(|question| calls.get(&question));
        let Some(id) = id.filter(|id| answer.kind == PartKind::Answer && open.contains(id)) else {
            continue;
        };

        let verdict = object! { "type": "mcp_approval_response", "approve": answer.is("value"), "reason": answer.get("reason") };
        let is_meant =
            |part: &Part| part.kind == PartKind::ToolCall && part.string("id").as_ref() == Some(id);
        let Some(call) = parts[..place].iter().rposition(is_meant) else {
            continue;
        };

        let Some(request) = RESPONSES
            .extra(&parts[call])
            .object(APPROVAL_REQUEST)
            .unless_empty()
        else {
            continue;
        };

        let items = [
            request.clone(),
            verdict.with("approval_request_id", &request.json("id")),
        ];
        parts[call] = OPENAI.with_extra(parts[call].clone(), Object::default().with(ITEMS, &items));

        // A call without a result would be left out.
        parts[place] = Part::new(PartKind::ToolResult)
            .with("call", id)
            .with("output", "");
    }
}

/// A result's text, or its content if a client of this protocol has returned images or files.
fn output(result: &Object) -> Json {
    let pieces = serde_json::from_str::<Vec<Object>>(&result.text("content")).unwrap_or_default();
    let is_content =
        |piece: &Object| matches!(&*piece.kind(), "input_text" | "input_image" | "input_file");
    if pieces.is_empty() || !pieces.iter().all(is_content) {
        return result.json("content");
    }

    Json::of(
        &pieces
            .iter()
            .map(|piece| piece.only(OF_CONTENT))
            .collect::<Vec<_>>(),
    )
}

/// An assistant's reply becomes one item for each phase.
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
        vec![item(&Json::of(
            &pieces.into_iter().map(piece).collect::<Vec<_>>(),
        ))]
    }
}

fn piece(of_chat: Object) -> Object {
    let fields = of_chat.object(&of_chat.kind());
    match of_chat.kind().into_owned().as_str() {
        "text" => object! { "type": "input_text", "text": of_chat.json("text") },
        "image_url" => {
            let detail = fields.string("detail").unwrap_or_else(|| "auto".into());
            object! { "type": "input_image", "image_url": fields.json("url"), "detail": detail }
        }
        "file" if fields.text("file_data").starts_with("http") => {
            object! { "type": "input_file", "file_url": fields.json("file_data") }
        }
        "file" => fields.with("type", "input_file"),
        _ => of_chat,
    }
}
