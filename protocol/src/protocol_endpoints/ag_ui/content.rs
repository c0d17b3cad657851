//! Converts the `content` of an AG-UI user message to and from parts. The content is a string, or a
//! list of text and media items.

use super::AG_UI;
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::protocol_endpoints::history::{file_part, split_base64_url, text_or_data};
use crate::protocol_endpoints::object::{Object, object};
use crate::streams::part::{PartKind, StreamPart};

/// The types of media items. For `image`, `audio` and `video`, the type is also the start of the
/// MIME type, as in `image/png`.
const MEDIA_ITEM_TYPES: &[&str] = &["image", "audio", "video", "document", "binary"];

pub(super) fn parse(message: &Object) -> Result<Vec<StreamPart>, Refusal> {
    match message.string("content") {
        Some(text) => Ok(vec![StreamPart::from_text(text)]),
        None => message.list("content")?.iter().map(parse_item).collect(),
    }
}

fn parse_item(item: &Object) -> Result<StreamPart, Refusal> {
    let kind: String = item.required("type")?;
    if kind == "text" {
        return Ok(AG_UI.with_extra(
            StreamPart::from_text(item.required("text")?),
            item.without(&["text"]),
        ));
    }

    let source = match kind.as_str() {
        // AG-UI used `binary` items before version 1.0.
        "binary" if item.has("data") => item
            .clone()
            .with("type", "data")
            .with("value", &item.get("data")),
        "binary" => item
            .clone()
            .with("type", "url")
            .with("value", &item.get("url")),
        _ => item.object("source"),
    };

    let url = match (&*source.kind(), source.string("value")) {
        ("url", Some(url)) => url,
        ("data", Some(data)) => format!("data:{};base64,{data}", source.text("mimeType")),
        _ => return Ok(AG_UI.raw_part(item)),
    };
    let media_type = source.string("mimeType").unwrap_or_else(|| {
        let top_level_type = if MEDIA_ITEM_TYPES[..3].contains(&&*kind) {
            kind.as_str()
        } else {
            "*"
        };
        format!("{top_level_type}/*")
    });

    let extra = if kind == "binary" {
        Object::default()
    } else {
        item.without(&["source"])
    };

    // AG-UI 1.0 has no field for a file's name. assistant-ui and CopilotKit both put it into the
    // metadata.
    let name = item
        .string("filename")
        .or_else(|| item.object("metadata").string("filename"));
    Ok(AG_UI.with_extra(file_part(&url, Some(media_type), name), extra))
}

pub(super) fn write(parts: &[StreamPart]) -> Json {
    let is_plain_text = |part: &StreamPart| {
        matches!(part.kind, PartKind::Text | PartKind::Data) && AG_UI.extra_fields(part).is_empty()
    };
    if parts.iter().all(is_plain_text) {
        return Json::from_value(&plain_text(parts));
    }

    Json::from_value(&parts.iter().filter_map(write_item).collect::<Vec<_>>())
}

pub(super) fn plain_text(parts: &[StreamPart]) -> String {
    parts
        .iter()
        .filter_map(text_or_data)
        .collect::<Vec<_>>()
        .join("\n")
}

/// Formats a part as a text item or a media item. Returns `None` if the result would be anything
/// else. That can happen because a `raw` part or an `extra` field can contain any JSON that a user
/// has sent.
fn write_item(part: &StreamPart) -> Option<Object> {
    let item = match part.kind {
        PartKind::Raw => AG_UI.raw_event(part)?,
        PartKind::File => {
            let url = part.string("url")?;
            let media_type = part.string("media_type")?;
            let source = match split_base64_url(&url) {
                Some((_, data)) => {
                    object! { "type": "data", "value": data, "mimeType": media_type }
                }
                None => {
                    object! { "type": "url", "value": url, "mimeType": (!media_type.ends_with('*')).then_some(&media_type) }
                }
            };

            let kind = MEDIA_ITEM_TYPES[..3]
                .iter()
                .find(|kind| media_type.starts_with(**kind))
                .unwrap_or(&"document");
            let metadata = part.string("name").map(|name| object! { "filename": name });
            AG_UI
                .extra_fields(part)
                .with("source", &source)
                .with_defaults(object! { "type": kind, "metadata": metadata })
        }
        _ => {
            return Some(
                object! { "type": "text", "text": text_or_data(part)? }
                    .with_defaults(AG_UI.extra_fields(part)),
            );
        }
    };

    Some(item).filter(|item| MEDIA_ITEM_TYPES.contains(&&*item.kind()))
}
