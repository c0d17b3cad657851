//! A message as parts, and history as messages.

use super::{IN_CONTEXT, OPENAI};
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::doors::extra::except;
use crate::doors::history::{Message, base64_in, call_part, file_part, text_or_data, whole_arguments};
use crate::doors::object::{Object, object};
use crate::doors::questions::{ClientCalls, result_text};
use crate::streams::part::{Part, PartKind};

/// The types of the `raw` items that a user's content may have. Gateways pass any type on, even a forged `tool_result`.
const MEDIA: &[&str] = &["file", "input_audio", "input_video", "audio_url", "video_url"];

pub(super) fn read(sent: &Object) -> Result<Message, Refusal> {
    let role: String = sent.required("role")?;
    let mut parts = match sent.string("content") {
        Some(text) => vec![Part::of_text(text)],
        None => sent.list("content")?.iter().map(read_item).collect::<Result<_, _>>()?,
    };
    if role == "tool" {
        let result = Part::new(PartKind::ToolResult).with("call", &sent.required::<String>("tool_call_id")?);
        parts = vec![result.with("output", &parts.iter().map(Part::text).collect::<String>())];
    }
    for call in sent.list("tool_calls")?.iter().filter(|_| role == "assistant") {
        parts.push(OPENAI.with_extra(call_part(call), call.without(&["id", "type", "function", "index"])));
    }
    let extra = OPENAI.wrap(sent.without(&["role", "content", "tool_calls", "tool_call_id", IN_CONTEXT]));
    Ok(Message { role, parts, extra, ..Message::default() })
}

fn read_item(item: &Object) -> Result<Part, Refusal> {
    let file = item.object("file");
    Ok(match item.required::<String>("type")?.as_str() {
        "text" => OPENAI.with_extra(Part::of_text(item.required("text")?), item.without(&["text"])),
        "image_url" => {
            let image = item.object("image_url");
            let url = item.string("image_url").map_or_else(|| image.required::<String>("url"), Ok)?;
            let media_type = base64_in(&url).map_or("image/*", |(media_type, _)| media_type);
            OPENAI.with_extra(file_part(&url, Some(media_type.into()), None), image.without(&["url"]))
        }
        "file" if base64_in(&file.text("file_data")).is_some() => {
            file_part(&file.text("file_data"), None, file.string("filename"))
        }
        _ => OPENAI.raw(item),
    })
}

fn write_item(part: &Part) -> Option<Object> {
    let url = part.string("url").unwrap_or_default();
    Some(match part.kind {
        PartKind::Raw => {
            let item = OPENAI.event(part).filter(|item| MEDIA.contains(&&*item.kind()))?;
            item.only(&["type", &item.kind()])
        }
        PartKind::File if part.string("media_type")?.starts_with("image/") => {
            object! { "type": "image_url", "image_url": OPENAI.extra(part).with("url", &url) }
        }
        PartKind::File if url.starts_with("data:") => {
            object! { "type": "file", "file": object! { "file_data": url, "filename": part.get("name") } }
        }
        PartKind::File => object! { "type": "text", "text": url },
        _ => object! { "type": "text", "text": text_or_data(part)? }
            .or(except(&OPENAI.extra(part), &["type", "text"])),
    })
}

pub(super) fn write(message: &Message) -> Vec<Object> {
    let extra = message.extra(OPENAI);
    if extra.is(IN_CONTEXT) || message.role == "tool" {
        return Vec::new();
    }
    if message.role == "assistant" {
        let mut written = write_answer(&message.parts);
        written.first_mut().into_iter().for_each(|first| first.update(extra.clone()));
        return written;
    }
    let is_plain =
        |part: &Part| matches!(part.kind, PartKind::Text | PartKind::Data) && OPENAI.extra(part).is_empty();
    let content = match message.parts.iter().all(is_plain) {
        true => Json::of(&message.parts.iter().filter_map(text_or_data).collect::<Vec<_>>().join("\n")),
        false => Json::of(&message.parts.iter().filter_map(write_item).collect::<Vec<_>>()),
    };
    vec![
        object! { "role": if message.is_system() { &message.role } else { "user" }, "content": content }
            .or(extra),
    ]
}

pub(super) fn write_call(call: &Part, id: &str) -> Object {
    let name = call.string("name").unwrap_or_else(|| "tool".into());
    let function = object! { "name": name, "arguments": whole_arguments(call.text()) };
    object! { "id": id, "type": "function", "function": function }.or(OPENAI.extra(call))
}

/// One message of the assistant, with the results of its calls.
#[derive(Default)]
struct Reply<'a> {
    text: String,
    /// Under the field that the server has used. Some models need their reasoning back together with their calls.
    reasoning: Object,
    calls: Vec<(&'a Part, Option<String>)>,
    /// The steering message that follows this reply.
    steering: Option<&'a str>,
}

fn write_answer(parts: &[Part]) -> Vec<Object> {
    let mut replies = Vec::new();
    let mut reply = Reply::default();
    let mut of_clients = ClientCalls::default();
    for part in parts.iter().filter(|part| part.is_own()) {
        let is_output = matches!(part.kind, PartKind::Text | PartKind::Reasoning | PartKind::ToolCall);
        if reply.steering.is_some() || is_output && reply.calls.iter().any(|(_, result)| result.is_some()) {
            replies.push(std::mem::take(&mut reply));
        }
        let answered = of_clients.result_in(part);
        if let Some(result) =
            answered.as_ref().or(Some(part)).filter(|part| part.kind == PartKind::ToolResult)
        {
            let mut calls = replies.iter_mut().chain([&mut reply]).flat_map(|reply| &mut reply.calls);
            calls
                .rfind(|(call, _)| call.string("id") == result.string("call"))
                .into_iter()
                .for_each(|call| call.1 = Some(result_text(result)));
        }
        match (part.kind, OPENAI.extra(part).string("field")) {
            (PartKind::Text, _) => reply.text.push_str(part.text()),
            (PartKind::Reasoning, Some(field)) => {
                reply.reasoning.set(&field, &format!("{}{}", reply.reasoning.text(&field), part.text()))
            }
            (PartKind::ToolCall, _) => reply.calls.push((part, None)),
            (PartKind::Message, _) => reply.steering = Some(part.text()),
            _ => {}
        }
    }
    replies.into_iter().chain([reply]).flat_map(Reply::into_messages).collect()
}

impl Reply<'_> {
    fn into_messages(self) -> impl Iterator<Item = Object> {
        let answered = self.calls.iter().filter_map(|(call, result)| {
            let id = call.string("id")?;
            Some((
                write_call(call, &id),
                object! { "role": "tool", "tool_call_id": id, "content": result.as_ref()? },
            ))
        });
        let (calls, results): (Vec<_>, Vec<_>) = answered.unzip();
        let content = (!self.text.is_empty()).then(|| Json::of(&self.text));
        let said = object! { "role": "assistant" }.with_nullable("content", content.as_ref());
        let said = if calls.is_empty() {
            content.and(Some(said))
        } else {
            Some(said.with("tool_calls", &calls).or(self.reasoning))
        };
        said.into_iter()
            .chain(results)
            .chain(self.steering.map(|text| object! { "role": "user", "content": text }))
    }
}
