//! Files that arrive inline. One is stored only if the very same `data:` URL can be written again
//! for released programs.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// A smaller file costs less in the history than in rows of its own.
pub const STORED_BYTES_MIN: usize = 16 * 1024;
const HEADER_BYTES_MAX: usize = 300;

pub struct DataUrl {
    /// The URL up to its comma.
    pub header: String,
    pub content: Vec<u8>,
}

/// Whether a text is the header of a URL in base64, and needs no escapes in JSON.
#[must_use]
pub fn is_header(text: &str) -> bool {
    let is_plain = |byte: u8| (b' '..=b'~').contains(&byte) && !b"\"\\,".contains(&byte);
    text.len() <= HEADER_BYTES_MAX && type_in(text).is_some() && text.bytes().all(is_plain)
}

/// The media type in a header.
#[must_use]
pub fn type_in(header: &str) -> Option<&str> {
    header.strip_prefix("data:")?.strip_suffix(";base64")
}

#[must_use]
pub fn header_for(media_type: &str) -> Option<String> {
    Some(format!("data:{media_type};base64")).filter(|header| is_header(header))
}

impl DataUrl {
    /// `None` for a URL that stays as it is. The decoder refuses every other spelling of the same
    /// bytes.
    #[must_use]
    pub fn to_store(url: &str) -> Option<Self> {
        let (header, digits) = url
            .split_once(',')
            .filter(|(header, _)| is_header(header))?;
        let content = STANDARD
            .decode(digits)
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

/// The length of so many bytes in base64.
#[must_use]
pub const fn encoded_bytes(size: u64) -> u64 {
    size.div_ceil(3) * 4
}
