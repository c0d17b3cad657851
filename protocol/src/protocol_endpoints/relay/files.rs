//! Inspects a file that a user has attached. If a model server would reject the file,
//! `muster connect` sends the file's text or a placeholder instead.

use crate::files::text::InlineText;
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

    /// Returns the file's text, wrapped in a header and a footer, or `None` for a binary file. The
    /// bytes decide whether a file is text, because browsers report the right media type for only a
    /// few text formats.
    #[must_use]
    pub fn as_labelled_text(&self) -> Option<String> {
        if self.media_type == PDF {
            return None;
        }

        let inline = InlineText::parse(&self.url, &self.full_type)?;
        let text = inline.decode();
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
