//! Reproduces the values that a handler got from the library that wrote an old step record.
//!
//! A handler may pass a message list or an event to a step or a child task, whose record then holds
//! a digest of that value. A replay must pass exactly the same value. A task that has an old record
//! therefore keeps the message lists of that record's format, and an event keeps the shape of its
//! own record's format.
//!
//! `worker::replay::old_records` has the parts that need the types of the replay engine.

mod guessed_charset;

use serde_json::Value;

/// A format of step records that this library reads, but does not write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OldFormat {
    /// The record has neither `state.language` nor `state.format`.
    Zero,
    /// The record has `state.language`, but no `state.format`.
    One,
}

tokio::task_local! {
    /// The oldest format among the current task's records, unless they all have today's format.
    /// `History` has no field for this, because programs construct and hash its values themselves.
    pub static TASK_FORMAT: Option<OldFormat>;
}

/// Returns `None` outside a handler, and in a Tokio task that a handler has spawned.
pub fn task_format() -> Option<OldFormat> {
    TASK_FORMAT.try_with(|format| *format).ok().flatten()
}

/// Returns whether message lists omit the file names in messages for the AI SDK, and the reasons why
/// tool calls were denied.
pub fn lists_omit_details() -> bool {
    task_format() == Some(OldFormat::Zero)
}

impl OldFormat {
    /// Returns the format of a record whose `state` has these fields, if that format is old.
    pub fn of_record(language: Option<&str>, format: Option<u32>) -> Option<Self> {
        match (language, format) {
            (None, None) | (_, Some(0)) => Some(Self::Zero),
            (Some(_), None) | (_, Some(1)) => Some(Self::One),
            _ => None,
        }
    }

    /// Decodes `included`, which is the start of a file's `content`. The `media_types` are in lower
    /// case, and the first one that declares a charset counts.
    pub fn decode_file(self, content: &[u8], included: &[u8], media_types: &[String]) -> String {
        match self {
            Self::Zero => decode_by_mark(included, media_types),
            // The encoding is detected from the complete content, because `included` may end in the
            // middle of a character.
            Self::One => {
                let declared = media_types
                    .iter()
                    .find_map(|media_type| guessed_charset::declared(media_type));
                let encoding = guessed_charset::detect(content, declared);
                encoding.decode_with_bom_removal(included).0.into_owned()
            }
        }
    }

    /// Returns an event's body as JSON, or null.
    pub fn event_body(self, raw: &[u8], media_type: Option<&str>) -> Value {
        let parsed = match self {
            Self::Zero => serde_json::from_slice(raw),
            Self::One => serde_json::from_str(&guessed_charset::decode(raw, media_type)),
        };
        parsed.unwrap_or_default()
    }

    pub fn event_query(self, query: &str) -> &str {
        match self {
            Self::Zero => "",
            Self::One => query,
        }
    }
}

/// Format 0 knows only byte order marks, ISO-8859-1 and UTF-8.
fn decode_by_mark(bytes: &[u8], media_types: &[String]) -> String {
    let is_latin_1 = media_types
        .iter()
        .any(|media_type| media_type.contains("iso-8859-1"));
    match bytes {
        [0xff, 0xfe, rest @ ..] => from_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => from_utf16(rest, u16::from_be_bytes),
        _ if is_latin_1 => bytes.iter().copied().map(char::from).collect(),
        [0xef, 0xbb, 0xbf, rest @ ..] => String::from_utf8_lossy(rest).into_owned(),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

fn from_utf16(content: &[u8], unit_of: fn([u8; 2]) -> u16) -> String {
    let (pairs, _) = content.as_chunks::<2>();
    String::from_utf16_lossy(&pairs.iter().copied().map(unit_of).collect::<Vec<u16>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_without_a_format_is_dated_by_its_language() {
        assert_eq!(OldFormat::of_record(None, None), Some(OldFormat::Zero));
        assert_eq!(
            OldFormat::of_record(Some("Rust"), None),
            Some(OldFormat::One)
        );
        assert_eq!(OldFormat::of_record(Some("Rust"), Some(2)), None);
    }

    #[test]
    fn each_format_keeps_its_decoding() {
        let cases: [(&[u8], &str, &str, &str); 4] = [
            (b"5 \x80", "text/csv", "5 \u{fffd}", "5 €"),
            (b"5 \x80", "text/csv; charset=iso-8859-1", "5 \u{80}", "5 €"),
            (
                b"\xc3\xb6\xc3\x9f\xc3\xa4\xc3",
                "text/plain",
                "ößä\u{fffd}",
                "ößä\u{fffd}",
            ),
            (
                b"\xf6\xdf \xc3\xa9",
                "text/plain",
                "\u{fffd}\u{fffd} é",
                "öß Ã©",
            ),
        ];
        for (bytes, media_type, zero, one) in cases {
            let media_types = [media_type.to_owned()];
            assert_eq!(
                OldFormat::Zero.decode_file(bytes, bytes, &media_types),
                zero
            );
            assert_eq!(OldFormat::One.decode_file(bytes, bytes, &media_types), one);
        }
    }
}
