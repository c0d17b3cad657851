//! Reads a file that a message carries inline, as a `data:` URL, as text.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use percent_encoding::percent_decode_str;

use crate::base::charset;

/// Joins the media type of a `file` part with the file's own type, because either may name a
/// charset. The part's charset comes first, and so wins.
#[must_use]
pub fn joined_types(part_type: &str, file_type: &str) -> String {
    format!("{part_type};{file_type}")
}

pub struct InlineText {
    content: Vec<u8>,
    declared_types: String,
}

/// Decodes base64 that may have line breaks, lack padding or use the URL-safe alphabet, as A2A's
/// JSON allows.
fn decode_base64(encoded: impl Iterator<Item = u8>) -> Option<Vec<u8>> {
    let digits = encoded
        .filter(|byte| !byte.is_ascii_whitespace() && *byte != b'=')
        .map(|byte| match byte {
            b'-' => b'+',
            b'_' => b'/',
            other => other,
        });
    STANDARD_NO_PAD.decode(digits.collect::<Vec<u8>>()).ok()
}

impl InlineText {
    /// Returns `None` if `url` is not a valid `data:` URL.
    #[must_use]
    pub fn parse(url: &str, part_type: &str) -> Option<Self> {
        let (header, body) = url.split_once(',')?;
        let header = header.to_ascii_lowercase();
        let file_type = header.strip_prefix("data:")?;
        let bytes = percent_decode_str(body);
        let content = if file_type.ends_with(";base64") {
            decode_base64(bytes)?
        } else {
            bytes.collect()
        };

        Some(Self {
            content,
            declared_types: joined_types(part_type, file_type),
        })
    }

    #[must_use]
    pub fn decode(&self) -> Cow<'_, str> {
        charset::decode(&self.content, Some(&self.declared_types))
    }

    /// See [`charset::stated`].
    #[must_use]
    pub fn charset(&self) -> Option<String> {
        charset::stated(&self.content, Some(&self.declared_types), true)
    }
}
