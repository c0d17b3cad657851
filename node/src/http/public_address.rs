//! The base URL for links that the server returns to clients.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use http::Uri;
use http::request::Parts;
use muster_protocol::webhooks::address::is_public;

use super::api_response::ApiRejection;
use super::connection_info::RequestOrigin;
use super::forwarded;
use crate::app::App;

/// The setting `http.public_url`, or else the URL that the caller used. It has no trailing slash.
#[derive(Clone)]
pub struct PublicAddress(pub String);

/// The endings of the host names that only a private network can resolve.
const PRIVATE_SUFFIXES: [&str; 4] = [".localhost", ".local", ".internal", ".svc"];

impl PublicAddress {
    /// Returns whether the address shows that it cannot be reached from the internet.
    #[must_use]
    pub fn is_private(&self) -> bool {
        let Ok(url) = self.0.parse::<Uri>() else {
            return false;
        };

        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        match host.parse::<IpAddr>() {
            Ok(address) => !is_public(address),
            Err(_) => {
                !host.contains('.') || PRIVATE_SUFFIXES.iter().any(|suffix| host.ends_with(suffix))
            }
        }
    }
}

impl FromRequestParts<Arc<App>> for PublicAddress {
    type Rejection = ApiRejection;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiRejection> {
        let settings = &app.config.http;
        if let Some(url) = &settings.public_url {
            return Ok(Self(url.trim_end_matches('/').to_owned()));
        }

        let is_proxied = RequestOrigin::from_request_parts(parts, app)
            .await?
            .is_proxied;
        Ok(Self(forwarded::base_url(
            &parts.headers,
            &parts.uri,
            is_proxied,
            settings.tls_certificate.is_some(),
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_private_if_its_host_shows_that() {
        for (url, is_private) in [
            ("http://muster:4000", true),
            ("http://10.0.0.1", true),
            ("http://[::1]:4000", true),
            ("http://muster.default.svc.cluster.local", true),
            ("https://muster.example.com/prefix", false),
            ("http://8.8.8.8", false),
        ] {
            assert_eq!(PublicAddress(url.into()).is_private(), is_private, "{url}");
        }
    }
}
