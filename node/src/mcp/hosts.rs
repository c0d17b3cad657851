//! Checks the `Host` header of MCP requests, to stop DNS rebinding.

use std::sync::atomic::{AtomicU64, Ordering};

use http::header::HOST;
use http::request::Parts;
use muster_protocol::base::error_code::{ErrorCode, Refusal};

const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "[::1]"];
/// Minimum interval between log lines about rejections.
const WARN_EVERY_MS: u64 = 60_000;
/// A rejected host name is truncated to this length in logs.
const LOGGED_CHARS_MAX: usize = 100;

/// The allowed host names.
pub(super) struct AllowedHosts {
    /// Empty allows any host.
    names: Vec<String>,
    /// The time from which another rejection may be logged.
    quiet_until_ms: AtomicU64,
}

impl AllowedHosts {
    /// Allows the host names in `configured`. If that list is empty, the default depends on the
    /// `listen` address. A node on a loopback address allows only local names, such as `localhost`.
    /// Any other node allows all names. Allowing all names is safe, because every request still
    /// needs a credential, which a DNS rebinding attack does not provide.
    pub fn new(configured: &[String], listen: &str) -> Self {
        let on_loopback = listen
            .parse::<std::net::SocketAddr>()
            .is_ok_and(|address| address.ip().is_loopback());
        let names = match configured {
            [] if on_loopback => LOOPBACK.map(str::to_owned).to_vec(),
            configured if configured.iter().any(|name| name.trim() == "*") => Vec::new(),
            configured => configured.iter().map(|name| normalize_host(name)).collect(),
        };

        Self {
            names,
            quiet_until_ms: AtomicU64::new(0),
        }
    }

    /// Rejects a request with `forbidden` if its host is not allowed.
    pub fn check(&self, request: &Parts, now_ms: u64) -> Result<(), Refusal> {
        let in_header = request
            .headers
            .get(HOST)
            .and_then(|host| host.to_str().ok());
        let in_uri = request.uri.authority().map(http::uri::Authority::as_str);
        let host = in_header.or(in_uri).unwrap_or_default();
        if self.names.is_empty() || self.allows(&normalize_host(host)) {
            return Ok(());
        }

        if self.quiet_until_ms.load(Ordering::Relaxed) <= now_ms {
            self.quiet_until_ms
                .store(now_ms + WARN_EVERY_MS, Ordering::Relaxed);
            let host: String = host.chars().take(LOGGED_CHARS_MAX).collect();
            tracing::warn!(
                ?host,
                "rejected an MCP request whose Host header is not in `mcp.allowed_hosts`"
            );
        }

        let message = "the Host header is not allowed for MCP requests. The operator can add the host name to \
            `mcp.allowed_hosts`";
        Err(Refusal::with_message(ErrorCode::Forbidden, message))
    }

    fn allows(&self, host: &str) -> bool {
        // Strip the port. A literal IPv6 address keeps its brackets.
        let host_name = match host.rfind(':') {
            Some(colon) if !host[colon..].contains(']') => &host[..colon],
            _ => host,
        };
        let host_name = host_name.trim_end_matches('.');
        self.names.iter().any(|name| match name.strip_prefix('*') {
            Some(suffix) => suffix.starts_with('.') && host_name.ends_with(suffix),
            None => name == host_name || name == host,
        })
    }
}

/// Normalizes a name or origin (`https://muster.example/`) to a lower-case host without the default
/// port.
fn normalize_host(name: &str) -> String {
    let name = name.trim().to_ascii_lowercase();
    let name = name
        .split_once("://")
        .map_or(name.as_str(), |(_, after)| after);
    let name = name.split('/').next().unwrap_or_default();
    let name = name
        .strip_suffix(":443")
        .or_else(|| name.strip_suffix(":80"))
        .unwrap_or(name);
    name.trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_compared_as_people_write_them() {
        let ours = AllowedHosts::new(&[], "127.0.0.1:4000");
        let open = AllowedHosts::new(&[], "0.0.0.0:4000");
        let any = AllowedHosts::new(&["*".into()], "127.0.0.1:4000");
        let named = AllowedHosts::new(&["muster.example".into()], "127.0.0.1:4000");
        let by_origin = AllowedHosts::new(&[" https://Muster.example/ ".into()], "127.0.0.1:4000");
        let by_port = AllowedHosts::new(&["http://muster.example:8080".into()], "127.0.0.1:4000");
        let below = AllowedHosts::new(&["*.example".into()], "127.0.0.1:4000");

        for (host, loopback, name, port, wildcard) in [
            ("localhost:4000", true, false, false, false),
            ("127.0.0.1", true, false, false, false),
            ("[::1]:4000", true, false, false, false),
            ("Muster.example:443", false, true, false, true),
            ("muster.example.:8080", false, true, false, true),
            ("muster.example:8080", false, true, true, true),
            ("muster.example.evil.test", false, false, false, false),
            ("evilmuster.example", false, false, false, true),
            ("evilexample", false, false, false, false),
            ("", false, false, false, false),
        ] {
            let request = http::Request::get("/mcp")
                .header(HOST, host)
                .body(())
                .unwrap()
                .into_parts()
                .0;
            let takes = |hosts: &AllowedHosts| hosts.check(&request, 0).is_ok();
            assert_eq!(
                (takes(&ours), takes(&open), takes(&any)),
                (loopback, true, true),
                "{host}"
            );
            assert_eq!((takes(&named), takes(&by_origin)), (name, name), "{host}");
            assert_eq!((takes(&by_port), takes(&below)), (port, wildcard), "{host}");
        }

        // HTTP/2 has the host in the request's address.
        let request = http::Request::get("https://muster.example/mcp")
            .body(())
            .unwrap()
            .into_parts()
            .0;
        assert!(named.check(&request, 0).is_ok());
        let refusal = ours.check(&request, 0).unwrap_err();
        assert!(refusal.message.unwrap().contains("mcp.allowed_hosts"));
    }
}
