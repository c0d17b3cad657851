//! Decodes text files whose encoding is uncertain. The encoding is taken from the byte order mark
//! if there is one. Otherwise, the declared charset, UTF-8 and Windows-1252 are tried in that
//! order. UTF-8 may have a few damaged characters.

use std::borrow::Cow;

use encoding_rs::{DecoderResult, Encoding, UTF_8, WINDOWS_1252};

/// A damaged text counts as UTF-8 if it has more than this many valid non-ASCII characters for each
/// invalid sequence.
const VALID_PER_DAMAGED: usize = 2;

fn charset_label(media_type: Option<&str>) -> Option<&str> {
    media_type?.split(';').skip(1).find_map(|parameter| {
        let (name, value) = parameter.split_once('=')?;
        name.trim()
            .eq_ignore_ascii_case("charset")
            .then(|| value.trim().trim_matches(['"', '\'']))
    })
}

/// Returns the encoding named by the `charset` parameter of a media type, if that encoding is
/// known.
#[must_use]
pub fn declared_encoding(media_type: Option<&str>) -> Option<&'static Encoding> {
    Encoding::for_label(charset_label(media_type)?.as_bytes())
}

fn is_valid(encoding: &'static Encoding, mut bytes: &[u8], is_complete: bool) -> bool {
    if encoding == UTF_8 {
        return std::str::from_utf8(bytes)
            .err()
            .is_none_or(|error| !is_complete && error.error_len().is_none());
    }

    let mut decoder = encoding.new_decoder_without_bom_handling();
    let mut discarded = [0_u8; 4_096];
    loop {
        match decoder.decode_to_utf8_without_replacement(bytes, &mut discarded, is_complete) {
            (DecoderResult::InputEmpty, ..) => return true,
            (DecoderResult::Malformed(..), ..) => return false,
            (DecoderResult::OutputFull, read, _) => bytes = &bytes[read..],
        }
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

/// Detects the encoding of a text. If `is_complete` is false, `bytes` is only the start of the text
/// and may end in the middle of a character.
///
/// Many programs declare ASCII or UTF-8 without looking at the content. A declared charset is
/// therefore ignored if it is ASCII, or if the bytes are not valid in that charset.
#[must_use]
pub fn detect(bytes: &[u8], media_type: Option<&str>, is_complete: bool) -> &'static Encoding {
    if let Some((encoding, _)) = Encoding::for_bom(bytes) {
        return encoding;
    }

    let is_ascii = charset_label(media_type)
        .is_some_and(|label| label.to_ascii_lowercase().ends_with("ascii"));
    let preferred = if is_ascii {
        None
    } else {
        declared_encoding(media_type)
    };
    let mut candidates = preferred.into_iter().chain([UTF_8]);
    candidates
        .find(|&encoding| is_valid(encoding, bytes, is_complete))
        .or_else(|| is_damaged_utf8(bytes).then_some(UTF_8))
        .unwrap_or(WINDOWS_1252)
}

/// Decodes a complete text and removes its byte order mark. `media_type` includes its parameters.
#[must_use]
pub fn decode<'a>(bytes: &'a [u8], media_type: Option<&str>) -> Cow<'a, str> {
    detect(bytes, media_type, true)
        .decode_with_bom_removal(bytes)
        .0
}

/// Removes a leading byte order mark, which is often included when a file's content is pasted or
/// passed as an argument.
#[must_use]
pub fn without_byte_order_mark(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_beginning_of_a_text_may_end_within_a_character() {
        assert_eq!(detect(b"caf\xC3", None, false), UTF_8);
        assert_eq!(detect(b"caf\xC3", None, true), WINDOWS_1252);
        let long = [b"\x8E\x52".repeat(5_000), vec![0x8E]].concat();
        let media_type = Some("text/csv; charset=shift_jis");
        assert_eq!(detect(&long, media_type, false).name(), "Shift_JIS");
        assert_eq!(detect(&long, media_type, true), WINDOWS_1252);
    }

    #[test]
    fn a_damaged_character_does_not_change_the_encoding_of_the_others() {
        let damaged = ["Größe in €".as_bytes(), b"\xC3"].concat();
        assert_eq!(decode(&damaged, None), "Größe in €\u{fffd}");
        assert_eq!(decode(b"Gr\xF6\xDFe \xC3\xA9", None), "Größe Ã©");
    }
}
