//! Parses the byte range of a file download, and builds the headers of the response.

use std::ops::Range;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::file::StoredFile;
use crate::base::charset;
use crate::base::text::{hex, truncate_middle};

/// The maximum length of the file name in a header. Proxies reject long headers, and one
/// percent-encoded character takes up to twelve bytes.
const NAME_CHARS_MAX: usize = 200;
const ENCODED_IN_NAME: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
const PDF: &str = "application/pdf";
/// The media types that a browser may display inline, besides audio and video. None of them can
/// contain a script.
const INLINE_TYPES: &[&str] = &[
    "image/png",
    "image/jpeg",
    "image/gif",
    "image/webp",
    "image/avif",
    "text/plain",
    PDF,
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestedRange {
    Full,
    Partial(Range<u64>),
    Unsatisfiable,
}

/// Parses one end of a range. A number that is too large saturates instead of failing.
fn parse_offset(digits: &str) -> Option<u64> {
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| digits.parse().unwrap_or(u64::MAX))
}

impl RequestedRange {
    /// Parses a `Range` header. If the header is malformed or has several ranges, the result is the
    /// complete file, as HTTP allows.
    #[must_use]
    pub fn parse(header: &str, size: u64) -> Self {
        let header = header.to_ascii_lowercase();
        let Some((first, last)) = header
            .trim()
            .strip_prefix("bytes=")
            .and_then(|range| range.split_once('-'))
        else {
            return Self::Full;
        };

        let range = match (parse_offset(first), parse_offset(last)) {
            (Some(first), Some(last)) if first <= last => first..size.min(last.saturating_add(1)),
            (Some(first), _) if last.is_empty() => first..size,
            // A request for the last bytes of an empty file is valid, but `Content-Range` cannot
            // describe an empty range. Send the complete file instead.
            (_, Some(1..)) if size == 0 => return Self::Full,
            (_, Some(length)) if first.is_empty() => size.saturating_sub(length)..size,
            _ => return Self::Full,
        };
        if range.is_empty() {
            Self::Unsatisfiable
        } else {
            Self::Partial(range)
        }
    }
}

#[must_use]
pub fn entity_tag(file: &StoredFile) -> String {
    format!("\"{}\"", hex(&file.sha256))
}

/// Returns whether a character must be replaced in a download's file name. Browsers treat a slash
/// as a folder separator, and a bidirectional control character can disguise a file's extension.
fn is_unsafe_in_name(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '/' | '\\' | '\u{202A}'..='\u{202E}' | '\u{2066}'..='\u{2069}')
}

fn content_disposition(file: &StoredFile, is_inline: bool) -> String {
    let kind = if is_inline { "inline" } else { "attachment" };
    let name = if file.name.is_empty() {
        file.id.to_string()
    } else {
        file.name.replace(is_unsafe_in_name, "_")
    };
    let name = truncate_middle(&name, NAME_CHARS_MAX);
    let ascii_name = name.replace(
        |letter: char| !letter.is_ascii() || "\"%;".contains(letter),
        "_",
    );

    format!(
        "{kind}; filename=\"{ascii_name}\"; filename*=UTF-8''{}",
        utf8_percent_encode(&name, ENCODED_IN_NAME)
    )
}

fn served_type(file: &StoredFile) -> &str {
    let mime_type = file.media_type.split(';').next().unwrap_or_default();
    // A page on this origin could load these types as its own script, stylesheet or service worker,
    // so they are served as plain text.
    let is_code = ["script", "css", "wasm"]
        .iter()
        .any(|word| mime_type.contains(word));
    if is_code {
        "text/plain"
    } else {
        &file.media_type
    }
}

/// Returns the `Content-Type` with a charset detected from the file's first bytes. Returns `None`
/// if the file is not text, or already has a charset.
#[must_use]
pub fn type_with_charset(file: &StoredFile, beginning: &[u8]) -> Option<String> {
    let mime_type = Some(served_type(file))
        .filter(|served| served.starts_with("text/") && !served.contains(';'))?;
    let media_type = Some(file.media_type.as_str());
    let encoding = charset::detect(beginning, media_type, beginning.len() as u64 == file.size);
    Some(format!(
        "{mime_type}; charset={}",
        encoding.name().to_ascii_lowercase()
    ))
}

/// Returns the headers that describe a file, and that prevent it from running as a page on the
/// server's origin.
#[must_use]
pub fn headers(file: &StoredFile) -> Vec<(&'static str, String)> {
    let mime_type = file.media_type.split(';').next().unwrap_or_default();
    let is_recording = (mime_type.starts_with("audio/") || mime_type.starts_with("video/"))
        && !mime_type.contains('+');
    let mut headers = vec![
        ("content-type", served_type(file).to_owned()),
        (
            "content-disposition",
            content_disposition(file, is_recording || INLINE_TYPES.contains(&mime_type)),
        ),
        ("x-content-type-options", "nosniff".into()),
        ("accept-ranges", "bytes".into()),
        ("etag", entity_tag(file)),
        ("cache-control", "private, max-age=3600".into()),
        ("referrer-policy", "no-referrer".into()),
    ];

    // Sandbox every file except a PDF. Browsers refuse to display a sandboxed PDF, and they isolate
    // PDFs in a separate origin anyway.
    if mime_type != PDF {
        headers.push((
            "content-security-policy",
            "sandbox; default-src 'none'; media-src 'self'".into(),
        ));
    }

    headers
}
