//! Decodes text in the charset that the server has stated.

use std::borrow::Cow;

use encoding_rs::Encoding;

/// Decodes a text, and drops its byte order mark. The default charset is UTF-8. Returns `None` if
/// the charset is unknown.
pub fn decode<'a>(bytes: &'a [u8], charset: Option<&str>) -> Option<Cow<'a, str>> {
    let encoding = Encoding::for_label(charset.unwrap_or("utf-8").as_bytes())?;
    Some(encoding.decode_with_bom_removal(bytes).0)
}

pub fn without_byte_order_mark(utf8: &[u8]) -> &[u8] {
    utf8.strip_prefix("\u{feff}".as_bytes()).unwrap_or(utf8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_stated_charset_decides() {
        assert_eq!(decode(b"5 \x80", Some("windows-1252")).unwrap(), "5 €");
        assert_eq!(decode(b"\xff\xfea\0", Some("utf-16le")).unwrap(), "a");
        assert_eq!(decode("\u{feff}5 €".as_bytes(), None).unwrap(), "5 €");
        assert_eq!(decode(b"5 \x80", None).unwrap(), "5 \u{fffd}");
        assert_eq!(decode(b"5", Some("klingon")), None);
    }
}
