//! A2A's parts and messages, in both directions.

use super::A2A;
use crate::base::error_code::Refusal;
use crate::doors::history::{Message, base64_in, data_part, file_part};
use crate::doors::object::{Object, invalid, object};
use crate::streams::part::{Part, PartKind};

/// Protobuf's JSON allows both spellings of a field.
pub(super) fn in_camel_case(sent: &Object) -> Object {
    sent.fields().fold(Object::default(), |all, (name, value)| {
        let mut words = name.split('_');
        let mut name = words.next().unwrap_or_default().to_owned();
        for mut letters in words.map(str::chars) {
            name.extend(
                letters
                    .next()
                    .map(|first| first.to_ascii_uppercase())
                    .into_iter()
                    .chain(letters),
            );
        }

        all.with_nullable(&name, Some(value))
    })
}

/// `extra` is what the part's artifact or message adds.
pub(super) fn read_part(sent: &Object, extra: Object) -> Result<Part, Refusal> {
    let sent = in_camel_case(sent);
    let media_type = sent
        .optional::<String>("mediaType")?
        .filter(|media_type| !media_type.is_empty());
    let inline = |raw: String| {
        format!(
            "data:{};base64,{raw}",
            media_type.as_deref().unwrap_or("application/octet-stream")
        )
    };

    let (part, own): (_, &[&str]) = if let Some(text) = sent.optional("text")? {
        (Part::of_text(text), &["metadata", "mediaType", "filename"])
    } else if let Some(url) = sent.optional("url")?.or(sent.optional("raw")?.map(inline)) {
        (
            file_part(&url, media_type, sent.optional("filename")?),
            &["metadata"],
        )
    } else if sent.fields().any(|(name, _)| name == "data") {
        (
            data_part("data", &sent.json("data")),
            &["metadata", "mediaType", "filename"],
        )
    } else {
        return Err(invalid(
            "parts",
            "contains a part that has no `text`, `raw`, `url` or `data` field",
        ));
    };
    Ok(A2A.with_extra(part, extra.with("part", &sent.only(own).unless_empty())))
}

pub(super) fn write_part(part: &Part) -> Option<Object> {
    let written = match part.kind {
        PartKind::Text => object! { "text": part.text() },
        PartKind::Data => Object::default().with_nullable("data", part.get("data")),
        PartKind::File => {
            let url = part.string("url")?;
            let content = base64_in(&url)
                .map_or_else(|| object! { "url": url }, |(_, raw)| object! { "raw": raw });
            content
                .with("mediaType", &part.get("media_type"))
                .with("filename", &part.get("name"))
        }
        _ => return None,
    };
    Some(written.or(own_fields(part)))
}

/// The fields that A2A defines for a part. Python's client refuses any other.
pub(super) fn own_fields(part: &Part) -> Object {
    A2A.extra(part)
        .object("part")
        .only(&["metadata", "mediaType", "filename"])
}

/// A client's message, without its task and its context.
pub(super) fn write_message(message: &Message) -> Object {
    let parts: Vec<Object> = message.parts.iter().filter_map(write_part).collect();
    let extra = message
        .extra(A2A)
        .only(&["metadata", "extensions", "referenceTaskIds"]);
    object! { "messageId": message.id, "role": "ROLE_USER", "parts": parts }.or(extra)
}

/// An `answer` part as a client's message.
pub(super) fn write_answer(answer: &Part) -> Object {
    let value = answer.get("value").or(answer.get("error"));
    let part = value
        .and_then(|value| write_part(&Part::of_document("data", value)?))
        .unwrap_or_else(|| object! { "text": "" });
    let sent = A2A
        .extra(answer)
        .only(&["messageId", "parts", "metadata", "extensions"]);
    sent.with("role", "ROLE_USER")
        .or(object! { "messageId": answer.get("question"), "parts": [part] })
}
