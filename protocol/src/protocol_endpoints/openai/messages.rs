//! Converts Chat Completions messages into parts, and a conversation's history back into such
//! messages.

use std::collections::HashSet;

use super::deltas::MergedDeltas;
use super::{CONTEXT_COPY_KEY, OPENAI, REFUSAL_FIELD};
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::protocol_endpoints::extra::without_reserved_fields;
use crate::protocol_endpoints::history::{
    ChatMessage, file_part, inline_media_type, parse_tool_call, text_or_data,
    valid_arguments_or_empty,
};
use crate::protocol_endpoints::object::{Object, object};
use crate::protocol_endpoints::questions::{ClientToolCalls, DenialReasons};
use crate::protocol_endpoints::relay::RelayedTask;
use crate::protocol_endpoints::relay::files::{AttachedFile, PDF};
use crate::protocol_endpoints::relay::messages::{
    NO_MESSAGE, merge_messages, text_item, with_alternating_roles,
};
use crate::protocol_endpoints::responses::phase_of;
use crate::streams::part::{PartKind, StreamPart};

/// The item types that may be forwarded from a `raw` part of a user's message. The list is needed
/// because gateways pass any item on to the model, even a forged `tool_result`.
const MEDIA_ITEM_TYPES: &[&str] = &[
    "file",
    "input_audio",
    "input_video",
    "audio_url",
    "video_url",
];
const IMAGE_TYPES: &[&str] = &["image/png", "image/jpeg", "image/gif", "image/webp"];
/// A field carries reasoning or a signature if its name contains one of these words. Such fields
/// must be sent back to the server in later requests.
const REASONING_FIELD_WORDS: &[&str] = &[
    "reasoning",
    "thinking",
    "thought",
    "signature",
    "encrypted",
    "extra_content",
    "provider_specific",
];
const CALL_ID_CHARS_MAX: usize = 40;

pub(super) fn parse(raw_message: &Object) -> Result<ChatMessage, Refusal> {
    let role: String = raw_message.required("role")?;
    let mut parts = match raw_message.string("content") {
        Some(text) => vec![StreamPart::from_text(text)],
        None => raw_message
            .list("content")?
            .iter()
            .map(parse_item)
            .collect::<Result<_, _>>()?,
    };

    if role == "assistant" {
        parts.extend(raw_message.string(REFUSAL_FIELD).map(StreamPart::from_text));
    }

    if role == "tool" {
        let result = StreamPart::new(PartKind::ToolResult)
            .with("call", &raw_message.required::<String>("tool_call_id")?);
        parts = vec![result.with(
            "output",
            &parts.iter().map(StreamPart::text).collect::<String>(),
        )];
    }

    let calls = raw_message.list("tool_calls")?;
    if role == "assistant" {
        for call in &calls {
            parts.push(OPENAI.with_extra(
                parse_tool_call(call),
                call.without(&["id", "type", "function", "index"]),
            ));
        }
    }

    let extra = OPENAI.wrap(raw_message.without(&[
        "role",
        "content",
        "tool_calls",
        "tool_call_id",
        REFUSAL_FIELD,
        CONTEXT_COPY_KEY,
    ]));

    Ok(ChatMessage {
        role,
        parts,
        extra,
        ..ChatMessage::default()
    })
}

fn parse_item(item: &Object) -> Result<StreamPart, Refusal> {
    let file = item.object("file");
    Ok(match item.required::<String>("type")?.as_str() {
        "text" => OPENAI.with_extra(
            StreamPart::from_text(item.required("text")?),
            item.without(&["text"]),
        ),
        REFUSAL_FIELD => StreamPart::from_text(item.required(REFUSAL_FIELD)?),
        "image_url" => {
            let image = item.object("image_url");
            let url = item
                .string("image_url")
                .map_or_else(|| image.required::<String>("url"), Ok)?;
            let media_type = inline_media_type(&url).unwrap_or_else(|| "image/*".into());
            OPENAI.with_extra(
                file_part(&url, Some(media_type), None),
                image.without(&["url"]),
            )
        }
        "file" if inline_media_type(&file.text("file_data")).is_some() => {
            file_part(&file.text("file_data"), None, file.string("filename"))
        }
        _ => OPENAI.raw_part(item),
    })
}

/// Formats a file as a content item, or returns `None` if the API does not accept its type. If
/// `trusts_caller` is true, binary files of any type are sent, because the caller is assumed to
/// know which types the server accepts.
fn write_file(part: &StreamPart, trusts_caller: bool) -> Option<Object> {
    let file = AttachedFile::from_part(part);
    let media_type = file.media_type.as_str();
    let image = |url: &str| object! { "type": "image_url", "image_url": OPENAI.extra_fields(part).with("url", url) };
    let document = |url: &str, name: Option<&str>| {
        object! { "type": "file", "file": object! { "file_data": url, "filename": name } }
    };
    let audio = |content: &str, format: &str| {
        object! { "type": "input_audio", "input_audio": object! { "data": content, "format": format } }
    };
    let inline = |content: &str| format!("data:{media_type};base64,{content}");
    let is_image = IMAGE_TYPES.contains(&media_type);

    match (media_type, file.base64()) {
        (_, Some(content)) if is_image => Some(image(&inline(content))),
        (_, None) if (is_image || media_type == "image/*") && file.is_on_web() => {
            Some(image(&file.url))
        }
        (PDF, Some(content)) => Some(document(
            &inline(content),
            file.name.as_deref().or(Some("file.pdf")),
        )),
        ("audio/wav" | "audio/wave" | "audio/x-wav", Some(content)) => Some(audio(content, "wav")),
        ("audio/mpeg" | "audio/mp3", Some(content)) => Some(audio(content, "mp3")),
        _ if !trusts_caller || file.as_labelled_text().is_some() => None,
        _ if media_type.starts_with("image/") => Some(image(&file.url)),
        _ => Some(document(&file.url, file.name.as_deref())),
    }
}

fn write_item(part: &StreamPart, trusts_caller: bool) -> Option<Object> {
    match part.kind {
        PartKind::Raw => {
            let item = OPENAI
                .raw_event(part)
                .filter(|item| MEDIA_ITEM_TYPES.contains(&&*item.kind()))?;
            Some(item.only(&["type", &item.kind()]))
        }
        PartKind::File => write_file(part, trusts_caller).or_else(|| {
            let file = AttachedFile::from_part(part);
            Some(text_item(
                &file
                    .as_labelled_text()
                    .unwrap_or_else(|| file.placeholder()),
            ))
        }),
        _ => {
            let text = text_or_data(part).filter(|text| !text.trim().is_empty())?;
            Some(text_item(&text).with_defaults(without_reserved_fields(
                &OPENAI.extra_fields(part),
                &["type", "text"],
            )))
        }
    }
}

/// Returns whether files of any type are sent to the server.
///
/// In a conversation, a file that the server rejects would be repeated in every later request, and
/// make all of them fail. So only file types that model servers are known to accept are sent. The
/// exception is a task that a backend submits outside a conversation. It may contain any file type,
/// because a rejection would fail only that one task.
fn allows_any_file(relayed: &RelayedTask) -> bool {
    !relayed.is_from_end_user && relayed.thread_id == relayed.turn.id.to_string()
}

/// Returns whether this part of a user's message is an attachment that the model cannot read.
pub(in crate::protocol_endpoints) fn omits_attachment(
    part: &StreamPart,
    relayed: &RelayedTask,
) -> bool {
    let trusts_caller = allows_any_file(relayed);
    match part.kind {
        PartKind::File => {
            write_file(part, trusts_caller).is_none()
                && AttachedFile::from_part(part).as_labelled_text().is_none()
        }
        // An attachment without a URL is stored as a `raw` part by the OpenAI and AG-UI endpoints.
        PartKind::Raw => {
            matches!(part.string("protocol").as_deref(), Some("openai" | "ag-ui"))
                && write_item(part, trusts_caller).is_none()
        }
        _ => false,
    }
}

/// Formats a user or system message.
fn write_input_message(message: &ChatMessage, relayed: &RelayedTask) -> Object {
    let trusts_caller = allows_any_file(relayed);
    let items: Vec<Object> = message
        .parts
        .iter()
        .filter_map(|part| write_item(part, trusts_caller))
        .collect();
    let is_plain = items.iter().all(|item| item.kind() == "text")
        && message
            .parts
            .iter()
            .all(|part| OPENAI.extra_fields(part).is_empty());

    let content = if items.is_empty() {
        Json::from_value(if message.is_system() { "" } else { NO_MESSAGE })
    } else if is_plain {
        Json::from_value(
            &items
                .iter()
                .map(|item| item.text("text"))
                .collect::<Vec<_>>()
                .join("\n"),
        )
    } else {
        Json::from_value(&items)
    };

    let extra = message.extra_fields(OPENAI);
    if message.is_system() {
        return object! { "role": message.role, "content": content }.with_defaults(extra);
    }

    object! { "role": "user", "content": content }.with_defaults(if relayed.is_from_end_user {
        extra.only(&["name"])
    } else {
        extra
    })
}

/// Formats the history of a relayed task as Chat Completions messages.
///
/// The Responses API can label a text with a `phase`, such as `commentary`. If `keeps_phases` is
/// true and an assistant message has such texts, its content becomes a list that keeps the labels.
pub(in crate::protocol_endpoints) fn write(
    history: &[ChatMessage],
    relayed: &RelayedTask,
    keeps_phases: bool,
) -> Vec<Object> {
    let mut written = Vec::new();
    let mut call_ids = HashSet::new();
    for message in history {
        if message.role != "assistant" {
            written.push(write_input_message(message, relayed));
            continue;
        }

        let mut answer = Vec::new();
        for reply in split_into_replies(&message.parts) {
            reply.write(keeps_phases, &mut call_ids, &mut answer);
        }
        if let Some(first) = answer.first_mut() {
            first.update(message.extra_fields(OPENAI));
        }
        written.append(&mut answer);
    }

    let belong_together = |message: &Object, next: &Object| {
        let is_open = message.text("role") != "tool" && !message.has("tool_calls");
        is_open && message.only(&["role", "name"]) == next.only(&["role", "name"])
    };
    let merged = written.chunk_by(belong_together).map(merge_messages);
    with_alternating_roles(
        merged,
        |role, text, _| object! { "role": role, "content": text },
    )
}

/// Returns the preferred id if no other call has it. Otherwise, generates an id of nine letters and
/// digits, which is the only format that Mistral accepts.
pub(in crate::protocol_endpoints) fn unique_call_id(
    preferred_id: Option<String>,
    used_ids: &mut HashSet<String>,
) -> String {
    let mut candidates = preferred_id
        .into_iter()
        .chain((used_ids.len()..).map(|number| format!("call{number:05}")));
    candidates
        .find(|id| used_ids.insert(id.clone()))
        .unwrap_or_default()
}

pub(super) fn write_call(call: &StreamPart, id: &str) -> Object {
    let name = call.string("name").unwrap_or_else(|| "tool".into());
    let function = object! { "name": name, "arguments": valid_arguments_or_empty(call.text()) };
    object! { "id": id, "type": "function", "function": function }
        .with_defaults(OPENAI.extra_fields(call))
}

/// One assistant message, with the results of its tool calls.
#[derive(Default)]
struct AssistantReply<'a> {
    /// The consecutive texts, each with its `phase`.
    texts: Vec<(Option<String>, String)>,
    /// The reasoning, under the field names that the server used. Some models need their reasoning
    /// back together with their calls.
    reasoning: MergedDeltas,
    calls: Vec<CallWithResult<'a>>,
    /// The steering message (a correction from the user) that follows this message.
    steering: Option<&'a str>,
}

struct CallWithResult<'a> {
    part: &'a StreamPart,
    result: Option<String>,
}

/// Returns the reasoning in a part, in the format of the delta that delivered it.
fn reasoning_in(part: &StreamPart) -> Option<Object> {
    if part.kind == PartKind::Reasoning {
        return Some(
            Object::default().with(&OPENAI.extra_fields(part).string("field")?, part.text()),
        );
    }
    let delta = OPENAI.raw_event(part)?.object("delta");
    delta
        .filter(|name| REASONING_FIELD_WORDS.iter().any(|word| name.contains(word)))
        .unless_empty()
}

/// Splits a task's output into assistant messages. A message ends after tool results, and at a
/// steering message (a correction that a user sent to the running task).
fn split_into_replies(parts: &[StreamPart]) -> Vec<AssistantReply<'_>> {
    let mut replies = Vec::new();
    let mut reply = AssistantReply::default();
    let mut client_calls = ClientToolCalls::default();
    let mut denials = DenialReasons::default();
    for part in parts.iter().filter(|part| part.is_own()) {
        let is_output = matches!(
            part.kind,
            PartKind::Text | PartKind::Reasoning | PartKind::ToolCall | PartKind::Data
        );
        if reply.steering.is_some()
            || is_output && reply.calls.iter().any(|call| call.result.is_some())
        {
            replies.push(std::mem::take(&mut reply));
        }

        denials.record(part);
        let client_result = client_calls.track_part(part);
        if let Some(result) = client_result
            .as_ref()
            .or(Some(part))
            .filter(|part| part.kind == PartKind::ToolResult)
        {
            let mut calls = replies
                .iter_mut()
                .chain([&mut reply])
                .flat_map(|reply| &mut reply.calls);
            if let Some(call) = calls.rfind(|call| call.part.string("id") == result.string("call"))
            {
                call.result = Some(denials.result_text_with_reason(result));
            }
        }

        match part.kind {
            PartKind::Text => reply.add_text(phase_of(part), part.text()),
            PartKind::Data if part.string("name").as_deref() == Some("output") => {
                reply.add_text(None, &text_or_data(part).unwrap_or_default());
            }
            PartKind::Reasoning | PartKind::Raw => {
                reply.reasoning.add(&reasoning_in(part).unwrap_or_default())
            }
            PartKind::ToolCall => reply.calls.push(CallWithResult { part, result: None }),
            PartKind::Message => reply.steering = Some(part.text()),
            _ => {}
        }
    }

    replies.push(reply);
    replies
}

/// Returns whether a call id can be sent to the server. LiteLLM stores Gemini's thought signature
/// in the id, after `__thought__`. An id with that marker must be sent back even though it is too
/// long.
fn is_valid_id(id: &str) -> bool {
    (1..=CALL_ID_CHARS_MAX).contains(&id.len()) || id.contains("__thought__")
}

impl AssistantReply<'_> {
    fn add_text(&mut self, phase: Option<String>, text: &str) {
        match self.texts.last_mut() {
            Some((last_phase, run)) if *last_phase == phase => run.push_str(text),
            _ => self.texts.push((phase, text.to_owned())),
        }
    }

    fn content(&self, keeps_phases: bool) -> Option<Json> {
        let full_text: String = self.texts.iter().map(|(_, text)| text.as_str()).collect();
        if full_text.trim().is_empty() {
            None
        } else if keeps_phases && self.texts.iter().any(|(phase, _)| phase.is_some()) {
            let items: Vec<Object> = self
                .texts
                .iter()
                .map(|(phase, text)| text_item(text).with("phase", phase))
                .collect();
            Some(Json::from_value(&items))
        } else {
            Some(Json::from_value(&full_text))
        }
    }

    fn write(self, keeps_phases: bool, call_ids: &mut HashSet<String>, messages: &mut Vec<Object>) {
        let mut calls = Vec::new();
        let mut results = Vec::new();
        for call in &self.calls {
            let Some(result) = &call.result else {
                continue;
            };

            let id = unique_call_id(
                call.part.string("id").filter(|id| is_valid_id(id)),
                call_ids,
            );
            calls.push(write_call(call.part, &id));
            results.push(object! { "role": "tool", "tool_call_id": id, "content": result });
        }

        let content = self.content(keeps_phases);
        let message = object! { "role": "assistant" }.with_nullable("content", content.as_ref());
        if !calls.is_empty() {
            messages.push(
                message
                    .with("tool_calls", &calls)
                    .with_defaults(self.reasoning.into_object()),
            );
        } else if content.is_some() {
            messages.push(message);
        }

        messages.extend(results);
        messages.extend(
            self.steering
                .map(|text| object! { "role": "user", "content": text }),
        );
    }
}
