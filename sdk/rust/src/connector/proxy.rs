//! Chooses the proxy for a server from `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY`.
//!
//! The matcher that `reqwest` uses parses the values. This module only selects them, because
//! `reqwest` would send local traffic through the proxy, prefer the upper-case variables, ignore a
//! port in `NO_PROXY`, and silently bypass a malformed proxy.

use std::sync::Once;

use http::{HeaderValue, Uri};
use hyper_util::client::proxy::matcher::Matcher;

use crate::logging::log_warning;

/// These local addresses never use a proxy, because the proxy would connect to its own machine
/// instead of this one.
const LOCAL: &str = "localhost,127.0.0.0/8,0.0.0.0,::1,::";

pub struct Proxy {
    /// The proxy's URI without credentials, which is safe to include in errors.
    pub uri: Uri,
    pub authorization: Option<HeaderValue>,
    pub for_client: reqwest::Proxy,
}

impl Proxy {
    #[allow(
        clippy::disallowed_methods,
        reason = "every program takes its proxy from the environment"
    )]
    pub fn from_environment(server: &Uri) -> Result<Option<Self>, String> {
        find(server, &|name| std::env::var(name).ok())
    }

    fn parse(value: &str, server: &Uri) -> Option<Self> {
        let matcher = Matcher::builder().all(value).build();
        let found = matcher.intercept(server)?;
        let authorization = found.basic_auth().cloned();
        let mut for_client = reqwest::Proxy::all(found.uri().to_string()).ok()?;
        if let Some(authorization) = &authorization {
            for_client = for_client.custom_http_auth(authorization.clone());
        }

        // If a password has an unescaped `@`, the rest of the password remains in the URI.
        let proxy = Self {
            uri: found.uri().clone(),
            authorization,
            for_client,
        };
        (!proxy.address().contains('@')).then_some(proxy)
    }

    pub fn address(&self) -> &str {
        self.uri.authority().map_or("", |address| address.as_str())
    }

    pub fn is_tls(&self) -> bool {
        self.uri.scheme_str() == Some("https")
    }
}

fn find(server: &Uri, variable: &dyn Fn(&str) -> Option<String>) -> Result<Option<Proxy>, String> {
    let setting = |name: &str| {
        let value = variable(&name.to_lowercase()).or_else(|| variable(name))?;
        Some(value.trim().to_owned()).filter(|value| !value.is_empty())
    };
    let (own_name, default_port) = match server.scheme_str() {
        Some("https") => ("HTTPS_PROXY", 443),
        _ => ("HTTP_PROXY", 80),
    };
    let mut names = [own_name, "ALL_PROXY"].into_iter();
    let Some((name, value)) = names.find_map(|name| Some((name, setting(name)?))) else {
        return Ok(None);
    };

    let port = server.port_u16().unwrap_or(default_port);
    if is_exempt(server, port, &setting("NO_PROXY").unwrap_or_default()) {
        return Ok(None);
    }

    // Failing here would break a program that inherits the variable but needs no proxy.
    if value.contains("://") && value.to_lowercase().starts_with("socks") {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| {
            log_warning(&format!(
                "{name} names a SOCKS proxy, which is not supported, so Muster connects directly. \
                 Use an HTTP proxy, or add the host to NO_PROXY."
            ));
        });
        return Ok(None);
    }

    let proxy = Proxy::parse(&value, server);
    let invalid = || format!("the proxy in {name} must look like http://HOST:PORT");
    proxy.map(Some).ok_or_else(invalid)
}

fn is_exempt(server: &Uri, port: u16, no_proxy: &str) -> bool {
    let own_port = format!(":{port}");
    let mut exempt = vec![LOCAL];
    for entry in no_proxy.split(',').map(str::trim) {
        // The matcher's `*` does not match IP addresses.
        if entry == "*" {
            return true;
        }
        exempt.push(entry);
        exempt.extend(entry.strip_suffix(&own_port));
    }

    let matcher = Matcher::builder().all("any-proxy").no(exempt.join(","));
    matcher.build().intercept(server).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROXY: (&str, &str) = ("HTTP_PROXY", "http://proxy.test:3128");

    fn find_with(url: &str, variables: &[(&str, &str)]) -> Result<Option<Proxy>, String> {
        find(&url.parse().unwrap(), &|name| {
            let found = variables.iter().find(|(variable, _)| *variable == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    fn address(url: &str, variables: &[(&str, &str)]) -> Option<String> {
        let proxy = find_with(url, variables).unwrap();
        proxy.map(|proxy| proxy.address().to_owned())
    }

    #[test]
    fn the_most_specific_variable_names_the_proxy() {
        let all = ("ALL_PROXY", "all.test:1");
        let lower_case = ("http_proxy", "http://ada:secret@lower.test:2/");
        for (url, variables, expected) in [
            ("http://muster.test", [PROXY, all], "proxy.test:3128"),
            ("https://muster.test", [PROXY, all], "all.test:1"),
            ("http://muster.test", [PROXY, lower_case], "lower.test:2"),
        ] {
            assert_eq!(address(url, &variables).unwrap(), expected);
        }
    }

    #[test]
    fn local_and_listed_hosts_bypass_the_proxy() {
        for (url, no_proxy, is_direct) in [
            ("http://localhost:4000", "", true),
            ("http://127.0.0.2:4000", "", true),
            ("http://[::1]:4000", "", true),
            ("http://0.0.0.0:4000", "", true),
            ("http://muster.test:4000", "", false),
            ("http://muster.test:4000", "other.example, test", true),
            ("http://muster.test:4000", "ster.test", false),
            ("http://muster.test:4000", "muster.test:4000", true),
            ("http://muster.test:4000", "muster.test:4001", false),
            ("http://muster.test", "muster.test:80", true),
            ("http://10.1.2.3", "10.0.0.0/8", true),
            ("http://10.1.2.3", "*", true),
        ] {
            let found = address(url, &[PROXY, ("NO_PROXY", no_proxy)]);
            assert_eq!(found.is_none(), is_direct, "{url} with {no_proxy}");
        }
    }

    #[test]
    fn a_socks_proxy_is_not_used() {
        let socks = ("ALL_PROXY", "socks5://proxy.test:1080");
        assert_eq!(address("http://muster.test", &[socks]), None);
    }

    #[test]
    fn the_error_for_a_malformed_proxy_names_the_variable_but_no_password() {
        for value in [
            "ftp://ada:secret@proxy.test",
            "http://ada:secret@proxy.test:port",
            "http://ada:my@secret@proxy.test",
            "not a proxy",
        ] {
            let found = find_with("http://muster.test", &[("all_proxy", value)]);
            let message = found.err().unwrap();
            assert!(message.contains("ALL_PROXY") && !message.contains("secret"));
        }
    }
}
