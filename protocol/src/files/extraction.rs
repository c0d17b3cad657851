//! Removes large `data:` URLs from a JSON request body while it arrives, so that they are never all
//! in memory at once. OpenAI's clients send all files of a chat again with each message.
//!
//! This module does not validate the JSON.

use super::data_urls::STORED_BYTES_MIN;
use super::references::ends_with_field;
use crate::base::json::write_string;

/// The fields in which OpenAI's APIs accept files.
const FILE_FIELDS: [&str; 3] = ["\"url\"", "\"image_url\"", "\"file_data\""];

#[derive(Debug, Default)]
pub struct DataUrlExtractor {
    /// The body so far, with the extracted URLs replaced.
    body: Vec<u8>,
    /// The index of the opening quote, while the scanner is inside a string.
    string_start: Option<usize>,
    is_escaped: bool,
}

impl DataUrlExtractor {
    /// Consumes bytes up to the end of the next large `data:` URL, and returns that URL. The caller
    /// must then supply a replacement with [`Self::write_replacement`] before pushing more bytes.
    pub fn push(&mut self, bytes: &mut &[u8]) -> Option<String> {
        while !bytes.is_empty() {
            let was_escaped = std::mem::take(&mut self.is_escaped);
            let delimiter_index = if was_escaped {
                Some(0)
            } else {
                memchr::memchr2(b'"', b'\\', bytes)
            };
            let (piece, rest) = bytes.split_at(
                delimiter_index.map_or(bytes.len(), |delimiter_index| delimiter_index + 1),
            );
            *bytes = rest;
            self.body.extend_from_slice(piece);
            match (piece.last(), self.string_start) {
                _ if was_escaped => {}
                (Some(b'\\'), start) => self.is_escaped = start.is_some(),
                (Some(b'"'), None) => self.string_start = Some(self.body.len() - 1),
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
        let (before, string) = self.body.split_at(start);
        let is_file = string.len() > STORED_BYTES_MIN
            && string.starts_with(b"\"data:")
            && FILE_FIELDS.iter().any(|name| ends_with_field(before, name));
        if !is_file {
            return None;
        }

        let url = serde_json::from_slice(string).ok()?;
        self.body.truncate(start);
        Some(url)
    }

    /// Writes the replacement for the URL that was just removed.
    pub fn write_replacement(&mut self, url: &str) {
        write_string(&mut self.body, url);
    }

    /// Returns the number of bytes to compare with the size limit for request bodies.
    ///
    /// The string that is currently being read may turn out to be a `data:` URL, which will be
    /// removed from the body. So the string's size is not added to the size of the body so far.
    /// Instead, this returns the larger of those two sizes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let before = self.string_start.unwrap_or(self.body.len());
        before.max(self.body.len() - before)
    }

    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        self.body
    }
}
