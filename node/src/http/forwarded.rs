//! Reconstructs the URL that the client used, from `Host` and the forwarding headers that proxies
//! add.

use http::header::{HOST, HeaderMap};
use http::uri::{Authority, Uri};

/// Returns a header's first value. Behind several proxies, the first value comes from the proxy
/// closest to the client.
fn first_value(headers: &HeaderMap, name: &str) -> String {
    let list = headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    list.split(',')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

/// Returns what proxies report for `name`, in each of the two header formats. For example, if
/// `name` is `host`, the values come from the header `X-Forwarded-Host` and from `host=` in the
/// header `Forwarded`. A missing value is an empty string.
fn forwarded_values(headers: &HeaderMap, name: &str) -> [String; 2] {
    let standard = first_value(headers, "forwarded").replace('"', "");
    let value = standard
        .split(';')
        .find_map(|part| part.trim().strip_prefix(name)?.strip_prefix('='));
    [
        first_value(headers, &format!("x-forwarded-{name}")),
        value.unwrap_or_default().to_owned(),
    ]
}

#[must_use]
pub fn is_secure(headers: &HeaderMap) -> bool {
    forwarded_values(headers, "proto")
        .iter()
        .any(|scheme| scheme == "https" || scheme == "wss")
}

/// The request's host: from `Host`, or in HTTP/2 from the URI.
#[must_use]
pub fn host(headers: &HeaderMap, uri: &Uri) -> Authority {
    let in_header = headers
        .get(HOST)
        .and_then(|host| Authority::try_from(host.as_bytes()).ok());
    in_header
        .or_else(|| uri.authority().cloned())
        .unwrap_or(Authority::from_static("localhost"))
}

/// Returns the host that the client requested, if a proxy reports one.
#[must_use]
pub fn original_host(headers: &HeaderMap) -> Option<Authority> {
    forwarded_values(headers, "host")
        .iter()
        .find_map(|host| host.parse().ok())
}

/// Returns the path prefix that a proxy reports in `X-Forwarded-Prefix`. For example, the prefix is
/// `/agents` if the proxy serves `/mcp/sse` as `/agents/mcp/sse`.
#[must_use]
pub fn prefix(headers: &HeaderMap) -> String {
    let header_value = headers
        .get("x-forwarded-prefix")
        .and_then(|prefix| prefix.to_str().ok())
        .unwrap_or_default();
    let prefix = header_value.trim().trim_end_matches('/');
    let is_path =
        prefix.starts_with('/') && !prefix.starts_with("//") && !prefix.contains(['?', '#', '\\']);
    if is_path {
        prefix.to_owned()
    } else {
        String::new()
    }
}

/// Returns the server's URL as the client used it, without a trailing slash. Forwarding headers
/// count only if the request came through a trusted proxy.
#[must_use]
pub fn base_url(headers: &HeaderMap, uri: &Uri, is_proxied: bool, has_tls: bool) -> String {
    let trusted_headers = if is_proxied {
        headers
    } else {
        &HeaderMap::new()
    };
    let scheme = if has_tls || is_secure(trusted_headers) {
        "https"
    } else {
        "http"
    };
    let host = original_host(trusted_headers).unwrap_or_else(|| host(headers, uri));
    format!("{scheme}://{host}{}", prefix(trusted_headers))
}
