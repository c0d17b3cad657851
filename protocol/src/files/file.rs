//! A stored file's record.

use serde::Serialize;

use super::references::Reference;
use crate::base::ids::{AgentId, FileId};
use crate::base::text::{cut_middle, hex};
use crate::base::time::Timestamp;

pub const UNKNOWN_TYPE: &str = "application/octet-stream";
const NAME_CHARS_MAX: usize = 1_000;
const TYPE_BYTES_MAX: usize = 255;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredFile {
    pub id: FileId,
    /// The agent to whose quota the file counts, and whose erasure deletes it.
    pub client: AgentId,
    /// Likewise, one of that agent's end users.
    pub external_client: Option<String>,
    pub name: String,
    pub media_type: String,
    /// During the upload, no less than what has been written.
    pub size: u64,
    pub sha256: [u8; 32],
    /// The size of each piece but the last.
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
}

impl StoredFile {
    #[must_use]
    pub fn view(&self) -> FileView {
        FileView {
            id: self.id,
            url: Reference::to(self.id).to_string(),
            name: self.name.clone(),
            media_type: self.media_type.clone(),
            size: self.size,
            sha256: hex(&self.sha256),
            created_at: self.created_at,
        }
    }

    #[must_use]
    pub fn piece_count(&self) -> u64 {
        self.size.div_ceil(self.piece_bytes.max(1).into())
    }
}

/// A name may be any text. A very long one loses its middle, and so keeps its extension.
#[must_use]
pub fn stored_name(name: &str) -> String {
    cut_middle(name, NAME_CHARS_MAX).into_owned()
}

fn is_token(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"!#$&^_.+-".contains(&byte))
}

/// A declared type in lower case, with no parameter but its charset. It is safe to send as a header.
#[must_use]
pub fn stored_type(declared: &str) -> String {
    let declared = declared.to_ascii_lowercase();
    let mut fields = declared.split(';').map(str::trim);
    let essence = fields.next().unwrap_or_default();
    let is_valid = essence
        .split_once('/')
        .is_some_and(|(kind, subtype)| is_token(kind) && is_token(subtype));

    // curl declares a form unless it is told a type.
    if !is_valid
        || declared.len() > TYPE_BYTES_MAX
        || essence == "application/x-www-form-urlencoded"
    {
        return UNKNOWN_TYPE.into();
    }

    let charset = fields
        .find_map(|field| field.strip_prefix("charset="))
        .map(|name| name.trim_matches('"'));
    match charset.filter(|name| is_token(name)) {
        Some(name) => format!("{essence}; charset={name}"),
        None => essence.into(),
    }
}
