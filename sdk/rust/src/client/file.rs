//! A file as JSON: how it names a stored file, and how it gets into a message or an input. It does
//! no I/O.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::media_types::UNKNOWN_TYPE;
use super::text;
use crate::error::{Error, Result};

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
        Self::of_part(&value)
    }
}

impl File {
    /// Creates a reference from a file `url` or `id`, for example a URL that a model passed to a
    /// tool.
    #[must_use]
    pub fn of(url: &str) -> Self {
        Self::of_part(&url.into())
    }

    fn of_part(part: &Value) -> Self {
        let url = text(part.get("url").unwrap_or(part));
        let named = Some(text(part.get("file_id").unwrap_or(part))).filter(|id| is_id(id));
        let signed = || {
            signed_at_start(url)
                .filter(|(_, rest)| rest.is_empty())
                .map(|(id, _)| id)
        };
        let id = referenced_id(url).or(named).or_else(signed);
        Self {
            id: id.map(str::to_owned),
            url: id.map_or_else(|| url.to_owned(), reference_to),
            name: text(&part["name"]).to_owned(),
            media_type: part["media_type"]
                .as_str()
                .unwrap_or(UNKNOWN_TYPE)
                .to_owned(),
            size: part["size"].as_u64(),
        }
    }

    /// A part's `id` means something else than a file's: parts with the same one are joined.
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

/// The id in the signed address that a text begins with, and the text after that address.
fn signed_at_start(text: &str) -> Option<(&str, &str)> {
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

/// With references in place of signed addresses, which differ in each replay.
pub fn without_signatures(whole: String) -> String {
    if !whole.contains(SIGNED_QUERY) {
        return whole;
    }

    let mut done = String::new();
    let mut rest = whole.as_str();
    while let Some(start) = rest.find("http") {
        done.push_str(&rest[..start]);
        if let Some((id, after)) = signed_at_start(&rest[start..]) {
            done.push_str(&reference_to(id));
            rest = after;
        } else {
            done.push('h');
            rest = &rest[start + 1..];
        }
    }

    done.push_str(rest);
    done
}

/// The references and `file` parts anywhere in a value.
pub fn files_in(value: &Value) -> Vec<File> {
    let is_file = value["type"] == "file" || referenced_id(text(&value["url"])).is_some();
    match value {
        Value::Object(_) if is_file && value["url"].is_string() => vec![File::of_part(value)],
        Value::Object(fields) => fields.values().flat_map(files_in).collect(),
        Value::Array(items) => items.iter().flat_map(files_in).collect(),
        _ => Vec::new(),
    }
}

pub fn message_with(message: Value, files: &[File]) -> Result<Value> {
    let mut message = match message {
        _ if files.is_empty() => return Ok(message),
        Value::String(said) if !said.is_empty() => {
            json!({ "parts": [{ "type": "text", "text": said }] })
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
