//! Reads a request's idempotency key. The key can be in `Idempotency-Key` (used by the IETF and
//! many payment services) or in `X-Idempotency-Key`. Its value can be bare text or a quoted string
//! (RFC 9651).

use std::borrow::Cow;

use bytes::Bytes;
use http::header::HeaderValue;
use http::{HeaderMap, Request};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::idempotency::hash;
use muster_protocol::base::text::hex;
use serde::Deserialize;

pub const KEY_HEADERS: [&str; 2] = ["idempotency-key", "x-idempotency-key"];

/// Common misspellings of `Idempotency-Key`.
const MISSPELLED_KEY_HEADERS: [&str; 4] = [
    "idempotence-key",
    "idempotent-key",
    "idempotency-token",
    "x-idempotence-key",
];

/// Some clients send their idempotency key in a misspelled header or in the body. This function
/// copies such a key into `Idempotency-Key`, unless the request already has an idempotency header.
/// Otherwise the key would be ignored, and a retry could charge the client twice.
pub fn normalize_key_header(request: &mut Request<Bytes>) {
    if KEY_HEADERS
        .iter()
        .any(|name| request.headers().contains_key(*name))
    {
        return;
    }

    let misspelled = MISSPELLED_KEY_HEADERS
        .iter()
        .find_map(|name| request.headers().get(*name))
        .cloned();
    if let Some(key) = misspelled.or_else(|| key_in_body(request.body())) {
        request.headers_mut().insert(KEY_HEADERS[0], key);
    }
}

fn key_in_body(body: &[u8]) -> Option<HeaderValue> {
    #[derive(Deserialize)]
    struct Keyed {
        #[serde(
            alias = "idempotencyKey",
            alias = "idempotency-key",
            alias = "IdempotencyKey"
        )]
        idempotency_key: Option<String>,
    }

    // Most bodies have no key, so scan before parsing.
    let may_contain_key = memchr::memchr2_iter(b'i', b'I', body).any(|at| {
        body.get(at..at + 10)
            .is_some_and(|part| part.eq_ignore_ascii_case(b"idempotenc"))
    });

    if !may_contain_key {
        return None;
    }

    let keyed: Keyed = serde_json::from_slice(body).ok()?;
    HeaderValue::from_bytes(keyed.idempotency_key?.as_bytes()).ok()
}

/// Reads the request's idempotency key, if any. `X-Idempotency-Key` is Muster's own header. It
/// takes precedence, and must be printable ASCII. The standard header `Idempotency-Key` may contain
/// any characters, because generic clients and proxies send that header without knowing Muster's
/// rules for keys.
///
/// Fails if the key has more than `bytes_max` bytes.
pub fn request_key(headers: &HeaderMap, bytes_max: usize) -> Result<Option<String>, Refusal> {
    let standard_header = KEY_HEADERS[0];
    let is_too_long = |value: &HeaderValue| match std::str::from_utf8(value.as_bytes()) {
        Ok(text) => unquote(text).len() > bytes_max,
        Err(_) => value.len() > bytes_max,
    };

    if headers.get_all(standard_header).iter().any(is_too_long) {
        let message = format!(
            "must have at most {bytes_max} bytes (`limits.idempotency_key_bytes_max`). Send a hash of a longer key"
        );
        return Err(Refusal::field(
            ErrorCode::InvalidPayload,
            standard_header,
            message,
        ));
    }
    callback_key(headers, bytes_max)
}

/// Like [`request_key`], but accepts an `Idempotency-Key` of any length. The sender of a callback is
/// another company's service, which the task's owner cannot change.
pub fn callback_key(headers: &HeaderMap, bytes_max: usize) -> Result<Option<String>, Refusal> {
    let [standard_header, muster_header] = KEY_HEADERS;
    let invalid_key = || {
        let message = format!("must have 1 to {bytes_max} bytes of printable ASCII");
        Refusal::field(ErrorCode::InvalidPayload, muster_header, message)
    };

    for value in headers.get_all(muster_header) {
        // Escaping in a quoted string can double its length.
        let text = value
            .to_str()
            .ok()
            .filter(|text| text.len() <= 2 * bytes_max + 2)
            .map(unquote);
        match text.as_deref() {
            // An empty value is ignored if another header has a key.
            Some("") => {}
            Some(text) if is_valid_key(text, bytes_max) => return Ok(Some(text.to_owned())),
            _ => return Err(invalid_key()),
        }
    }

    let key = headers
        .get_all(standard_header)
        .iter()
        .find_map(|value| key_from_any_value(value.as_bytes(), bytes_max));
    if key.is_none() && headers.contains_key(muster_header) {
        Err(invalid_key())
    } else {
        Ok(key)
    }
}

fn is_valid_key(key: &str, bytes_max: usize) -> bool {
    key.len() <= bytes_max && key.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

/// Converts any header value into a key. A value that is not a valid key is hashed. Returns `None`
/// for an empty value.
fn key_from_any_value(sent: &[u8], bytes_max: usize) -> Option<String> {
    let text = std::str::from_utf8(sent).map(unquote);
    let key = text.as_ref().map_or(sent, |text| text.as_bytes());
    match text.as_deref() {
        Ok("") => None,
        Ok(text) if is_valid_key(text, bytes_max) => Some(text.to_owned()),
        _ => {
            let mut hashed = hex(&hash(&[key]));
            hashed.truncate(bytes_max);
            Some(hashed)
        }
    }
}

/// Unquotes a quoted string; other text is returned as it is.
fn unquote(text: &str) -> Cow<'_, str> {
    let text = text.trim();
    let unquoted = || {
        let mut rest = text.strip_prefix('"')?.chars();
        let mut key = String::with_capacity(text.len());
        loop {
            match rest.next()? {
                '"' => break,
                '\\' => key.push(rest.next().filter(|next| matches!(next, '"' | '\\'))?),
                other => key.push(other),
            }
        }

        // Trailing parameters are ignored.
        let rest = rest.as_str().trim_start();
        (rest.is_empty() || rest.starts_with(';')).then(|| key.trim().to_owned())
    };
    unquoted().map_or(Cow::Borrowed(text), Cow::Owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(sent: &[(&'static str, &str)]) -> Result<Option<String>, (String, String)> {
        let mut headers = HeaderMap::new();
        for (name, value) in sent {
            headers.append(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        request_key(&headers, 8).map_err(|refusal| {
            (
                refusal.field.unwrap_or_default().into_owned(),
                refusal.message.unwrap_or_default(),
            )
        })
    }

    #[test]
    fn a_key_is_the_same_under_both_names_and_in_both_forms() {
        for sent in ["k 1", " k 1 ", "\"k 1\"", " \"k 1\" ; a=1", "\" k 1\""] {
            for name in KEY_HEADERS {
                assert_eq!(
                    read(&[(name, sent)]),
                    Ok(Some("k 1".into())),
                    "{name}: {sent}"
                );
                assert_eq!(
                    read(&[(KEY_HEADERS[0], "k 1"), (name, sent)]),
                    Ok(Some("k 1".into())),
                    "{sent}"
                );
            }
        }

        assert_eq!(read(&[]), Ok(None));
        assert_eq!(
            read(&[(KEY_HEADERS[0], r#""a\"b\\c""#)]),
            Ok(Some(r#"a"b\c"#.into()))
        );

        for bare in ["\"", "\"a", "a\"b\"", r#""a\b""#, "\"a\"b"] {
            assert_eq!(
                read(&[(KEY_HEADERS[1], bare)]),
                Ok(Some(bare.into())),
                "no quoted string: itself"
            );
        }

        assert_eq!(
            read(&[(KEY_HEADERS[0], ""), (KEY_HEADERS[1], "k")]),
            Ok(Some("k".into()))
        );
    }

    #[test]
    fn a_key_is_found_where_people_put_it() {
        let adopted = |name: Option<&'static str>, body: &'static str| {
            let mut request = Request::new(Bytes::from(body));
            if let Some(name) = name {
                request
                    .headers_mut()
                    .insert(name, HeaderValue::from_static("k"));
            }
            normalize_key_header(&mut request);
            request_key(request.headers(), 8).unwrap()
        };

        let key = |key: &str| Some(key.to_owned());
        assert_eq!(adopted(None, r#"{"idempotency_key":"b"}"#), key("b"));
        assert_eq!(adopted(None, r#"{"a":1,"idempotencyKey":"b"}"#), key("b"));
        assert_eq!(adopted(Some("idempotent-key"), "{}"), key("k"));
        assert_eq!(
            adopted(Some("idempotency-key"), r#"{"idempotency_key":"b"}"#),
            key("k")
        );

        for none in [
            "",
            "{}",
            r#"{"idempotency_key":7}"#,
            r#"{"input":{"idempotency_key":"b"}}"#,
        ] {
            assert_eq!(adopted(None, none), None, "{none}");
        }
    }

    #[test]
    fn what_is_no_key_is_refused_under_the_servers_own_name() {
        for sent in [
            "",
            " ",
            "\"\"",
            "123456789",
            "\"123456789\"",
            "é",
            "a\tb",
            &"x".repeat(500),
        ] {
            let refused = read(&[(KEY_HEADERS[1], sent)]).unwrap_err();
            assert_eq!(
                refused,
                (
                    KEY_HEADERS[1].into(),
                    format!(
                        "`{}` must have 1 to 8 bytes of printable ASCII",
                        KEY_HEADERS[1]
                    )
                ),
                "{sent}"
            );
        }

        assert_eq!(
            read(&[(KEY_HEADERS[1], "12345678")]),
            Ok(Some("12345678".into()))
        );
    }

    #[test]
    fn under_the_name_that_many_send_only_the_length_is_checked() {
        for empty in ["", " ", "\"\""] {
            assert_eq!(read(&[(KEY_HEADERS[0], empty)]), Ok(None), "{empty:?}");
        }

        for long in ["123456789", "\"123456789\"", "ééééé"] {
            let (field, _) = read(&[(KEY_HEADERS[0], long)]).unwrap_err();
            assert_eq!(field, KEY_HEADERS[0], "{long}");

            let mut headers = HeaderMap::new();
            headers.insert(
                KEY_HEADERS[0],
                HeaderValue::from_bytes(long.as_bytes()).unwrap(),
            );
            assert_eq!(callback_key(&headers, 8).unwrap().unwrap().len(), 8);
        }

        let sent = ["12345678", "é", "è", "a\tb"];
        let keys: Vec<_> = sent
            .iter()
            .map(|sent| read(&[(KEY_HEADERS[0], *sent)]).unwrap().unwrap())
            .collect();

        for (at, key) in keys.iter().enumerate() {
            assert_eq!(key.len(), 8, "{key}");
            assert!(
                !keys[..at].contains(key),
                "{} is a key of its own",
                sent[at]
            );

            let quoted = format!("\"{}\"", sent[at]);
            assert_eq!(
                read(&[(KEY_HEADERS[0], &*quoted)]).as_ref(),
                Ok(&Some(key.clone())),
                "{quoted}"
            );
        }

        assert_eq!(
            read(&[(KEY_HEADERS[0], "12345678")]),
            Ok(Some("12345678".into()))
        );
    }

    #[test]
    fn of_two_keys_the_servers_own_name_decides() {
        assert_eq!(
            read(&[(KEY_HEADERS[0], "a"), (KEY_HEADERS[1], "b")]),
            Ok(Some("b".into()))
        );
        assert_eq!(
            read(&[(KEY_HEADERS[1], "b"), (KEY_HEADERS[0], "é")]),
            Ok(Some("b".into()))
        );

        assert_eq!(
            read(&[(KEY_HEADERS[1], ""), (KEY_HEADERS[0], "a")]),
            Ok(Some("a".into()))
        );
        assert_eq!(
            read(&[(KEY_HEADERS[0], "a"), (KEY_HEADERS[0], "b")]),
            Ok(Some("a".into()))
        );
    }
}
