//! A stored file's record.

use serde::Serialize;

use super::references::FileReference;
use crate::base::ids::{AgentId, FileId};
use crate::base::text::{hex, truncate_middle};
use crate::base::time::Timestamp;

pub const UNKNOWN_TYPE: &str = "application/octet-stream";
const NAME_CHARS_MAX: usize = 1_000;
const TYPE_BYTES_MAX: usize = 255;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredFile {
    pub id: FileId,
    /// The agent whose quota the file counts against. Erasing that agent deletes the file.
    pub client: AgentId,
    /// The end user that the file belongs to, if any. Erasing that end user deletes the file too.
    pub external_client: Option<String>,
    pub name: String,
    pub media_type: String,
    /// The size in bytes. During the upload, it is at least the size of the bytes written so far.
    pub size: u64,
    pub sha256: [u8; 32],
    /// The file is stored in pieces of this size. The last piece may be smaller.
    pub piece_bytes: u32,
    pub is_in_bucket: bool,
    pub created_at: Timestamp,
}

/// A stored file.
#[derive(Debug, Serialize, utoipa::ToSchema)]
#[schema(as = File)]
pub struct FileView {
    pub id: FileId,
    /// The reference, `muster:file:<id>`, for a `file` part.
    pub url: String,
    /// The file's name. Empty if the upload specified no name.
    pub name: String,
    pub media_type: String,
    /// In bytes.
    pub size: u64,
    /// The hash of its content, in hexadecimal.
    pub sha256: String,
    pub created_at: Timestamp,
    /// The end user that the file belongs to. Present only if that end user's agent reads the file's metadata.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external_client: Option<String>,
}

impl StoredFile {
    #[must_use]
    pub fn view(&self) -> FileView {
        FileView {
            id: self.id,
            url: FileReference::new(self.id).to_string(),
            name: self.name.clone(),
            media_type: self.media_type.clone(),
            size: self.size,
            sha256: hex(&self.sha256),
            created_at: self.created_at,
            external_client: None,
        }
    }

    #[must_use]
    pub fn piece_count(&self) -> u64 {
        self.size.div_ceil(self.piece_bytes.max(1).into())
    }
}

/// Returns the name to store. A very long name is truncated in the middle, so that it keeps its
/// extension.
#[must_use]
pub fn stored_name(name: &str) -> String {
    truncate_middle(name, NAME_CHARS_MAX).into_owned()
}

fn is_token(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"!#$&^_.+-".contains(&byte))
}

/// Normalises a declared media type to lower case, and removes all parameters except the charset.
/// The result is safe to send as a header.
#[must_use]
pub fn stored_type(declared: &str) -> String {
    let declared = declared.to_ascii_lowercase();
    let mut fields = declared.split(';').map(str::trim);
    let mime_type = fields.next().unwrap_or_default();
    let is_valid = mime_type
        .split_once('/')
        .is_some_and(|(kind, subtype)| is_token(kind) && is_token(subtype));

    // curl sends `application/x-www-form-urlencoded` by default, so that type says nothing about
    // the file.
    if !is_valid
        || declared.len() > TYPE_BYTES_MAX
        || mime_type == "application/x-www-form-urlencoded"
    {
        return UNKNOWN_TYPE.into();
    }

    let charset = fields
        .find_map(|field| field.strip_prefix("charset="))
        .map(|name| name.trim_matches('"'));
    match charset.filter(|name| is_token(name)) {
        Some(name) => format!("{mime_type}; charset={name}"),
        None => mime_type.into(),
    }
}
