//! Computes the digest of a growing text incrementally.
//!
//! The digest is a SHA-256 hash of the text as a JSON string. The signatures in file URLs are
//! removed first, because they differ in each replay.

use serde_json::json;
use sha2::{Digest, Sha256};

use crate::client::files::file::without_signatures;

const UNHASHED_PIECES_MAX: usize = 1_000;

pub struct TextDigest {
    hash: Sha256,
    unhashed: String,
    /// How many pieces have been added since the last compaction.
    new_pieces: usize,
    length: usize,
}

impl Default for TextDigest {
    fn default() -> Self {
        Self {
            hash: Sha256::new_with_prefix("\""),
            unhashed: String::new(),
            new_pieces: 0,
            length: 0,
        }
    }
}

impl TextDigest {
    pub fn add(&mut self, text: &str) {
        self.unhashed += text;
        self.length += text.len();
        self.new_pieces += 1;
        if self.new_pieces > UNHASHED_PIECES_MAX {
            self.compact();
        }
    }

    /// Moves the buffered text into the hash, to free memory.
    ///
    /// The text may end in the middle of a URL, and a URL's signature can only be removed once the
    /// URL is complete. So if the last word contains an `h` (as in `http`), the text from that `h`
    /// on stays in the buffer.
    pub fn compact(&mut self) {
        self.new_pieces = 0;
        let word = self.unhashed.rfind(' ').unwrap_or(0);
        let end = self.unhashed[word..]
            .find('h')
            .map_or(self.unhashed.len(), |start| word + start);
        let json = quoted(self.unhashed.drain(..end).as_str());
        self.hash.update(&json[1..json.len() - 1]);
    }

    /// Returns the length of the text, and the same value that `digest` returns for it.
    pub fn current(&self) -> (usize, String) {
        let hash = self
            .hash
            .clone()
            .chain_update(&quoted(&self.unhashed)[1..])
            .finalize();
        (
            self.length,
            hash[..12]
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect(),
        )
    }
}

fn quoted(text: &str) -> String {
    without_signatures(json!(text).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::replay::digests::digest;

    #[test]
    fn a_text_has_the_same_digest_in_pieces() {
        let url = "https://host/api/v1/files/01900000-0000-7000-8000-000000000000/content?expires=1&signature=ah";
        let mut growing = TextDigest::default();
        let mut whole = String::new();
        for char in format!("\"潮\" 🌊\n{url} then ({url})").chars() {
            whole.push(char);
            growing.add(&char.to_string());
            growing.compact();
            assert_eq!(growing.current(), (whole.len(), digest(json!(whole))));
        }
    }
}
