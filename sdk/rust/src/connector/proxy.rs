//! Chooses the proxy for a URL from `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`. The
//! Rust, Python and TypeScript libraries are all tested against `sdk/tests/proxies.json`.
//!
//! `reqwest` does not read the variables itself. It would send local traffic through the proxy,
//! prefer the upper-case names, ignore a port in `NO_PROXY`, and silently bypass a malformed proxy.

#[cfg(test)]
mod tests;

use std::sync::Once;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use percent_encoding::percent_decode_str;

use crate::logging::log_warning;

/// These local addresses never use a proxy, because the proxy would connect to its own machine
/// instead of this one.
const LOCAL: &str = "localhost,127.0.0.0/8,0.0.0.0,::1,::";

pub struct Proxy {
    /// The proxy's URI without credentials, which is safe to include in errors.
    pub uri: Uri,
    pub authorization: Option<HeaderValue>,
}

impl Proxy {
    pub fn address(&self) -> &str {
        self.uri.authority().map_or("", |address| address.as_str())
    }

    pub fn for_client(&self) -> reqwest::Result<reqwest::Proxy> {
        let proxy = reqwest::Proxy::all(self.uri.to_string())?;
        Ok(match &self.authorization {
            Some(authorization) => proxy.custom_http_auth(authorization.clone()),
            None => proxy,
        })
    }
}

pub fn is_tls(uri: &Uri) -> bool {
    uri.scheme_str() == Some("https")
}

pub fn port_of(uri: &Uri) -> u16 {
    uri.port_u16().unwrap_or(if is_tls(uri) { 443 } else { 80 })
}

#[allow(
    clippy::disallowed_methods,
    reason = "every program takes its proxy from the environment"
)]
pub fn from_environment(target: &Uri) -> Result<Option<Proxy>, String> {
    find(target, &|name| std::env::var(name).ok())
}

fn find(target: &Uri, variable: &dyn Fn(&str) -> Option<String>) -> Result<Option<Proxy>, String> {
    let setting = |name: &str| {
        variable(&name.to_lowercase())
            .or_else(|| variable(name))
            .filter(|value| !value.trim().is_empty())
    };
    let names = [
        if is_tls(target) {
            "HTTPS_PROXY"
        } else {
            "HTTP_PROXY"
        },
        "ALL_PROXY",
    ];

    let Some((name, value)) = names
        .into_iter()
        .find_map(|name| Some((name, setting(name)?)))
    else {
        return Ok(None);
    };

    if is_exempt(target, &setting("NO_PROXY").unwrap_or_default()) {
        return Ok(None);
    }

    // Failing here would break a program that inherits the variable but needs no proxy.
    if value.contains("://") && value.trim().to_lowercase().starts_with("socks") {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| {
            log_warning(&format!(
                "{name} names a SOCKS proxy, which is not supported, so Muster connects directly. \
                 Use an HTTP proxy, or add the host to NO_PROXY."
            ));
        });
        return Ok(None);
    }

    let invalid = || format!("the proxy in {name} must look like http://HOST:PORT");
    read(value.trim()).map(Some).ok_or_else(invalid)
}

fn is_exempt(target: &Uri, no_proxy: &str) -> bool {
    let port = port_of(target);
    let entries = no_proxy
        .split([',', ' ', '\t', '\r', '\n'])
        .filter_map(|entry| normalized(entry, port));
    let exempt = entries.chain([LOCAL]).collect::<Vec<_>>().join(",");
    let matcher = Matcher::builder().all("any-proxy").no(exempt).build_lossy();
    let host = format!(
        "http://{}",
        target.host().unwrap_or_default().trim_end_matches('.')
    );
    host.parse()
        .is_ok_and(|host| matcher.intercept(&host).is_none())
}

/// Rewrites an entry of `NO_PROXY` for hyper-util's matcher. That matcher does not support schemes,
/// ports or a `*.` prefix, and its `*` does not match IP addresses. Returns `None` if the entry is
/// for another port.
fn normalized(entry: &str, port: u16) -> Option<&str> {
    let entry = entry
        .rsplit("://")
        .next()
        .unwrap_or_default()
        .trim_end_matches('/');
    let name = match entry.rsplit_once(':') {
        // A bare IPv6 address has colons, and no port.
        Some((name, _)) if name.contains(':') && !name.ends_with(']') => entry,
        Some((name, only_port)) if only_port == port.to_string() => name,
        Some(_) => return None,
        None => entry,
    };

    Some(if name == "*" {
        "*,0.0.0.0/0,::/0"
    } else {
        name.trim_matches(['[', ']', '*', '.'])
    })
}

/// Parses a proxy URL. The credentials are split off first, because people leave `@` and `#` in
/// passwords unescaped.
fn read(value: &str) -> Option<Proxy> {
    let (scheme, rest) = value.split_once("://").unwrap_or(("http", value));
    let (credentials, address) = rest.rsplit_once('@').unwrap_or(("", rest));
    let uri: Uri = format!("{}://{address}", scheme.to_lowercase())
        .parse()
        .ok()?;
    let has_bad_port = uri.port_u16().is_none() && uri.authority()?.as_str() != uri.host()?;
    if has_bad_port || !matches!(uri.scheme_str(), Some("http" | "https")) {
        return None;
    }

    if credentials.is_empty() {
        return Some(Proxy {
            uri,
            authorization: None,
        });
    }

    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let decoded: Vec<u8> = percent_decode_str(&format!("{user}:{password}")).collect();
    let authorization =
        HeaderValue::from_str(&format!("Basic {}", STANDARD.encode(decoded))).ok()?;
    Some(Proxy {
        uri,
        authorization: Some(authorization),
    })
}
