//! Finds whose share a request counts against, before its body is read and its handler
//! authenticates it.

use std::net::IpAddr;

use http::request::Parts;
use muster_protocol::limits::Tenant;

use crate::app::App;
use crate::http::credentials::presented_secret;
use crate::http::needs::{Credential, Needs};
use crate::rest::realtime::caller::Backend;

/// A credential that this node has not seen counts as its address, unless the request `is_large`
/// and so worth a lookup.
pub async fn of_request(
    app: &App,
    needs: &Needs,
    head: &Parts,
    from: IpAddr,
    is_large: bool,
) -> Tenant {
    if needs.credential == Credential::AppKey
        && let Ok(Some(backend)) = Box::pin(Backend::shown(app, &head.headers)).await
    {
        return backend.tenant();
    }

    let secret = presented_secret(&head.headers);
    let tenant = app.auth.tenant(secret.as_ref(), from);
    if !is_large || !matches!(tenant, Tenant::Anonymous(_)) {
        return tenant;
    }

    // The handler reports a failure.
    let _cached = Box::pin(app.auth.known(secret.as_ref(), from)).await;
    app.auth.tenant(secret.as_ref(), from)
}
