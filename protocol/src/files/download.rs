//! What a download's request asks for, and the headers of its response.

use std::ops::Range;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::file::StoredFile;
use crate::base::charset;
use crate::base::text::{cut_middle, hex};

/// Proxies refuse long headers, and an encoded character takes up to twelve bytes.
const NAME_CHARS_MAX: usize = 200;
const ENCODED_IN_NAME: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
const PDF: &str = "application/pdf";
/// The types that a browser may show, besides audio and video. None of them can have a script.
const SHOWN: &[&str] = &[
    "image/png",
    "image/jpeg",
    "image/gif",
    "image/webp",
    "image/avif",
    "text/plain",
    PDF,
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    Whole,
    Part(Range<u64>),
    Unsatisfiable,
}

/// Reads one end of a range, which may have any number of digits.
fn position(digits: &str) -> Option<u64> {
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| digits.parse().unwrap_or(u64::MAX))
}

impl Wanted {
    /// Reads a `Range` header. HTTP lets a server answer one that is malformed, or has several
    /// ranges, with the whole.
    #[must_use]
    pub fn read(header: &str, size: u64) -> Self {
        let header = header.to_ascii_lowercase();
        let Some((first, last)) = header
            .trim()
            .strip_prefix("bytes=")
            .and_then(|range| range.split_once('-'))
        else {
            return Self::Whole;
        };

        let range = match (position(first), position(last)) {
            (Some(first), Some(last)) if first <= last => first..size.min(last.saturating_add(1)),
            (Some(first), _) if last.is_empty() => first..size,
            // The end of an empty file is satisfiable, but `Content-Range` cannot describe it.
            (_, Some(1..)) if size == 0 => return Self::Whole,
            (_, Some(length)) if first.is_empty() => size.saturating_sub(length)..size,
            _ => return Self::Whole,
        };
        if range.is_empty() {
            Self::Unsatisfiable
        } else {
            Self::Part(range)
        }
    }
}

#[must_use]
pub fn entity_tag(file: &StoredFile) -> String {
    format!("\"{}\"", hex(&file.sha256))
}

/// Browsers take a slash for a folder, and turn a name around at a mark of direction.
fn is_unsafe_in_name(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '/' | '\\' | '\u{202A}'..='\u{202E}' | '\u{2066}'..='\u{2069}')
}

fn disposition(file: &StoredFile, is_shown: bool) -> String {
    let kind = if is_shown { "inline" } else { "attachment" };
    let name = if file.name.is_empty() {
        file.id.to_string()
    } else {
        file.name.replace(is_unsafe_in_name, "_")
    };
    let name = cut_middle(&name, NAME_CHARS_MAX);
    let in_ascii = name.replace(
        |letter: char| !letter.is_ascii() || "\"%;".contains(letter),
        "_",
    );

    format!(
        "{kind}; filename=\"{in_ascii}\"; filename*=UTF-8''{}",
        utf8_percent_encode(&name, ENCODED_IN_NAME)
    )
}

fn served_type(file: &StoredFile) -> &str {
    let essence = file.media_type.split(';').next().unwrap_or_default();
    // A page of this origin could load these as its own script, style or service worker.
    let is_code = ["script", "css", "wasm"]
        .iter()
        .any(|word| essence.contains(word));
    if is_code {
        "text/plain"
    } else {
        &file.media_type
    }
}

/// For a text file that would be served without a charset: its `Content-Type` with the charset of
/// its first bytes.
#[must_use]
pub fn type_with_charset(file: &StoredFile, beginning: &[u8]) -> Option<String> {
    let essence = Some(served_type(file))
        .filter(|served| served.starts_with("text/") && !served.contains(';'))?;
    let media_type = Some(file.media_type.as_str());
    let encoding = charset::detect(beginning, media_type, beginning.len() as u64 == file.size);
    Some(format!(
        "{essence}; charset={}",
        encoding.name().to_ascii_lowercase()
    ))
}

/// The headers that describe a file, and keep it from running on the server's origin.
#[must_use]
pub fn headers(file: &StoredFile) -> Vec<(&'static str, String)> {
    let essence = file.media_type.split(';').next().unwrap_or_default();
    let is_recording =
        (essence.starts_with("audio/") || essence.starts_with("video/")) && !essence.contains('+');
    let mut headers = vec![
        ("content-type", served_type(file).to_owned()),
        (
            "content-disposition",
            disposition(file, is_recording || SHOWN.contains(&essence)),
        ),
        ("x-content-type-options", "nosniff".into()),
        ("accept-ranges", "bytes".into()),
        ("etag", entity_tag(file)),
        ("cache-control", "private, max-age=3600".into()),
        ("referrer-policy", "no-referrer".into()),
    ];

    // Browsers show a PDF in an origin of their own, and not at all in a sandbox.
    if essence != PDF {
        headers.push((
            "content-security-policy",
            "sandbox; default-src 'none'; media-src 'self'".into(),
        ));
    }

    headers
}
