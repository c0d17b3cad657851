//! Inspects a file that a user has attached. If a model server would reject the file,
//! `muster connect` sends the file's text or a placeholder instead.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use percent_encoding::percent_decode_str;

use crate::base::charset::decode;
use crate::protocol_endpoints::history::split_base64_url;
use crate::streams::part::StreamPart;

pub const PDF: &str = "application/pdf";
const UNKNOWN_MEDIA_TYPE: &str = "application/octet-stream";

pub struct AttachedFile {
    pub name: Option<String>,
    /// The media type in lower case, without parameters.
    pub media_type: String,
    pub url: String,
    /// The part's media type with its parameters, which may name a charset.
    full_type: String,
}

/// Returns a media type in lower case and without parameters, and corrects `image/jpg`.
fn normalize_media_type(media_type: &str) -> String {
    let without_parameters = media_type.split([';', ',']).next().unwrap_or_default();
    match without_parameters.trim().to_ascii_lowercase().as_str() {
        "" => UNKNOWN_MEDIA_TYPE.into(),
        "image/jpg" => "image/jpeg".into(),
        other => other.into(),
    }
}

impl AttachedFile {
    #[must_use]
    pub fn from_part(part: &StreamPart) -> Self {
        let url = part.string("url").unwrap_or_default();
        let full_type = part.string("media_type").unwrap_or_default();
        let declared = normalize_media_type(&full_type);
        let is_vague = declared == UNKNOWN_MEDIA_TYPE || declared.contains('*');
        let media_type = match url.strip_prefix("data:") {
            Some(data_url) if is_vague => normalize_media_type(data_url),
            _ => declared,
        };

        Self {
            name: part.string("name"),
            media_type,
            url,
            full_type,
        }
    }

    #[must_use]
    pub fn base64(&self) -> Option<&str> {
        Some(split_base64_url(&self.url)?.1).filter(|content| !content.is_empty())
    }

    #[must_use]
    pub fn is_on_web(&self) -> bool {
        let scheme = self.url.split_once("://").map_or("", |(scheme, _)| scheme);
        scheme.eq_ignore_ascii_case("https") || scheme.eq_ignore_ascii_case("http")
    }

    /// Decodes the content of a `data:` URL. The base64 may have line breaks, lack padding or use
    /// the URL-safe alphabet, as A2A's JSON allows.
    fn content(&self) -> Option<Vec<u8>> {
        let (header, body) = self.url.strip_prefix("data:")?.split_once(',')?;
        let bytes = percent_decode_str(body);
        if !header.ends_with(";base64") {
            return Some(bytes.collect());
        }

        let digits = bytes
            .filter(|byte| !byte.is_ascii_whitespace() && *byte != b'=')
            .map(|byte| match byte {
                b'-' => b'+',
                b'_' => b'/',
                other => other,
            });
        STANDARD_NO_PAD.decode(digits.collect::<Vec<u8>>()).ok()
    }

    /// Returns the file's text, wrapped in a header and a footer, or `None` for a binary file. The
    /// bytes decide whether a file is text, because browsers report the right media type for only a
    /// few text formats.
    #[must_use]
    pub fn as_labelled_text(&self) -> Option<String> {
        if self.media_type == PDF {
            return None;
        }

        let content = self.content()?;
        let (url_header, _) = self.url.strip_prefix("data:")?.split_once(',')?;
        let type_with_charset = if self.full_type.to_ascii_lowercase().contains("charset") {
            self.full_type.as_str()
        } else {
            url_header.trim_end_matches(";base64")
        };
        let text = decode(&content, Some(type_with_charset));

        let is_binary = text
            .bytes()
            .any(|byte| matches!(byte, 0x00..=0x08 | 0x0E..=0x1A));
        (!is_binary).then(|| format!("[{}]\n{text}\n[End of file]", self.label()))
    }

    #[must_use]
    pub fn placeholder(&self) -> String {
        format!("[{}, not shown]", self.label())
    }

    fn label(&self) -> String {
        let name = self
            .name
            .as_ref()
            .map(|name| format!(" {name}"))
            .unwrap_or_default();
        let location = if self.is_on_web() {
            format!(" at {}", self.url)
        } else {
            String::new()
        };
        format!("File{name} ({}){location}", self.media_type)
    }
}
