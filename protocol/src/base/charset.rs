//! Decodes text as people save it: by its byte order mark, then its declared charset, then as
//! UTF-8, and then as Windows-1252.

use std::borrow::Cow;

use encoding_rs::{DecoderResult, Encoding, UTF_8, WINDOWS_1252};

fn label(media_type: Option<&str>) -> Option<&str> {
    media_type?.split(';').skip(1).find_map(|parameter| {
        let (name, value) = parameter.split_once('=')?;
        name.trim()
            .eq_ignore_ascii_case("charset")
            .then(|| value.trim().trim_matches(['"', '\'']))
    })
}

/// The encoding that the `charset` parameter of a media type names, if it is known.
#[must_use]
pub fn declared(media_type: Option<&str>) -> Option<&'static Encoding> {
    Encoding::for_label(label(media_type)?.as_bytes())
}

fn is_valid(encoding: &'static Encoding, mut bytes: &[u8], is_whole: bool) -> bool {
    if encoding == UTF_8 {
        return std::str::from_utf8(bytes)
            .err()
            .is_none_or(|error| !is_whole && error.error_len().is_none());
    }

    let mut decoder = encoding.new_decoder_without_bom_handling();
    let mut discarded = [0_u8; 4_096];
    loop {
        match decoder.decode_to_utf8_without_replacement(bytes, &mut discarded, is_whole) {
            (DecoderResult::InputEmpty, ..) => return true,
            (DecoderResult::Malformed(..), ..) => return false,
            (DecoderResult::OutputFull, read, _) => bytes = &bytes[read..],
        }
    }
}

/// Finds the encoding of a text. Unless `is_whole`, the bytes are its beginning and may end within
/// a character.
///
/// Many programs declare ASCII or UTF-8 without looking at the content. So ASCII is ignored, as is
/// any charset in which the bytes are invalid.
#[must_use]
pub fn detect(bytes: &[u8], media_type: Option<&str>, is_whole: bool) -> &'static Encoding {
    if let Some((encoding, _)) = Encoding::for_bom(bytes) {
        return encoding;
    }

    let is_ascii =
        label(media_type).is_some_and(|label| label.to_ascii_lowercase().ends_with("ascii"));
    let mut candidates = declared(media_type)
        .filter(|_| !is_ascii)
        .into_iter()
        .chain([UTF_8]);
    candidates
        .find(|&encoding| is_valid(encoding, bytes, is_whole))
        .unwrap_or(WINDOWS_1252)
}

/// Decodes a whole text, and drops its byte order mark. `media_type` includes its parameters.
#[must_use]
pub fn decode<'a>(bytes: &'a [u8], media_type: Option<&str>) -> Cow<'a, str> {
    detect(bytes, media_type, true)
        .decode_with_bom_removal(bytes)
        .0
}

/// Drops the byte order mark that comes along when a file's content is pasted, or passed as an
/// argument.
#[must_use]
pub fn without_mark(text: &str) -> &str {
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
}
