//! Server-sent events (`text/event-stream`): their encoding, and the cursors that readers resume
//! from.

use std::borrow::Cow;
use std::fmt;

/// The `charset` is explicit, because clients other than browsers assume Latin-1 without it.
pub const CONTENT_TYPE: &str = "text/event-stream; charset=utf-8";

/// Forbids caching, and compression by proxies, which would delay events.
pub const CACHE_CONTROL: &str = "no-store, no-transform";

/// A position in a stream. It is sent as an event's `id`, and the reader sends it back as
/// `Last-Event-ID` when it reconnects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResumeCursor {
    /// After the chunk with this sequence number. 0 is the start of the stream.
    After(u64),
    /// After the end of a finished stream whose last chunk has this sequence number.
    End(u64),
}

impl ResumeCursor {
    /// Parses an event id. Returns `None` if the id is not a cursor.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim_matches(|c: char| c.is_whitespace() || c == '"');
        let parse_seq = |digits: &str| -> Option<u64> {
            if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
                return None;
            }
            digits.parse().ok()
        };

        match text.strip_suffix("-end") {
            Some(last) => parse_seq(last).map(Self::End),
            None => parse_seq(text).map(Self::After),
        }
    }
}

impl fmt::Display for ResumeCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::After(seq) => write!(f, "{seq}"),
            Self::End(seq) => write!(f, "{seq}-end"),
        }
    }
}

/// Writes the event for a stream chunk. The event's `id` is the chunk's sequence number.
pub fn write_chunk(out: &mut Vec<u8>, seq: u64, name: &str, data: &[u8]) {
    out.extend_from_slice(format!("id: {seq}\n").as_bytes());
    write_event(out, None, name, data);
}

/// Writes an event of a stream that continued after the store was restored from a backup. After a
/// restore, a sequence number can be used a second time. The `id` therefore also contains the
/// stream's *generation*, a number that distinguishes the chunks before the restore from the chunks
/// after it.
pub fn write_in_generation(out: &mut Vec<u8>, seq: u64, generation: u64, name: &str, data: &[u8]) {
    out.extend_from_slice(format!("id: {seq}@{generation}\n").as_bytes());
    write_event(out, None, name, data);
}

/// Writes an event, optionally with a resume cursor as its id. `data` is JSON without raw line
/// breaks, so it fits one `data` line.
pub fn write_event(out: &mut Vec<u8>, cursor: Option<ResumeCursor>, name: &str, data: &[u8]) {
    out.reserve(data.len() + name.len() + 64);
    if let Some(cursor) = cursor {
        // Users' scripts find a chunk's sequence number by looking for lines that start with
        // `id: `, including the space. This id is a resume cursor and not a chunk's number. Omit
        // the optional space, so that those scripts skip this line.
        out.extend_from_slice(format!("id:{cursor}\n").as_bytes());
    }
    out.extend_from_slice(format!("event: {name}\ndata: ").as_bytes());
    out.extend_from_slice(&escape_line_separators(data));
    out.extend_from_slice(b"\n\n");
}

/// Writes an event that has neither name nor id.
pub fn write_data(out: &mut Vec<u8>, data: &[u8]) {
    out.reserve(data.len() + 8);
    out.extend_from_slice(b"data: ");
    out.extend_from_slice(&escape_line_separators(data));
    out.extend_from_slice(b"\n\n");
}

/// Writes the client's reconnection delay.
pub fn write_retry(out: &mut Vec<u8>, wait_ms: u64) {
    out.extend_from_slice(format!("retry: {wait_ms}\n").as_bytes());
}

/// Escapes U+0085, U+2028 and U+2029, which Python's `splitlines` treats as line ends. These
/// characters can occur only inside JSON strings, so escaping them changes no value. JSON already
/// escapes all other line ends.
#[must_use]
pub fn escape_line_separators(json: &[u8]) -> Cow<'_, [u8]> {
    let mut out = Vec::new();
    let mut copied_until = 0;
    for offset in memchr::memchr2_iter(0xC2, 0xE2, json) {
        let (length, escaped) = match &json[offset..] {
            [0xC2, 0x85, ..] => (2, br"\u0085"),
            [0xE2, 0x80, 0xA8, ..] => (3, br"\u2028"),
            [0xE2, 0x80, 0xA9, ..] => (3, br"\u2029"),
            _ => continue,
        };
        out.extend_from_slice(&json[copied_until..offset]);
        out.extend_from_slice(escaped);
        copied_until = offset + length;
    }

    if copied_until == 0 {
        return Cow::Borrowed(json);
    }

    out.extend_from_slice(&json[copied_until..]);
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_read_as_they_were_written() {
        for place in [
            ResumeCursor::After(0),
            ResumeCursor::After(17),
            ResumeCursor::End(0),
            ResumeCursor::End(17),
        ] {
            assert_eq!(ResumeCursor::parse(&place.to_string()), Some(place));
        }

        assert_eq!(
            ResumeCursor::parse(" \"17\" "),
            Some(ResumeCursor::After(17))
        );
        for none in [
            "",
            "null",
            "-1",
            "+1",
            "1.5",
            "1e3",
            "-end",
            "x-end",
            "99999999999999999999999",
            "1-END",
        ] {
            assert_eq!(ResumeCursor::parse(none), None, "{none}");
        }
    }

    #[test]
    fn an_event_has_one_line_of_data_for_every_reader() {
        let text: String = (0..=0x2100).filter_map(char::from_u32).collect();
        let json = serde_json::to_string(&text).unwrap();
        let mut out = Vec::new();
        write_event(&mut out, Some(ResumeCursor::After(3)), "e", json.as_bytes());
        let out = String::from_utf8(out).unwrap();

        // Where `str.splitlines` of Python ends a line.
        let ends = [
            '\n', '\r', '\x0B', '\x0C', '\x1C', '\x1D', '\x1E', '\u{85}', '\u{2028}', '\u{2029}',
        ];
        let lines: Vec<&str> = out.split(ends).collect();
        assert_eq!(lines.len(), 5, "id, event, data, and two line ends");
        assert_eq!((lines[0], lines[1]), ("id:3", "event: e"));

        let data: String = serde_json::from_str(lines[2].strip_prefix("data: ").unwrap()).unwrap();
        assert_eq!(data, text);
        assert!(matches!(
            escape_line_separators("für – «immer»".as_bytes()),
            Cow::Borrowed(_)
        ));
    }
}
