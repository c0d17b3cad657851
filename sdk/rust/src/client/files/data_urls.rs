//! Decodes `data:` URLs.

use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use base64::{Engine, alphabet};
use percent_encoding::percent_decode_str;

use crate::error::{Error, Result};

const UNPADDED: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    NO_PAD.with_decode_allow_trailing_bits(true),
);

/// Decodes the content of a `data:` URL. `inline` is the URL without its scheme.
pub fn inline_bytes(inline: &str) -> Result<Vec<u8>> {
    // Do not reword this error message. A handler may catch the error and pass its text to a step
    // or a child task. After an upgrade, a replay with different text would not match the saved
    // record.
    let malformed = || Error::coded("invalid_payload", "the file's data: URL is malformed");
    let (header, body) = inline.split_once(',').ok_or_else(malformed)?;
    let body: Vec<u8> = percent_decode_str(body).collect();
    if !header.to_lowercase().ends_with("base64") {
        return Ok(body);
    }

    let content = from_base64(&body);
    let has_digits = body
        .iter()
        .any(|byte| !byte.is_ascii_whitespace() && *byte != b'=');
    if content.is_empty() && has_digits {
        Err(malformed())
    } else {
        Ok(content)
    }
}

pub fn after_scheme<'a>(url: &'a str, scheme: &str) -> Option<&'a str> {
    let (start, rest) = url.split_at_checked(scheme.len())?;
    start.eq_ignore_ascii_case(scheme).then_some(rest)
}

/// Decodes base64, and tolerates line breaks, the URL-safe alphabet and missing padding. Invalid
/// input gives an empty result.
pub fn from_base64(encoded: &[u8]) -> Vec<u8> {
    let digits = encoded.iter().filter_map(|byte| match *byte {
        b'\t' | b'\n' | b'\r' | b' ' | b'=' => None,
        b'-' => Some(b'+'),
        b'_' => Some(b'/'),
        digit => Some(digit),
    });
    UNPADDED
        .decode(digits.collect::<Vec<u8>>())
        .unwrap_or_default()
}
