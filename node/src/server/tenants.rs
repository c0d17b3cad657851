//! Finds the tenant of a request. This happens before the body is read, and before the handler
//! authenticates the request.

use std::net::IpAddr;

use http::request::Parts;
use muster_protocol::limits::Tenant;

use crate::app::App;
use crate::http::credentials::presented_secret;
use crate::http::route_options::{AcceptedCredential, RouteOptions};
use crate::rest::realtime::caller::AppBackend;

/// Returns the request's tenant (the user or IP address whose quotas the request uses). The tenant
/// normally comes from this node's cache of credentials. On a cache miss, a large request has its
/// credential looked up in the store, while a small request simply counts against its IP address.
pub async fn identify(
    app: &App,
    options: &RouteOptions,
    head: &Parts,
    client_ip: IpAddr,
    is_large: bool,
) -> Tenant {
    if options.credential == AcceptedCredential::AppKey
        && let Ok(Some(backend)) = Box::pin(AppBackend::authenticate(app, &head.headers)).await
    {
        return backend.tenant();
    }

    let secret = presented_secret(&head.headers);
    let tenant = app.auth.cached_tenant(secret.as_ref(), client_ip);
    if !is_large || !matches!(tenant, Tenant::Anonymous(_)) {
        return tenant;
    }

    // The lookup fills the cache. If it fails, the handler reports the error later.
    let _ = Box::pin(app.auth.find_credential(secret.as_ref(), client_ip)).await;
    app.auth.cached_tenant(secret.as_ref(), client_ip)
}
