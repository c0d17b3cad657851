//! Gives a history the content of its stored files, within a budget.
//!
//! A replay decides alike, since only the files' order and their sizes count, and a file never
//! changes.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::{BoxFuture, try_join_all};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::file::referenced_id;
use super::history::note_of;
use super::transfers::{Transfers, URL_LIFETIME};
use super::{File, text};
use crate::error::Result;

/// As base64 this is within the 32 MB that Anthropic allows a request.
const BYTES_MAX: u64 = 20 * 1024 * 1024;
const FILES_MAX: usize = 100;
/// What providers fetch from an address.
const FETCHED_TYPES: [&str; 9] = [
    "image/png",
    "image/jpeg",
    "image/jpg",
    "image/gif",
    "image/webp",
    "image/*",
    "application/pdf",
    "audio/",
    "video/",
];

/// Specifies how the stored files in user messages appear in a history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum HistoryFiles {
    /// Includes up to 20 MiB of file content, starting with the newest file. Each remaining file is
    /// replaced with a short text note when the history is converted for a model.
    #[default]
    Content,
    /// Includes only references to the files.
    Reference,
    /// Like `Content`, but includes images, PDFs and audio files as signed URLs. The model provider
    /// must be able to reach Muster.
    Url,
}

fn stored_id(part: &Value) -> Option<&str> {
    referenced_id(text(&part["url"])).filter(|_| part["type"] == "file")
}

/// A file that was deleted gives nothing.
fn unless_deleted<T>(answer: Result<T>) -> Result<Option<T>> {
    match answer {
        Err(error) if matches!(error.code(), Some("not_found" | "file_damaged")) => Ok(None),
        answer => answer.map(Some),
    }
}

/// Changes the turns' messages. What a handler has written stays a reference.
pub async fn load_turns(
    transfers: Transfers<'_>,
    turns: &mut [Value],
    mode: HistoryFiles,
) -> Result {
    let mut parts = Vec::new();
    for fields in turns.iter_mut().filter_map(Value::as_object_mut) {
        let mut context = None;
        let mut own = None;
        for (name, value) in fields {
            match name.as_str() {
                "context" => context = value.as_array_mut(),
                "message" => own = Some(value),
                _ => {}
            }
        }

        for message in context.into_iter().flatten().chain(own) {
            parts.extend(
                message
                    .get_mut("parts")
                    .and_then(Value::as_array_mut)
                    .into_iter()
                    .flatten(),
            );
        }
    }

    load(transfers, parts, mode).await
}

/// Changes parts, which are given oldest first.
fn load<'a>(
    transfers: Transfers<'a>,
    mut parts: Vec<&'a mut Value>,
    mode: HistoryFiles,
) -> BoxFuture<'a, Result> {
    parts.retain(|part| stored_id(part).is_some());
    parts.reverse();
    parts.truncate(if mode == HistoryFiles::Reference {
        0
    } else {
        FILES_MAX
    });

    Box::pin(async move {
        let mut lookups = Vec::new();
        for part in &parts {
            lookups.push(look_up(transfers, part));
        }

        let found = try_join_all(lookups).await?;
        let mut bytes_left = BYTES_MAX;
        let mut loads = Vec::new();
        for (part, file) in parts.into_iter().zip(found) {
            let Some(file) = file else { continue };
            let is_signed = mode == HistoryFiles::Url && is_fetched(text(&part["media_type"]));
            let size = if is_signed { 0 } else { file.size.unwrap_or(0) };
            if size <= bytes_left {
                bytes_left -= size;
                loads.push(load_one(transfers, part, file, is_signed));
            }
        }

        try_join_all(loads).await.map(drop)
    })
}

fn is_fetched(media_type: &str) -> bool {
    let media_type = media_type.to_lowercase();
    FETCHED_TYPES
        .iter()
        .any(|start| media_type.starts_with(*start))
}

fn look_up<'a>(transfers: Transfers<'a>, part: &Value) -> BoxFuture<'a, Result<Option<File>>> {
    let id = stored_id(part).unwrap_or_default().to_owned();
    Box::pin(async move { unless_deleted(transfers.metadata(&id).await) })
}

fn load_one<'a>(
    transfers: Transfers<'a>,
    part: &'a mut Value,
    file: File,
    is_signed: bool,
) -> BoxFuture<'a, Result> {
    Box::pin(async move {
        let url = if is_signed {
            transfers.url(&file, URL_LIFETIME).await
        } else {
            let content = transfers.content(&file)?.whole().await;
            let media_type = file.media_type.replace([',', ' '], "");
            content.map(|content| format!("data:{media_type};base64,{}", STANDARD.encode(content)))
        };
        if let Some(url) = unless_deleted(url)? {
            part["url"] = url.into();
            part["file_id"] = file.id.into();
        }
        Ok(())
    })
}

#[derive(Deserialize)]
struct RawMessage<'a> {
    #[serde(borrow, default)]
    parts: Vec<&'a RawValue>,
}

#[derive(Deserialize)]
struct RawTurn<'a> {
    #[serde(borrow, default)]
    context: Option<Vec<RawMessage<'a>>>,
    #[serde(borrow, default)]
    message: Option<RawMessage<'a>>,
    #[serde(borrow, default)]
    parts: Option<Vec<&'a RawValue>>,
}

/// A part that refers to a stored file, and where it is in the text of its turn.
struct Located {
    turn: usize,
    bytes: std::ops::Range<usize>,
    part: Value,
    is_of_message: bool,
}

fn references_in(turns: &[String]) -> Result<Vec<Located>> {
    let mut found = Vec::new();
    for (turn, whole) in turns.iter().enumerate() {
        let RawTurn {
            context,
            message,
            parts,
        } = serde_json::from_str(whole)?;
        let sent = context
            .into_iter()
            .flatten()
            .chain(message)
            .flat_map(|message| message.parts);

        for (raw, is_of_message) in sent
            .map(|raw| (raw, true))
            .chain(parts.into_iter().flatten().map(|raw| (raw, false)))
        {
            let raw = raw.get();
            let part = if raw.contains("muster:file:") {
                serde_json::from_str(raw)?
            } else {
                Value::Null
            };
            if stored_id(&part).is_some() {
                let start = raw.as_ptr().addr() - whole.as_ptr().addr();
                found.push(Located {
                    turn,
                    bytes: start..start + raw.len(),
                    part,
                    is_of_message,
                });
            }
        }
    }

    Ok(found)
}

/// For turns that go to another server, which can read no reference: a file that is not loaded
/// becomes a text with its note. The rest of their JSON stays as it was written.
pub async fn load_raw_turns(transfers: Transfers<'_>, turns: &mut [String]) -> Result {
    let mut found = references_in(turns)?;
    let sent: Vec<&mut Value> = found
        .iter_mut()
        .filter(|it| it.is_of_message)
        .map(|it| &mut it.part)
        .collect();
    load(transfers, sent, HistoryFiles::Content).await?;

    // From the end, so that the other places stay right.
    found.sort_by_key(|it| std::cmp::Reverse(it.bytes.start));
    for Located {
        turn,
        bytes,
        mut part,
        ..
    } in found
    {
        if stored_id(&part).is_some() {
            let note = format!("\n\n{}\n\n", note_of(&part));
            part = json!({ "type": "text", "text": note, "seq": part["seq"], "parent": part["parent"] });
        }
        if let Some(fields) = part.as_object_mut() {
            fields.retain(|name, value| name != "file_id" && !value.is_null());
        }
        turns[turn].replace_range(bytes, &part.to_string());
    }

    Ok(())
}
