//! Guesses a text's encoding as format 1 does. This module tries the byte order mark, then the
//! declared charset, then UTF-8, and finally Windows-1252. UTF-8 may have a few damaged
//! characters.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8, WINDOWS_1252};

/// A damaged text counts as UTF-8 if it has more than this many valid non-ASCII characters for each
/// invalid sequence.
const VALID_PER_DAMAGED: usize = 2;

/// Returns the encoding in a media type's `charset` parameter. A declaration of ASCII is ignored,
/// because many programs declare ASCII even for text in another encoding.
pub fn declared(media_type: &str) -> Option<&'static Encoding> {
    let media_type = media_type.to_ascii_lowercase();
    let mut parameters = media_type
        .split(';')
        .filter_map(|parameter| parameter.split_once('='));
    let (_, label) = parameters.find(|(name, _)| name.trim() == "charset")?;
    let label = label.trim().trim_matches(['"', '\'']);
    if label.ends_with("ascii") {
        None
    } else {
        Encoding::for_label(label.as_bytes())
    }
}

/// Returns whether the bytes are UTF-8 with a few damaged characters. Text in another encoding
/// rarely has valid sequences of several bytes, so it has mostly invalid ones.
fn is_damaged_utf8(bytes: &[u8]) -> bool {
    let mut valid = 0_usize;
    let mut invalid = 0_usize;
    for character in String::from_utf8_lossy(bytes).chars() {
        if character == char::REPLACEMENT_CHARACTER {
            invalid += 1;
        } else if !character.is_ascii() {
            valid += 1;
        }
    }
    valid > invalid * VALID_PER_DAMAGED
}

/// Detects the encoding of a complete text. If the bytes are not valid in the `declared` encoding,
/// the declaration is ignored.
pub fn detect(bytes: &[u8], declared: Option<&'static Encoding>) -> &'static Encoding {
    if let Some((encoding, _)) = Encoding::for_bom(bytes) {
        return encoding;
    }

    let mut candidates = declared.into_iter().chain([UTF_8]);
    candidates
        .find(|&encoding| {
            encoding
                .decode_without_bom_handling_and_without_replacement(bytes)
                .is_some()
        })
        .or_else(|| is_damaged_utf8(bytes).then_some(UTF_8))
        .unwrap_or(WINDOWS_1252)
}

/// Decodes a complete text, and drops its byte order mark.
pub fn decode<'a>(bytes: &'a [u8], media_type: Option<&str>) -> Cow<'a, str> {
    detect(bytes, media_type.and_then(declared))
        .decode_with_bom_removal(bytes)
        .0
}
