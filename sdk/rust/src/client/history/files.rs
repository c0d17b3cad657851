//! A history's files: what each one is, which APIs take it, and the text that stands for it at the
//! others.

use base64::engine::general_purpose::{GeneralPurpose, NO_PAD, STANDARD};
use base64::{Engine, alphabet};
use encoding_rs::Encoding;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::charset;
use crate::client::file::reference_to;
use crate::client::media_types::UNKNOWN_TYPE as UNKNOWN;
use crate::client::text;
use crate::error::{Error, Result};
use crate::older_lists::has_older_lists;

const PDF: &str = "application/pdf";
/// The formats that every provider takes, each with the place and the bytes of its signature.
/// Anthropic refuses a file whose bytes are of another format than its type.
const SIGNATURES: [(&str, usize, &[u8]); 6] = [
    ("image/png", 0, b"\x89PNG"),
    ("image/jpeg", 0, b"\xff\xd8\xff"),
    ("image/gif", 0, b"GIF87a"),
    ("image/gif", 0, b"GIF89a"),
    ("image/webp", 8, b"WEBP"),
    (PDF, 0, b"%PDF-"),
];
/// HEIC and AVIF, BMP, TIFF, and SVG or a web page, which people save under the names of the
/// formats above.
const OTHER_SIGNATURES: [(usize, &[u8]); 5] = [
    (4, b"ftyp"),
    (0, b"BM"),
    (0, b"II*\0"),
    (0, b"MM\0*"),
    (0, b"<"),
];
const OTHER_IMAGE_ENDINGS: [&str; 8] = [
    ".avif", ".bmp", ".heic", ".heif", ".ico", ".svg", ".tif", ".tiff",
];
/// The fields in which MCP, providers and frameworks put a file's type and its base64.
const TYPE_FIELDS: [&str; 4] = ["media_type", "mediaType", "mime_type", "mimeType"];
const CONTENT_FIELDS: [&str; 3] = ["data", "base64", "blob"];
/// A shorter string may as well be a word or an id.
const BASE64_CHARS_MIN: usize = 64;
const UNPADDED: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    NO_PAD.with_decode_allow_trailing_bits(true),
);

/// Anthropic allows 5 MiB of base64.
const IMAGE_BYTES_MAX: usize = 5 * 1024 * 1024 / 4 * 3;
const IMAGE_SIDE_PIXELS_MAX: u32 = 8000;
/// One long log must not fill the model's context in every later turn.
const EARLIER_TEXT_BYTES_MAX: usize = 256 * 1024;
const URL_CHARS_MAX: usize = 2048;

#[derive(Default)]
pub(super) struct File {
    pub name: String,
    /// In lower case, and without parameters.
    pub media_type: String,
    /// Empty if the file has its content.
    pub link: String,
    /// Of a stored file whose part has its content or a signed address.
    reference: Option<String>,
    content: Vec<u8>,
    declared_encoding: Option<&'static Encoding>,
    /// Older libraries recognised only this declared charset.
    is_latin_1: bool,
    is_in_last_message: bool,
}

impl File {
    pub fn of(part: &Value, is_in_last_message: bool) -> Self {
        let url = text(&part["url"]);
        let declared = text(&part["media_type"]).to_lowercase();
        let reference = part["file_id"].as_str().map(reference_to);
        let file = Self {
            name: text(&part["name"]).into(),
            reference,
            is_in_last_message,
            ..Self::default()
        };

        let Some(inline) = after_scheme(url, "data:") else {
            let path = url
                .split(['?', '#'])
                .next()
                .unwrap_or_default()
                .to_lowercase();
            let is_other_image = essence(&declared) == "image/*"
                && OTHER_IMAGE_ENDINGS
                    .iter()
                    .any(|ending| path.ends_with(*ending));
            let media_type = if is_other_image {
                UNKNOWN
            } else {
                essence(&declared)
            };

            return Self {
                media_type: media_type.into(),
                link: url.into(),
                ..file
            };
        };

        let (header, body) = inline.split_once(',').unwrap_or((inline, ""));
        let header = header.to_lowercase();
        let body: Vec<u8> = percent_decode_str(body).collect();
        let content = if header.ends_with("base64") {
            from_base64(&body)
        } else {
            body
        };

        let is_vague = essence(&declared) == UNKNOWN || declared.contains('*');
        let media_type = type_of(
            &content,
            essence(if is_vague { &header } else { &declared }),
        )
        .to_owned();

        let declared_encoding = charset::declared(&declared).or_else(|| charset::declared(&header));
        let is_latin_1 = declared.contains("iso-8859-1") || header.contains("iso-8859-1");
        Self {
            media_type,
            content,
            declared_encoding,
            is_latin_1,
            ..file
        }
    }

    pub fn base64(&self) -> String {
        STANDARD.encode(&self.content)
    }

    pub fn url(&self) -> String {
        if self.link.is_empty() {
            format!("data:{};base64,{}", self.media_type, self.base64())
        } else {
            self.link.clone()
        }
    }

    pub fn is_image(&self) -> bool {
        self.media_type != PDF && self.is_image_or_pdf()
    }

    fn is_image_or_pdf(&self) -> bool {
        self.media_type == "image/*" || has_signature(&self.media_type)
    }

    fn is_inline_or_https(&self) -> bool {
        !self.content.is_empty() || after_scheme(&self.link, "https://").is_some()
    }

    /// A provider would fetch an `s3://` address with the application's rights.
    fn is_reachable(&self) -> bool {
        self.is_inline_or_https() || after_scheme(&self.link, "http://").is_some()
    }

    fn is_large_image(&self) -> bool {
        let side_at = |start: usize| {
            self.content
                .iter()
                .skip(start)
                .take(4)
                .fold(0_u32, |side, byte| (side << 8) | u32::from(*byte))
        };
        let is_png = has_at(&self.content, 12, b"IHDR");
        let has_long_side = is_png && side_at(16).max(side_at(20)) > IMAGE_SIDE_PIXELS_MAX;
        self.is_image() && (self.content.len() > IMAGE_BYTES_MAX || has_long_side)
    }

    pub fn suits_openai(&self) -> bool {
        self.is_image_or_pdf() && self.is_reachable() && (self.is_image() || self.link.is_empty())
    }

    pub fn suits_anthropic(&self) -> bool {
        self.is_image_or_pdf() && self.is_inline_or_https() && !self.is_large_image()
    }

    /// The provider is unknown. A file that only some take can thus fail its own turn, but no later
    /// one.
    pub fn suits_ai_sdk(&self) -> bool {
        if !self.is_in_last_message {
            return self.suits_anthropic();
        }
        let is_recording =
            self.media_type.starts_with("audio/") || self.media_type.starts_with("video/");
        (self.is_image_or_pdf() && self.is_reachable())
            || (is_recording && self.is_inline_or_https())
    }

    /// A text file's content, or else a note.
    pub fn to_text(&self, bytes_max: usize) -> String {
        let Self {
            name,
            media_type,
            link,
            reference,
            content,
            ..
        } = self;
        let label = if name.is_empty() {
            format!("File ({media_type})")
        } else {
            format!("File {name} ({media_type})")
        };

        // With a reference a tool can read the file.
        let address = reference.as_ref().unwrap_or(link);
        let is_named = (1..=URL_CHARS_MAX).contains(&address.chars().count());
        let place = if is_named {
            format!(" at {address}")
        } else {
            String::new()
        };

        let is_cut = !self.is_in_last_message && content.len() > EARLIER_TEXT_BYTES_MAX;
        let shown = if is_cut {
            &content[..EARLIER_TEXT_BYTES_MAX]
        } else {
            content.as_slice()
        };
        let is_left_out = self.is_image_or_pdf() || shown.len() > bytes_max;
        let decoded = if is_left_out {
            String::new()
        } else {
            self.decode(shown)
        };

        let is_control = |character: char| matches!(character, '\0'..='\x08' | '\x0e'..='\x1a');
        if decoded.is_empty() || decoded.contains(is_control) {
            return format!("[{label}{place}, not shown]");
        }
        if is_cut {
            return format!("[{label}{place}]\n{decoded}\n[The rest of the file is not shown]");
        }
        format!("[{label}]\n{decoded}\n[End of file]")
    }

    /// The whole content decides the encoding, because `shown` may end within a character.
    fn decode(&self, shown: &[u8]) -> String {
        if has_older_lists() {
            return self.decode_as_older_library(shown);
        }
        charset::detect(&self.content, self.declared_encoding)
            .decode_with_bom_removal(shown)
            .0
            .into_owned()
    }

    fn decode_as_older_library(&self, shown: &[u8]) -> String {
        match shown {
            [0xff, 0xfe, rest @ ..] => from_utf16(rest, u16::from_le_bytes),
            [0xfe, 0xff, rest @ ..] => from_utf16(rest, u16::from_be_bytes),
            _ if self.is_latin_1 => shown.iter().copied().map(char::from).collect(),
            [0xef, 0xbb, 0xbf, rest @ ..] => String::from_utf8_lossy(rest).into_owned(),
            _ => String::from_utf8_lossy(shown).into_owned(),
        }
    }
}

/// For a part that has no content.
pub fn note_of(part: &Value) -> String {
    File::of(part, false).to_text(0)
}

/// The content of a `data:` URL, which is given without its scheme.
pub fn inline_bytes(inline: &str) -> Result<Vec<u8>> {
    // A replay builds this text again, so rewording it could make a parked task diverge.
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

/// A tool's output with text in place of its files. A model cannot read base64, and pays for each
/// character.
pub(super) fn without_files(output: &Value) -> Value {
    match output {
        Value::Array(items) => Value::Array(items.iter().map(without_files).collect()),
        Value::String(string) => {
            let file = string
                .strip_prefix("data:")
                .and_then(|rest| rest.split_once(";base64,"));
            let shown = file.and_then(|(media_type, encoded)| encoded_as_text(encoded, media_type));
            shown.unwrap_or_else(|| output.clone())
        }
        Value::Object(fields) => {
            let declared = TYPE_FIELDS.iter().find_map(|name| output[*name].as_str());
            let cleaned = fields.iter().map(|(name, value)| {
                let media_type = declared.filter(|_| CONTENT_FIELDS.contains(&name.as_str()));
                let shown =
                    media_type.and_then(|media_type| encoded_as_text(text(value), media_type));
                (name.clone(), shown.unwrap_or_else(|| without_files(value)))
            });
            Value::Object(cleaned.collect())
        }
        _ => output.clone(),
    }
}

fn encoded_as_text(encoded: &str, media_type: &str) -> Option<Value> {
    let is_digit = |byte: u8| byte.is_ascii_alphanumeric() || b"+/-_=\r\n".contains(&byte);
    if encoded.len() < BASE64_CHARS_MIN || !encoded.bytes().all(is_digit) {
        return None;
    }
    let part = json!({ "url": format!("data:;base64,{encoded}"), "media_type": media_type });
    Some(Value::String(File::of(&part, false).to_text(usize::MAX)))
}

pub fn after_scheme<'a>(url: &'a str, scheme: &str) -> Option<&'a str> {
    let (start, rest) = url.split_at_checked(scheme.len())?;
    start.eq_ignore_ascii_case(scheme).then_some(rest)
}

fn essence(media_type: &str) -> &str {
    match media_type.split(';').next().unwrap_or_default().trim() {
        "" => UNKNOWN,
        "image/jpg" => "image/jpeg",
        bare => bare,
    }
}

fn has_signature(media_type: &str) -> bool {
    SIGNATURES.iter().any(|(known, ..)| *known == media_type)
}

fn has_at(content: &[u8], start: usize, signature: &[u8]) -> bool {
    content
        .get(start..)
        .is_some_and(|rest| rest.starts_with(signature))
}

fn type_of<'a>(content: &[u8], declared: &'a str) -> &'a str {
    for (known, start, signature) in SIGNATURES {
        if has_at(content, start, signature) {
            return known;
        }
    }

    let is_other = OTHER_SIGNATURES
        .iter()
        .any(|(start, signature)| has_at(content, *start, signature));
    if (is_other && has_signature(declared)) || declared == "image/*" {
        UNKNOWN
    } else {
        declared
    }
}

/// Takes line breaks, the alphabet for URLs and missing padding. Anything else that is no base64
/// gives nothing.
fn from_base64(encoded: &[u8]) -> Vec<u8> {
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

fn from_utf16(content: &[u8], unit_of: fn([u8; 2]) -> u16) -> String {
    let (pairs, _) = content.as_chunks::<2>();
    String::from_utf16_lossy(&pairs.iter().copied().map(unit_of).collect::<Vec<u16>>())
}
