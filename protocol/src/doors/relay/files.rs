//! A user's file: what it is, and the text that stands for it where a server would refuse it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use percent_encoding::percent_decode_str;

use crate::base::charset::decode;
use crate::doors::history::base64_in;
use crate::streams::part::Part;

pub const PDF: &str = "application/pdf";
const UNKNOWN: &str = "application/octet-stream";

pub struct File {
    pub name: Option<String>,
    /// In lower case, and without parameters.
    pub media_type: String,
    pub url: String,
    /// The part's media type with its parameters, which may name a charset.
    full_type: String,
}

fn essence(media_type: &str) -> String {
    match media_type
        .split([';', ','])
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
        .as_str()
    {
        "" => UNKNOWN.into(),
        "image/jpg" => "image/jpeg".into(),
        other => other.into(),
    }
}

impl File {
    #[must_use]
    pub fn of(part: &Part) -> Self {
        let url = part.string("url").unwrap_or_default();
        let full_type = part.string("media_type").unwrap_or_default();
        let declared = essence(&full_type);
        let is_vague = declared == UNKNOWN || declared.contains('*');
        let media_type = url
            .strip_prefix("data:")
            .filter(|_| is_vague)
            .map_or(declared, essence);

        Self {
            name: part.string("name"),
            media_type,
            url,
            full_type,
        }
    }

    #[must_use]
    pub fn base64(&self) -> Option<&str> {
        Some(base64_in(&self.url)?.1).filter(|content| !content.is_empty())
    }

    #[must_use]
    pub fn is_on_web(&self) -> bool {
        let scheme = self.url.split_once("://").map_or("", |(scheme, _)| scheme);
        scheme.eq_ignore_ascii_case("https") || scheme.eq_ignore_ascii_case("http")
    }

    /// Takes line breaks, missing padding and the alphabet for URLs, as A2A's JSON does.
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

    /// The content of a text file, between two marks. The bytes decide, since browsers know few
    /// types of text.
    #[must_use]
    pub fn text(&self) -> Option<String> {
        let content = self.content().filter(|_| self.media_type != PDF)?;
        let in_url = self
            .url
            .strip_prefix("data:")?
            .split_once(',')?
            .0
            .trim_end_matches(";base64");

        let has_charset = self.full_type.to_ascii_lowercase().contains("charset");
        let text = decode(
            &content,
            Some(if has_charset {
                self.full_type.as_str()
            } else {
                in_url
            }),
        );
        let is_binary = text
            .bytes()
            .any(|byte| matches!(byte, 0x00..=0x08 | 0x0E..=0x1A));
        (!is_binary).then(|| format!("[{}]\n{text}\n[End of file]", self.label()))
    }

    #[must_use]
    pub fn note(&self) -> String {
        format!("[{}, not shown]", self.label())
    }

    fn label(&self) -> String {
        let name = self
            .name
            .as_ref()
            .map(|name| format!(" {name}"))
            .unwrap_or_default();
        let place = if self.is_on_web() {
            format!(" at {}", self.url)
        } else {
            String::new()
        };
        format!("File{name} ({}){place}", self.media_type)
    }
}
