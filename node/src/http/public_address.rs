//! The base URL for links that the server returns to clients.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use http::request::Parts;

use super::api_response::ApiRejection;
use super::connection_info::RequestOrigin;
use super::forwarded;
use crate::app::App;

/// The setting `http.public_url`, or else the URL that the caller used. It has no trailing slash.
#[derive(Clone)]
pub struct PublicAddress(pub String);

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
