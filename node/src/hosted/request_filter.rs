//! Removes the server's own credentials and cookies from a request before the code of a hosted
//! agent sees it. Requests can contain them because all hosted agents share this server's origin.
//! They must be removed because the owners of hosted agents are not trusted.

use std::borrow::Cow;

use http::header::{COOKIE, HeaderMap};
use http::request::Parts;
use muster_protocol::agents::account::Secret;
use muster_protocol::hosted::event::Headers;
use percent_encoding::percent_decode_str;

use super::cookies::{is_reserved_cookie, restore_host_prefix};
use crate::app::App;
use crate::http::credentials::{contains_credential, presented_secret};
use crate::http::forwarded;

fn query_pairs(head: &Parts) -> impl Iterator<Item = &str> {
    head.uri
        .query()
        .into_iter()
        .flat_map(|query| query.split('&'))
}

/// Reads one query parameter. The rest of the query is meant for the hosted agent, and is not
/// validated.
pub fn query_parameter<'a>(head: &'a Parts, name: &str) -> Option<Cow<'a, str>> {
    let value = query_pairs(head).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
    // Form encoding writes a space as +.
    Some(
        percent_decode_str(&value.replace('+', " "))
            .decode_utf8_lossy()
            .into_owned()
            .into(),
    )
}

/// Returns the client's credential from a header or the query. The query is needed because browsers
/// cannot set headers on a WebSocket.
pub fn find_credential(head: &Parts) -> Option<Secret> {
    let in_query = ["token", "api_key"]
        .into_iter()
        .filter_map(|name| Secret::parse(&query_parameter(head, name)?));
    // The request may contain several secrets. Prefer one in Muster's format, because the others
    // may be tokens that are meant for the hosted agent's own code.
    presented_secret(&head.headers)
        .into_iter()
        .chain(in_query)
        .min_by_key(|secret| !secret.has_muster_format())
}

/// Returns the absolute URL that the client requested, without any query parameters that contain a
/// credential.
pub fn sanitized_url(app: &App, head: &Parts) -> String {
    let is_secure =
        app.config.http.tls_certificate.is_some() || forwarded::is_secure(&head.headers);
    let host = forwarded::host(&head.headers, &head.uri);
    let query = query_pairs(head)
        .filter(|pair| !contains_credential(app, pair))
        .collect::<Vec<_>>()
        .join("&");
    let scheme = if is_secure { "https" } else { "http" };
    let separator = if query.is_empty() { "" } else { "?" };
    format!("{scheme}://{host}{}{separator}{query}", head.uri.path())
}

pub fn sanitized_headers(app: &App, headers: &HeaderMap) -> Headers {
    let mut forwarded = Headers::new();
    for (name, value) in headers {
        // Convert each byte of the header to one character, as JavaScript's Fetch API does.
        let mut value: String = value.as_bytes().iter().copied().map(char::from).collect();
        if name == COOKIE {
            let others = value
                .split(';')
                .map(str::trim)
                .filter(|cookie| !is_reserved_cookie(cookie) && !contains_credential(app, cookie))
                .map(restore_host_prefix);
            value = others.collect::<Vec<_>>().join("; ");
        }

        let is_empty_cookie = name == COOKIE && value.is_empty();
        if !contains_credential(app, &value) && !is_empty_cookie {
            forwarded.push((name.as_str().to_owned(), value));
        }
    }

    forwarded
}
