//! References to stored files. A reference has the form `muster:file:<id>`, and can appear as the
//! `url` field of any JSON object. For example, a message has one such object (a `file` part) for
//! each stored file that is attached to it.
//!
//! References are recognised by their exact bytes, without decoding JSON escapes. A sender could
//! therefore use escapes to hide a reference from the permission check. This does not give the
//! sender access to the file. The code that signs download URLs also uses this module, so it misses
//! the hidden reference too, and signs no URL for it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use memchr::memmem;

use crate::base::ids::FileId;
use crate::base::json::Json;
use crate::streams::part::{PartKind, StreamPart};

pub(super) const SCHEME: &str = "muster:file:";
const QUOTED_SCHEME: &str = "\"muster:file:";
/// The length of a file's id as text.
pub(super) const ID_BYTES: usize = 36;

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

/// What a mention of a file asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mention {
    /// The file must not expire. This is all that a reference asks for unless it begins a `url`
    /// field, because it may be text that the document's sender has only passed on.
    Keep,
    /// The document's recipient may also read the file.
    Share,
}

/// The files that some documents mention. A reference counts anywhere in a JSON string.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MentionedFiles(BTreeMap<FileId, Mention>);

impl MentionedFiles {
    #[must_use]
    pub fn in_documents<'a>(documents: impl IntoIterator<Item = &'a Json>) -> Self {
        let mut files = Self::default();
        for document in documents {
            files.add_from(document.as_bytes());
        }
        files
    }

    /// Adds the files that a JSON text mentions.
    pub fn add_from(&mut self, json: &[u8]) {
        for start in memmem::find_iter(json, SCHEME) {
            let rest = &json[start + SCHEME.len()..];
            let id = String::from_utf8_lossy(rest.get(..ID_BYTES).unwrap_or_default());
            let Ok(file) = id.parse::<FileId>() else {
                continue;
            };

            let before_string = json[..start].strip_suffix(b"\"");
            let is_url = before_string.is_some_and(|before| ends_with_field(before, "\"url\""));
            let mention = if is_url {
                Mention::Share
            } else {
                Mention::Keep
            };
            self.add(file, mention);
        }
    }

    pub fn merge(&mut self, other: Self) {
        for (file, mention) in other.0 {
            self.add(file, mention);
        }
    }

    pub(super) fn add(&mut self, file: FileId, mention: Mention) {
        let strongest = self.0.entry(file).or_insert(mention);
        *strongest = mention.max(*strongest);
    }

    /// Returns the same files, without sharing any of them.
    #[must_use]
    pub fn unshared(self) -> Self {
        Self(self.ids().map(|file| (file, Mention::Keep)).collect())
    }

    /// Returns the files that are not among `others`.
    #[must_use]
    pub fn without(mut self, others: &[FileId]) -> Self {
        for file in others {
            self.0.remove(file);
        }
        self
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn ids(&self) -> impl Iterator<Item = FileId> {
        self.0.keys().copied()
    }

    #[must_use]
    pub fn is_shared(&self, file: FileId) -> bool {
        self.0.get(&file) == Some(&Mention::Share)
    }
}
