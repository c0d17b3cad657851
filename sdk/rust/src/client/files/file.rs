//! The JSON form of a file: references to stored files, and attaching files to a message or an
//! input. This module does no I/O.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::media_types::UNKNOWN_TYPE;
use crate::error::{Error, Result};
use crate::json::text;
use crate::parts::PartView;

const REFERENCE: &str = "muster:file:";
const FILES_PATH: &str = "/api/v1/files/";
const SIGNED_QUERY: &str = "/content?expires=";
const ID_CHARS: usize = 36;

/// A file, which is serialized as a `file` part. You can include a file anywhere in an input, an
/// output or a step result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename = "file", from = "Value")]
#[non_exhaustive]
pub struct File {
    /// The id of the stored file. Files that were sent as external URLs or as small `data:` URLs
    /// have no id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The URL of the file. For a file stored in Muster, it has the form `muster:file:<id>`.
    pub url: String,
    /// The file name, which can be empty.
    pub name: String,
    /// The media type, such as `application/pdf`.
    pub media_type: String,
    /// The size in bytes. It is always set on the result of an upload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
}

/// Reads a `file` part, or the `url` or `id` of a file.
impl From<Value> for File {
    fn from(value: Value) -> Self {
        Self::from_part(&value)
    }
}

impl File {
    /// Creates a reference from a file `url` or `id`, for example a URL that a model passed to a
    /// tool.
    #[must_use]
    pub fn of(url: &str) -> Self {
        Self::from_part(&url.into())
    }

    /// `part` is a `file` part, or a string with the URL or id of a file.
    fn from_part(part: &Value) -> Self {
        let fields = PartView::new(part);
        let url = fields.url.unwrap_or(text(part));
        let explicit_id = Some(fields.file_id.unwrap_or(text(part))).filter(|id| is_id(id));
        let id_in_signed_url = || match parse_signed_url(url) {
            Some((id, "")) => Some(id),
            _ => None,
        };

        let id = referenced_id(url).or(explicit_id).or_else(id_in_signed_url);
        Self {
            id: id.map(str::to_owned),
            url: id.map_or_else(|| url.to_owned(), reference_to),
            name: fields.name.to_owned(),
            media_type: fields.media_type.unwrap_or(UNKNOWN_TYPE).to_owned(),
            size: fields.size,
        }
    }

    /// Returns the file as a part for a task's output stream, without its `id`. Clients merge parts
    /// that have the same `id`, so with an `id`, a file that is attached twice would appear only
    /// once.
    pub(crate) fn part(&self) -> Value {
        json!(Self {
            id: None,
            ..self.clone()
        })
    }
}

fn is_id(id: &str) -> bool {
    let is_hex = id
        .bytes()
        .all(|byte| matches!(byte, b'-' | b'0'..=b'9' | b'a'..=b'f'));
    is_hex && id.split('-').map(str::len).eq([8, 4, 4, 4, 12])
}

pub fn reference_to(id: &str) -> String {
    format!("{REFERENCE}{id}")
}

pub fn referenced_id(url: &str) -> Option<&str> {
    url.strip_prefix(REFERENCE).filter(|id| is_id(id))
}

/// If `text` starts with a signed file URL, returns the file's id and the text after the URL.
fn parse_signed_url(text: &str) -> Option<(&str, &str)> {
    let rest = text
        .strip_prefix("https://")
        .or_else(|| text.strip_prefix("http://"))?;
    let (path, _) =
        rest.split_at(rest.find(|char: char| char.is_whitespace() || "\"?".contains(char))?);
    let start = path.find(FILES_PATH)? + FILES_PATH.len();
    let (id, query) = rest[start..]
        .split_at_checked(ID_CHARS)
        .filter(|(id, _)| is_id(id))?;
    let is_in = |others: &'static str| {
        move |char: char| char.is_ascii_alphanumeric() || others.contains(char)
    };
    let signature = query
        .strip_prefix(SIGNED_QUERY)?
        .trim_start_matches(is_in("_.:%-"));
    Some((
        id,
        signature
            .strip_prefix("&signature=")?
            .trim_start_matches(is_in("_%=-")),
    ))
}

/// Replaces each signed file URL in a text with a stable `muster:file:` reference.
///
/// This is done before a step's arguments are hashed. A handler gets a different signature each
/// time it runs, so the hash would otherwise change from run to run.
pub fn without_signatures(original: String) -> String {
    if !original.contains(SIGNED_QUERY) {
        return original;
    }

    let mut replaced = String::new();
    let mut rest = original.as_str();
    while let Some(start) = rest.find("http") {
        replaced.push_str(&rest[..start]);
        if let Some((id, after)) = parse_signed_url(&rest[start..]) {
            replaced.push_str(&reference_to(id));
            rest = after;
        } else {
            replaced.push('h');
            rest = &rest[start + 1..];
        }
    }

    replaced.push_str(rest);
    replaced
}

/// Finds all file references and `file` parts, at any depth of a value.
pub fn files_in(value: &Value) -> Vec<File> {
    let part = PartView::new(value);
    let is_file = part
        .url
        .is_some_and(|url| part.kind == "file" || referenced_id(url).is_some());
    match value {
        Value::Object(_) if is_file => vec![File::from_part(value)],
        Value::Object(fields) => fields.values().flat_map(files_in).collect(),
        Value::Array(items) => items.iter().flat_map(files_in).collect(),
        _ => Vec::new(),
    }
}

pub fn message_with(message: Value, files: &[File]) -> Result<Value> {
    let mut message = match message {
        _ if files.is_empty() => return Ok(message),
        Value::String(content) if !content.is_empty() => {
            json!({ "parts": [{ "type": "text", "text": content }] })
        }
        Value::String(_) | Value::Null => json!({ "parts": [] }),
        other => other,
    };
    let Some(parts) = message.get_mut("parts").and_then(Value::as_array_mut) else {
        return Err(Error::coded(
            "invalid_payload",
            "to attach files, the message must be a string or have a `parts` list",
        ));
    };

    parts.extend(files.iter().map(File::part));
    Ok(message)
}

pub fn input_with(mut input: Value, files: &[File]) -> Result<Value> {
    if files.is_empty() {
        return Ok(input);
    }
    if !(input.is_object() || input.is_null()) || input.get("files").is_some() {
        let message = "cannot attach files to this input. Pass a string, or an object that does not already have \
             a \"files\" key";
        return Err(Error::coded("invalid_payload", message));
    }
    input["files"] = json!(files);
    Ok(input)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0198c0de-0000-7000-8000-00000000abcd";

    #[test]
    fn a_signed_address_counts_as_its_reference_and_other_addresses_as_themselves() {
        let signed =
            format!("https://a.example/x/api/v1/files/{ID}/content?expires=17&signature=a-B_9");
        let said = format!("é http://b.example/?q=1 \"{signed}\" http");
        let expected = format!("é http://b.example/?q=1 \"muster:file:{ID}\" http");
        assert_eq!(without_signatures(said), expected);
        assert_eq!(File::of(&signed).id.as_deref(), Some(ID));
    }

    #[test]
    fn a_file_is_a_part_and_comes_back_the_same() {
        let part = json!({ "type": "file", "url": "data:,a", "file_id": ID, "id": "p1", "media_type": "text/plain" });
        let [file] = <[File; 1]>::try_from(files_in(&json!({ "deep": [part] }))).unwrap();
        let expected = json!({ "type": "file", "id": ID, "url": reference_to(ID), "name": "", "media_type": "text/plain" });
        assert_eq!(json!(file), expected);
        assert_eq!(serde_json::from_value::<File>(expected).unwrap(), file);
    }
}
