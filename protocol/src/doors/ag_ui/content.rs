//! Converts the `content` of an AG-UI user message to and from parts. The content is a string, or a
//! list of text and media items.

use super::AG_UI;
use crate::base::error_code::Refusal;
use crate::base::json::Json;
use crate::doors::history::{base64_in, file_part, text_or_data};
use crate::doors::object::{Object, object};
use crate::streams::part::{Part, PartKind};

/// The types of media items. The first three are also the prefixes of their media types.
const MEDIA: &[&str] = &["image", "audio", "video", "document", "binary"];

pub(super) fn read(message: &Object) -> Result<Vec<Part>, Refusal> {
    match message.string("content") {
        Some(text) => Ok(vec![Part::of_text(text)]),
        None => message.list("content")?.iter().map(read_item).collect(),
    }
}

fn read_item(item: &Object) -> Result<Part, Refusal> {
    let kind: String = item.required("type")?;
    if kind == "text" {
        return Ok(AG_UI.with_extra(
            Part::of_text(item.required("text")?),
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
        _ => return Ok(AG_UI.raw(item)),
    };
    let media_type = source.string("mimeType").unwrap_or_else(|| {
        let top_level_type = if MEDIA[..3].contains(&&*kind) {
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

pub(super) fn write(parts: &[Part]) -> Json {
    let is_plain_text = |part: &Part| {
        matches!(part.kind, PartKind::Text | PartKind::Data) && AG_UI.extra(part).is_empty()
    };
    if parts.iter().all(is_plain_text) {
        return Json::of(&text(parts));
    }

    Json::of(&parts.iter().filter_map(write_item).collect::<Vec<_>>())
}

pub(super) fn text(parts: &[Part]) -> String {
    parts
        .iter()
        .filter_map(text_or_data)
        .collect::<Vec<_>>()
        .join("\n")
}

/// Formats a part as a content item. Only text and media items are allowed, because a user can put
/// anything into a `raw` part or an `extra` field.
fn write_item(part: &Part) -> Option<Object> {
    let item = match part.kind {
        PartKind::Raw => AG_UI.event(part)?,
        PartKind::File => {
            let url = part.string("url")?;
            let media_type = part.string("media_type")?;
            let source = match base64_in(&url) {
                Some((_, data)) => {
                    object! { "type": "data", "value": data, "mimeType": media_type }
                }
                None => {
                    object! { "type": "url", "value": url, "mimeType": (!media_type.ends_with('*')).then_some(&media_type) }
                }
            };

            let kind = MEDIA[..3]
                .iter()
                .find(|kind| media_type.starts_with(**kind))
                .unwrap_or(&"document");
            let metadata = part.string("name").map(|name| object! { "filename": name });
            AG_UI
                .extra(part)
                .with("source", &source)
                .or(object! { "type": kind, "metadata": metadata })
        }
        _ => {
            return Some(
                object! { "type": "text", "text": text_or_data(part)? }.or(AG_UI.extra(part)),
            );
        }
    };

    Some(item).filter(|item| MEDIA.contains(&&*item.kind()))
}
