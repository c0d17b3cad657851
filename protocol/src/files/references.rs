//! References to stored files. A reference has the form `muster:file:<id>`, and can appear as the
//! `url` field of any JSON object. For example, a message has one such object (a `file` part) for
//! each stored file that is attached to it.
//!
//! References are recognised by their exact bytes, without decoding JSON escapes. A sender could
//! therefore use escapes to hide a reference from the permission check. This does not give the
//! sender access to the file. The code that signs download URLs also uses this module, so it misses
//! the hidden reference too, and signs no URL for it.

use std::collections::BTreeSet;
use std::fmt;

use memchr::memmem;

use crate::base::ids::FileId;
use crate::base::json::Json;
use crate::streams::part::{PartKind, StreamPart};

const SCHEME: &str = "muster:file:";
const QUOTED_SCHEME: &str = "\"muster:file:";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileReference {
    pub file: FileId,
    /// If the file was sent as a `data:` URL, this is the part of that URL before the comma. It is
    /// appended to the reference after a `#`.
    pub data_url_header: Option<String>,
}

impl FileReference {
    #[must_use]
    pub const fn new(file: FileId) -> Self {
        Self {
            file,
            data_url_header: None,
        }
    }

    #[must_use]
    pub fn parse(url: &str) -> Option<Self> {
        let rest = url.strip_prefix(SCHEME)?;
        let (file, header) = rest.split_once('#').unwrap_or((rest, ""));
        let inline = super::data_urls::is_header(header).then(|| header.to_owned());
        Some(Self {
            file: file.parse().ok()?,
            data_url_header: inline,
        })
    }

    /// Returns the reference in a message's `file` part.
    #[must_use]
    pub fn from_part(part: &StreamPart) -> Option<Self> {
        if part.kind != PartKind::File {
            return None;
        }
        let url = part.get("url")?;
        Self::parse(url.as_str().strip_prefix('"')?.strip_suffix('"')?)
    }
}

impl fmt::Display for FileReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}", self.file)?;
        if let Some(header) = &self.data_url_header {
            write!(f, "#{header}")?;
        }
        Ok(())
    }
}

/// Returns whether `before`, which is the JSON text before a value, ends with this field's name and
/// a colon.
pub(super) fn ends_with_field(before: &[u8], quoted_name: &str) -> bool {
    let name = before.trim_ascii_end().strip_suffix(b":");
    name.is_some_and(|name| name.trim_ascii_end().ends_with(quoted_name.as_bytes()))
}

/// Iterates over all references in a document. A reference that is merely mentioned in a text does
/// not count.
pub fn references_in(document: &Json) -> impl Iterator<Item = FileReference> {
    let bytes = document.as_bytes();
    let is_url = |start: &usize| ends_with_field(&bytes[..*start], "\"url\"");
    memmem::find_iter(bytes, QUOTED_SCHEME)
        .filter(is_url)
        .filter_map(|start| {
            let rest = &bytes[start + 1..];
            FileReference::parse(std::str::from_utf8(&rest[..memchr::memchr(b'"', rest)?]).ok()?)
        })
}

/// Returns the files that a document refers to, without duplicates.
#[must_use]
pub fn files_in(document: &Json) -> Vec<FileId> {
    references_in(document)
        .map(|reference| reference.file)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}
