//! Finds the credential in the headers of a request.

use http::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use muster_protocol::agents::account::{Secret, trim_quotes_and_whitespace};
use percent_encoding::percent_decode_str;

use crate::app::App;

/// The secret in a request's headers. An empty value, as sent by scripts with an unset variable,
/// counts as absent.
#[must_use]
pub fn presented_secret(headers: &HeaderMap) -> Option<Secret> {
    secret_from_standard_headers(headers).or_else(|| secret_from_fallback_headers(headers))
}

/// Returns the secret in `X-API-Key`, `API-Key` or `Authorization`, if the header's value is ASCII.
pub fn secret_from_standard_headers(headers: &HeaderMap) -> Option<Secret> {
    find_secret(headers, |value| value.to_str().ok())
}

/// Like [`secret_from_standard_headers`], but also accepts non-ASCII values and the `apikey`
/// header. Use this only as a fallback, because API gateways put their own key in `apikey`.
pub fn secret_from_fallback_headers(headers: &HeaderMap) -> Option<Secret> {
    // Read as UTF-8, because a pasted key may include non-ASCII whitespace.
    let text = |value| std::str::from_utf8(HeaderValue::as_bytes(value)).ok();
    find_secret(headers, text).or_else(|| {
        headers
            .get_all("apikey")
            .iter()
            .filter_map(text)
            .find_map(Secret::parse)
    })
}

fn find_secret<'a>(
    headers: &'a HeaderMap,
    text: impl Fn(&'a HeaderValue) -> Option<&'a str>,
) -> Option<Secret> {
    let texts = |name: &str| headers.get_all(name).into_iter().filter_map(&text);
    let from_key_header = ["x-api-key", "api-key"]
        .iter()
        .find_map(|name| texts(name).find_map(Secret::parse));
    from_key_header.or_else(|| {
        texts(AUTHORIZATION.as_str())
            .filter_map(parse_bearer)
            .find_map(Secret::parse)
    })
}

/// Returns the bearer token in a header value, without the wrapping characters that copying and
/// pasting may have added.
fn parse_bearer(value: &str) -> Option<&str> {
    let (scheme, token) = value.trim().split_once(char::is_whitespace)?;
    let token = trim_quotes_and_whitespace(token);
    Some(token).filter(|token| scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
}

/// The first bearer token in the headers, in any format.
pub fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    // Read as UTF-8, because a pasted key may include non-ASCII whitespace.
    let texts = headers.get_all(AUTHORIZATION).into_iter();
    texts
        .filter_map(|value| std::str::from_utf8(value.as_bytes()).ok())
        .find_map(parse_bearer)
}

/// Whether the text contains a credential of this server.
#[must_use]
pub fn contains_credential(app: &App, text: &str) -> bool {
    let text = percent_decode_str(text).decode_utf8_lossy();
    let mut words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');

    // The operator's token has no fixed format, so no pattern can find it. Instead, compare the
    // token with the whole text, and with the part after the first space or `=`.
    //
    // Do not compare a value that is short enough to guess. This check does not count wrong
    // guesses, so an attacker could otherwise use it to guess a short operator token without limit.
    let mut values = [
        Some(&*text),
        text.split_once([' ', '=']).map(|(_, value)| value),
    ]
    .into_iter()
    .flatten();
    words.any(|word| Secret::parse(word).is_some_and(|secret| secret.has_muster_format()))
        || values.any(|value| {
            Secret::parse(value).is_some_and(|secret| {
                !secret.is_guessable() && app.auth.matches_operator_token(&secret)
            })
        })
}

#[cfg(test)]
mod tests {
    use http::header::HeaderName;

    use super::*;

    #[test]
    fn a_right_secret_is_found_whatever_stands_around_it() {
        let shown = |headers: &[(&'static str, &str)]| {
            let headers = headers.iter().map(|(name, value)| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_bytes(value.as_bytes()).unwrap(),
                )
            });
            presented_secret(&headers.collect())
        };

        let key = Secret::parse("ap_x");
        for headers in [
            &[("x-api-key", "ap_x")][..],
            &[("x-api-key", ""), ("authorization", "Bearer ap_x")],
            &[("x-api-key", " "), ("x-api-key", "ap_x\t")],
            &[("api-key", "\"ap_x\""), ("authorization", "Basic YTpi")],
            &[("apikey", "ap_x\u{a0}")],
            &[("authorization", "BEARER  ap_x ")],
            &[("authorization", "bearer\tap_x")],
            &[
                ("authorization", "Basic YTpi"),
                ("authorization", "Bearer ap_x"),
            ],
            &[("x-api-key", "ap_x"), ("authorization", "Bearer ap_y")],
            &[("apikey", "a gateway's"), ("authorization", "Bearer ap_x")],
            &[("apikey", "a gateway's"), ("api-key", "ap_x")],
            &[("x-api-key", "Schlüssel"), ("authorization", "Bearer ap_x")],
        ] {
            assert_eq!(shown(headers), key, "{headers:?}");
        }

        for headers in [
            &[][..],
            &[("x-api-key", "")],
            &[("authorization", "Bearer ")],
            &[("authorization", "Basic ap_x")],
        ] {
            assert_eq!(shown(headers), None, "{headers:?}");
        }
    }
}
