//! References to stored files: `muster:file:<id>`, as the `url` of any JSON object.
//!
//! References are recognised by their exact bytes, without reading JSON's escapes. The check of a
//! sender's rights and the signing of addresses both rely on this module, so a reference that
//! evades the first is not signed either.

use std::collections::BTreeSet;
use std::fmt;

use memchr::memmem;

use crate::base::ids::FileId;
use crate::base::json::Json;
use crate::streams::part::{Part, PartKind};

const SCHEME: &str = "muster:file:";
const QUOTED_SCHEME: &str = "\"muster:file:";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    pub file: FileId,
    /// If the file arrived as a `data:` URL: that URL up to its comma. It is stored after a `#`.
    pub inline: Option<String>,
}

impl Reference {
    #[must_use]
    pub const fn to(file: FileId) -> Self {
        Self { file, inline: None }
    }

    #[must_use]
    pub fn parse(url: &str) -> Option<Self> {
        let rest = url.strip_prefix(SCHEME)?;
        let (file, header) = rest.split_once('#').unwrap_or((rest, ""));
        let inline = super::data_urls::is_header(header).then(|| header.to_owned());
        Some(Self {
            file: file.parse().ok()?,
            inline,
        })
    }

    /// The reference of a `file` part.
    #[must_use]
    pub fn in_part(part: &Part) -> Option<Self> {
        let url = part.get("url").filter(|_| part.kind == PartKind::File)?;
        Self::parse(url.as_str().strip_prefix('"')?.strip_suffix('"')?)
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}", self.file)?;
        self.inline
            .iter()
            .try_for_each(|header| write!(f, "#{header}"))
    }
}

/// Whether JSON that is cut off before a value ends with the name of this field.
pub(super) fn ends_with_field(before: &[u8], quoted_name: &str) -> bool {
    let name = before.trim_ascii_end().strip_suffix(b":");
    name.is_some_and(|name| name.trim_ascii_end().ends_with(quoted_name.as_bytes()))
}

/// All references in a document. A text that only mentions one has none.
pub fn references_in(document: &Json) -> impl Iterator<Item = Reference> {
    let bytes = document.as_bytes();
    let is_url = |start: &usize| ends_with_field(&bytes[..*start], "\"url\"");
    memmem::find_iter(bytes, QUOTED_SCHEME)
        .filter(is_url)
        .filter_map(|start| {
            let rest = &bytes[start + 1..];
            Reference::parse(std::str::from_utf8(&rest[..memchr::memchr(b'"', rest)?]).ok()?)
        })
}

/// The files that a document refers to, each once.
#[must_use]
pub fn files_in(document: &Json) -> Vec<FileId> {
    references_in(document)
        .map(|reference| reference.file)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}
