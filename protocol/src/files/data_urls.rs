//! Files that are sent inline as `data:` URLs. The server stores an inline file separately only if
//! it can later rebuild exactly the same URL, because existing clients expect to get their URL
//! back.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// A file of up to this size stays inline, because that is cheaper than storing it in separate
/// rows.
pub const STORED_BYTES_MIN: usize = 16 * 1024;
const HEADER_BYTES_MAX: usize = 300;

pub struct DataUrl {
    /// The URL up to its comma.
    pub header: String,
    pub content: Vec<u8>,
}

/// Returns whether a text is the header of a base64 `data:` URL, and needs no escapes in JSON.
#[must_use]
pub fn is_header(text: &str) -> bool {
    let is_plain = |byte: u8| (b' '..=b'~').contains(&byte) && !b"\"\\,".contains(&byte);
    text.len() <= HEADER_BYTES_MAX && media_type_in(text).is_some() && text.bytes().all(is_plain)
}

/// Returns the media type in a header.
#[must_use]
pub fn media_type_in(header: &str) -> Option<&str> {
    header.strip_prefix("data:")?.strip_suffix(";base64")
}

#[must_use]
pub fn header_for(media_type: &str) -> Option<String> {
    Some(format!("data:{media_type};base64")).filter(|header| is_header(header))
}

impl DataUrl {
    /// Decodes a URL whose file should be stored separately. Returns `None` if the URL should stay
    /// inline. The exact URL can later be rebuilt from the decoded content, because the decoder
    /// accepts only canonical base64.
    #[must_use]
    pub fn parse_for_storage(url: &str) -> Option<Self> {
        let (header, base64) = url
            .split_once(',')
            .filter(|(header, _)| is_header(header))?;
        let content = STANDARD
            .decode(base64)
            .ok()
            .filter(|content| content.len() > STORED_BYTES_MIN)?;

        Some(Self {
            header: header.to_owned(),
            content,
        })
    }

    #[must_use]
    pub fn encode(&self) -> String {
        let mut url = format!("{},", self.header);
        STANDARD.encode_string(&self.content, &mut url);
        url
    }
}

/// Returns the length of `size` bytes in base64.
#[must_use]
pub const fn encoded_bytes(size: u64) -> u64 {
    size.div_ceil(3) * 4
}
