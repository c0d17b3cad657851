//! Takes the `data:` URLs out of a request as it arrives. OpenAI's clients post all files of a chat
//! with each message.
//!
//! The JSON is not checked here.

use super::data_urls::STORED_BYTES_MIN;
use super::references::ends_with_field;
use crate::base::json::write_string;

/// The fields in which OpenAI's APIs take files.
const FIELDS: [&str; 3] = ["\"url\"", "\"image_url\"", "\"file_data\""];

#[derive(Debug, Default)]
pub struct Extractor {
    kept: Vec<u8>,
    /// The place of the quote that has opened the present string.
    string_start: Option<usize>,
    is_escaped: bool,
}

impl Extractor {
    /// Consumes bytes up to the end of the next large `data:` URL, and returns that. Call
    /// [`Self::put`] before the next push.
    pub fn push(&mut self, bytes: &mut &[u8]) -> Option<String> {
        while !bytes.is_empty() {
            let was_escaped = std::mem::take(&mut self.is_escaped);
            let last = if was_escaped {
                Some(0)
            } else {
                memchr::memchr2(b'"', b'\\', bytes)
            };
            let (piece, rest) = bytes.split_at(last.map_or(bytes.len(), |last| last + 1));
            *bytes = rest;
            self.kept.extend_from_slice(piece);
            match (piece.last(), self.string_start) {
                _ if was_escaped => {}
                (Some(b'\\'), start) => self.is_escaped = start.is_some(),
                (Some(b'"'), None) => self.string_start = Some(self.kept.len() - 1),
                (Some(b'"'), Some(start)) => {
                    self.string_start = None;
                    if let Some(url) = self.take_url(start) {
                        return Some(url);
                    }
                }
                _ => {}
            }
        }

        None
    }

    fn take_url(&mut self, start: usize) -> Option<String> {
        let (before, string) = self.kept.split_at(start);
        let is_file = string.len() > STORED_BYTES_MIN
            && string.starts_with(b"\"data:")
            && FIELDS.iter().any(|name| ends_with_field(before, name));
        let url = is_file
            .then(|| serde_json::from_slice(string).ok())
            .flatten()?;
        self.kept.truncate(start);
        Some(url)
    }

    /// Writes what stands for the URL that was taken out.
    pub fn put(&mut self, url: &str) {
        write_string(&mut self.kept, url);
    }

    /// The larger of two sizes: the string that is arriving, and all that is kept before it.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let before = self.string_start.unwrap_or(self.kept.len());
        before.max(self.kept.len() - before)
    }

    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        self.kept
    }
}
