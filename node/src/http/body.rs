//! Normalizes request bodies before handlers see them: decompresses gzip and deflate within the
//! usual size limit, and transcodes to UTF-8.

use std::borrow::Cow;
use std::io::Read;

use bytes::Bytes;
use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};
use flate2::bufread::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderValue};
use muster_protocol::base::charset;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use serde::de::IgnoredAny;

const SUPPORTED_ENCODINGS: &str = "gzip, deflate";
/// Recognised content encodings, including unsupported ones.
const KNOWN_ENCODINGS: [&str; 7] = [
    "gzip",
    "x-gzip",
    "deflate",
    "br",
    "zstd",
    "compress",
    "x-compress",
];
const STACKED_ENCODINGS_MAX: usize = 2;

/// Whether the headers say that the body is compressed.
pub fn declares_compression(headers: &HeaderMap) -> bool {
    content_encodings(headers).iter().any(|encoding| {
        KNOWN_ENCODINGS
            .iter()
            .any(|known| encoding.eq_ignore_ascii_case(known))
    })
}

/// Whether a body needs decompressing.
pub fn is_compressed(headers: &HeaderMap, body: &[u8]) -> bool {
    content_encodings(headers)
        .last()
        .is_some_and(|encoding| !is_uncompressed(encoding, body, content_type(headers)))
}

fn content_type(headers: &HeaderMap) -> Option<&str> {
    headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
}

/// Whether a body is uncompressed despite its `Content-Encoding`. Some clients put a charset or
/// media type in that header, and some proxies decompress the body but leave the header.
fn is_uncompressed(encoding: &str, body: &[u8], content_type: Option<&str>) -> bool {
    let text = to_utf8(body, content_type);
    let Ok(text) = std::str::from_utf8(&text) else {
        return false;
    };

    if KNOWN_ENCODINGS
        .iter()
        .any(|known| encoding.eq_ignore_ascii_case(known))
    {
        // The header names a real compression format. Treat the body as uncompressed only if it
        // starts with valid JSON. A weaker test could mistake compressed data for text.
        let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
        text.trim_start().starts_with(['{', '[']) && matches!(values.next(), Some(Ok(_)))
    } else {
        !text.contains(|character: char| character.is_control() && !character.is_whitespace())
    }
}

/// The content encodings, in the order in which they were applied.
fn content_encodings(headers: &HeaderMap) -> Vec<&str> {
    let values = headers.get_all(CONTENT_ENCODING).iter();
    let names = values.flat_map(|value| value.to_str().unwrap_or("?").split(',').map(str::trim));
    names
        .filter(|name| !name.is_empty() && !name.eq_ignore_ascii_case("identity"))
        .collect()
}

/// Decompresses a body, transcodes it to UTF-8 and updates the headers.
///
/// # Errors
/// Fails with `unsupported_media_type` for an unsupported encoding, `malformed_request` for corrupt
/// data, and `payload_too_large` if the result exceeds `bytes_max`.
pub fn normalize(
    headers: &mut HeaderMap,
    mut body: Bytes,
    bytes_max: usize,
) -> Result<Bytes, Refusal> {
    if body.is_empty() {
        // An empty body is not compressed, whatever its headers say.
        headers.remove(CONTENT_ENCODING);
        return Ok(body);
    }

    let encodings = content_encodings(headers);
    let layers = encodings.len();
    for encoding in encodings.into_iter().rev() {
        if is_uncompressed(encoding, &body, content_type(headers)) {
            break;
        }
        if layers > STACKED_ENCODINGS_MAX {
            return Err(unsupported_encoding_error("compressed more than twice"));
        }
        body = decompress(encoding, &body, bytes_max)?.into();
    }

    if headers.remove(CONTENT_ENCODING).is_some() {
        headers.remove(CONTENT_LENGTH);
    }

    let content_type = content_type(headers);
    let text = match to_utf8(&body, content_type) {
        Cow::Borrowed(text) => body.slice_ref(text),
        Cow::Owned(text) => text.into(),
    };
    if text.len() > bytes_max {
        return Err(ErrorCode::PayloadTooLarge.into());
    }

    if is_json_content_type(content_type) {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
    Ok(text)
}

fn unsupported_encoding_error(problem: &str) -> Refusal {
    let message = format!(
        "the body is {problem}. Send it uncompressed, or with Content-Encoding: gzip or deflate"
    );
    Refusal::with_message(ErrorCode::UnsupportedMediaType, message)
        .with_detail("accepted", SUPPORTED_ENCODINGS)
}

fn decompress(encoding: &str, body: &[u8], bytes_max: usize) -> Result<Vec<u8>, Refusal> {
    let encoding_is = |name| encoding.eq_ignore_ascii_case(name);
    if encoding_is("gzip") || encoding_is("x-gzip") {
        return read_with_limit(MultiGzDecoder::new(body), encoding, bytes_max);
    }

    if encoding_is("deflate") {
        // The standard requires a zlib header, but some clients send raw deflate.
        let has_zlib_header = matches!(body, [first, second, ..]
            if first & 0x0F == 8 && u16::from_be_bytes([*first, *second]) % 31 == 0);
        return if has_zlib_header {
            read_with_limit(ZlibDecoder::new(body), encoding, bytes_max)
        } else {
            read_with_limit(DeflateDecoder::new(body), encoding, bytes_max)
        };
    }

    let problem = match KNOWN_ENCODINGS.into_iter().find(|name| encoding_is(name)) {
        Some(name) => format!("encoded with {name}, which is unsupported"),
        None => "in an unsupported encoding".to_owned(),
    };
    Err(unsupported_encoding_error(&problem))
}

/// Reads at most `bytes_max + 1` bytes, enough to detect an oversized body.
fn read_with_limit(
    decompressor: impl Read,
    encoding: &str,
    bytes_max: usize,
) -> Result<Vec<u8>, Refusal> {
    let mut text = Vec::new();
    let read = decompressor
        .take(bytes_max as u64 + 1)
        .read_to_end(&mut text);
    if text.len() > bytes_max {
        return Err(ErrorCode::PayloadTooLarge.into());
    }

    read.map_err(|_| {
        let encoding = encoding.to_ascii_lowercase();
        let message = format!(
            "Content-Encoding is {encoding}, but the body is truncated or is not in that encoding"
        );
        Refusal::with_message(ErrorCode::MalformedRequest, message)
    })?;
    Ok(text)
}

/// Transcodes to UTF-8 and strips any byte-order mark. Text in an unknown encoding is left
/// unchanged.
pub fn to_utf8<'a>(body: &'a [u8], content_type: Option<&str>) -> Cow<'a, [u8]> {
    if let Some((encoding, bom_len)) = Encoding::for_bom(body) {
        return transcode(encoding, &body[bom_len..]);
    }
    if let Some(encoding) = detect_utf16(body) {
        return transcode(encoding, body);
    }
    if std::str::from_utf8(body).is_ok() {
        return Cow::Borrowed(body);
    }
    charset::declared_encoding(content_type)
        .map_or(Cow::Borrowed(body), |encoding| transcode(encoding, body))
}

/// Returns the UTF-16 encoding (big or little endian) of the body, or `None` if the body is not
/// UTF-16.
pub(super) fn detect_utf16(body: &[u8]) -> Option<&'static Encoding> {
    // JSON starts with an ASCII character. Even without a byte-order mark, the body is therefore
    // UTF-16 if exactly one of its first two bytes is zero.
    match body {
        [0xFE, 0xFF, ..] | [0, 1..=255, ..] => Some(UTF_16BE),
        [0xFF, 0xFE, ..] | [1..=255, 0, ..] => Some(UTF_16LE),
        _ => None,
    }
}

/// Transcodes to UTF-8. Text that is invalid in `encoding` is left unchanged.
fn transcode<'a>(encoding: &'static Encoding, text: &'a [u8]) -> Cow<'a, [u8]> {
    if encoding == UTF_8 {
        return Cow::Borrowed(text);
    }
    match encoding.decode_without_bom_handling_and_without_replacement(text) {
        Some(Cow::Owned(text)) => Cow::Owned(text.into_bytes()),
        Some(Cow::Borrowed(text)) => Cow::Borrowed(text.as_bytes()),
        None => Cow::Borrowed(text),
    }
}

/// The media type in lower case, without parameters.
pub fn media_type(content_type: Option<&str>) -> String {
    content_type
        .and_then(|value| value.split(';').next())
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

/// Whether the content type is missing or means JSON, including aliases that strict parsers reject.
fn is_json_content_type(content_type: Option<&str>) -> bool {
    let media_type = media_type(content_type);
    matches!(
        &*media_type,
        "" | "application/json" | "text/json" | "text/x-json" | "application/x-json"
    ) || media_type.starts_with("application/") && media_type.ends_with("+json")
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::{DeflateEncoder, GzEncoder, ZlibEncoder};

    use super::*;

    const TEXT: &str = r#"{"name":"Grüße, 世界 🌍"}"#;

    fn read(
        encoding: &str,
        content_type: &str,
        body: impl Into<Vec<u8>>,
    ) -> Result<(String, String), ErrorCode> {
        let mut headers = HeaderMap::new();
        for (name, value) in [(CONTENT_ENCODING, encoding), (CONTENT_TYPE, content_type)] {
            if !value.is_empty() {
                headers.insert(name, value.parse().unwrap());
            }
        }

        let body =
            normalize(&mut headers, body.into().into(), 1_000).map_err(|refusal| refusal.code)?;
        assert!(!headers.contains_key(CONTENT_ENCODING));
        let content_type = headers
            .get(CONTENT_TYPE)
            .map_or("", |value| value.to_str().unwrap())
            .to_owned();
        Ok((
            String::from_utf8(body.to_vec()).unwrap_or_else(|_| "not UTF-8".into()),
            content_type,
        ))
    }

    fn gzip(text: &[u8]) -> Vec<u8> {
        let mut packed = GzEncoder::new(Vec::new(), Compression::best());
        packed.write_all(text).unwrap();
        packed.finish().unwrap()
    }

    #[test]
    fn packed_bodies_are_unpacked() {
        let mut zlib = ZlibEncoder::new(Vec::new(), Compression::fast());
        zlib.write_all(TEXT.as_bytes()).unwrap();
        let mut deflate = DeflateEncoder::new(Vec::new(), Compression::fast());
        deflate.write_all(TEXT.as_bytes()).unwrap();
        let gzip = gzip(TEXT.as_bytes());
        let zlib = zlib.finish().unwrap();
        let deflate = deflate.finish().unwrap();
        let twice = self::gzip(&gzip);

        for (encoding, body) in [
            ("gzip", gzip.clone()),
            ("GZip", gzip.clone()),
            ("x-gzip", gzip.clone()),
            ("identity, gzip", gzip.clone()),
            ("gzip,gzip", twice),
            ("deflate", zlib),
            ("deflate", deflate),
            ("identity", TEXT.into()),
            ("", TEXT.into()),
        ] {
            assert_eq!(read(encoding, "", body).unwrap().0, TEXT, "{encoding}");
        }

        assert_eq!(
            read("gzip", "", "no JSON"),
            Err(ErrorCode::MalformedRequest)
        );
        assert_eq!(
            read("gzip", "", &gzip[..gzip.len() - 3]),
            Err(ErrorCode::MalformedRequest),
            "cut off"
        );

        for encoding in ["br", "zstd", "rot13", "gzip, gzip, gzip"] {
            assert_eq!(
                read(encoding, "", gzip.clone()),
                Err(ErrorCode::UnsupportedMediaType),
                "{encoding}"
            );
        }

        assert_eq!(read("gzip", "", "").unwrap().0, "", "no body is not packed");
    }

    #[test]
    fn a_plain_body_is_read_whatever_it_is_said_to_be_packed_in() {
        let utf_16: Vec<u8> = TEXT.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for said in [
            "UTF-8",
            "none",
            "application/json",
            "gzip",
            "Deflate",
            "br",
            "gzip, gzip, gzip",
        ] {
            let headers = [(CONTENT_ENCODING, HeaderValue::from_static(said))]
                .into_iter()
                .collect();
            for body in [TEXT.as_bytes(), &utf_16] {
                assert_eq!(read(said, "", body).unwrap().0, TEXT, "{said}");
                assert!(
                    !is_compressed(&headers, body),
                    "{said}: it takes no place of those that are unpacked"
                );
            }

            let lines = format!("{TEXT}\n{TEXT}\n");
            assert_eq!(
                read(said, "application/x-ndjson", &*lines).unwrap().0,
                lines,
                "{said}"
            );
        }

        assert_eq!(
            read("none", "", "{\"a\":").unwrap().0,
            "{\"a\":",
            "whoever reads it says what is wrong"
        );

        for said in ["none", "gzip"] {
            let headers = [(CONTENT_ENCODING, HeaderValue::from_static(said))]
                .into_iter()
                .collect();
            assert!(is_compressed(&headers, &gzip(TEXT.as_bytes())));
        }
    }

    #[test]
    fn what_is_too_large_once_unpacked_is_refused_and_not_unpacked_further() {
        assert_eq!(
            read("gzip", "", gzip(&[b' '; 1_000])).unwrap().0.len(),
            1_000
        );
        assert_eq!(
            read("gzip", "", gzip(&[b' '; 1_001])),
            Err(ErrorCode::PayloadTooLarge)
        );

        let mut lies = gzip(&vec![b' '; 1_000_000]);
        let at = lies.len() - 4;
        lies[at..].copy_from_slice(&1_u32.to_le_bytes());
        assert_eq!(read("gzip", "", lies), Err(ErrorCode::PayloadTooLarge));
    }

    #[test]
    fn text_is_utf_8_whatever_it_was_written_in() {
        let utf_16 = |mark: bool, big: bool| -> Vec<u8> {
            let units = mark
                .then_some(0xFEFF)
                .into_iter()
                .chain(TEXT.encode_utf16());
            units
                .flat_map(|unit| {
                    if big {
                        unit.to_be_bytes()
                    } else {
                        unit.to_le_bytes()
                    }
                })
                .collect()
        };

        for (body, what) in [
            (
                [b"\xEF\xBB\xBF", TEXT.as_bytes()].concat(),
                "UTF-8 with a mark",
            ),
            (utf_16(true, false), "UTF-16, little end first"),
            (utf_16(true, true), "UTF-16, big end first"),
            (utf_16(false, false), "the same without a mark"),
            (utf_16(false, true), "the same without a mark"),
        ] {
            assert_eq!(read("", "", body).unwrap().0, TEXT, "{what}");
        }

        let latin = b"{\"name\":\"Gr\xFC\xDFe\"}";
        for charset in [
            "charset=ISO-8859-1",
            "Charset=\"windows-1252\"",
            "boundary=x; CHARSET=latin1",
        ] {
            let read = read("", &format!("application/json; {charset}"), latin)
                .unwrap()
                .0;
            assert_eq!(read, "{\"name\":\"Grüße\"}", "{charset}");
        }

        assert_eq!(
            read("", "application/json; charset=utf-8", latin)
                .unwrap()
                .0,
            "not UTF-8"
        );

        let said_wrong = read("", "application/json; charset=latin1", TEXT)
            .unwrap()
            .0;
        assert_eq!(said_wrong, TEXT, "what is UTF-8 is read as that");
    }

    #[test]
    fn json_has_one_name_behind() {
        for sent in [
            "",
            "Application/JSON; Charset=UTF-8",
            "text/json",
            "application/problem+json",
        ] {
            assert_eq!(
                read("", sent, TEXT).unwrap().1,
                "application/json",
                "{sent}"
            );
        }

        for sent in [
            "text/plain",
            "application/x-www-form-urlencoded",
            "application/x-ndjson",
        ] {
            assert_eq!(read("", sent, TEXT).unwrap().1, sent);
        }
    }
}
