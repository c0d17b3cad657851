//! Finds references to files in text that is stored in pieces, so that a reference may begin in one
//! piece and end in another. The pieces are the chunks of a stream or the pages of a SQLite database.

use std::collections::BTreeMap;

use memchr::{memchr, memchr_iter, memmem};
use serde::Deserialize;

use super::references::{ID_BYTES, Mention, MentionedFiles, SCHEME};
use crate::base::ids::FileId;
use crate::base::json::Json;
use crate::streams::chunk::NewChunk;
use crate::streams::log::{LogRead, StreamLog};
use crate::streams::part::PartKind;

const REFERENCE_BYTES: usize = SCHEME.len() + ID_BYTES;
/// The first byte of a reference. The byte occurs nowhere else in a reference.
const FIRST_BYTE: u8 = b'm';

/// The number of interleaved parts, such as parallel tool calls, that may end in an unfinished reference.
const UNFINISHED_PARTS_MAX: usize = 64;
/// How many earlier chunks are searched for the beginning of a reference.
const RESCANNED_CHUNKS_MAX: u64 = 256;

/// The beginning of a reference, which is empty for most texts.
#[derive(Clone, Copy, Debug)]
pub struct PartialReference {
    bytes: [u8; REFERENCE_BYTES],
    length: usize,
}

impl Default for PartialReference {
    fn default() -> Self {
        Self::EMPTY
    }
}

impl PartialReference {
    pub const EMPTY: Self = Self {
        bytes: [0; REFERENCE_BYTES],
        length: 0,
    };

    /// Adds the files whose references end in `chunk` to `files`, and remembers an unfinished
    /// reference at the chunk's end for the next call.
    pub fn scan_chunk(&mut self, chunk: &[u8], files: &mut MentionedFiles) {
        let mut rest = chunk;
        loop {
            if self.length == 0 {
                let Some(start) = memchr(FIRST_BYTE, rest) else {
                    return;
                };
                rest = &rest[start..];
            }

            rest = self.extend(rest);
            if rest.is_empty() && !self.is_complete() {
                return;
            }
            self.add_to(files);
            self.length = 0;
        }
    }

    /// Takes the bytes of `text` that continue the reference, and returns the rest.
    fn extend<'a>(&mut self, mut text: &'a [u8]) -> &'a [u8] {
        while let Some((&byte, rest)) = text.split_first() {
            let is_expected = match SCHEME.as_bytes().get(self.length) {
                Some(expected) => byte == *expected,
                None => byte.is_ascii_hexdigit() || byte == b'-',
            };
            if self.is_complete() || !is_expected {
                break;
            }

            self.bytes[self.length] = byte;
            self.length += 1;
            text = rest;
        }
        text
    }

    const fn is_complete(&self) -> bool {
        self.length == REFERENCE_BYTES
    }

    fn add_to(&self, files: &mut MentionedFiles) {
        if !self.is_complete() {
            return;
        }

        let id = String::from_utf8_lossy(&self.bytes[SCHEME.len()..]);
        if let Ok(file) = id.parse::<FileId>() {
            files.add(file, Mention::Keep);
        }
    }
}

/// The fields with which a chunk extends a part.
#[derive(Deserialize)]
struct PartDelta {
    id: Option<String>,
    parent: Option<String>,
    text: Option<String>,
    arguments: Option<String>,
}

/// A part's kind, id and parent.
type PartKey = (PartKind, Option<String>, Option<String>);

/// The unfinished references of a stream's plain text and of its parts.
#[derive(Debug, Default)]
pub struct StreamReferences {
    /// The sequence number of the last chunk that was scanned.
    last_seq: u64,
    in_text: PartialReference,
    in_parts: Vec<(PartKey, PartialReference)>,
}

impl StreamReferences {
    /// Returns the files whose references end in the chunk's text or in the text of its part. The
    /// chunk must be the next one that is appended to `log`.
    pub fn scan_next(&mut self, log: &StreamLog, chunk: &NewChunk) -> MentionedFiles {
        // The stream has been loaded again, or has moved here from another node.
        if self.last_seq != log.last_seq() {
            *self = Self::from_log(log);
        }
        self.last_seq = log.last_seq() + 1;

        let mut files = MentionedFiles::default();
        let part = chunk.part.as_ref().map(|typed| &typed.part);
        self.scan(&chunk.content.text, part, &mut files);
        files
    }

    /// Finds the unfinished references at the end of the chunks that are in memory.
    fn from_log(log: &StreamLog) -> Self {
        #[derive(Deserialize)]
        struct Body {
            content: String,
            part: Option<Json>,
        }

        let mut references = Self::default();
        let oldest_seq = log.last_seq().saturating_sub(RESCANNED_CHUNKS_MAX);
        let after = oldest_seq.max(log.first_in_memory() - 1);
        let LogRead::Chunks(chunks) = log.read(after, log.last_seq(), usize::MAX) else {
            return references;
        };

        let mut earlier_files = MentionedFiles::default();
        for chunk in chunks {
            if let Ok(Body { content, part }) = chunk.body.parse() {
                references.scan(&content, part.as_ref(), &mut earlier_files);
            }
        }
        references
    }

    fn scan(&mut self, content: &str, part: Option<&Json>, files: &mut MentionedFiles) {
        // A sub-agent's text can arrive in the middle of the task's own text.
        let has_parent = |part: &Json| memmem::find(part.as_bytes(), b"\"parent\":").is_some();
        if !content.is_empty() && !part.is_some_and(has_parent) {
            self.in_text.scan_chunk(content.as_bytes(), files);
        }
        if let Some(part) = part {
            self.scan_part(content, part, files);
        }
    }

    /// The text of a text part is the chunk's `content`. Other parts contain their text.
    fn scan_part(&mut self, content: &str, part: &Json, files: &mut MentionedFiles) {
        let Some(kind @ (PartKind::Text | PartKind::Reasoning | PartKind::ToolCall)) =
            PartKind::from_encoded(part.as_bytes())
        else {
            return;
        };

        // Most chunks neither begin nor continue a reference, and need not be parsed.
        let may_continue_reference = self.in_parts.iter().any(|(key, _)| key.0 == kind);
        if !may_continue_reference
            && !may_begin_reference(part.as_bytes())
            && !may_begin_reference(content.as_bytes())
        {
            return;
        }
        let Ok(delta) = part.parse::<PartDelta>() else {
            return;
        };

        let key = (kind, delta.id, delta.parent);
        let mut reference = match self.in_parts.iter().position(|(other, _)| *other == key) {
            Some(index) => self.in_parts.remove(index).1,
            None => PartialReference::EMPTY,
        };
        let text = delta.text.or(delta.arguments);
        reference.scan_chunk(text.as_deref().unwrap_or(content).as_bytes(), files);

        if reference.length > 0 {
            if self.in_parts.len() == UNFINISHED_PARTS_MAX {
                self.in_parts.remove(0);
            }
            self.in_parts.push((key, reference));
        }
    }
}

/// Returns whether a text, or a string in an encoded part, contains the scheme of a reference or ends
/// in the beginning of that scheme. The encoding of a part escapes none of the scheme's characters.
fn may_begin_reference(encoded: &[u8]) -> bool {
    for start in memchr_iter(FIRST_BYTE, encoded) {
        let mut reference = PartialReference::EMPTY;
        let rest = reference.extend(&encoded[start..]);
        if reference.length >= SCHEME.len() || rest.is_empty() || rest.starts_with(b"\"") {
            return true;
        }
    }
    false
}

/// Adds the files that these pages of a SQLite database mention. The first page has the key 0.
pub fn scan_pages(pages: &BTreeMap<u32, Vec<u8>>, files: &mut MentionedFiles) {
    for page in pages.values() {
        for start in memchr_iter(FIRST_BYTE, page) {
            let mut reference = PartialReference::EMPTY;
            let rest = reference.extend(&page[start..]);

            // A long value continues in an overflow page. The number of that page follows the
            // value's first piece. For later pieces, which fill their pages, it begins the page.
            let link = if rest.is_empty() { page } else { rest };
            if let Some(next_piece) = overflow_content(pages, link) {
                reference.extend(next_piece);
            }
            reference.add_to(files);
        }
    }
}

/// Returns the content of the overflow page whose number, counted from 1, begins `link`.
fn overflow_content<'a>(pages: &'a BTreeMap<u32, Vec<u8>>, link: &[u8]) -> Option<&'a [u8]> {
    let number = u32::from_be_bytes(*link.first_chunk()?);
    let page = pages.get(&number.checked_sub(1)?)?;
    page.get(size_of::<u32>()..)
}
