//! The base URL for links that the server returns to clients.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use http::request::Parts;

use super::answer::Refused;
use super::forwarded;
use super::peer::Origin;
use crate::app::App;

/// The setting `http.public_url`, or else the URL that the caller used. It has no trailing slash.
#[derive(Clone)]
pub struct PublicAddress(pub String);

impl FromRequestParts<Arc<App>> for PublicAddress {
    type Rejection = Refused;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, Refused> {
        let settings = &app.config.http;
        if let Some(url) = &settings.public_url {
            return Ok(Self(url.trim_end_matches('/').to_owned()));
        }

        let is_proxied = Origin::from_request_parts(parts, app).await?.is_proxied;
        Ok(Self(forwarded::base_url(
            &parts.headers,
            &parts.uri,
            is_proxied,
            settings.tls_certificate.is_some(),
        )))
    }
}
