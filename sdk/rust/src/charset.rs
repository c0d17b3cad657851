//! Decodes text whose encoding is uncertain. This module tries the byte order mark, then the
//! declared charset, then UTF-8, and finally Windows-1252.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8, WINDOWS_1252};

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
        .unwrap_or(WINDOWS_1252)
}

/// Decodes a complete text, and drops its byte order mark.
pub fn decode<'a>(bytes: &'a [u8], media_type: Option<&str>) -> Cow<'a, str> {
    detect(bytes, media_type.and_then(declared))
        .decode_with_bom_removal(bytes)
        .0
}
