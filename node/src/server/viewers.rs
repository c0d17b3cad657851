//! Restricts the requests that carry the staff token of a viewer.
//!
//! The router applies these rules around every handler, so they also cover a route whose author has
//! not thought of viewers. Sockets and other raw handlers accept no staff token at all.

use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response};
use muster_protocol::agents::account::Secret;
use muster_protocol::agents::staff::{hidden_from_viewer, viewer_is_read_only};
use muster_protocol::base::error_code::{ErrorCode, Refusal};

use crate::app::App;
use crate::auth::operators::OperatorIdentity;
use crate::http::connection_info::RequestOrigin;
use crate::http::credentials::presented_secret;
use crate::http::revealed_secret::{HoldsSecret, mask_response};
use crate::http::routes::RouteEntry;

/// The routes that a viewer may not even read, together with all routes below them. Most may return
/// secrets that masking cannot find. See also `Administrator::may_read_list`.
const HIDDEN_ROUTES: [&str; 10] = [
    // A hosted agent keeps its access tokens for other services in its state or database.
    "/api/v1/admin/instances",
    // Many services authenticate a webhook by its URL alone.
    "/api/v1/webhooks",
    // A file can have any format, and masking would corrupt it.
    "/api/v1/files",
    // These three may stream a secret in several chunks, and masking sees one chunk at a time.
    // All routes of a protocol endpoint share one name.
    "/api/v1/tasks/{id}/stream",
    "ai-sdk",
    "openai",
    // These two have the headers with which other services called a task's callback URL.
    "/api/v1/tasks/{id}/events",
    "/api/v1/tasks/{id}/replay",
    // These two are for workers, and cancel the task if they find its stored data corrupt.
    "/api/v1/tasks/{id}/records",
    "/api/v1/tasks/{id}/state",
];

/// Returns whether the request comes from a viewer.
///
/// # Errors
/// Fails if a viewer may not make the request, or has exceeded the rate limit. Also fails if the
/// request has a staff token that is invalid or cannot be checked, because its role is then unknown.
pub async fn admit(
    app: &App,
    route: &RouteEntry,
    request: &Request<Bytes>,
) -> Result<bool, Refusal> {
    let secret = presented_secret(request.headers());
    let is_staff = secret.as_ref().is_some_and(Secret::has_staff_format);
    if !is_staff || route.options.is_probe {
        return Ok(false);
    }

    let origin = request.extensions().get::<RequestOrigin>();
    let client_ip = origin.ok_or(ErrorCode::Internal)?.address;
    let operator = app.auth.find_operator(secret.as_ref(), client_ip).await?;
    let Some(viewer) = operator.filter(OperatorIdentity::is_viewer) else {
        return Ok(false);
    };

    let principal = viewer.principal(client_ip);
    app.core
        .cluster_usage
        .check_request_rate(principal.credential, principal.tenant)?;

    if !request.method().is_safe() {
        return Err(viewer_is_read_only());
    }
    if HIDDEN_ROUTES
        .iter()
        .any(|hidden| route.name.starts_with(hidden))
    {
        return Err(hidden_from_viewer());
    }
    Ok(true)
}

/// Prepares a response for a viewer. Fails if its handler has revealed a secret on purpose.
pub fn hide_secrets(response: Response<Body>) -> Result<Response<Body>, Refusal> {
    if response.extensions().get::<HoldsSecret>().is_some() {
        return Err(hidden_from_viewer());
    }
    Ok(mask_response(response))
}
