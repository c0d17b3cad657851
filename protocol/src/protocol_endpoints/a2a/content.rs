//! Converts parts and messages between Muster's format and A2A's.

use super::A2A;
use crate::base::error_code::Refusal;
use crate::protocol_endpoints::history::{ChatMessage, data_part, file_part, split_base64_url};
use crate::protocol_endpoints::object::{Object, invalid_field_error, object};
use crate::streams::part::{PartKind, StreamPart};

/// Converts field names to camel case. The names may arrive in snake case, because A2A uses
/// Protobuf's JSON mapping, which allows both forms.
pub(super) fn to_camel_case(object: &Object) -> Object {
    let mut converted = Object::default();
    for (name, value) in object.fields() {
        let mut words = name.split('_');
        let mut camel_name = words.next().unwrap_or_default().to_owned();
        for mut letters in words.map(str::chars) {
            if let Some(first) = letters.next() {
                camel_name.push(first.to_ascii_uppercase());
            }
            camel_name.extend(letters);
        }

        converted = converted.with_nullable(&camel_name, Some(value));
    }

    converted
}

/// Parses an A2A part. `extra` holds the fields of the artifact or message that contains the part.
/// Those fields are stored in the returned part.
pub(super) fn parse_part(a2a_part: &Object, extra: Object) -> Result<StreamPart, Refusal> {
    let a2a_part = to_camel_case(a2a_part);
    let media_type = a2a_part
        .optional::<String>("mediaType")?
        .filter(|media_type| !media_type.is_empty());
    let to_data_url = |raw: String| {
        format!(
            "data:{};base64,{raw}",
            media_type.as_deref().unwrap_or("application/octet-stream")
        )
    };

    let (part, preserved_fields): (_, &[&str]) = if let Some(text) = a2a_part.optional("text")? {
        (
            StreamPart::from_text(text),
            &["metadata", "mediaType", "filename"],
        )
    } else if let Some(url) = a2a_part
        .optional("url")?
        .or(a2a_part.optional("raw")?.map(to_data_url))
    {
        (
            file_part(&url, media_type, a2a_part.optional("filename")?),
            &["metadata"],
        )
    } else if a2a_part.fields().any(|(name, _)| name == "data") {
        (
            data_part("data", &a2a_part.json("data")),
            &["metadata", "mediaType", "filename"],
        )
    } else {
        return Err(invalid_field_error(
            "parts",
            "contains a part that has no `text`, `raw`, `url` or `data` field",
        ));
    };

    Ok(A2A.with_extra(
        part,
        extra.with("part", &a2a_part.only(preserved_fields).unless_empty()),
    ))
}

pub(super) fn write_part(part: &StreamPart) -> Option<Object> {
    let written = match part.kind {
        PartKind::Text => object! { "text": part.text() },
        PartKind::Data => Object::default().with_nullable("data", part.get("data")),
        PartKind::File => {
            let url = part.string("url")?;
            let content = split_base64_url(&url)
                .map_or_else(|| object! { "url": url }, |(_, raw)| object! { "raw": raw });
            content
                .with("mediaType", &part.get("media_type"))
                .with("filename", &part.get("name"))
        }
        _ => return None,
    };
    Some(written.with_defaults(stored_part_fields(part)))
}

/// Returns the stored A2A fields of a part. Only the fields that A2A defines are returned, because
/// the Python client rejects unknown fields.
pub(super) fn stored_part_fields(part: &StreamPart) -> Object {
    A2A.extra_fields(part)
        .object("part")
        .only(&["metadata", "mediaType", "filename"])
}

/// Formats a user's message, without `taskId` and `contextId`.
pub(super) fn write_message(message: &ChatMessage) -> Object {
    let parts: Vec<Object> = message.parts.iter().filter_map(write_part).collect();
    let extra = message
        .extra_fields(A2A)
        .only(&["metadata", "extensions", "referenceTaskIds"]);
    object! { "messageId": message.id, "role": "ROLE_USER", "parts": parts }.with_defaults(extra)
}

/// Formats an `answer` part as a user's message.
pub(super) fn write_answer(answer: &StreamPart) -> Object {
    let value = answer.get("value").or(answer.get("error"));
    let part = value
        .and_then(|value| write_part(&StreamPart::from_document("data", value)?))
        .unwrap_or_else(|| object! { "text": "" });

    let original_fields =
        A2A.extra_fields(answer)
            .only(&["messageId", "parts", "metadata", "extensions"]);
    original_fields
        .with("role", "ROLE_USER")
        .with_defaults(object! { "messageId": answer.get("question"), "parts": [part] })
}
