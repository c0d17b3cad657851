//! Decides the encoding of a text. The libraries never do that themselves. They decode with the
//! charset that the server states.
//!
//! A decoded text can be in the digest of a parked task's step, so the same bytes must keep getting
//! the same encoding.

use std::borrow::Cow;

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{DecoderResult, Encoding, REPLACEMENT, UTF_8, X_USER_DEFINED};

/// How much of a text decides its encoding, counted from its first non-ASCII byte.
const SAMPLE_BYTES: usize = 16 * 1024;
/// Makes chardetng prefer Windows-1252 to the other encodings of the Latin alphabet. Without this
/// hint, it reads a list of prices such as "£12" as the Polish "Ł12".
const WESTERN_DOMAIN: &[u8] = b"uk";
/// How many non-ASCII bytes chardetng sees. With more, the pound signs of a long price list would
/// add up to evidence for Shift JIS, and outweigh the hint.
const GUESSED_BYTES_MAX: usize = 60;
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

/// Returns the declared encoding, unless the declaration says nothing about the content. Many
/// programs declare ASCII for any text, and two of the web's labels name no real encoding.
fn credible_encoding(media_type: Option<&str>) -> Option<&'static Encoding> {
    let is_ascii = charset_label(media_type)?
        .to_ascii_lowercase()
        .ends_with("ascii");
    declared_encoding(media_type)
        .filter(|&encoding| !is_ascii && encoding != REPLACEMENT && encoding != X_USER_DEFINED)
}

fn is_valid(encoding: &'static Encoding, bytes: &[u8], is_complete: bool) -> bool {
    let mut decoder = encoding.new_decoder_without_bom_handling();
    let capacity = decoder.max_utf8_buffer_length_without_replacement(bytes.len());
    let mut discarded = vec![0; capacity.unwrap_or_default()];
    let (result, ..) =
        decoder.decode_to_utf8_without_replacement(bytes, &mut discarded, is_complete);
    result == DecoderResult::InputEmpty
}

/// Returns whether the bytes are UTF-8 with a few damaged characters. chardetng rules out an encoding
/// at its first invalid byte, so it would garble all the other characters.
fn is_damaged_utf8(bytes: &[u8]) -> bool {
    let mut valid = 0;
    let mut invalid = 0;
    for chunk in bytes.utf8_chunks() {
        valid += chunk.valid().chars().filter(|c| !c.is_ascii()).count();
        invalid += usize::from(!chunk.invalid().is_empty());
    }
    valid > invalid * VALID_PER_DAMAGED
}

fn sample_end(bytes: &[u8]) -> usize {
    Encoding::ascii_valid_up_to(bytes) + SAMPLE_BYTES
}

/// Returns whether this beginning of a text decides the encoding, whatever follows it.
#[must_use]
pub fn is_decisive(beginning: &[u8]) -> bool {
    beginning.len() > sample_end(beginning)
}

/// Returns the encoding of the byte order mark, or else the declared encoding or UTF-8 if the text
/// is valid in it, or else chardetng's guess. UTF-8 may have a few damaged characters. If
/// `is_complete` is false, `bytes` is only the start of the text and may end within a character.
#[must_use]
pub fn detect(bytes: &[u8], media_type: Option<&str>, is_complete: bool) -> &'static Encoding {
    if let Some((encoding, _)) = Encoding::for_bom(bytes) {
        return encoding;
    }

    let sample = bytes.get(..sample_end(bytes)).unwrap_or(bytes);
    let is_complete = is_complete && sample.len() == bytes.len();
    let mut candidates = credible_encoding(media_type).into_iter().chain([UTF_8]);
    if let Some(encoding) = candidates.find(|&encoding| is_valid(encoding, sample, is_complete)) {
        return encoding;
    }
    if is_damaged_utf8(sample) {
        return UTF_8;
    }

    guess(sample, is_complete)
}

fn guess(sample: &[u8], is_complete: bool) -> &'static Encoding {
    let mut non_ascii_places = (0..sample.len()).filter(|&place| !sample[place].is_ascii());
    let end = non_ascii_places
        .nth(GUESSED_BYTES_MAX)
        .unwrap_or(sample.len());

    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    detector.feed(&sample[..end], is_complete && end == sample.len());
    detector.guess(Some(WESTERN_DOMAIN), Utf8Detection::Allow)
}

/// Returns what the API states as the `charset` of these bytes: the lower-case name of their
/// encoding, or `None` for UTF-8 and for binary data. The arguments are those of [`detect`].
#[must_use]
pub fn stated(bytes: &[u8], media_type: Option<&str>, is_complete: bool) -> Option<String> {
    let encoding = detect(bytes, media_type, is_complete);
    let is_binary = encoding.is_ascii_compatible() && bytes.contains(&0);
    (encoding != UTF_8 && !is_binary).then(|| encoding.name().to_ascii_lowercase())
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
    use encoding_rs::{SHIFT_JIS, WINDOWS_1251, WINDOWS_1252};

    use super::*;

    #[test]
    fn only_the_beginning_of_a_text_may_end_within_a_character() {
        assert_eq!(detect(b"caf\xC3", None, false), UTF_8);
        assert_ne!(detect(b"caf\xC3", None, true), UTF_8);
        let cut = b"\x8E\x52\x8E";
        let media_type = Some("text/csv; charset=shift_jis");
        assert_eq!(detect(cut, media_type, false), SHIFT_JIS);
        assert_ne!(detect(cut, media_type, true), SHIFT_JIS);
    }

    #[test]
    fn a_damaged_character_does_not_change_the_encoding_of_the_others() {
        let damaged = [b"\xC3 ".as_slice(), "Größe in €".as_bytes()].concat();
        assert_eq!(decode(&damaged, None), "\u{fffd} Größe in €");
    }

    #[test]
    fn a_sample_may_end_within_a_character() {
        let text = "€".repeat(SAMPLE_BYTES);
        assert_eq!(detect(text.as_bytes(), None, true), UTF_8);
    }

    #[test]
    fn a_spreadsheet_is_read_whatever_its_length_and_however_late_its_first_special_character() {
        let rows = [
            (WINDOWS_1252, "Tea,£12\r\nMilk,£3.50\r\n"),
            (WINDOWS_1252, "Berlin,20°\r\n"),
            (WINDOWS_1252, "Hélène;Genève\r\n"),
            (WINDOWS_1252, "naïve;5 µm;¥300\r\n"),
            (WINDOWS_1251, "Иванов;12\r\n"),
            (SHIFT_JIS, "名前,金額\r\n山田太郎,1200\r\n佐藤花子,800\r\n"),
        ];
        for (encoding, row) in rows {
            for (plain_rows, special_rows) in [(0, 1), (0, 5_000), (20_000, 1)] {
                let text = "a;1\r\n".repeat(plain_rows) + &row.repeat(special_rows);
                let bytes = encoding.encode(&text).0;
                assert_eq!(detect(&bytes, None, true), encoding, "{row}");
            }
        }
    }

    #[test]
    fn no_charset_is_stated_for_utf8_or_binary_data() {
        assert_eq!(stated("Größe".as_bytes(), None, true), None);
        assert_eq!(stated(b"\x89PNG\r\n\x1a\n\0\0", None, true), None);
        let utf16 = stated(b"\xFF\xFEa\0", None, true);
        assert_eq!(utf16.as_deref(), Some("utf-16le"));
        let unreal = Some("text/plain; charset=x-user-defined");
        assert_eq!(stated(b"a", unreal, true), None);
    }
}
