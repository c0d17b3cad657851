//! Loads the content of stored files into a conversation history, up to a size limit.
//!
//! A replayed handler must get the same history as before. This holds because stored files never
//! change, and only their order and sizes decide which files are loaded.
//!
//! Newer files are loaded first.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::{BoxFuture, try_join, try_join_all};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::files::{is_meant_for_model, placeholder_text};
use crate::client::files::file::{File, referenced_id};
use crate::client::files::transfers::{Transfers, URL_LIFETIME};
use crate::error::Result;
use crate::json::take_field;
use crate::old_records::task_format;
use crate::parts::{PartView, Turn};

/// The maximum total size of the files to load. Even after base64 encoding, the total stays within
/// Anthropic's limit of 32 MB per request.
const BYTES_MAX: u64 = 20 * 1024 * 1024;
const FILES_MAX: usize = 100;
/// The media types that model providers can fetch from a URL.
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

/// Returns the query for the turns from which a `History` is built.
pub fn history_query() -> &'static str {
    if wants_charsets() {
        "files=reference&charsets=true"
    } else {
        "files=reference"
    }
}

/// The parts of a task with old records must stay as they were, because they may be in its digests.
fn wants_charsets() -> bool {
    task_format().is_none()
}

/// Returns the id of the stored file that a part refers to.
fn stored_id(part: &Value) -> Option<&str> {
    let part = PartView::new(part);
    if part.kind == "file" {
        referenced_id(part.url?)
    } else {
        None
    }
}

/// Converts the error for a deleted or damaged file into `None`.
fn none_if_deleted<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if matches!(error.code(), Some("not_found" | "file_damaged")) => Ok(None),
        result => result.map(Some),
    }
}

/// Loads the files in the messages that clients sent. Files in a handler's output are not loaded,
/// and remain references.
pub async fn load_turns(
    transfers: Transfers<'_>,
    turns: &mut [Turn],
    mode: HistoryFiles,
) -> Result {
    let mut parts = Vec::new();
    for turn in turns {
        for message in &mut turn.context {
            parts.extend(&mut message.parts);
        }
        parts.extend(&mut turn.message.parts);
    }

    load(transfers, parts, mode, wants_charsets()).await
}

/// Replaces file references in `parts` with content or signed URLs. `parts` is ordered oldest
/// first, and newer files take priority.
fn load<'a>(
    transfers: Transfers<'a>,
    mut parts: Vec<&'a mut Value>,
    mode: HistoryFiles,
    with_charsets: bool,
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
            let media_type = PartView::new(part).media_type.unwrap_or_default();
            let is_signed = mode == HistoryFiles::Url && can_provider_fetch(media_type);
            let size = if is_signed { 0 } else { file.size.unwrap_or(0) };
            if size <= bytes_left {
                bytes_left -= size;
                loads.push(if is_signed {
                    load_url(transfers, part, file)
                } else {
                    load_content(transfers, part, file, with_charsets)
                });
            }
        }

        try_join_all(loads).await.map(drop)
    })
}

fn can_provider_fetch(media_type: &str) -> bool {
    let media_type = media_type.to_lowercase();
    FETCHED_TYPES
        .iter()
        .any(|start| media_type.starts_with(*start))
}

fn look_up<'a>(transfers: Transfers<'a>, part: &Value) -> BoxFuture<'a, Result<Option<File>>> {
    let id = stored_id(part).unwrap_or_default().to_owned();
    Box::pin(async move { none_if_deleted(transfers.metadata(&id).await) })
}

fn load_url<'a>(
    transfers: Transfers<'a>,
    part: &'a mut Value,
    file: File,
) -> BoxFuture<'a, Result> {
    Box::pin(async move {
        if let Some(url) = none_if_deleted(transfers.url(&file, URL_LIFETIME).await)? {
            part["url"] = url.into();
            part["file_id"] = file.id.into();
        }
        Ok(())
    })
}

fn load_content<'a>(
    transfers: Transfers<'a>,
    part: &'a mut Value,
    file: File,
    with_charset: bool,
) -> BoxFuture<'a, Result> {
    Box::pin(async move {
        let declared = PartView::new(part).media_type.unwrap_or_default();
        let charset = async {
            if !with_charset || !may_be_text(declared) {
                return Ok(None);
            }
            transfers.charset(&file, declared).await
        };
        let loaded = try_join(transfers.content(&file)?.read_to_end(), charset).await;
        let Some((content, charset)) = none_if_deleted(loaded)? else {
            return Ok(());
        };

        let media_type = file.media_type.replace([',', ' '], "");
        part["url"] = format!("data:{media_type};base64,{}", STANDARD.encode(content)).into();
        part["file_id"] = file.id.into();
        if let Some(charset) = charset {
            part["charset"] = charset.into();
        }
        Ok(())
    })
}

fn may_be_text(media_type: &str) -> bool {
    let media_type = media_type.to_lowercase();
    !media_type.starts_with("image/") && media_type != "application/pdf"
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

/// A part that refers to a stored file, and its byte range in the JSON text of its turn.
struct FileReference {
    turn: usize,
    bytes: std::ops::Range<usize>,
    part: Value,
    is_in_message: bool,
}

fn references_in(turns: &[String]) -> Result<Vec<FileReference>> {
    let mut found = Vec::new();
    for (turn, turn_json) in turns.iter().enumerate() {
        let RawTurn {
            context,
            message,
            parts,
        } = serde_json::from_str(turn_json)?;
        let message_parts = context
            .into_iter()
            .flatten()
            .chain(message)
            .flat_map(|message| message.parts);

        for (raw, is_in_message) in message_parts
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
                let start = raw.as_ptr().addr() - turn_json.as_ptr().addr();
                found.push(FileReference {
                    turn,
                    bytes: start..start + raw.len(),
                    part,
                    is_in_message,
                });
            }
        }
    }

    Ok(found)
}

/// Loads files into turns that are given as JSON text, without changing the rest of that text.
///
/// The turns will be forwarded to another server, which cannot resolve `muster:file:` references.
/// Any file that is not loaded is therefore replaced with a text note. Returns whether that
/// has happened to a message's file that a model was meant to read.
pub async fn load_raw_turns(transfers: Transfers<'_>, turns: &mut [String]) -> Result<bool> {
    let mut references = references_in(turns)?;
    let message_parts: Vec<&mut Value> = references
        .iter_mut()
        .filter(|reference| reference.is_in_message)
        .map(|reference| &mut reference.part)
        .collect();
    load(transfers, message_parts, HistoryFiles::Content, false).await?;

    let mut has_left_out = false;
    // Replace from the end, so that the remaining byte ranges stay valid.
    references.sort_by_key(|reference| std::cmp::Reverse(reference.bytes.start));
    for FileReference {
        turn,
        bytes,
        mut part,
        is_in_message,
    } in references
    {
        if stored_id(&part).is_some() {
            has_left_out |= is_in_message && is_meant_for_model(&part);
            let note = format!("\n\n{}\n\n", placeholder_text(&part));
            let seq = take_field(&mut part, "seq");
            let parent = take_field(&mut part, "parent");
            part = json!({ "type": "text", "text": note, "seq": seq, "parent": parent });
        }
        if let Some(fields) = part.as_object_mut() {
            fields.retain(|name, value| name != "file_id" && !value.is_null());
        }
        turns[turn].replace_range(bytes, &part.to_string());
    }

    Ok(has_left_out)
}
