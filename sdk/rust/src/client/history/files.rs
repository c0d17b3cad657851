//! Prepares the files in a conversation history for a model provider. This module detects each
//! file's type and decides whether the provider's API accepts it. A file that is not accepted is
//! replaced with text.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::charset;
use crate::client::files::data_urls::{after_scheme, from_base64};
use crate::client::files::file::reference_to;
use crate::client::files::media_types::UNKNOWN_TYPE;
use crate::json::text;
use crate::old_records::task_format;
use crate::parts::PartView;
use crate::shortened_lists::{report_shortened_list, report_unloaded_file};

const PDF: &str = "application/pdf";
/// The formats that every provider accepts, each with the offset and the bytes of its file
/// signature. The signatures are checked because Anthropic rejects a file whose content does not
/// match its media type.
const SIGNATURES: [(&str, usize, &[u8]); 6] = [
    ("image/png", 0, b"\x89PNG"),
    ("image/jpeg", 0, b"\xff\xd8\xff"),
    ("image/gif", 0, b"GIF87a"),
    ("image/gif", 0, b"GIF89a"),
    ("image/webp", 8, b"WEBP"),
    (PDF, 0, b"%PDF-"),
];
/// The leading bytes of formats that providers reject: HEIC and AVIF, BMP, TIFF, and SVG or HTML.
/// Such files are often mislabelled with an extension like `.png`, so they are detected by their
/// content.
const OTHER_SIGNATURES: [(usize, &[u8]); 5] = [
    (4, b"ftyp"),
    (0, b"BM"),
    (0, b"II*\0"),
    (0, b"MM\0*"),
    (0, b"<"),
];
const OTHER_IMAGE_EXTENSIONS: [&str; 8] = [
    ".avif", ".bmp", ".heic", ".heif", ".ico", ".svg", ".tif", ".tiff",
];
/// The fields in which MCP, providers and frameworks put a file's media type and its base64
/// content.
const TYPE_FIELDS: [&str; 4] = ["media_type", "mediaType", "mime_type", "mimeType"];
const CONTENT_FIELDS: [&str; 3] = ["data", "base64", "blob"];
/// A shorter string is not treated as base64, because it could be a word or an id.
const BASE64_CHARS_MIN: usize = 64;

/// Anthropic allows 5 MiB of base64.
const IMAGE_BYTES_MAX: usize = 5 * 1024 * 1024 / 4 * 3;
const IMAGE_SIDE_PIXELS_MAX: u32 = 8000;
/// Text files in earlier messages are cut to this size, so that one long log does not fill the
/// model's context in every later turn.
const EARLIER_TEXT_BYTES_MAX: usize = 256 * 1024;
const URL_CHARS_MAX: usize = 2048;

#[derive(Default)]
pub(super) struct HistoryFile {
    pub name: String,
    /// The media type in lower case, without parameters.
    pub media_type: String,
    /// The file's URL. It is empty if the file's content is inline.
    pub link: String,
    /// The `muster:file:` reference of a stored file that was loaded as content or as a signed URL.
    reference: Option<String>,
    content: Vec<u8>,
    charset: Option<String>,
    /// The media types of the part and of its `data:` URL, which only `old_records` reads.
    declared_types: [String; 2],
    is_in_last_message: bool,
}

impl HistoryFile {
    pub fn from_part(part: &Value, is_in_last_message: bool) -> Self {
        let part = PartView::new(part);
        let url = part.url.unwrap_or_default();
        let declared = part.media_type.unwrap_or_default().to_lowercase();
        let reference = part.file_id.map(reference_to);
        let file = Self {
            name: part.name.into(),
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
            let is_other_image = base_media_type(&declared) == "image/*"
                && OTHER_IMAGE_EXTENSIONS
                    .iter()
                    .any(|extension| path.ends_with(*extension));
            let media_type = if is_other_image {
                UNKNOWN_TYPE
            } else {
                base_media_type(&declared)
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

        let is_vague = base_media_type(&declared) == UNKNOWN_TYPE || declared.contains('*');
        let media_type = detect_media_type(
            &content,
            base_media_type(if is_vague { &header } else { &declared }),
        )
        .to_owned();

        Self {
            media_type,
            content,
            charset: part.charset.map(str::to_owned),
            declared_types: [declared, header],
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

    /// Returns whether a user expects a model to read the file. Other files are usually meant for a
    /// tool.
    pub fn is_meant_for_model(&self) -> bool {
        self.media_type.starts_with("image/")
            || self.media_type.starts_with("text/")
            || matches!(self.media_type.as_str(), PDF | "application/json")
    }

    /// Warns the current task if `shown` is only a note, although a model was meant to read the file.
    pub fn report_if_left_out(&self, shown: &str) {
        if !self.is_meant_for_model() || shown != self.to_text(0) {
            return;
        }
        if self.link.starts_with("muster:file:") {
            report_unloaded_file();
        } else {
            report_shortened_list();
        }
    }

    fn is_image_or_pdf(&self) -> bool {
        self.media_type == "image/*" || has_signature(&self.media_type)
    }

    fn is_inline_or_https(&self) -> bool {
        !self.content.is_empty() || after_scheme(&self.link, "https://").is_some()
    }

    /// Returns whether the file is inline or has an HTTP(S) URL. Other schemes are excluded,
    /// because a provider would fetch an `s3://` URL with the application's permissions.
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

    pub fn is_supported_by_openai(&self) -> bool {
        self.is_image_or_pdf() && self.is_reachable() && (self.is_image() || self.link.is_empty())
    }

    pub fn is_supported_by_anthropic(&self) -> bool {
        self.is_image_or_pdf() && self.is_inline_or_https() && !self.is_large_image()
    }

    /// Returns whether the file can be passed to the AI SDK, which may use any model provider.
    ///
    /// Only some providers accept certain file types. Such a file is passed only while it is in the
    /// newest message. That way, a provider that rejects the file fails just one turn of the
    /// conversation, because later turns leave the file out.
    pub fn is_supported_by_ai_sdk(&self) -> bool {
        if !self.is_in_last_message {
            return self.is_supported_by_anthropic();
        }
        let is_recording =
            self.media_type.starts_with("audio/") || self.media_type.starts_with("video/");
        (self.is_image_or_pdf() && self.is_reachable())
            || (is_recording && self.is_inline_or_https())
    }

    /// Returns the content of a text file, or a short note that describes any other file.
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

        // The note includes the reference, so that a tool can read the file.
        let address = reference.as_ref().unwrap_or(link);
        let is_named = (1..=URL_CHARS_MAX).contains(&address.chars().count());
        let location = if is_named {
            format!(" at {address}")
        } else {
            String::new()
        };

        let is_cut = !self.is_in_last_message && content.len() > EARLIER_TEXT_BYTES_MAX;
        let included = if is_cut {
            &content[..EARLIER_TEXT_BYTES_MAX]
        } else {
            content.as_slice()
        };
        let is_left_out = self.is_image_or_pdf() || included.len() > bytes_max;
        let decoded = if is_left_out {
            String::new()
        } else {
            self.decode(included)
        };

        let is_control = |character: char| matches!(character, '\0'..='\x08' | '\x0e'..='\x1a');
        if decoded.is_empty() || decoded.contains(is_control) {
            return format!("[{label}{location}, not shown]");
        }
        if is_cut {
            report_shortened_list();
            return format!("[{label}{location}]\n{decoded}\n[The rest of the file is not shown]");
        }
        format!("[{label}]\n{decoded}\n[End of file]")
    }

    /// Decodes the start of the content. The result is empty if the charset is unknown.
    fn decode(&self, included: &[u8]) -> String {
        if let Some(format) = task_format() {
            return format.decode_file(&self.content, included, &self.declared_types);
        }
        let text = charset::decode(included, self.charset.as_deref());
        text.unwrap_or_default().into_owned()
    }
}

/// Returns the text that replaces a file whose content was not loaded.
pub fn placeholder_text(part: &Value) -> String {
    HistoryFile::from_part(part, false).to_text(0)
}

/// Returns whether a user expects a model to read the file in this part.
pub fn is_meant_for_model(part: &Value) -> bool {
    HistoryFile::from_part(part, false).is_meant_for_model()
}

/// Replaces base64 files in a tool's output with text. A model cannot read base64, and each
/// character costs tokens. The current task gets a warning if the model misses a file.
pub(super) fn without_files(output: &Value) -> Value {
    match output {
        Value::Array(items) => Value::Array(items.iter().map(without_files).collect()),
        Value::String(string) => {
            let file = string
                .strip_prefix("data:")
                .and_then(|rest| rest.split_once(";base64,"));
            let replacement =
                file.and_then(|(media_type, encoded)| encoded_as_text(encoded, media_type));
            replacement.unwrap_or_else(|| output.clone())
        }
        Value::Object(fields) => {
            let declared = TYPE_FIELDS.iter().find_map(|name| output[*name].as_str());
            let cleaned = fields.iter().map(|(name, value)| {
                let replacement = match declared {
                    Some(media_type) if CONTENT_FIELDS.contains(&name.as_str()) => {
                        encoded_as_text(text(value), media_type)
                    }
                    _ => None,
                };
                (
                    name.clone(),
                    replacement.unwrap_or_else(|| without_files(value)),
                )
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
    // The server states no charset for a tool's output, so the tool's own declaration counts.
    let lower_case_type = media_type.to_ascii_lowercase();
    let charset = lower_case_type
        .split(';')
        .find_map(|parameter| parameter.trim().strip_prefix("charset="))
        .map(|label| label.trim_matches(['"', '\'']));
    let url = format!("data:;base64,{encoded}");
    let part = json!({ "url": url, "media_type": media_type, "charset": charset });
    let file = HistoryFile::from_part(&part, false);
    let shown = file.to_text(usize::MAX);
    file.report_if_left_out(&shown);
    Some(Value::String(shown))
}

/// Returns a media type without its parameters.
fn base_media_type(media_type: &str) -> &str {
    match media_type.split(';').next().unwrap_or_default().trim() {
        "" => UNKNOWN_TYPE,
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

fn detect_media_type<'a>(content: &[u8], declared: &'a str) -> &'a str {
    for (known, start, signature) in SIGNATURES {
        if has_at(content, start, signature) {
            return known;
        }
    }

    let is_other = OTHER_SIGNATURES
        .iter()
        .any(|(start, signature)| has_at(content, *start, signature));
    if (is_other && has_signature(declared)) || declared == "image/*" {
        UNKNOWN_TYPE
    } else {
        declared
    }
}
