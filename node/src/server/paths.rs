//! Normalizes request paths. It removes trailing slashes, and the doubled slashes that result from
//! a base URL that ends in a slash.

use http::Uri;
use http::uri::PathAndQuery;

/// Returns whether the slashes in this path must not be normalized. That applies to two kinds of
/// path. The path of a hosted agent is passed to a user's code, which interprets it. The path of a
/// realtime namespace ends in a prefix of channel names, and the prefix `room/` differs from
/// `room`.
fn has_significant_slashes(path: &str) -> bool {
    let prefix = path
        .strip_prefix("/api/v1/apps/")
        .and_then(|rest| rest.split_once("/namespaces/"));
    crate::hosted::is_hosted_path(path) || prefix.is_some_and(|(_, prefix)| !prefix.is_empty())
}

/// Removes extra slashes, so that `/api/v1/tasks/` and `/socket//websocket` match their routes.
pub(super) fn normalize_slashes(uri: &mut Uri) {
    let path = uri.path();
    let is_normalized = path.len() == 1 || !(path.ends_with('/') || path.contains("//"));
    if is_normalized || !path.starts_with('/') || has_significant_slashes(path) {
        return;
    }

    let mut normalized = String::with_capacity(path.len());
    for part in path.split('/').filter(|part| !part.is_empty()) {
        normalized.push('/');
        normalized.push_str(part);
    }

    if normalized.is_empty() {
        normalized.push('/');
    }
    if let Some(query) = uri.query() {
        normalized.push('?');
        normalized.push_str(query);
    }

    let mut parts = uri.clone().into_parts();
    // Removing slashes keeps a path valid.
    parts.path_and_query = PathAndQuery::try_from(normalized).ok();
    if let Ok(normalized) = Uri::from_parts(parts) {
        *uri = normalized;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slashes_too_many_do_not_matter() {
        for (sent, meant) in [
            ("/", "/"),
            ("//", "/"),
            ("/ready", "/ready"),
            ("/ready/", "/ready"),
            ("/ready//?quiet=1/", "/ready?quiet=1/"),
            ("/api/v1//tasks/", "/api/v1/tasks"),
            (
                "/api/v1/agents/did%3Aweb%3Aa%2F%2Fb/",
                "/api/v1/agents/did%3Aweb%3Aa%2F%2Fb",
            ),
            (
                "/socket//websocket?vsn=2.0.0",
                "/socket/websocket?vsn=2.0.0",
            ),
            ("https://muster.example/mcp/", "https://muster.example/mcp"),
            ("*", "*"),
        ] {
            let mut uri: Uri = sent.parse().unwrap();
            normalize_slashes(&mut uri);
            assert_eq!(uri.to_string(), meant, "{sent}");
        }
    }
}
