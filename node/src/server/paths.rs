//! Removes trailing slashes from paths, and the doubled ones that come from a base URL ending in a
//! slash.

use http::Uri;
use http::uri::PathAndQuery;

/// Slashes matter in hosted agents' paths, which their code parses, and in namespaces: `room/` is
/// not `room`.
fn means_its_slashes(path: &str) -> bool {
    let prefix = path
        .strip_prefix("/api/v1/apps/")
        .and_then(|rest| rest.split_once("/namespaces/"));
    crate::hosted::serves(path) || prefix.is_some_and(|(_, prefix)| !prefix.is_empty())
}

/// Removes extra slashes, so that `/api/v1/tasks/` and `/socket//websocket` match their routes.
pub(super) fn tidy(uri: &mut Uri) {
    let path = uri.path();
    let is_tidy = path.len() == 1 || !(path.ends_with('/') || path.contains("//"));
    if is_tidy || !path.starts_with('/') || means_its_slashes(path) {
        return;
    }

    let mut tidied = String::with_capacity(path.len());
    for part in path.split('/').filter(|part| !part.is_empty()) {
        tidied.push('/');
        tidied.push_str(part);
    }

    if tidied.is_empty() {
        tidied.push('/');
    }
    if let Some(query) = uri.query() {
        tidied.push('?');
        tidied.push_str(query);
    }

    let mut parts = uri.clone().into_parts();
    // Removing slashes keeps a path valid.
    parts.path_and_query = PathAndQuery::try_from(tidied).ok();
    if let Ok(tidied) = Uri::from_parts(parts) {
        *uri = tidied;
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
            tidy(&mut uri);
            assert_eq!(uri.to_string(), meant, "{sent}");
        }
    }
}
