//! Converts Chat Completions messages into parts, and a conversation's history back into such
//! messages.

use std::collections::HashSet;

use super::deltas::Joined;
use super::{IN_CONTEXT, OPENAI, REFUSAL};
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::doors::extra::except;
use crate::doors::history::{
    Message, call_part, file_part, inline_type, text_or_data, whole_arguments,
};
use crate::doors::object::{Object, object};
use crate::doors::questions::{ClientCalls, Denials};
use crate::doors::relay::Claimed;
use crate::doors::relay::files::{File, PDF};
use crate::doors::relay::messages::{NO_MESSAGE, alternating, joined, text_item};
use crate::doors::responses::phase_of;
use crate::streams::part::{Part, PartKind};

/// The item types that may be forwarded from a `raw` part of a user's message. Gateways pass any
/// type on to the model, even a forged `tool_result`.
const MEDIA: &[&str] = &[
    "file",
    "input_audio",
    "input_video",
    "audio_url",
    "video_url",
];
const IMAGES: &[&str] = &["image/png", "image/jpeg", "image/gif", "image/webp"];
/// Substrings of the names of fields that carry reasoning or signatures. Servers need these fields
/// back in later requests.
const OF_REASONING: &[&str] = &[
    "reasoning",
    "thinking",
    "thought",
    "signature",
    "encrypted",
    "extra_content",
    "provider_specific",
];
const CALL_ID_CHARS_MAX: usize = 40;

pub(super) fn read(raw_message: &Object) -> Result<Message, Refusal> {
    let role: String = raw_message.required("role")?;
    let mut parts = match raw_message.string("content") {
        Some(text) => vec![Part::of_text(text)],
        None => raw_message
            .list("content")?
            .iter()
            .map(read_item)
            .collect::<Result<_, _>>()?,
    };

    if role == "assistant" {
        parts.extend(raw_message.string(REFUSAL).map(Part::of_text));
    }

    if role == "tool" {
        let result = Part::new(PartKind::ToolResult)
            .with("call", &raw_message.required::<String>("tool_call_id")?);
        parts = vec![result.with("output", &parts.iter().map(Part::text).collect::<String>())];
    }

    let calls = raw_message.list("tool_calls")?;
    if role == "assistant" {
        for call in &calls {
            parts.push(OPENAI.with_extra(
                call_part(call),
                call.without(&["id", "type", "function", "index"]),
            ));
        }
    }

    let extra = OPENAI.wrap(raw_message.without(&[
        "role",
        "content",
        "tool_calls",
        "tool_call_id",
        REFUSAL,
        IN_CONTEXT,
    ]));

    Ok(Message {
        role,
        parts,
        extra,
        ..Message::default()
    })
}

fn read_item(item: &Object) -> Result<Part, Refusal> {
    let file = item.object("file");
    Ok(match item.required::<String>("type")?.as_str() {
        "text" => OPENAI.with_extra(
            Part::of_text(item.required("text")?),
            item.without(&["text"]),
        ),
        REFUSAL => Part::of_text(item.required(REFUSAL)?),
        "image_url" => {
            let image = item.object("image_url");
            let url = item
                .string("image_url")
                .map_or_else(|| image.required::<String>("url"), Ok)?;
            let media_type = inline_type(&url).unwrap_or_else(|| "image/*".into());
            OPENAI.with_extra(
                file_part(&url, Some(media_type), None),
                image.without(&["url"]),
            )
        }
        "file" if inline_type(&file.text("file_data")).is_some() => {
            file_part(&file.text("file_data"), None, file.string("filename"))
        }
        _ => OPENAI.raw(item),
    })
}

/// Formats a file as a content item, or returns `None` if the API does not accept its type.
/// `trusts_caller` allows all binary types, for a caller that knows what its server accepts.
fn write_file(part: &Part, trusts_caller: bool) -> Option<Object> {
    let file = File::of(part);
    let media_type = file.media_type.as_str();
    let image = |url: &str| object! { "type": "image_url", "image_url": OPENAI.extra(part).with("url", url) };
    let document = |url: &str, name: Option<&str>| {
        object! { "type": "file", "file": object! { "file_data": url, "filename": name } }
    };
    let audio = |content: &str, format: &str| {
        object! { "type": "input_audio", "input_audio": object! { "data": content, "format": format } }
    };
    let inline = |content: &str| format!("data:{media_type};base64,{content}");
    let is_image = IMAGES.contains(&media_type);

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
        _ if !trusts_caller || file.text().is_some() => None,
        _ if media_type.starts_with("image/") => Some(image(&file.url)),
        _ => Some(document(&file.url, file.name.as_deref())),
    }
}

fn write_item(part: &Part, trusts_caller: bool) -> Option<Object> {
    match part.kind {
        PartKind::Raw => {
            let item = OPENAI
                .event(part)
                .filter(|item| MEDIA.contains(&&*item.kind()))?;
            Some(item.only(&["type", &item.kind()]))
        }
        PartKind::File => write_file(part, trusts_caller).or_else(|| {
            let file = File::of(part);
            Some(text_item(&file.text().unwrap_or_else(|| file.note())))
        }),
        _ => {
            let text = text_or_data(part).filter(|text| !text.trim().is_empty())?;
            Some(text_item(&text).or(except(&OPENAI.extra(part), &["type", "text"])))
        }
    }
}

/// Formats a user or system message.
fn write_sent(message: &Message, relayed: &Claimed) -> Object {
    // The files of a task outside a conversation come from a caller of this protocol. A rejected
    // file also cannot break a later turn, because there is none.
    let trusts_caller = !relayed.is_of_end_user && relayed.thread == relayed.turn.id.to_string();

    let items: Vec<Object> = message
        .parts
        .iter()
        .filter_map(|part| write_item(part, trusts_caller))
        .collect();
    let is_plain = items.iter().all(|item| item.kind() == "text")
        && message
            .parts
            .iter()
            .all(|part| OPENAI.extra(part).is_empty());

    let content = if items.is_empty() {
        Json::of(if message.is_system() { "" } else { NO_MESSAGE })
    } else if is_plain {
        Json::of(
            &items
                .iter()
                .map(|item| item.text("text"))
                .collect::<Vec<_>>()
                .join("\n"),
        )
    } else {
        Json::of(&items)
    };

    let extra = message.extra(OPENAI);
    if message.is_system() {
        return object! { "role": message.role, "content": content }.or(extra);
    }

    object! { "role": "user", "content": content }.or(if relayed.is_of_end_user {
        extra.only(&["name"])
    } else {
        extra
    })
}

/// Formats the history of a relayed task as Chat Completions messages. With `keeps_phases`, an
/// assistant message whose texts have a `phase` (from the Responses API) gets a list as its
/// content.
pub(in crate::doors) fn write(
    history: &[Message],
    relayed: &Claimed,
    keeps_phases: bool,
) -> Vec<Object> {
    let mut written = Vec::new();
    let mut call_ids = HashSet::new();
    for message in history {
        if message.role != "assistant" {
            written.push(write_sent(message, relayed));
            continue;
        }

        let mut answer = Vec::new();
        for reply in replies_in(&message.parts) {
            reply.write(keeps_phases, &mut call_ids, &mut answer);
        }
        if let Some(first) = answer.first_mut() {
            first.update(message.extra(OPENAI));
        }
        written.append(&mut answer);
    }

    let belong_together = |message: &Object, next: &Object| {
        let is_open = message.text("role") != "tool" && !message.has("tool_calls");
        is_open && message.only(&["role", "name"]) == next.only(&["role", "name"])
    };
    let merged = written.chunk_by(belong_together).map(joined);
    alternating(
        merged,
        |role, text, _| object! { "role": role, "content": text },
    )
}

/// Returns the preferred id if no other call has it. Otherwise, generates an id of nine letters and
/// digits, which is the only format that Mistral accepts.
pub(in crate::doors) fn unused_id(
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

pub(super) fn write_call(call: &Part, id: &str) -> Object {
    let name = call.string("name").unwrap_or_else(|| "tool".into());
    let function = object! { "name": name, "arguments": whole_arguments(call.text()) };
    object! { "id": id, "type": "function", "function": function }.or(OPENAI.extra(call))
}

/// One assistant message, with the results of its tool calls.
#[derive(Default)]
struct Reply<'a> {
    /// The consecutive texts, each with its `phase`.
    texts: Vec<(Option<String>, String)>,
    /// The reasoning, under the field names that the server used. Some models need their reasoning
    /// back together with their calls.
    reasoning: Joined,
    calls: Vec<CallWithResult<'a>>,
    /// The steering message (a correction from the user) that follows this message.
    steering: Option<&'a str>,
}

struct CallWithResult<'a> {
    part: &'a Part,
    result: Option<String>,
}

/// Returns the reasoning in a part, in the format of the delta that delivered it.
fn reasoning_in(part: &Part) -> Option<Object> {
    if part.kind == PartKind::Reasoning {
        return Some(Object::default().with(&OPENAI.extra(part).string("field")?, part.text()));
    }
    let delta = OPENAI.event(part)?.object("delta");
    delta
        .filter(|name| OF_REASONING.iter().any(|word| name.contains(word)))
        .unless_empty()
}

/// Splits a task's output into assistant messages. A message ends after tool results, and at a
/// steering message.
fn replies_in(parts: &[Part]) -> Vec<Reply<'_>> {
    let mut replies = Vec::new();
    let mut reply = Reply::default();
    let mut client_calls = ClientCalls::default();
    let mut denials = Denials::default();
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

        denials.note(part);
        let client_result = client_calls.result_in(part);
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
                call.result = Some(denials.explain(result));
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

/// LiteLLM stores Gemini's signature in a call's id, so such an id must be sent back even though it
/// is too long.
fn is_valid_id(id: &str) -> bool {
    (1..=CALL_ID_CHARS_MAX).contains(&id.len()) || id.contains("__thought__")
}

impl Reply<'_> {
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
            Some(Json::of(&items))
        } else {
            Some(Json::of(&full_text))
        }
    }

    fn write(self, keeps_phases: bool, call_ids: &mut HashSet<String>, messages: &mut Vec<Object>) {
        let mut calls = Vec::new();
        let mut results = Vec::new();
        for call in &self.calls {
            let Some(result) = &call.result else {
                continue;
            };

            let id = unused_id(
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
                    .or(self.reasoning.into_object()),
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
